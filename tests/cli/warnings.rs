//! Tests that a command says so when it succeeds without having had the intended effect.

use crate::common::agent::AgentKind::Serfling;
use crate::common::cli::run;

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
