//! Runs `top` on a pseudo-terminal, with both Serf and serfling agents.

use std::process::{Command, Stdio};

use crate::common::agent::{Agent, Kind};
use crate::common::terminal::{Terminal, cells, resize};
use crate::common::wait_for;
use rustix::process::Signal;

/// Runs a command that must succeed.
fn command(agent: &Agent, arguments: &[&str]) {
    let output = Command::new(Kind::Serfling.program())
        .args(arguments)
        .env("SERF_RPC_ADDR", format!("127.0.0.1:{}", agent.rpc_port))
        .env_remove("SERF_RPC_AUTH")
        .output()
        .unwrap();
    assert!(output.status.success(), "{arguments:?}: {output:?}");
}

#[test]
#[ignore = "needs serf"]
fn top_shows_members_and_events_live() {
    for kind in Kind::BOTH {
        let agent = Agent::start(kind, &[]);
        let mut top = Terminal::run(&["top"], agent.rpc_port);
        top.wait_text(&[
            "n1 at 127.0.0.1:",
            "health score 0",
            "Members 1-1 of 1",
            "    local",
        ]);
        let told = if kind == Kind::Serfling {
            "dropped: clients 0"
        } else {
            "dropped: clients -"
        };
        top.wait_text(&[told]);

        let other = Kind::BOTH.into_iter().find(|other| *other != kind).unwrap();
        let _other = Agent::join(other, &agent, "n0");
        // Serf may coalesce both joins into one event.
        top.wait_text(&["Members 1-2 of 2", "member-join", "role=web"]);
        // The round-trip time to the other node, after the first probe.
        top.wait_text(&[" ms  role=web"]);
        command(&agent, &["event", "-coalesce=false", "deploy", "v1.2.3"]);
        top.wait_text(&["user           deploy v1.2.3"]);
        command(&agent, &["query", "-timeout=100ms", "load"]);
        top.wait_text(&["query          load"]);

        top.press(b"/deploy\r");
        top.wait_text(&["filter \"deploy\"", "Members 0 of 0", "Events 1-1 of 1"]);
        top.press(b"q");
        assert_eq!(top.wait_exit().code(), Some(0), "{kind:?}");
    }
}

#[test]
#[ignore = "needs serf"]
fn top_reconnects_after_agent_restart() {
    for kind in Kind::BOTH {
        let mut agent = Agent::start(kind, &[]);
        let mut top = Terminal::run(&["top"], agent.rpc_port);
        top.wait_text(&["Members 1-1 of 1", "    local"]);
        agent.child.kill().unwrap();
        agent.wait_exit();
        top.wait_text(&["Connection lost, retrying: client closed"]);
        let ports = (agent.rpc_port, agent.gossip_port);
        let _again = Agent::start_at(kind, &["-tag=round=two"], ports);
        top.wait_text(&["round=two", "q quit"]);
        assert!(!top.screen().contains("Connection lost"));
        top.press(b"q");
        assert!(top.wait_exit().success());
    }
}

#[test]
fn an_agent_that_hangs_is_not_shown_as_alive() {
    let agent = Agent::start(Kind::Serfling, &[]);
    let mut top = Terminal::run(&["top"], agent.rpc_port);
    top.wait_text(&["Members 1-1 of 1", "    local"]);
    agent.signal(Signal::STOP);
    top.wait_text(&["No response from n1 for", "showing the last known state"]);
    agent.signal(Signal::CONT);
    top.wait_text(&["n1 at 127.0.0.1:", "health score 0"]);
    top.press(b"q");
    assert!(top.wait_exit().success());
}

#[test]
#[ignore = "slow"]
fn terminal_is_restored_on_every_exit_path() {
    type End = fn(&mut Terminal);
    let ends: [(&str, End); 6] = [
        ("q", |top| top.press(b"q")),
        ("Ctrl-C", |top| top.press(b"\x03")),
        ("SIGTERM", |top| top.signal(Signal::TERM)),
        ("SIGINT", |top| top.signal(Signal::INT)),
        ("SIGHUP", |top| top.signal(Signal::HUP)),
        ("SIGQUIT", |top| top.signal(Signal::QUIT)),
    ];
    let agent = Agent::start(Kind::Serfling, &[]);
    for (name, end) in ends {
        let mut top = Terminal::run(&["top"], agent.rpc_port);
        top.wait_text(&["Members 1-1 of 1"]);
        assert!(!top.is_cooked() && top.emulator.screen().alternate_screen());
        end(&mut top);
        assert_eq!(top.wait_exit().code(), Some(0), "{name}");
        assert!(top.is_cooked(), "{name}");
        let screen = top.emulator.screen();
        assert!(
            !screen.alternate_screen() && !screen.hide_cursor(),
            "{name}"
        );
        assert_eq!(screen.contents(), "", "{name}");
    }
}

/// Whether any cell of the screen is colored.
fn has_colors(top: &Terminal) -> bool {
    let screen = top.emulator.screen();
    let (rows, columns) = screen.size();
    let (rows, columns) = (rows.get(), columns.get());
    let mut cells = (0..rows).flat_map(|row| (0..columns).map(move |column| (row, column)));
    cells.any(|(row, column)| {
        let cell = screen.cell(row, column).unwrap();
        (cell.fgcolor(), cell.bgcolor()) != (vt100::Color::Default, vt100::Color::Default)
    })
}

#[test]
fn no_color_disables_colors() {
    let agent = Agent::start(Kind::Serfling, &[]);
    for (value, expected) in [("", true), ("1", false)] {
        let variables = [("NO_COLOR", value)];
        let mut top = Terminal::run_with(&["top"], agent.rpc_port, None, &variables);
        top.wait_text(&["health score 0", "Members 1-1 of 1", "alive", "    local"]);
        assert_eq!(has_colors(&top), expected, "NO_COLOR={value}");
        // The selected member is still marked.
        let row = top
            .screen()
            .lines()
            .position(|line| line.starts_with("n1  "));
        let row = u16::try_from(row.unwrap()).unwrap();
        assert!(top.emulator.screen().cell(row, 0).unwrap().inverse());
    }
}

#[test]
fn top_exits_when_terminal_closes() {
    let agent = Agent::start(Kind::Serfling, &[]);
    let mut top = Terminal::run(&["top"], agent.rpc_port);
    top.wait_text(&["Members 1-1 of 1"]);
    let Terminal { child, .. } = &mut top;
    let mut child = std::mem::replace(child, Command::new("true").spawn().unwrap());
    drop(top);
    wait_for("it ends", || child.try_wait().unwrap().is_some());
}

#[test]
#[ignore = "needs serf"]
fn top_shows_earlier_events_at_startup() {
    for kind in Kind::BOTH {
        let agent = Agent::start(kind, &["-node=n1"]);
        agent.connect().user_event("deploy", b"v1", false).unwrap();
        wait_for("both events are reported", || {
            let log = agent.log();
            log.contains("Received event: member-join") && log.contains("user-event: deploy")
        });
        let mut top = Terminal::run(&["top"], agent.rpc_port);
        top.wait_text(&[
            "member-join    n1",
            "user           deploy",
            "Events 1-2 of 2",
        ]);
    }
}

#[test]
fn top_handles_resize_and_long_paste() {
    let agent = Agent::start(Kind::Serfling, &[]);
    let mut top = Terminal::run(&["top"], agent.rpc_port);
    top.wait_text(&["Members 1-1 of 1", "Events "]);
    top.emulator.screen_mut().set_size(cells(6), cells(40));
    resize(&top.keyboard, 6, 40);
    top.signal(Signal::WINCH);
    wait_for("the small view", || {
        let screen = top.screen();
        !screen.contains("Events")
            && screen
                .lines()
                .nth(5)
                .is_some_and(|line| line.starts_with("q quit"))
    });
    let paste = [b"/".as_slice(), &[b'x'; 3000]].concat();
    top.press(&paste);
    let kept = format!("/{}", "x".repeat(39));
    top.wait_text(&[&kept]);
    wait_for("it waits for more", || {
        top.press(b"\x1b");
        top.screen().contains("q quit")
    });
    top.press(b"q");
    assert!(top.wait_exit().success());
}

#[test]
fn top_without_terminal_or_agent_prints_a_hint() {
    let agent = Agent::start(Kind::Serfling, &[]);
    let output = Command::new(Kind::Serfling.program())
        .args(["top", &format!("-rpc-addr=127.0.0.1:{}", agent.rpc_port)])
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1));
    assert!(
        said.starts_with("`top` needs a terminal\nHint: to write to a file or pipe, use `serfling members -watch`"),
        "{said}"
    );

    let mut top = Terminal::run(&["top"], 1);
    assert_eq!(top.wait_exit().code(), Some(1));
    let said = top.written_text();
    assert!(
        said.contains("Connection refused") && said.contains("Hint: no agent listens there"),
        "{said}"
    );
    assert!(top.is_cooked() && !said.contains('\x1b'), "{said:?}");
}
