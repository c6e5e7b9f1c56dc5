//! Differential tests of configuration file parsing.
//!
//! For each file, Serf and serfling must either both start, with the same name, profile and tags,
//! or both reject the file. The agents run in network namespaces, so that they can use their
//! default ports concurrently.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::common::agent::AgentKind;
use crate::common::namespace::{Namespace, NamespacedAgent};

/// Configuration files, valid and invalid, that Serf and serfling must treat the same.
const CONFIG_FILES: &[&str] = &[
    // Overall syntax.
    "",
    " \n",
    "null",
    "{}",
    "[]",
    "\"x\"",
    "5",
    "{",
    "{\"node_name\": \"a\"",
    "{} trailing",
    "{}{\"node_name\": 5}",
    "{}]",
    "// c\n{}",
    "{/* c */}",
    "# c\n{}",
    "{\"node_name\": \"a\",}",
    "{'node_name': 'a'}",
    "{node_name: \"a\"}",
    // Strings.
    r#"{"node_name": "a\u00e9"}"#,
    "{\"node_name\": \"a\tb\"}",
    "{\"node_name\": \"a\nb\"}",
    r#"{"node_name": "a\qb"}"#,
    r#"{"node_name": "a b"}"#,
    r#"{"node_name": ""}"#,
    r#"{"node_name": null}"#,
    r#"{"node_name": 5}"#,
    r#"{"node_name": ["a"]}"#,
    r#"{"node_name": true}"#,
    // Option names.
    r#"{"node_name": "a", "node_name": "b"}"#,
    r#"{"node_name": "a", "node_name": null}"#,
    r#"{"node_name": "a", "node_name": 5}"#,
    r#"{"node_name": "a", "NODE_NAME": "b"}"#,
    r#"{"Node_Name": "b"}"#,
    r#"{"nodename": "b"}"#,
    r#"{"bogus": {"a": {"b": 1}}}"#,
    r#"{"bogus": null}"#,
    r#"{"": 1}"#,
    r#"{"_comment": "x"}"#,
    // Integers.
    r#"{"protocol": 4.0}"#,
    r#"{"protocol": 4.9}"#,
    r#"{"protocol": 1.9}"#,
    r#"{"protocol": 0}"#,
    r#"{"protocol": -1}"#,
    r#"{"protocol": 6}"#,
    r#"{"query_size_limit": 1000.5}"#,
    r#"{"query_size_limit": 1E+3}"#,
    r#"{"query_size_limit": -5.5}"#,
    r#"{"query_size_limit": 1e30}"#,
    r#"{"query_size_limit": 1e400}"#,
    r#"{"query_size_limit": 99999999999999999999}"#,
    r#"{"query_size_limit": "1000"}"#,
    r#"{"query_size_limit": true}"#,
    r#"{"query_size_limit": null}"#,
    r#"{"query_size_limit": [1]}"#,
    r#"{"query_size_limit": 01}"#,
    r#"{"query_size_limit": .5}"#,
    r#"{"query_size_limit": 1.}"#,
    r#"{"query_size_limit": 0x10}"#,
    r#"{"query_size_limit": NaN}"#,
    r#"{"user_event_size_limit": 9217}"#,
    r#"{"user_event_size_limit": 9216.5}"#,
    r#"{"retry_max_attempts": 3.7}"#,
    // Tags.
    r#"{"tags": null}"#,
    r#"{"tags": {"a": "1", "a": "2"}}"#,
    r#"{"tags": {"a": "1"}, "tags": {"b": "2"}}"#,
    r#"{"tags": {"a": "1"}, "TAGS": {"b": "2"}}"#,
    r#"{"tags": {"a": null}}"#,
    r#"{"tags": {"a": 5}}"#,
    r#"{"tags": {"a": {}}}"#,
    r#"{"tags": {"": "b"}}"#,
    r#"{"tags": "a=b"}"#,
    r#"{"tags": ["a=b"]}"#,
    r#"{"role": "web", "tags": {"role": "db"}}"#,
    // Lists.
    r#"{"retry_join": null}"#,
    r#"{"retry_join": "127.0.0.1:1"}"#,
    r#"{"retry_join": {}}"#,
    r#"{"retry_join": ["127.0.0.1:1", 5]}"#,
    r#"{"retry_join": [["127.0.0.1:1"]]}"#,
    r#"{"start_join": ["127.0.0.1:1"], "start_join": []}"#,
    r#"{"event_handlers": "cat"}"#,
    r#"{"event_handlers": [true]}"#,
    r#"{"event_handlers": ["user:x=b", "foo:a=b"]}"#,
    r#"{"event_handlers": ["=b"]}"#,
    // Booleans.
    r#"{"leave_on_terminate": null}"#,
    r#"{"leave_on_terminate": 1}"#,
    r#"{"leave_on_terminate": "true"}"#,
    r#"{"leave_on_terminate": TRUE}"#,
    // Durations.
    r#"{"retry_interval": "1s1h"}"#,
    r#"{"retry_interval": ".5m"}"#,
    r#"{"retry_interval": 5}"#,
    r#"{"retry_interval": "5"}"#,
    r#"{"retry_interval": "-5s"}"#,
    r#"{"retry_interval": "0"}"#,
    r#"{"retry_interval": ""}"#,
    r#"{"retry_interval": null}"#,
    r#"{"retry_interval": "1 s"}"#,
    r#"{"retry_interval": "1d"}"#,
    r#"{"retry_interval": "9999999h"}"#,
    r#"{"broadcast_timeout": "-5s"}"#,
    r#"{"reconnect_interval": "-5s"}"#,
    r#"{"reconnect_timeout": "-5s"}"#,
    r#"{"tombstone_timeout": "-5s"}"#,
    // Enumerations.
    r#"{"profile": "LAN"}"#,
    r#"{"profile": "local"}"#,
    r#"{"log_level": "Warn"}"#,
    r#"{"log_level": "loud"}"#,
    r#"{"syslog_facility": "LOCAL9"}"#,
    r#"{"syslog_facility": "LOCAL9", "enable_syslog": true}"#,
    // Encryption keys.
    r#"{"encrypt_key": "x"}"#,
    r#"{"encrypt_key": "YWJj"}"#,
    r#"{"encrypt_key": "AAECAwQFBgcICQoLDA0ODw=="}"#,
    r#"{"encrypt_key": "AAECAwQFBgcICQoLDA0ODx=="}"#,
    r#"{"encrypt_key": "AAECAwQFBgcICQoLDA0ODw"}"#,
    // Addresses.
    r#"{"advertise": ":5"}"#,
    r#"{"advertise": "a:b:c"}"#,
    r#"{"interface": "nosuch"}"#,
    r#"{"statsd_addr": "127.0.0.1:x"}"#,
    r#"{"statsd_addr": "a:b:c"}"#,
    r#"{"statsite_addr": "127.0.0.1:1"}"#,
    // Paths of state files.
    r#"{"snapshot_path": "/nonexistent/x"}"#,
    r#"{"keyring_file": "/nonexistent/x"}"#,
    r#"{"tags_file": "/nonexistent/x"}"#,
    r#"{"tags_file": "/"}"#,
    r#"{"rejoin_after_leave": true}"#,
];

/// Files with invalid UTF-8 or control bytes that both implementations treat the same.
const BINARY_CONFIG_FILES: &[&[u8]] = &[
    b"{\"node_name\": \"caf\xe9\"}",
    b"{\"tags\": {\"caf\xe9\": \"x\", \"a\": \"\xff\xfe\"}}",
    b"{\"node_n\xe9me\": \"a\"}",
    b"{\"node_name\": \"a\x00b\"}",
    b"{}\xff",
];

/// Deliberate differences: each file is paired with the only implementation that accepts it.
/// `docs/compatibility.md` explains why.
const DIVERGENT_CONFIG_FILES: &[(&str, AgentKind)] = &[
    // Some editors write a byte order mark.
    ("\u{feff}{}", AgentKind::Serfling),
    // Both values overflow in Serf: the first becomes protocol 5, and the second a negative limit.
    (r#"{"protocol": 261}"#, AgentKind::GoSerf),
    (r#"{"user_event_size_limit": 1e30}"#, AgentKind::GoSerf),
];

/// Files with options that only some versions of Serf have. Serf 0.10.1 accepts the last one.
const NEWER_CONFIG_FILES: &[&[u8]] = &[
    br#"{"mdns": {"disable_ipv4": true}}"#,
    br#"{"MsgpackUseNewTimeFormat": true}"#,
    br#"{"validate_node_names": true}"#,
];

/// Tags files that both implementations treat the same.
const TAGS_FILES: &[&[u8]] = &[
    b"",
    b"null",
    b" null\n",
    b"{}",
    b"[]",
    b"\"x\"",
    b"{\"a\": \"b\"}\n\n",
    b"{\"a\": \"b\"} x",
    b"{\"a\": \"b\",}",
    b"{\"a\": 5}",
    b"{\"a\": null, \"b\": \"c\"}",
    b"{\"a\": \"1\", \"a\": \"2\"}",
    b"{\"a\": \"caf\xe9\"}",
    b"{\"caf\xe9\": \"x\"}",
    b"{\"\": \"x\"}",
];

/// Keyring files that both implementations treat the same.
const KEYRING_FILES: &[&[u8]] = &[
    b"",
    b"null",
    b"[]",
    b"{}",
    b"[\"AAECAwQFBgcICQoLDA0ODw==\"]\n",
    b"[\"AAECAwQFBgcICQoLDA0ODw==\"] x",
    b"[\"AAECAwQFBgcICQoLDA0ODx==\"]",
    b"[\"AAECAwQFBgcICQoLDA0ODw\"]",
    b"[\"AAECAwQFBgcI\\nCQoLDA0ODw==\"]",
    b"[\"YWJj\"]",
    b"[5]",
    b"[null]",
];

/// The observable state of an agent that has started with a file.
#[derive(Debug, PartialEq, Eq)]
struct AgentState {
    /// The lines of the startup banner that a configuration file can change.
    banner: Vec<String>,
    /// The tags as `serf members` prints them, each in the form `name=value`.
    tags: BTreeSet<String>,
}

/// Starts an agent with `content` as the file for `flag`, records its state, and stops it. Returns
/// `None` if the agent rejects the file.
fn observe_agent_with_file(
    namespace: &Namespace,
    kind: AgentKind,
    flag: &str,
    content: &[u8],
) -> Option<AgentState> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file.json");
    std::fs::write(&path, content).unwrap();
    let file_flag = format!("{flag}={}", path.display());
    let mut agent = NamespacedAgent::spawn(namespace, kind, &["-bind=127.0.0.1", &file_flag]);
    if !agent.wait_until_serving() {
        return None;
    }
    let log = agent.log();
    let is_banner_line = |line: &&str| {
        ["Node name:", "Profile:", "Encrypted:"]
            .iter()
            .any(|label| line.contains(label))
    };
    let banner = log
        .lines()
        .filter(is_banner_line)
        .map(str::to_owned)
        .collect();
    let members = namespace.run(&["serf", "members"]);
    // The tags follow the name, address and status.
    let (_, tags) = members.split_once("  alive").unwrap();
    let tags = tags.trim_end_matches('\n').trim_start().split(',');
    let tags = tags.map(str::to_owned).collect();
    assert!(agent.is_running(), "{log}");
    Some(AgentState { banner, tags })
}

/// Starts both implementations with each of `files` as the value of `flag`, and passes the
/// resulting states to `compare`, Serf's first. Returns the number of files that serfling accepts.
fn run_differential(
    flag: &str,
    files: &[&[u8]],
    compare: impl Fn(&[u8], [Option<AgentState>; 2]) + Sync,
) -> usize {
    const WORKER_COUNT: usize = 4;
    let remaining_files = Mutex::new(files.iter());
    let accepted_count = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..WORKER_COUNT {
            scope.spawn(|| {
                let namespace = Namespace::new();
                loop {
                    let Some(file) = remaining_files.lock().unwrap().next() else {
                        break;
                    };
                    let states = AgentKind::BOTH
                        .map(|kind| observe_agent_with_file(&namespace, kind, flag, file));
                    let [_, serfling_state] = &states;
                    if serfling_state.is_some() {
                        accepted_count.fetch_add(1, Ordering::Relaxed);
                    }
                    compare(file, states);
                }
            });
        }
    });
    accepted_count.into_inner()
}

fn assert_same_state(file: &[u8], [serf_state, serfling_state]: [Option<AgentState>; 2]) {
    let file = String::from_utf8_lossy(file);
    assert_eq!(
        serf_state, serfling_state,
        "{file:?}: Serf (left) and serfling (right) differ"
    );
}

#[test]
#[ignore = "needs namespaces, serf"]
fn config_file_acceptance_matches_serf() {
    let text_files = CONFIG_FILES.iter().map(|content| content.as_bytes());
    let files: Vec<&[u8]> = text_files
        .chain(BINARY_CONFIG_FILES.iter().copied())
        .collect();
    assert!(files.len() >= 100);
    let accepted_count = run_differential("-config-file", &files, assert_same_state);
    // Guard against a broken setup in which both agents reject everything.
    assert!(
        accepted_count > files.len() / 3,
        "{accepted_count} of {}",
        files.len()
    );
}

#[test]
#[ignore = "needs namespaces, serf"]
fn divergent_config_files_are_accepted_by_one_implementation() {
    let files: Vec<&[u8]> = DIVERGENT_CONFIG_FILES
        .iter()
        .map(|(content, _)| content.as_bytes())
        .collect();
    run_differential(
        "-config-file",
        &files,
        |file, [serf_state, serfling_state]| {
            let divergence = DIVERGENT_CONFIG_FILES
                .iter()
                .find(|(content, _)| content.as_bytes() == file);
            let (content, accepted_by) = divergence.unwrap();
            assert_eq!(
                serf_state.is_some(),
                *accepted_by == AgentKind::GoSerf,
                "{content}"
            );
            assert_eq!(
                serfling_state.is_some(),
                *accepted_by == AgentKind::Serfling,
                "{content}"
            );
        },
    );
}

#[test]
#[ignore = "needs namespaces, serf"]
fn options_of_newer_serf_versions_are_accepted() {
    let accepted_count = run_differential("-config-file", NEWER_CONFIG_FILES, |file, states| {
        if let [Some(_), _] = states {
            assert_same_state(file, states);
        }
    });
    assert_eq!(accepted_count, NEWER_CONFIG_FILES.len());
}

#[test]
#[ignore = "needs namespaces"]
fn tags_and_keyring_file_acceptance_matches_serf() {
    // The counts of accepted files guard against a broken setup in which both agents reject
    // everything.
    assert_eq!(
        run_differential("-tags-file", TAGS_FILES, assert_same_state),
        9
    );
    assert_eq!(
        run_differential("-keyring-file", KEYRING_FILES, assert_same_state),
        3
    );
}
