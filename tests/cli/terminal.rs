//! Tests of output that appears only when a command runs on a terminal: in-place updates and
//! progress lines. The commands run on a pseudo-terminal.

use std::fs::File;

use crate::common::agent::{Agent, AgentKind};
use crate::common::terminal::Terminal;

#[test]
#[ignore = "needs serf"]
fn members_watch_redraws_table_in_place() {
    for kind in AgentKind::BOTH {
        let agent = Agent::start(kind, &[]);
        let mut terminal = Terminal::spawn(&["members", "-watch"], agent.rpc_port);
        terminal.wait_for_text(&["n1  ", "alive"]);
        // This name sorts first, so the new row displaces the existing one.
        let _peer = Agent::join(AgentKind::Serfling, &agent, "n0");
        // The new table arrives line by line, so wait for all of its rows.
        terminal.wait_for_text(&["n0  ", "role=web", "n1  "]);
        let screen = terminal.read_screen();
        assert_eq!(screen.trim_end().lines().count(), 2, "{kind:?}: {screen}");
        assert!(screen.starts_with("n0"), "{screen}");
    }
}

/// Standard output is redirected to a file, and must not contain the progress line that the
/// terminal shows. The terminal must not show it either once the command has completed.
#[test]
fn progress_line_goes_only_to_terminal_and_is_erased() {
    let dir = tempfile::tempdir().unwrap();
    let stdout_path = dir.path().join("out");
    let agent = Agent::start(AgentKind::Serfling, &["-encrypt=AAAAAAAAAAAAAAAAAAAAAA=="]);
    let peer = Agent::start(
        AgentKind::Serfling,
        &["-encrypt=AAAAAAAAAAAAAAAAAAAAAA==", "-node=n2"],
    );
    let peer_address = format!("127.0.0.1:{}", peer.gossip_port);
    for (arguments, expected_progress, expected_stdout) in [
        (
            &["join", &peer_address, &peer_address][..],
            "Joining 2 addresses… 0 s",
            "Successfully joined cluster by contacting 2 nodes.\n",
        ),
        (
            &["keys", "-list"],
            "Waiting for all members… 0 s",
            "==> Asking all members for installed keys...\n==> Keys gathered, listing cluster keys...\n\n\
             AAAAAAAAAAAAAAAAAAAAAA==  [2/2]  in use\n",
        ),
        (
            &["reachability"],
            "0 of 2 live members have responded… 0 s",
            "Total members: 2, live members: 2\nStarting reachability test...\nSuccessfully contacted all live nodes\n",
        ),
    ] {
        let stdout = File::create(&stdout_path).unwrap();
        let mut terminal = Terminal::spawn_with(arguments, agent.rpc_port, Some(stdout), &[]);
        let exit_status = terminal.wait_for_exit();
        let terminal_output = terminal.raw_output_text();
        assert!(exit_status.success(), "{arguments:?}: {terminal_output}");
        assert!(
            terminal_output.contains(expected_progress),
            "{arguments:?}: {terminal_output:?}"
        );
        assert!(
            !terminal.read_screen().contains('…'),
            "{arguments:?}: the progress line must be erased"
        );
        assert_eq!(
            std::fs::read_to_string(&stdout_path).unwrap(),
            expected_stdout
        );
    }
}

#[test]
fn dumb_terminal_gets_no_escape_sequences() {
    let agent = Agent::start(AgentKind::Serfling, &["-event-handler=request:job=true"]);
    for (arguments, expected) in [
        (&["request", "job"][..], "1 ok"),
        (&["why", "n1"], "is listed as alive"),
        (&["members", "-wait=2", "-timeout=1s"], "Only 1 of 2"),
        (&["members", "-watch"], "alive"),
        #[cfg(feature = "tools")]
        (&["top"], "needs a terminal"),
    ] {
        let mut terminal =
            Terminal::spawn_with(arguments, agent.rpc_port, None, &[("TERM", "dumb")]);
        terminal.wait_for_text(&[expected]);
        let output = terminal.raw_output_text();
        assert!(!output.contains('\x1b'), "{arguments:?}: {output:?}");
    }
}

#[test]
fn progress_line_fits_a_narrow_terminal() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let arguments = ["members", "-wait=2", "-timeout=1m"];
    let mut terminal = Terminal::spawn_with_size(&arguments, agent.rpc_port, None, &[], (24, 12));
    terminal.wait_for_text(&["… ", " s"]);
    let screen = terminal.read_screen();
    // The terminal's echo of Ctrl-C must not wrap either.
    assert!(
        screen.trim_end().chars().count() + "^C".len() < 12,
        "{screen}"
    );
}
