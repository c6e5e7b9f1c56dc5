//! Checks that the agent accepts and documents all of Serf's flags and configuration options. Their effects are tested
//! elsewhere; see `docs/compatibility.md`.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use crate::common::agent::{Agent, Kind, Surroundings, free_port};
use crate::common::namespace::Namespace;
use crate::common::raw::{RawClient, field, map, text};
use crate::common::sockets::listening;
use crate::common::{Killed, wait_for};
use serfling::client::QueryReply;
use serfling::model::QueryRequest;

const COMPATIBILITY: &str = include_str!("../../docs/compatibility.md");
const CONFIGURATION: &str = include_str!("../../docs/configuration.md");

/// Serf's flags, with a valid value for each.
const FLAGS: &[(&str, &str)] = &[
    ("advertise", "10.0.0.1"),
    ("bind", "127.0.0.1:7946"),
    ("broadcast-timeout", "10s"),
    ("config-dir", "dist"),
    ("config-file", "dist/agent.json"),
    ("disable-compression", "true"),
    ("discover", "cluster"),
    ("encrypt", "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA="),
    ("event-handler", "user:deploy=cat"),
    ("iface", "lo"),
    ("join", "10.0.0.1"),
    ("keyring-file", ""),
    ("log-level", "debug"),
    ("node", "web-1"),
    ("profile", "wan"),
    ("protocol", "4"),
    ("rejoin", "true"),
    ("replay", "true"),
    ("retry-interval", "30s"),
    ("retry-join", "10.0.0.1:7946"),
    ("retry-max", "3"),
    ("role", "web"),
    ("rpc-addr", "127.0.0.1:7373"),
    ("snapshot", "/tmp/serf-snapshot"),
    ("syslog", "true"),
    ("tag", "role=web"),
    ("tags-file", "/tmp/serf-tags.json"),
];

/// Flags that only newer versions of Serf have.
const NEWER_FLAGS: &[(&str, &str)] = &[
    ("mdns-disable-ipv4", "true"),
    ("mdns-disable-ipv6", "true"),
    ("mdns-iface", ""),
];

/// Serf's configuration options, with a valid value for each.
const KEYS: &[(&str, &str)] = &[
    ("advertise", r#""10.0.0.1""#),
    ("bind", r#""127.0.0.1:7946""#),
    ("broadcast_timeout", r#""10s""#),
    ("disable_coordinates", "true"),
    ("disable_name_resolution", "true"),
    ("discover", r#""cluster""#),
    ("enable_compression", "true"),
    ("enable_syslog", "true"),
    (
        "encrypt_key",
        r#""AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=""#,
    ),
    ("event_handlers", r#"["cat", "query:load=echo 1"]"#),
    ("interface", r#""lo""#),
    ("keyring_file", r#""""#),
    ("leave_on_terminate", "true"),
    ("log_level", r#""debug""#),
    ("node_name", r#""web-1""#),
    ("profile", r#""wan""#),
    ("protocol", "4"),
    ("query_response_size_limit", "512"),
    ("query_size_limit", "512"),
    ("reconnect_interval", r#""15s""#),
    ("reconnect_timeout", r#""48h""#),
    ("rejoin_after_leave", "true"),
    ("replay_on_join", "true"),
    ("retry_interval", r#""1m30s""#),
    ("retry_join", r#"["10.0.0.1"]"#),
    ("retry_max_attempts", "3"),
    ("role", r#""web""#),
    ("rpc_addr", r#""127.0.0.1:7373""#),
    ("rpc_auth", r#""secret""#),
    ("skip_leave_on_interrupt", "true"),
    ("snapshot_path", r#""/tmp/serf-snapshot""#),
    ("start_join", r#"["10.0.0.1"]"#),
    ("statsd_addr", r#""127.0.0.1:8125""#),
    ("statsite_addr", r#""127.0.0.1:8125""#),
    ("syslog_facility", r#""LOCAL4""#),
    ("tags", r#"{"role": "web"}"#),
    ("tags_file", r#""/tmp/serf-tags.json""#),
    ("tombstone_timeout", r#""36h""#),
    ("user_event_size_limit", "1024"),
];

/// Options that only newer versions of Serf have.
const NEWER_KEYS: &[(&str, &str)] = &[
    (
        "mdns",
        r#"{"interface": "", "disable_ipv4": false, "disable_ipv6": true}"#,
    ),
    ("MsgpackUseNewTimeFormat", "false"),
    ("validate_node_names", "true"),
];

/// Whether a command succeeded, and its output.
fn run(program: &str, command: &str, arguments: &[String]) -> (bool, String) {
    let output = Command::new(program)
        .arg(command)
        .args(arguments)
        .env_remove("SERF_RPC_ADDR")
        .output()
        .expect("the agent runs");
    let said = [output.stdout, output.stderr].concat();
    (
        output.status.success(),
        String::from_utf8_lossy(&said).into_owned(),
    )
}

/// The flags in a command's help.
fn flags_of_help(kind: Kind, command: &str) -> BTreeSet<String> {
    let (_, help) = run(kind.program(), command, &["-h".to_owned()]);
    let flags = help
        .lines()
        .filter_map(|line| line.trim_start().strip_prefix('-'));
    let names = flags.map(|flag| {
        let flag = flag.trim_start_matches('-');
        flag.split(['=', ' ', ','])
            .next()
            .unwrap_or_default()
            .to_owned()
    });
    let examples = |name: &String| {
        let letter = |char: char| char.is_ascii_lowercase() || char == '-' || char.is_ascii_digit();
        name.len() > 1 && name.chars().all(letter)
    };
    names.filter(examples).collect()
}

#[test]
#[ignore = "needs serf"]
fn all_serf_agent_flags_are_accepted() {
    let known: BTreeSet<String> = FLAGS.iter().map(|(flag, _)| (*flag).to_owned()).collect();
    let help = flags_of_help(Kind::Reference, "agent");
    assert!(help.len() > 20, "{help:?}");
    let missing: Vec<_> = help.difference(&known).collect();
    assert!(
        missing.is_empty(),
        "flags of the reference without a test: {missing:?}"
    );
    for (flag, value) in FLAGS {
        // Parsing stops at the first unknown flag.
        let arguments = [format!("-{flag}={value}"), "-nosuch".to_owned()];
        let (_, said) = run(Kind::Reference.program(), "agent", &arguments);
        assert!(
            said.contains("not defined: -nosuch"),
            "-{flag}={value}: {said}"
        );
    }
    let namespace = default_route_namespace();
    for (flag, value) in FLAGS.iter().chain(NEWER_FLAGS) {
        let forms = match *value {
            "true" => vec![vec![format!("-{flag}")], vec![format!("--{flag}=true")]],
            _ => vec![
                vec![format!("-{flag}={value}")],
                vec![format!("--{flag}={value}")],
                vec![format!("-{flag}"), (*value).to_owned()],
            ],
        };
        for form in forms {
            check(&namespace, &form);
        }
    }
}

/// A network namespace in which an agent starts with default flags.
fn default_route_namespace() -> Namespace {
    let namespace = Namespace::new();
    namespace.add_interface("v0");
    namespace.ip("address add 10.5.5.5/24 dev v0");
    namespace.ip("route add default dev v0");
    namespace
}

/// Asserts that `agent -check` accepts these flags.
fn check(namespace: &Namespace, flags: &[String]) {
    let mut command = namespace.command(&[Kind::Serfling.program(), "agent", "-check"]);
    let output = command.args(flags).output().unwrap();
    let said = [output.stdout, output.stderr].concat();
    let said = String::from_utf8_lossy(&said);
    // Many test machines have no syslog, and none has the package's directory or the example nodes.
    let missing = [
        "==> cannot connect to syslog",
        "==> snapshot_path /var/lib/serfling/",
        "==> start_join: no address is reachable",
    ];
    let faults = said.lines().filter(|line| line.starts_with("==> "));
    let faults: Vec<&str> = faults.collect();
    let is_missing = |line: &&str| missing.iter().any(|text| line.starts_with(text));
    let well = output.status.success() || !faults.is_empty() && faults.iter().all(is_missing);
    assert!(well, "{flags:?}: {said}");
}

/// Extracts the option names from the struct tags in Serf's binary. No other list of them exists.
fn serf_config_options() -> BTreeSet<String> {
    let path = Path::new(Kind::Reference.program());
    // For a tool that it has unpacked, `tests/task tools` installs a wrapper script instead of the binary.
    let unpacked = path.with_file_name("../root/usr/bin/serf");
    let path = if unpacked.exists() { &*unpacked } else { path };
    let program = std::fs::read(path).unwrap();
    let program = String::from_utf8_lossy(&program);
    let tags = program.split("mapstructure:\"").skip(1);
    let keys = tags.filter_map(|tag| tag.split('"').next());
    keys.filter(|key| *key != "-").map(str::to_owned).collect()
}

#[test]
#[ignore = "needs serf"]
fn all_serf_config_options_are_accepted() {
    let keys = || KEYS.iter().chain(NEWER_KEYS);
    let known: BTreeSet<String> = keys().map(|(key, _)| (*key).to_owned()).collect();
    let theirs = serf_config_options();
    assert!(theirs.len() >= KEYS.len(), "{theirs:?}");
    let missing: Vec<_> = theirs.difference(&known).collect();
    assert!(
        missing.is_empty(),
        "keys of the reference without a test: {missing:?}"
    );
    let namespace = default_route_namespace();
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("agent.json");
    for (key, value) in keys() {
        std::fs::write(&path, format!("{{{key:?}: {value}}}")).unwrap();
        let file = format!("-config-file={}", path.display());
        check(&namespace, &[file]);
    }
}

#[test]
#[ignore = "needs serf"]
fn client_commands_have_all_serf_flags() {
    for command in [
        "event",
        "force-leave",
        "info",
        "join",
        "keygen",
        "keys",
        "leave",
        "members",
        "monitor",
        "query",
        "reachability",
        "rtt",
        "tags",
        "version",
    ] {
        let theirs = flags_of_help(Kind::Reference, command);
        let ours = flags_of_help(Kind::Serfling, command);
        let missing: Vec<_> = theirs.difference(&ours).collect();
        assert!(missing.is_empty(), "{command}: {missing:?}");
    }
}

#[test]
fn all_flags_and_options_are_documented() {
    let documented = |name: &str| {
        let quoted = format!("`{name}`");
        COMPATIBILITY.contains(&quoted) || CONFIGURATION.contains(&quoted)
    };
    let ours = flags_of_help(Kind::Serfling, "agent");
    assert!(ours.len() >= 40, "{ours:?}");
    for flag in ours.iter().filter(|flag| *flag != "help") {
        assert!(documented(&format!("-{flag}")), "-{flag}");
    }
    for (key, _) in KEYS.iter().chain(NEWER_KEYS) {
        assert!(documented(key), "{key}");
    }
}

#[test]
#[ignore = "slow"]
fn rpc_off_opens_no_client_port() {
    let seed = Agent::start(Kind::Serfling, &["-node=seed"]);
    let gossip = free_port();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("agent.json");
    std::fs::write(&file, r#"{"rpc_addr": "off"}"#).unwrap();
    let from_file = format!("-config-file={}", file.display());
    for switched_off in ["-rpc-addr=off", &from_file] {
        let arguments = [
            "agent".to_owned(),
            "-node=quiet".to_owned(),
            format!("-bind=127.0.0.1:{gossip}"),
            format!("-join=127.0.0.1:{}", seed.gossip_port),
            switched_off.to_owned(),
        ];
        let (well, said) = run(
            Kind::Serfling.program(),
            "agent",
            &[&["-check".to_owned()], &arguments[1..]].concat(),
        );
        assert!(well, "{said}");
        let log = std::fs::File::create(folder.path().join("log")).unwrap();
        let mut command = Command::new(Kind::Serfling.program());
        command
            .args(&arguments)
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        let mut agent = Killed(command.spawn().unwrap());
        let mut client = seed.client();
        wait_for("it has joined", || client.stat("serf", "members") == 2);
        let port = format!("0100007F:{gossip:04X}");
        let expected = BTreeSet::from([format!("tcp4 {port}"), format!("udp4 {port}")]);
        assert_eq!(listening(agent.0.id()), expected);
        wait_for("the banner says so", || {
            let said = std::fs::read_to_string(folder.path().join("log")).unwrap();
            said.contains("RPC addr: off\n")
        });
        let pid = rustix::process::Pid::from_child(&agent.0);
        rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
        wait_for("the end", || agent.0.try_wait().unwrap().is_some());
        client.ok(
            "force-leave",
            Some(map([("Node", "quiet".into()), ("Prune", true.into())])),
        );
        wait_for("it is forgotten", || client.stat("serf", "members") == 1);
    }
}

#[test]
#[ignore = "slow"]
fn late_statsd_collector_receives_metrics() {
    let port = free_port();
    let config = format!("{{\"statsd_addr\": \"localhost:{port}\"}}");
    let agent = Agent::start_with(Kind::Serfling, &[], Some(&config));
    // Wait until the agent has noticed that no collector is listening.
    wait_for("a warning", || agent.log().contains("unreachable"));
    let collector = std::net::UdpSocket::bind(("127.0.0.1", port)).unwrap();
    collector
        .set_read_timeout(Some(crate::common::PATIENCE))
        .unwrap();
    let mut buffer = [0; 2000];
    let length = collector.recv(&mut buffer).expect("figures");
    assert!(buffer[..length].starts_with(b"serf-agent."));
}

#[test]
#[ignore = "slow"]
fn low_soft_fd_limit_applies_to_handlers_but_not_clients() {
    const CLIENTS: usize = 450;
    let surroundings = Surroundings {
        shell: "ulimit -Sn 256",
        ..Surroundings::default()
    };
    // The handler's standard input is closed only after its limit has been set.
    let handler = "-event-handler=query:limit=cat > /dev/null; ulimit -Sn";
    let (folder, ports) = (tempfile::tempdir().unwrap(), (free_port(), free_port()));
    let agent =
        Agent::start_in_environment(folder, Kind::Serfling, &[handler], surroundings, ports);
    let clients = (0..CLIENTS).map(|number| {
        println!("client {number}");
        agent.client()
    });
    let mut clients: Vec<RawClient> = clients.collect();
    for client in &mut clients {
        assert_eq!(client.stat("serf", "members"), 1);
    }
    let mut client = agent.connect();
    let mut query = QueryRequest::default();
    query.name = "limit".into();
    query.timeout = Some(crate::common::PATIENCE);
    let replies = client.query(&query).unwrap();
    let reply = client
        .next(&replies, Some(crate::common::PATIENCE))
        .unwrap();
    let Some(QueryReply::Response { payload, .. }) = reply else {
        panic!("{reply:?}");
    };
    assert_eq!(payload, b"256\n");
}

#[test]
#[ignore = "needs serf"]
fn reload_reports_oversized_tags() {
    let expected = "==> Failed to update tags: Encoded length of tags exceeds limit of 512 bytes";
    let write = |agent: &Agent, value: &str| {
        let text = format!("{{\"tags\": {{\"a\": \"{value}\"}}, \"log_level\": \"debug\"}}");
        std::fs::write(agent.folder().join("config.json"), text).unwrap();
        agent.signal(rustix::process::Signal::HUP);
    };
    for kind in Kind::BOTH {
        let agent = loop {
            let mut agent = Agent::start_with(kind, &[], Some(r#"{"tags": {"a": "1"}}"#));
            wait_for("the start is complete", || {
                agent.log().contains("Log data will now stream in")
            });
            write(&agent, &"x".repeat(600));
            let mut ended = None;
            wait_for("a reason", || {
                ended = agent.child.try_wait().unwrap();
                ended.is_some() || agent.log().contains(expected)
            });
            if ended.is_none() {
                break agent;
            }
            // Serf installs its signal handlers shortly after it prints its last startup line.
            assert_eq!(kind, Kind::Reference, "{ended:?}");
            println!("the reference was not ready for SIGHUP: trying again");
        };
        let mut client = agent.client();
        let tag = |client: &mut RawClient| {
            let stats = client.ok("stats", None).unwrap();
            text(field(&stats, "tags").unwrap(), "a")
        };
        assert_eq!(tag(&mut client), "1");
        if kind == Kind::Serfling {
            let log = agent.log();
            assert!(log.contains("Reloaded the log level, DEBUG\n"), "{log}");
            assert!(!log.contains("DEBUG, tags"), "{log}");
            // The next reload tries again.
            write(&agent, "2");
            wait_for("the tags", || agent.log().contains("Reloaded tags\n"));
            assert_eq!(tag(&mut client), "2");
        }
    }
}
