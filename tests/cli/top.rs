//! Tests of `top`, the interactive dashboard, with both Serf and serfling agents. The command runs
//! on a pseudo-terminal, and a terminal emulator renders its screen.

use std::fs::File;
use std::io::Write;

use crate::common::agent::{Agent, AgentKind, signal};
use crate::common::process::new_command;
use crate::common::terminal::{Terminal, nonzero_dimension, resize};
use crate::common::wait_for;
use rustix::process::Signal;

/// Runs a client command against `agent` and asserts that it succeeds.
fn run_command(agent: &Agent, arguments: &[&str]) {
    let output = new_command(AgentKind::Serfling.binary())
        .args(arguments)
        .env("SERF_RPC_ADDR", format!("127.0.0.1:{}", agent.rpc_port))
        .output()
        .unwrap();
    assert!(output.status.success(), "{arguments:?}: {output:?}");
}

#[test]
#[ignore = "needs serf"]
fn top_shows_and_filters_members_and_events_live() {
    for kind in AgentKind::BOTH {
        let agent = Agent::start(kind, &[]);
        let mut top = Terminal::spawn(&["top"], agent.rpc_port);
        top.wait_for_text(&[
            "n1 at 127.0.0.1:",
            "health score 0",
            "Members 1-1 of 1",
            "    local",
        ]);
        // Serf does not report dropped records, so `top` shows a dash.
        let drop_counter = if kind == AgentKind::Serfling {
            "dropped: clients 0"
        } else {
            "dropped: clients -"
        };
        top.wait_for_text(&[drop_counter]);

        let peer_kind = AgentKind::BOTH
            .into_iter()
            .find(|peer_kind| *peer_kind != kind)
            .unwrap();
        let _peer = Agent::join(peer_kind, &agent, "n0");
        // Serf may coalesce both joins into one event, so do not count the events.
        top.wait_for_text(&["Members 1-2 of 2", "member-join", "role=web"]);
        // The round-trip time to the peer appears after the first probe.
        top.wait_for_text(&[" ms  role=web"]);
        run_command(&agent, &["event", "-coalesce=false", "deploy", "v1.2.3"]);
        top.wait_for_text(&["user           deploy v1.2.3"]);
        run_command(&agent, &["query", "-timeout=100ms", "load"]);
        top.wait_for_text(&["query          load"]);

        top.send_keys(b"/deploy\r");
        top.wait_for_text(&["filter \"deploy\"", "Members 0 of 0", "Events 1-1 of 1"]);
        top.send_keys(b"q");
        assert_eq!(top.wait_for_exit().code(), Some(0), "{kind:?}");
    }
}

#[test]
#[ignore = "needs serf"]
fn top_reconnects_after_agent_restart() {
    for kind in AgentKind::BOTH {
        let mut agent = Agent::start(kind, &[]);
        let mut top = Terminal::spawn(&["top"], agent.rpc_port);
        top.wait_for_text(&["Members 1-1 of 1", "    local"]);
        agent.child.kill().unwrap();
        agent.wait_for_exit();
        top.wait_for_text(&["Connection lost, retrying: client closed"]);
        let ports = (agent.rpc_port, agent.gossip_port);
        let _restarted = Agent::start_on_ports(kind, &["-tag=round=two"], ports);
        top.wait_for_text(&["round=two", "q quit", "events may be missing"]);
        assert!(!top.read_screen().contains("Connection lost"));
        top.send_keys(b"q");
        assert!(top.wait_for_exit().success());
    }
}

#[test]
fn top_works_with_read_only_token() {
    let config = r#"{"rpc_auth": "secret", "rpc_read_auth": "viewer"}"#;
    let agent = Agent::start_with_config(AgentKind::Serfling, &[], Some(config));
    let mut top = Terminal::spawn(&["top", "-rpc-auth=viewer"], agent.rpc_port);
    top.wait_for_text(&["Members 1-1 of 1", "health score 0"]);
    run_command(&agent, &["tags", "-rpc-auth=secret", "-set=round=two"]);
    top.wait_for_text(&["round=two"]);
    top.send_keys(b"q");
    assert!(top.wait_for_exit().success());
}

#[test]
fn top_draws_on_terminal_that_reports_no_size() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let mut top = Terminal::spawn_with_size(&["top"], agent.rpc_port, None, &[], (0, 0));
    top.wait_for_text(&["Members 1-1 of 1", "q quit"]);
    top.send_keys(b"q");
    assert!(top.wait_for_exit().success() && top.is_cooked());
}

#[test]
fn top_draws_only_ascii_unless_locale_has_utf8() {
    let agent = Agent::start(AgentKind::Serfling, &["-tag=city=Zürich"]);
    for (all, lang, is_ascii) in [
        ("C", "en_US.UTF-8", true),
        ("", "", true),
        ("", "de_CH.utf8", false),
    ] {
        let locale = [("LC_ALL", all), ("LC_CTYPE", ""), ("LANG", lang)];
        let mut top = Terminal::spawn_with(&["top"], agent.rpc_port, None, &locale);
        top.wait_for_text(&["Members 1-1 of 1", "rich"]);
        top.send_keys(b"?");
        top.wait_for_text(&["Help"]);
        assert_eq!(top.raw_output_text().is_ascii(), is_ascii, "{locale:?}");
    }
}

#[test]
fn stalled_agent_is_shown_as_unresponsive() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let mut top = Terminal::spawn(&["top"], agent.rpc_port);
    top.wait_for_text(&["Members 1-1 of 1", "    local"]);
    agent.signal(Signal::STOP);
    top.wait_for_text(&["No response from n1 for", "showing the last known state"]);
    agent.signal(Signal::CONT);
    top.wait_for_text(&["n1 at 127.0.0.1:", "health score 0"]);
    top.send_keys(b"q");
    assert!(top.wait_for_exit().success());
}

#[test]
#[ignore = "slow"]
fn terminal_is_restored_on_every_exit_path() {
    type QuitAction = fn(&mut Terminal);
    let exit_paths: [(&str, QuitAction); 6] = [
        ("q", |top| top.send_keys(b"q")),
        ("Ctrl-C", |top| top.send_keys(b"\x03")),
        ("SIGTERM", |top| top.signal(Signal::TERM)),
        ("SIGINT", |top| top.signal(Signal::INT)),
        ("SIGHUP", |top| top.signal(Signal::HUP)),
        ("SIGQUIT", |top| top.signal(Signal::QUIT)),
    ];
    let agent = Agent::start(AgentKind::Serfling, &[]);
    for (exit_path, quit) in exit_paths {
        let mut top = Terminal::spawn(&["top"], agent.rpc_port);
        top.wait_for_text(&["Members 1-1 of 1"]);
        // While `top` runs, the terminal is in raw mode instead of line-buffered ("cooked") mode.
        assert!(!top.is_cooked() && top.emulator.screen().alternate_screen());
        quit(&mut top);
        assert_eq!(top.wait_for_exit().code(), Some(0), "{exit_path}");
        assert!(top.is_cooked(), "{exit_path}");
        let screen = top.emulator.screen();
        assert!(
            !screen.alternate_screen() && !screen.hide_cursor(),
            "{exit_path}"
        );
        assert_eq!(screen.contents(), "", "{exit_path}");
    }
}

/// Whether any cell of the screen is colored.
fn has_colors(top: &Terminal) -> bool {
    let screen = top.emulator.screen();
    let (height, width) = screen.size();
    let height = height.get();
    let width = width.get();
    let mut cells = (0..height).flat_map(|row| (0..width).map(move |column| (row, column)));
    cells.any(|(row, column)| {
        let cell = screen.cell(row, column).unwrap();
        (cell.fgcolor(), cell.bgcolor()) != (vt100::Color::Default, vt100::Color::Default)
    })
}

#[test]
fn no_color_disables_colors() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    for (no_color, expects_colors) in [("", true), ("1", false)] {
        let env_vars = [("NO_COLOR", no_color)];
        let mut top = Terminal::spawn_with(&["top"], agent.rpc_port, None, &env_vars);
        top.wait_for_text(&["health score 0", "Members 1-1 of 1", "alive", "    local"]);
        assert_eq!(has_colors(&top), expects_colors, "NO_COLOR={no_color}");
        // The selected member is shown in reverse video, with or without colors.
        let selected_row = top
            .read_screen()
            .lines()
            .position(|line| line.starts_with("n1  "));
        let selected_row = u16::try_from(selected_row.unwrap()).unwrap();
        assert!(
            top.emulator
                .screen()
                .cell(selected_row, 0)
                .unwrap()
                .inverse()
        );
    }
}

#[test]
fn top_exits_when_terminal_closes() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let mut top = Terminal::spawn(&["top"], agent.rpc_port);
    top.wait_for_text(&["Members 1-1 of 1"]);
    // Swap in a dummy process, so that dropping the terminal closes it without killing `top`.
    let Terminal { child, .. } = &mut top;
    let mut child = std::mem::replace(child, new_command("true").spawn().unwrap());
    let mut slave = File::from(top.slave.try_clone().unwrap());
    drop(top);
    // gVisor never hangs up a pseudo-terminal, so only a signal ends the command there.
    if slave.write(b" ").is_ok() {
        signal(child.id(), Signal::HUP);
    }
    wait_for("top exits", || child.try_wait().unwrap().is_some());
    // The status is 1 if the terminal has closed in the middle of a frame.
    let status = child.wait().unwrap();
    assert!(matches!(status.code(), Some(0 | 1)), "{status}");
}

#[test]
fn top_shows_earlier_events_at_startup() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    agent.connect().broadcast("deploy", b"v1").wait().unwrap();
    wait_for("both events are reported", || {
        let log = agent.log();
        log.contains("Received event: member-join") && log.contains("user-event: deploy")
    });
    let mut top = Terminal::spawn(&["top"], agent.rpc_port);
    top.wait_for_text(&[
        "member-join    n1",
        "user           deploy v1",
        "Events 1-2 of 2",
    ]);
}

#[test]
fn top_handles_resize_and_long_paste() {
    const HEIGHT: u16 = 6;
    const WIDTH: u16 = 40;
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let mut top = Terminal::spawn(&["top"], agent.rpc_port);
    top.wait_for_text(&["Members 1-1 of 1", "Events "]);
    top.emulator
        .screen_mut()
        .set_size(nonzero_dimension(HEIGHT), nonzero_dimension(WIDTH));
    resize(&top.master, HEIGHT, WIDTH);
    top.signal(Signal::WINCH);
    wait_for("the view fits the smaller terminal", || {
        let screen = top.read_screen();
        !screen.contains("Events")
            && screen
                .lines()
                .nth(usize::from(HEIGHT) - 1)
                .is_some_and(|line| line.starts_with("q quit"))
    });
    // `/` opens the filter prompt, which shows as much of the pasted text as fits. Escape closes
    // it.
    let paste = [b"/".as_slice(), &[b'x'; 3000]].concat();
    top.send_keys(&paste);
    let visible_filter = format!("/{}", "x".repeat(usize::from(WIDTH) - 1));
    top.wait_for_text(&[&visible_filter]);
    wait_for("the filter prompt closes", || {
        top.send_keys(b"\x1b");
        top.read_screen().contains("q quit")
    });
    top.send_keys(b"q");
    assert!(top.wait_for_exit().success());
}

#[test]
fn top_without_terminal_or_agent_prints_hint() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let output = new_command(AgentKind::Serfling.binary())
        .args(["top", &format!("-rpc-addr=127.0.0.1:{}", agent.rpc_port)])
        .output()
        .unwrap();
    let error_text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1));
    assert!(
        error_text.starts_with("`top` needs a terminal\nHint: to write to a file or pipe, use `serfling members -watch`"),
        "{error_text}"
    );

    let closed_port = 1;
    let mut top = Terminal::spawn(&["top"], closed_port);
    assert_eq!(top.wait_for_exit().code(), Some(1));
    let error_text = top.raw_output_text();
    assert!(
        error_text.contains("Connection refused")
            && error_text.contains("Hint: no agent listens there"),
        "{error_text}"
    );
    assert!(
        top.is_cooked() && !error_text.contains('\x1b'),
        "{error_text:?}"
    );
}

#[test]
fn top_shows_commands_and_memory_of_a_serfling_agent() {
    let agent = Agent::start(AgentKind::Serfling, &["-memory-budget=32M"]);
    let mut top = Terminal::spawn(&["top"], agent.rpc_port);
    top.wait_for_text(&["RPC commands ", " MiB resident, budget 32 MiB"]);
}
