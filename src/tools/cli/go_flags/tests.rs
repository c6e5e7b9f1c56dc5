//! Parses command lines against the real definitions.

use std::time::Duration;

use super::*;
use crate::tools::cli::commands::Cli;
use crate::tools::cli::{Invocation, definition, find_command, help};
use crate::util::lossless;

/// Splits a line at spaces and removes single quotes, so that `''` is an empty argument.
fn split_args(line: impl AsRef<[u8]>) -> Vec<OsString> {
    let unquote = |word: &[u8]| {
        let bytes = Vec::from_iter(word.iter().copied().filter(|byte| *byte != b'\''));
        OsStr::from_bytes(&bytes).to_owned()
    };
    line.as_ref()
        .split(|byte| *byte == b' ')
        .map(unquote)
        .collect()
}

fn parse(line: impl AsRef<[u8]>) -> Result<Cli, UsageError> {
    let args = split_args(line);
    let command = find_command(args[0].to_str().unwrap()).unwrap();
    Ok(Invocation::parse(&command, &args[1..])?.cli)
}

/// Parses a valid line, and returns the arguments of the given command.
macro_rules! parse_as {
    ($command:ident, $line:expr) => {
        match parse($line).unwrap() {
            Cli::$command(arguments) => arguments,
            _ => panic!("wrong command"),
        }
    };
}

fn assert_rejected(line: &str, expected_start: &str) {
    let error = parse(line).err().expect(line).to_string();
    assert!(error.starts_with(expected_start), "{line}: {error}");
}

#[test]
fn all_go_flag_forms_parse() {
    let query = parse_as!(
        Query,
        "query -node=a --node b -node - --tag=k=v=w -no-ack -relay-factor=0x10 load"
    );
    assert_eq!(query.node, ["a", "b", "-"]);
    assert_eq!(query.tag, [("k".to_owned(), "v=w".to_owned())]);
    assert!(query.no_ack);
    assert_eq!(query.relay_factor, Some(16));
    assert_eq!(parse_as!(Members, "members -name=").name.unwrap(), "");
    assert_eq!(parse_as!(Members, "members -name==a").name.unwrap(), "=a");
    assert_eq!(parse_as!(Members, "members -name -1").name.unwrap(), "-1");
}

#[test]
fn last_value_of_repeated_flag_applies() {
    assert!(!parse_as!(Join, "join -replay=T -replay=F a").replay);
    assert!(parse_as!(Join, "join -replay=0 -replay -replay a").replay);
    assert_eq!(
        parse_as!(Event, "event -coalesce=0 -coalesce a").coalesce,
        Some(true)
    );
    assert_eq!(
        parse_as!(Event, "event -coalesce -coalesce=f a").coalesce,
        Some(false)
    );
    let query = parse_as!(
        Query,
        "query -format= -format=json -timeout=1s -timeout=2s a"
    );
    assert_eq!(query.timeout, Some(Duration::from_secs(2)));
}

#[test]
fn disabled_boolean_flag_conflicts_with_nothing() {
    assert!(parse("members -wait=1 -watch=false").is_ok());
    assert!(parse("members -wait=1 -watch").is_err());
}

#[test]
fn argument_that_looks_like_a_flag_needs_the_separator() {
    for args in [
        "w -btach=1",
        "w --dry-run",
        "- -x",
        "w v -x",
        "w -x -- v",
        "-node -x w",
    ] {
        assert!(parse(format!("query {args}")).is_err(), "{args}");
    }
    for (args, payload) in [
        ("w -- -x", "-x"),
        ("-- w -x", "-x"),
        ("-- w --", "--"),
        ("w --", "--"),
        ("w -- --", "--"),
        ("w -- ''", ""),
        ("w v --", "v"),
        ("-- w -h", "-h"),
        ("w -5", "-5"),
        ("-node -1 w -.5", "-.5"),
        ("w -", "-"),
        ("w ''", ""),
        ("w -----BEGIN", "-----BEGIN"),
    ] {
        let query = parse_as!(Query, format!("query {args}"));
        assert_eq!(
            (&*query.name, query.payload),
            ("w", Some(payload.into())),
            "{args}"
        );
    }
}

#[test]
fn help_flag_is_recognized_anywhere_before_separator() {
    for line in ["-h", "--help", "w -help", "-node -h", "-bogus -h"] {
        assert!(contains_help_flag(&split_args(line)), "{line}");
    }
    assert!(!contains_help_flag(&split_args("-- -h")));
}

#[test]
fn malformed_flags_are_rejected() {
    assert_rejected(
        "event --coalesce TRUE x",
        "the boolean flag -coalesce requires \"=\"",
    );
    assert_rejected("query ---node", "bad flag syntax: ---node");
    assert_rejected("query --=x", "bad flag syntax: --...");
    assert_rejected("query -=x", "bad flag syntax: -...");
    assert_rejected(
        "query -node -no-ack",
        "flag needs an argument: use -node=NODE",
    );
}

#[test]
fn boolean_word_is_positional_unless_it_directly_follows_flag() {
    assert_eq!(parse_as!(Event, "event -coalesce -- false").name, "false");
    assert_eq!(
        parse_as!(Event, "event -coalesce deploy false").coalesce,
        Some(true)
    );
}

#[test]
fn surplus_arguments_and_misplaced_flags_are_rejected() {
    assert_rejected("reachability -verbose w", "argument 2 is unexpected");
    assert_rejected("tags '' w", "argument 2 is unexpected");
    assert_rejected("event a b ''", "argument 3 is unexpected");
    assert_rejected("agent '' -node=a", "-node... follows an argument");
    assert_rejected("join w -bogus", "-bogus follows an argument");
    assert!(parse("members -detailed ''").is_ok());
    assert_eq!(parse_as!(Join, "join -- w -w").address, ["w", "-w"]);
}

#[test]
fn flags_continue_after_repeated_agent_word() {
    let agent = parse_as!(Agent, "agent -config-dir=a agent -config-dir=b");
    assert_eq!(agent.config_dir, ["a", "b"]);
}

#[test]
fn only_byte_sizes_have_units() {
    assert!(parse("agent -memory-budget=64M").is_ok());
    assert_rejected(
        "agent -memory-budget=64X",
        "invalid value '64X' for '-memory-budget=BYTES'",
    );
    assert_rejected("members -wait=64M", "invalid value '64M' for '-wait=N'");
}

#[test]
fn non_utf8_is_accepted_only_in_names_tags_and_payloads() {
    let query = parse_as!(Query, b"query -node \xe9 -tag=a=\xe9 \xe9 \xe9");
    for text in [&query.node[0], &query.tag[0].1, &query.name] {
        assert_eq!(lossless::to_bytes(text), &b"\xe9"[..]);
    }
    assert_eq!(query.payload.unwrap().as_bytes(), b"\xe9");
    assert!(parse(b"agent -node=\xe9").is_ok());
    assert!(parse(b"agent -config-file=\xe9").is_err());
    assert!(parse(b"agent -\xe9").is_err());
}

/// Guards against help that shows a flag or an example that the parser rejects.
#[test]
fn documented_flags_and_examples_parse() {
    for command in definition().get_subcommands() {
        for flag in flags(command) {
            let line = CommandLine::split(command, &[syntax(flag).into()]).unwrap();
            let parsed = line.flags[0].to_argument("-").into_string().unwrap();
            assert_eq!(parsed.trim_end_matches("=true"), syntax(flag));
        }
        for (example, _) in help::examples(command) {
            let result = parse(example.strip_prefix("{program} ").unwrap());
            assert!(result.is_ok(), "{example}: {:?}", result.err());
        }
    }
}
