//! Errors and warnings for wrong or odd configuration files.

use std::fs;
use std::os::unix::fs::symlink;
use std::time::Duration;

use super::super::{Config, Pipes, Settings};
use super::{error, files, load};

#[test]
fn a_file_that_cannot_be_read_is_named() {
    let files = ["/nonexistent/x.json".into()];
    let error = Config::load(Settings::default(), &files, Pipes::Read).unwrap_err();
    let text = error.to_string();
    assert!(
        text.starts_with("cannot read /nonexistent/x.json: No such file"),
        "{text}"
    );
    let spaces = " ".repeat(4 * 1024 * 1024 + 1);
    assert_eq!(
        self::error(&spaces),
        "cannot read /0.json: it is larger than 4194304 bytes"
    );
}

#[test]
fn errors_of_a_file_name_line_key_and_what_was_expected() {
    for (json, message) in [
        ("", "/0.json:1: EOF while parsing a value"),
        (
            "{\n \"bind\": \"x\"",
            "/0.json:2: EOF while parsing an object",
        ),
        ("{\n\n \"bind\" \"x\"}", "/0.json:3: expected `:`"),
        ("[]", "/0.json:1: expected an object of settings"),
        (
            "{\"tags\": {\n\"port\": 80\n}}",
            "/0.json:1: expected a string for \"tags.port\"",
        ),
        (
            "{\"start_join\":[\"x\",\n1]}",
            "/0.json:1: expected a string for \"start_join[]\"",
        ),
        (
            "{\"protocol\": \"4\"}",
            "/0.json:1: expected a whole number for \"protocol\"",
        ),
        (
            "{\"mdns\": {\"disable_ipv4\": \"yes\"}}",
            "/0.json:1: expected true or false for \"mdns.disable_ipv4\"",
        ),
        (
            "{\"retry_interval\": 5}",
            "/0.json:1: expected a duration such as \"30s\" for \"retry_interval\"",
        ),
        (
            "{\n\n\"retry_interval\": \"5\"\n}",
            "/0.json:3: \"retry_interval\": invalid duration \"5\"; write it as 500ms, 30s or 1h30m",
        ),
        (
            "{\"handler_timeout\": \"-5s\"}",
            "/0.json:1: \"handler_timeout\": invalid duration \"-5s\"; write it as 500ms, 30s or 1h30m",
        ),
        (
            "{\"node_name\": \"a\",\n\"Node_Name\": \"b\"}",
            "/0.json:1: \"node_name\" is set twice",
        ),
    ] {
        assert_eq!(error(json), message, "{json}");
    }
}

#[test]
fn every_mistake_in_a_file_is_told() {
    let text = "{\"bnd\": \"10.0.0.1\",\n\"retry_interval\": 5,\n\"mdns\": {\"x\": 1, \"disable_ipv4\": 1},\n\"protocol\": 9, \"node_name\": \"a\"}";
    let (_folder, paths) = files(&[text]);
    let (config, report) = Config::examine(Settings::default(), &paths, Pipes::Read);
    let problems: Vec<_> = report.problems.iter().map(ToString::to_string).collect();
    let parts = [
        "0.json:1: unknown key \"bnd\"; did you mean \"bind\"?",
        "0.json:2: expected a duration",
        "0.json:3: expected true or false",
        "0.json:3: unknown key \"mdns.x\"",
        "protocol: 9 is not within 2 to 5",
    ];
    assert_eq!(problems.len(), parts.len(), "{problems:?}");
    for (problem, part) in problems.iter().zip(parts) {
        assert!(problem.contains(part), "{problem}");
    }
    assert_eq!(config.node_name, "a");
    assert!(error(text).ends_with("did you mean \"bind\"?; -check lists 4 more"));
}

#[test]
fn an_unknown_key_is_answered_with_the_nearest_known_one() {
    for (key, suggestion) in [
        ("nodename", Some("node_name")),
        ("node-name", Some("node_name")),
        ("log_levl", Some("log_level")),
        ("event_handler", Some("event_handlers")),
        // Flags and keys with different names.
        ("join", Some("start_join")),
        ("-encrypt", Some("encrypt_key")),
        ("snapshot", Some("snapshot_path")),
        ("retry-max", Some("retry_max_attempts")),
        ("disable_compression", Some("enable_compression")),
        ("unknown_directive", None),
    ] {
        let json = format!("{{\n{key:?}: {{\n}}}}");
        let suggestion =
            suggestion.map_or_else(String::new, |key| format!("; did you mean \"{key}\"?"));
        assert_eq!(
            error(&json),
            format!("/0.json:2: unknown key {key:?}{suggestion}")
        );
    }
    assert_eq!(
        error(r#"{"mdns": {"iface": "x", "disable_ipv4": true}}"#),
        r#"/0.json:1: unknown key "mdns.iface""#
    );
    assert_eq!(
        error(r#"{"mdns": {"disable_ip4": true}}"#),
        r#"/0.json:1: unknown key "mdns.disable_ip4"; did you mean "mdns.disable_ipv4"?"#
    );
}

#[test]
fn values_that_make_no_sense_are_refused() {
    for (json, message) in [
        (
            r#"{"profile": "LAN"}"#,
            "profile: \"LAN\" is not one of lan, wan, local, metered, fast",
        ),
        (
            r#"{"gossip_allowed_cidrs": ["10.0.0.0/8", "10.0.0.1"]}"#,
            "gossip_allowed_cidrs: \"10.0.0.1\" is not a network; write it as 10.0.0.0/8 or fd00::/8, and a single host as \
             10.0.0.1/32",
        ),
        (
            r#"{"log_level": "loud"}"#,
            "log_level: \"loud\" is none of trace, debug, info, warn, err",
        ),
        (r#"{"protocol": 9}"#, "protocol: 9 is not within 2 to 5"),
        (
            r#"{"encrypt_key": "YWJj"}"#,
            "encrypt_key: the key must have 16, 24 or 32 bytes, not 3",
        ),
        (
            r#"{"bind": "::1:22952"}"#,
            "bind: too many colons in address \"::1:22952\"; write IPv6 with a port as [::1]:7946",
        ),
        (
            r#"{"advertise": "a:b"}"#,
            "advertise: invalid port \"b\" in address \"a:b\"; ports are 0 to 65535",
        ),
        (
            r#"{"advertise": ":5"}"#,
            "advertise: write an address that other nodes can reach",
        ),
        (
            r#"{"rpc_addr": "unix:"}"#,
            "rpc_addr: address \"unix:\" has no path",
        ),
        (
            r#"{"tags_file": "t", "tags": {"a": "b"}}"#,
            "tags_file: it can't be combined with tags or role",
        ),
        (
            r#"{"mdns": {"interface": "eth0"}}"#,
            "mdns.interface: it needs discover",
        ),
        (
            r#"{"discover": "d", "mdns": {"disable_ipv4": true, "disable_ipv6": true}}"#,
            "mdns: discover needs IPv4 or IPv6",
        ),
        (
            r#"{"validate_node_names": true, "node_name": "a b"}"#,
            "node_name: \"a b\" is not 1 to 128 letters, digits, dashes and dots",
        ),
        (
            r#"{"event_handlers": ["a.sh", "bar:x=b.sh"]}"#,
            "event_handlers: \"bar:x=b.sh\": invalid event filter 'bar:x': expected '*', 'user', 'user:NAME', \
             'query', 'query:NAME', 'member-join', 'member-leave', 'member-failed', 'member-update' or 'member-reap'",
        ),
    ] {
        assert_eq!(error(json), message, "{json}");
    }
    assert!(error(r#"{"encrypt_key": "!"}"#).starts_with("encrypt_key: it is not valid base64: "));
}

#[test]
fn odd_but_valid_values_cause_warnings() {
    for (json, expected) in [
        (
            r#"{"role": "web"}"#,
            "role is deprecated: set the tag role=web instead",
        ),
        (
            r#"{"retry_interval": "0.5s"}"#,
            "retry_interval of 500ms is too low: using 1s",
        ),
        (
            r#"{"tombstone_timeout": "-5s"}"#,
            "tombstone_timeout is not above zero: nodes are removed at once",
        ),
        (
            r#"{"syslog_facility": "LOCAL9"}"#,
            "syslog_facility: 'LOCAL9' is not a syslog facility: expected LOCAL0 to LOCAL7, DAEMON, USER, ...",
        ),
        (
            r#"{"statsd_addr": "127.0.0.1:x"}"#,
            "statsd_addr: invalid port \"x\" in address \"127.0.0.1:x\"; ports are 0 to 65535; sending no metrics there",
        ),
        (
            r#"{"rejoin_after_leave": true}"#,
            "rejoin_after_leave has no effect without snapshot_path",
        ),
        (
            r#"{"advertise": "0.0.0.0"}"#,
            "advertise: other nodes can't reach 0.0.0.0 or ::; announcing an address of this machine instead",
        ),
        (
            r#"{"rpc_addr": "off", "rpc_addr_file": "/run/port"}"#,
            "rpc_addr_file has no effect with rpc_addr off",
        ),
        (
            r#"{"query_size_limit": 1000000}"#,
            "query_size_limit of 1000000 bytes does not fit into a datagram: using 65507",
        ),
        (
            r#"{"event_handlers": ["member-join="]}"#,
            "an event handler for member-join: has no command",
        ),
        (
            r#"{"MsgpackUseNewTimeFormat": true}"#,
            "MsgpackUseNewTimeFormat has no effect",
        ),
        (
            "{\"node_name\": \"a\"}\n{\"node_name\"",
            "/0.json: text after the configuration is ignored",
        ),
    ] {
        let (directory, paths) = files(&[json]);
        let (_, warnings) = Config::load(Settings::default(), &paths, Pipes::Read).unwrap();
        let directory = directory.path().to_str().unwrap();
        let warnings: Vec<_> = warnings.iter().map(|w| w.replace(directory, "")).collect();
        assert_eq!(warnings, [expected], "{json}");
    }
    let (config, _) = load(&[
        r#"{"retry_interval": "1ns", "broadcast_timeout": "1ns", "query_response_size_limit": 70000,
            "node_name": "a", "node_name": "b", "event_handlers": ["user="]}"#,
    ])
    .unwrap();
    assert_eq!(config.retry_interval, Duration::from_secs(1));
    assert_eq!(config.broadcast_timeout, Duration::from_secs(1));
    assert_eq!(config.query_response_size_limit, 65_507);
    assert_eq!(config.node_name, "b");
    assert!(config.event_handlers.is_empty());
}

#[test]
fn each_path_of_the_agent_leads_to_a_file_of_its_own() {
    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| folder.path().join(name);
    for name in ["old", "other"] {
        fs::write(at(name), "").unwrap();
    }
    fs::hard_link(at("old"), at("second name")).unwrap();
    symlink("new", at("link")).unwrap();
    symlink(".", at("here")).unwrap();
    fs::create_dir(at("folder")).unwrap();
    let folder = folder.path().display();
    for (one, other, are_same) in [
        ("old", "second name", true),
        ("old", "here/old", true),
        ("new", "folder/../new", true),
        ("new", "here/./here//new", true),
        ("new", "link", true),
        ("old", "other", false),
        ("new", "newer", false),
        ("new", "folder/new", false),
        ("new", "old", false),
        ("missing/new", "missing/newer", false),
    ] {
        for (first, second) in [
            ("snapshot_path", "tags_file"),
            ("keyring_file", "rpc_addr_file"),
        ] {
            let given =
                format!(r#"{{"{first}": "{folder}/{one}", "{second}": "{folder}/{other}"}}"#);
            let said = load(&[&given]).err().map(|error| error.to_string());
            let text = format!("{second}: {first} is the same file; each needs its own");
            assert_eq!(said, are_same.then_some(text), "{one}, {other}");
        }
    }
}

#[test]
fn an_examination_goes_on_after_the_first_problem() {
    let (directory, paths) = files(&[
        r#"{"bogus": 1}"#,
        r#"{"profile": "x", "protocol": 9, "node_name": "a"}"#,
        r#"{"log_level": "loud", "tags_file": "t", "tags": {"a": "b"}}"#,
        "{",
    ]);
    let (config, report) = Config::examine(Settings::default(), &paths, Pipes::Read);
    let directory = directory.path().to_str().unwrap();
    let problems: Vec<_> = report
        .problems
        .iter()
        .map(|problem| problem.to_string().replace(directory, ""))
        .collect();
    assert_eq!(
        problems,
        [
            "/0.json:1: unknown key \"bogus\"",
            "/3.json:1: EOF while parsing an object",
            "profile: \"x\" is not one of lan, wan, local, metered, fast",
            "protocol: 9 is not within 2 to 5",
            "log_level: \"loud\" is none of trace, debug, info, warn, err",
            "tags_file: it can't be combined with tags or role",
        ]
    );
    assert_eq!(config.node_name, "a");
}
