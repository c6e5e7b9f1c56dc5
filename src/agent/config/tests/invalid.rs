//! Tests of the errors and warnings that invalid or unusual configuration files cause.
//!
//! The helpers name each file after its position, so `/0.json` in a message refers to the first
//! file.

use std::fs;
use std::os::unix::fs::symlink;
use std::time::Duration;

use super::super::{Config, PipePolicy, RawSettings};
use super::{load, load_error, write_config_files};

#[test]
fn missing_or_oversized_file_error_includes_path() {
    let paths = ["/nonexistent/x.json".into()];
    let error = Config::load(RawSettings::default(), &paths, PipePolicy::Read).unwrap_err();
    let message = error.to_string();
    assert!(
        message.starts_with("cannot read /nonexistent/x.json: No such file"),
        "{message}"
    );
    // One byte more than the limit of 4 MiB.
    let oversized_content = " ".repeat(4 * 1024 * 1024 + 1);
    assert_eq!(
        load_error(&oversized_content),
        "cannot read /0.json: the file is larger than 4194304 bytes"
    );
}

#[test]
fn file_errors_include_line_option_and_expected_type() {
    for (json, expected) in [
        (
            "",
            "/0.json:1: the text is empty; expected a JSON object (line 1, column 1)",
        ),
        (
            "{\n \"bind\": \"x\"",
            "/0.json:2: invalid JSON: EOF while parsing an object (line 2, column 12)",
        ),
        (
            "{\n\n \"bind\" \"x\"}",
            "/0.json:3: invalid JSON: expected `:` (line 3, column 9)",
        ),
        ("[]", "/0.json:1: expected a JSON object (line 1, column 1)"),
        (
            "{\"tags\": {\n\"port\": 80\n}}",
            "/0.json:2: expected a string for \"tags.port\" (line 2, column 9)",
        ),
        (
            "{\"start_join\":[\"x\",\n1]}",
            "/0.json:1: expected a list of strings for \"start_join\"",
        ),
        (
            "{\"protocol\": \"4\"}",
            "/0.json:1: expected an integer for \"protocol\"",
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
            "/0.json:3: \"retry_interval\": invalid duration \"5\"; use a number with a unit, such as 500ms, 30s or 1h30m",
        ),
        (
            "{\"handler_timeout\": \"-5s\"}",
            "/0.json:1: \"handler_timeout\": invalid duration \"-5s\"; use a number with a unit, such as 500ms, 30s or 1h30m",
        ),
        (
            "{\"node_name\": \"a\",\n\"Node_Name\": \"b\"}",
            "/0.json:1: \"node_name\" is set twice",
        ),
    ] {
        assert_eq!(load_error(json), expected, "{json}");
    }
}

#[test]
fn files_that_are_not_plain_json_get_specific_errors() {
    const NOT_JSON: &str = "expected a JSON object; other formats";
    for (content, expected_fragment) in [
        ("node_name: a\n", NOT_JSON),
        ("# agent\n---\ntags:\n  role: web\n", NOT_JSON),
        ("[tags]\nrole = \"web\"\n", NOT_JSON),
        ("bind = \"a\"\n", NOT_JSON),
        ("// agent\n{}", ":1: invalid JSON: comments are not allowed"),
        ("{\n\"bind\": \"a\" # here\n}", ":2: invalid JSON: comments"),
        ("{\"bind\": \"a\",}", "invalid JSON: trailing comma"),
    ] {
        assert!(
            load_error(content).contains(expected_fragment),
            "{content:?}: {}",
            load_error(content)
        );
    }
}

#[test]
fn all_errors_in_file_are_reported() {
    let content = "{\"bnd\": \"10.0.0.1\",\n\"retry_interval\": 5,\n\"mdns\": {\"x\": 1, \"disable_ipv4\": 1},\n\"protocol\": 9, \"node_name\": \"a\"}";
    let (_dir, paths) = write_config_files(&[content]);
    let (config, report) =
        Config::load_with_report(RawSettings::default(), &paths, PipePolicy::Read);
    let errors: Vec<_> = report.errors.iter().map(ToString::to_string).collect();
    let fragments = [
        "0.json:1: unknown option \"bnd\"; did you mean \"bind\"?",
        "0.json:2: expected a duration",
        "0.json:3: unknown option \"mdns.x\"",
        "0.json:3: expected true or false",
        "protocol: must be between 2 and 5, got 9",
    ];
    assert_eq!(errors.len(), fragments.len(), "{errors:?}");
    for (message, fragment) in errors.iter().zip(fragments) {
        assert!(message.contains(fragment), "{message}");
    }
    assert_eq!(config.node_name, "a");
    assert!(
        load_error(content)
            .ends_with("did you mean \"bind\"? (and 4 more; run with -check to list all errors)")
    );
}

#[test]
fn unknown_option_suggests_closest_match() {
    for (option, suggestion) in [
        ("nodename", Some("node_name")),
        ("node-name", Some("node_name")),
        ("log_levl", Some("log_level")),
        ("event_handler", Some("event_handlers")),
        // Flags whose option has a different name.
        ("join", Some("start_join")),
        ("-encrypt", Some("encrypt_key")),
        ("snapshot", Some("snapshot_path")),
        ("retry-max", Some("retry_max_attempts")),
        ("disable_compression", Some("enable_compression")),
        // Names from Consul and from Serf's Go library.
        ("bind_addr", Some("bind")),
        ("advertise_address", Some("advertise")),
        ("rpc_port", Some("rpc_addr")),
        ("snapshot_file", Some("snapshot_path")),
        // These resemble `dns_addr` and `log_json`, but differ too much to be typos.
        ("join_addr", None),
        ("log_file", None),
        ("unknown_directive", None),
    ] {
        let json = format!("{{\n{option:?}: {{\n}}}}");
        let suggestion = suggestion.map_or_else(String::new, |option| {
            format!("; did you mean \"{option}\"?")
        });
        assert_eq!(
            load_error(&json),
            format!("/0.json:2: unknown option {option:?}{suggestion}")
        );
    }
    assert_eq!(
        load_error(r#"{"mdns": {"iface": "x", "disable_ipv4": true}}"#),
        r#"/0.json:1: unknown option "mdns.iface""#
    );
    assert_eq!(
        load_error(r#"{"mdns": {"disable_ip4": true}}"#),
        r#"/0.json:1: unknown option "mdns.disable_ip4"; did you mean "mdns.disable_ipv4"?"#
    );
}

#[test]
fn consul_gossip_block_is_translated_to_valid_options() {
    let options = r#""gossip_interval": "100ms", "gossip_nodes": 4, "probe_interval": "2s", "probe_timeout": "1s", "retransmit_mult": 5, "suspicion_mult": 6"#;
    for profile in ["lan", "wan"] {
        let replacement = format!(r#""profile": "{profile}", {options}"#);
        assert_eq!(
            load_error(&format!(r#"{{"gossip_{profile}": {{{options}}}}}"#)),
            format!(
                r#"/0.json:1: "gossip_{profile}" is a Consul option; replace the block with these top-level options: {replacement}"#
            )
        );
        load(&[&format!("{{{replacement}}}")]).unwrap();
    }
}

#[test]
fn invalid_option_values_are_rejected() {
    for (json, expected) in [
        (
            r#"{"rpc_queue_bytes": 32}"#,
            "rpc_queue_bytes: 32 is below the minimum of 256 bytes",
        ),
        (
            r#"{"rpc_memory_bytes": 32}"#,
            "rpc_memory_bytes: 32 is below the minimum of 256 bytes",
        ),
        (
            r#"{"rpc_auth": "a", "rpc_read_auth": "a"}"#,
            "rpc_read_auth: must differ from rpc_auth; generate another token with `serfling keygen`",
        ),
        (
            r#"{"profile": "LAN"}"#,
            "profile: must be one of lan, wan, local, metered, fast, got \"LAN\"",
        ),
        (
            r#"{"gossip_allowed_cidrs": ["10.0.0.0/8", "10.0.0.1"]}"#,
            "gossip_allowed_cidrs: \"10.0.0.1\" is not a CIDR block; expected a network such as 10.0.0.0/8 or fd00::/8, or 10.0.0.1/32 for a single host",
        ),
        (
            r#"{"log_level": "loud"}"#,
            "log_level: must be one of trace, debug, info, warn, err, got \"loud\"",
        ),
        (
            r#"{"protocol": 9}"#,
            "protocol: must be between 2 and 5, got 9",
        ),
        (
            r#"{"encrypt_key": "YWJj"}"#,
            "encrypt_key: the key must be 16, 24 or 32 bytes, got 3; generate one with `serfling keygen`",
        ),
        (
            r#"{"bind": "::1:22952"}"#,
            "bind: too many colons in address \"::1:22952\"; use host:port, or [::1]:7946 for IPv6",
        ),
        (
            r#"{"advertise": "a:b"}"#,
            "advertise: invalid port \"b\" in address \"a:b\"; the port must be a number from 0 to 65535",
        ),
        (
            r#"{"advertise": ":5"}"#,
            "advertise: the host is missing; specify an address that other nodes can reach",
        ),
        (
            r#"{"bind": "7947"}"#,
            "bind: address \"7947\" has no host; use host:port, such as 127.0.0.1:7947",
        ),
        (
            r#"{"http_addr": "8080"}"#,
            "http_addr: address \"8080\" has no host; use host:port, such as 127.0.0.1:8080",
        ),
        (
            r#"{"rpc_addr": "http://a:7373"}"#,
            "rpc_addr: \"http://a:7373\" is a URL, not an address; use host:port without a scheme or path",
        ),
        (
            r#"{"rpc_addr": "unix:"}"#,
            "rpc_addr: address \"unix:\" has no socket path",
        ),
        (
            r#"{"tags_file": "t", "tags": {"a": "b"}}"#,
            "tags_file: cannot be combined with tags or role",
        ),
        (
            r#"{"mdns": {"interface": "eth0"}}"#,
            "mdns.interface: requires the discover option",
        ),
        (
            r#"{"discover": "d", "mdns": {"disable_ipv4": true, "disable_ipv6": true}}"#,
            "mdns: discover requires IPv4 or IPv6, but both are disabled",
        ),
        (
            r#"{"validate_node_names": true, "node_name": "a b"}"#,
            "node_name: \"a b\" must consist of 1 to 128 letters, digits, dashes and dots",
        ),
        (
            r#"{"event_handlers": ["a.sh", "bar:x=b.sh"]}"#,
            "event_handlers: \"bar:x=b.sh\": invalid event filter 'bar:x': expected '*', 'user', 'user:NAME', \
             'query', 'query:NAME', 'request:NAME', 'member-join', 'member-leave', 'member-failed', 'member-update' or 'member-reap'",
        ),
    ] {
        assert_eq!(load_error(json), expected, "{json}");
    }
    assert!(
        load_error(r#"{"encrypt_key": "!"}"#)
            .ends_with("not valid base64; generate one with `serfling keygen`")
    );
}

#[test]
fn unusual_values_cause_warnings() {
    for (json, expected) in [
        (
            r#"{"role": "web"}"#,
            "role is deprecated; use the tag role=web instead",
        ),
        (
            r#"{"retry_interval": "0.5s"}"#,
            "retry_interval of 500ms is too low: using 1s",
        ),
        (
            r#"{"tombstone_timeout": "-5s"}"#,
            "tombstone_timeout is not positive, so nodes are removed immediately",
        ),
        (
            r#"{"syslog_facility": "LOCAL9"}"#,
            "syslog_facility: 'LOCAL9' is not a syslog facility: expected LOCAL0 to LOCAL7, DAEMON, USER, ...",
        ),
        (
            r#"{"statsd_addr": "127.0.0.1:x"}"#,
            "statsd_addr: invalid port \"x\" in address \"127.0.0.1:x\"; the port must be a number from 0 to 65535",
        ),
        (
            r#"{"rejoin_after_leave": true}"#,
            "rejoin_after_leave has no effect without snapshot_path",
        ),
        (
            r#"{"advertise": "0.0.0.0"}"#,
            "advertise: other nodes cannot reach 0.0.0.0 or ::; advertising an address of this host instead",
        ),
        (
            r#"{"rpc_addr": "off", "rpc_addr_file": "/run/port"}"#,
            "rpc_addr_file has no effect because rpc_addr is off",
        ),
        (
            r#"{"query_size_limit": 1000000}"#,
            "query_size_limit of 1000000 bytes does not fit in a UDP packet: using 65507",
        ),
        (
            r#"{"event_handlers": ["member-join="]}"#,
            "an event handler for member-join has no command",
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
        let (directory, paths) = write_config_files(&[json]);
        let (_, warnings) = Config::load(RawSettings::default(), &paths, PipePolicy::Read).unwrap();
        let directory = directory.path().to_str().unwrap();
        let warnings: Vec<_> = warnings
            .iter()
            .map(|warning| warning.replace(directory, ""))
            .collect();
        assert_eq!(warnings, [expected], "{json}");
    }
}

#[test]
fn unusable_values_are_clamped_or_dropped() {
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
fn files_written_by_agent_must_be_distinct() {
    let dir = tempfile::tempdir().unwrap();
    let path_of = |name: &str| dir.path().join(name);
    for name in ["old", "other"] {
        fs::write(path_of(name), "").unwrap();
    }
    fs::hard_link(path_of("old"), path_of("second name")).unwrap();
    symlink("new", path_of("link")).unwrap();
    symlink(".", path_of("here")).unwrap();
    fs::create_dir(path_of("subdir")).unwrap();
    let dir = dir.path().display();
    // `old` exists and has the hard link `second name`. `new` does not exist yet, `link` points to
    // it, and `here` points to the directory itself.
    for (first_path, second_path, is_same_file) in [
        ("old", "second name", true),
        ("old", "here/old", true),
        ("new", "subdir/../new", true),
        ("new", "here/./here//new", true),
        ("new", "link", true),
        ("old", "other", false),
        ("new", "newer", false),
        ("new", "subdir/new", false),
        ("new", "old", false),
        ("missing/new", "missing/newer", false),
    ] {
        for (first_option, second_option) in [
            ("snapshot_path", "tags_file"),
            ("keyring_file", "rpc_addr_file"),
        ] {
            let json = format!(
                r#"{{"{first_option}": "{dir}/{first_path}", "{second_option}": "{dir}/{second_path}"}}"#
            );
            let actual = load(&[&json]).err().map(|error| error.to_string());
            let expected = format!(
                "{second_option}: {first_option} refers to the same file; use a different path"
            );
            let expected = if is_same_file { Some(expected) } else { None };
            assert_eq!(actual, expected, "{first_path}, {second_path}");
        }
    }
}

#[test]
fn errors_from_all_files_and_options_are_collected() {
    let (directory, paths) = write_config_files(&[
        r#"{"bogus": 1}"#,
        r#"{"profile": "x", "protocol": 9, "node_name": "a"}"#,
        r#"{"log_level": "loud", "tags_file": "t", "tags": {"a": "b"}}"#,
        "{",
    ]);
    let (config, report) =
        Config::load_with_report(RawSettings::default(), &paths, PipePolicy::Read);
    let directory = directory.path().to_str().unwrap();
    let errors: Vec<_> = report
        .errors
        .iter()
        .map(|error| error.to_string().replace(directory, ""))
        .collect();
    assert_eq!(
        errors,
        [
            "/0.json:1: unknown option \"bogus\"",
            "/3.json:1: invalid JSON: EOF while parsing an object (line 1, column 1)",
            "profile: must be one of lan, wan, local, metered, fast, got \"x\"",
            "protocol: must be between 2 and 5, got 9",
            "log_level: must be one of trace, debug, info, warn, err, got \"loud\"",
            "tags_file: cannot be combined with tags or role",
        ]
    );
    assert_eq!(config.node_name, "a");
}
