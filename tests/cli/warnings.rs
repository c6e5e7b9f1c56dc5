//! Tests that a command says so when it succeeds without having had the intended effect.

use crate::common::agent::AgentKind::Serfling;
use crate::common::agent::{Agent, reserve_port};
use crate::common::cli::run;
use crate::common::wait_for;

/// Runs `agent -check`, and returns whether the configuration is valid, and the standard output.
fn check(flags: &[&str]) -> (bool, String) {
    let arguments = ["agent", "-check", "-bind=127.0.0.1:0", "-rpc-addr=off"];
    let output = run(Serfling, 1, &[&arguments, flags].concat());
    (
        output.status.success(),
        String::from_utf8(output.stdout).unwrap(),
    )
}

#[test]
fn check_names_its_files_or_says_that_there_are_none() {
    let dir = tempfile::tempdir().unwrap();
    let dir_flag = format!("-config-dir={}", dir.path().display());
    for flags in [&[][..], &[&*dir_flag]] {
        let (is_valid, stdout) = check(flags);
        assert!(
            is_valid && stdout.contains("no file was loaded"),
            "{stdout}"
        );
    }
    let mut expected = String::new();
    for name in ["a.json", "b.json"] {
        std::fs::write(dir.path().join(name), "{}").unwrap();
        expected += &format!("Checked {}\n", dir.path().join(name).display());
    }
    expected += "The configuration is valid\n";
    assert_eq!(check(&[&dir_flag]), (true, expected));
}

#[test]
fn check_finds_handler_whose_filter_does_not_end_at_equals_sign() {
    for (handler, is_valid, advice) in [
        ("user:deploy /bin/true", false, Some("user:deploy=COMMAND")),
        (
            "member-join,query /bin/true",
            false,
            Some("member-join,query=COMMAND"),
        ),
        ("usr:deploy /bin/true", false, None),
        ("user:deploy = true", true, Some("user:deploy=COMMAND")),
        (
            "query:load env CHECK=true",
            true,
            Some("query:load=COMMAND"),
        ),
        ("request:deploy=true", true, None),
        (
            "request:deploy /bin/true",
            false,
            Some("request:deploy=COMMAND"),
        ),
        ("request: deploy=true", true, Some("request:deploy=COMMAND")),
        (
            "user: a,query:b =true",
            true,
            Some("user:a,query:b=COMMAND"),
        ),
        ("user: =true", true, Some("user:NAME=COMMAND")),
        ("user: deploy /bin/true", false, Some("user:NAME=COMMAND")),
        ("request=true", false, None),
        ("request:=true", false, None),
        ("user:deploy=true user", true, None),
        (": nothing", true, None),
    ] {
        let (is_accepted, stdout) = check(&[&format!("-event-handler={handler}")]);
        let printed_advice = stdout
            .lines()
            .find_map(|line| Some(line.split_once(", write ")?.1));
        assert_eq!(
            (is_accepted, printed_advice),
            (is_valid, advice),
            "{handler}"
        );
    }
}

#[test]
fn check_rejects_wildcard_as_name_but_agent_starts() {
    for filter in ["request:*", "query:*", "member-join,user:*"] {
        let flag = format!("-event-handler={filter}=true");
        let (is_valid, _) = check(&[&flag]);
        assert!(!is_valid, "{filter}");
        let agent = Agent::start(Serfling, &[&flag]);
        wait_for("the agent warns", || {
            agent.log().contains("names have no wildcards")
        });
    }
}

/// Runs a command that must succeed, and returns its standard error.
fn warnings_of(agent: &Agent, command_line: &str) -> String {
    let arguments = Vec::from_iter(command_line.split(' '));
    let output = run(Serfling, agent.rpc_port, &arguments);
    assert!(output.status.success(), "{command_line}: {output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn event_and_query_warn_while_agent_is_cut_off_from_its_cluster() {
    let seed_ports = (reserve_port(), reserve_port());
    let seed_flag = format!("-retry-join=127.0.0.1:{}", seed_ports.1);
    let agent = Agent::start(Serfling, &["-node=new", "-profile=local", &seed_flag]);
    for command_line in ["event deploy", "query -timeout=100ms load"] {
        let warnings = warnings_of(&agent, command_line);
        assert!(warnings.contains("has not joined"), "{warnings}");
    }
    let seed = Agent::start_on_ports(Serfling, &["-node=seed"], seed_ports);
    assert_eq!(warnings_of(&seed, "event deploy"), "");
    wait_for("the agent has joined", || {
        warnings_of(&agent, "event deploy").is_empty()
    });
    drop(seed);
    wait_for("the agent is alone again", || {
        warnings_of(&agent, "event deploy").contains("all other members have failed")
    });
}

#[test]
#[ignore = "slow"]
fn prune_warns_only_if_member_is_alive() {
    let agent = Agent::start(Serfling, &["-profile=local"]);
    let _running = Agent::join_with(Serfling, &agent, "running", &["-profile=local"]);
    let crashed = Agent::join_with(Serfling, &agent, "crashed", &["-profile=local"]);
    warnings_of(&agent, "members -status=alive -wait=3 -timeout=60s");

    let warnings = warnings_of(&agent, "force-leave -prune running");
    assert!(warnings.contains("rollouts omit it"), "{warnings}");
    assert!(warnings.contains("`serfling join ADDRESS`"), "{warnings}");

    drop(crashed);
    warnings_of(&agent, "members -status=failed -wait=1 -timeout=60s");
    // After a plain `force-leave`, the member would remain a target of rollouts.
    let why = run(Serfling, agent.rpc_port, &["why"]);
    let advice = String::from_utf8(why.stdout).unwrap();
    assert!(advice.contains("force-leave -prune NODE"), "{advice}");
    assert_eq!(warnings_of(&agent, "force-leave -prune crashed"), "");
}

#[test]
fn warnings_name_the_tags_and_members_that_do_not_exist() {
    let agent = Agent::start(Serfling, &["-node=web-1", "-tag=role=web"]);
    for (command_line, expected) in [
        (
            "tags -delete role=web",
            "no tag named \"role=web\"; did you mean role?",
        ),
        (
            "tags -delete rol",
            "no tag named \"rol\"; did you mean role?",
        ),
        ("tags -delete role", ""),
        (
            "query -timeout=2s -node=web-1 -node=wbe-2 load",
            "no member named wbe-2;",
        ),
        ("force-leave wbe-2", "no member named \"wbe-2\""),
    ] {
        let warnings = warnings_of(&agent, command_line);
        let is_expected = warnings.contains(expected) && warnings.is_empty() == expected.is_empty();
        assert!(is_expected, "{command_line}: {warnings}");
    }
    let why = run(Serfling, agent.rpc_port, &["why", "wbe-2"]);
    assert_eq!((why.status.code(), &*why.stdout), (Some(1), &b""[..]));
}
