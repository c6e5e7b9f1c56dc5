//! Checks that the agent accepts and documents all of Serf's flags and configuration options.
//!
//! The lists below are checked against the installed Serf binary, so that none can be overlooked.
//! The effect of each setting is tested elsewhere; see `docs/compatibility.md`.

use std::collections::BTreeSet;
use std::path::Path;

use crate::common::agent::{Agent, AgentKind, LaunchOptions, reserve_port};
use crate::common::mounts::{bind_mount_file, run_in_mount_namespace};
use crate::common::namespace::Namespace;
use crate::common::process::new_command;
use crate::common::raw::{RawClient, field, map, str_field};
use crate::common::sockets::listening_addresses;
use crate::common::{ChildGuard, TEST_TIMEOUT, next_record, wait_for};
use serfling::client::QueryReply;
use serfling::internal::model::QueryParams;

const COMPATIBILITY_DOC: &str = include_str!("../../docs/compatibility.md");
const CONFIGURATION_DOC: &str = include_str!("../../docs/configuration.md");

/// Serf's flags, with a valid value for each.
const SERF_FLAGS: &[(&str, &str)] = &[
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
const NEWER_SERF_FLAGS: &[(&str, &str)] = &[
    ("mdns-disable-ipv4", "true"),
    ("mdns-disable-ipv6", "true"),
    ("mdns-iface", ""),
];

/// Serf's configuration options, with a valid value for each.
const SERF_OPTIONS: &[(&str, &str)] = &[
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
const NEWER_SERF_OPTIONS: &[(&str, &str)] = &[
    (
        "mdns",
        r#"{"interface": "", "disable_ipv4": false, "disable_ipv6": true}"#,
    ),
    ("MsgpackUseNewTimeFormat", "false"),
    ("validate_node_names", "true"),
];

/// Runs a subcommand. Returns whether it succeeded, and its combined standard output and standard
/// error.
fn run_command(binary: &str, subcommand: &str, args: &[String]) -> (bool, String) {
    let output = new_command(binary)
        .arg(subcommand)
        .args(args)
        .output()
        .expect("failed to run the command");
    let combined_output = [output.stdout, output.stderr].concat();
    (
        output.status.success(),
        String::from_utf8_lossy(&combined_output).into_owned(),
    )
}

/// Returns the long flags that `command -h` lists, without leading dashes.
fn read_flags_from_help(kind: AgentKind, command: &str) -> BTreeSet<String> {
    let (_, help) = run_command(kind.binary(), command, &["-h".to_owned()]);
    // A line starts with one flag and its description, or lists several flags.
    let flags = help.lines().flat_map(|line| {
        line.split_whitespace()
            .map_while(|word| word.strip_prefix('-'))
    });
    let names = flags.map(|flag| {
        let flag = flag.trim_start_matches('-');
        flag.split(['=', ' ', ','])
            .next()
            .unwrap_or_default()
            .to_owned()
    });
    let is_flag_name = |name: &String| {
        let is_flag_char = |character: char| matches!(character, 'a'..='z' | '0'..='9' | '-');
        name.len() > 1 && name.chars().all(is_flag_char)
    };
    names.filter(is_flag_name).collect()
}

#[test]
#[ignore = "needs serf"]
fn all_serf_agent_flags_are_accepted() {
    let tested_flags: BTreeSet<String> = SERF_FLAGS
        .iter()
        .map(|(flag, _)| (*flag).to_owned())
        .collect();
    let serf_flags = read_flags_from_help(AgentKind::GoSerf, "agent");
    // Guard against a change in the help format, which would make the comparison vacuous.
    assert!(serf_flags.len() > 20, "{serf_flags:?}");
    let untested_names: Vec<_> = serf_flags.difference(&tested_flags).collect();
    assert!(
        untested_names.is_empty(),
        "Serf flags without a test: {untested_names:?}"
    );
    for (flag, value) in SERF_FLAGS {
        // Check that Serf itself accepts the value. Parsing stops at the first error, so a
        // complaint about the trailing `-nosuch` shows that the flag before it was valid.
        let args = [format!("-{flag}={value}"), "-nosuch".to_owned()];
        let (_, output) = run_command(AgentKind::GoSerf.binary(), "agent", &args);
        assert!(
            output.contains("not defined: -nosuch"),
            "-{flag}={value}: {output}"
        );
    }
    let namespace = new_namespace_with_default_route();
    for (flag, value) in SERF_FLAGS.iter().chain(NEWER_SERF_FLAGS) {
        let spellings = match *value {
            "true" => vec![vec![format!("-{flag}")], vec![format!("--{flag}=true")]],
            _ => vec![
                vec![format!("-{flag}={value}")],
                vec![format!("--{flag}={value}")],
                vec![format!("-{flag}"), (*value).to_owned()],
            ],
        };
        for spelling in spellings {
            assert_check_passes(&namespace, &spelling);
        }
    }
}

/// Creates a network namespace with a private address and a default route, which an agent needs to
/// start with default flags.
fn new_namespace_with_default_route() -> Namespace {
    let namespace = Namespace::new();
    namespace.add_interface("v0");
    namespace.ip("address add 10.5.5.5/24 dev v0");
    namespace.ip("route add default dev v0");
    namespace
}

/// Asserts that `agent -check`, which validates the configuration without starting the agent,
/// accepts `flags`.
fn assert_check_passes(namespace: &Namespace, flags: &[String]) {
    let mut command = namespace.command(&[AgentKind::Serfling.binary(), "agent", "-check"]);
    let output = command.args(flags).output().unwrap();
    let combined_output = [output.stdout, output.stderr].concat();
    let combined_output = String::from_utf8_lossy(&combined_output);
    // These errors describe the test machine, not the flags: it may have no syslog, and it has
    // neither the package's state directory nor the nodes in the example values.
    let tolerated_prefixes = [
        "==> cannot connect to syslog",
        "==> snapshot_path /var/lib/serfling/",
        "==> start_join: no address is reachable",
    ];
    let errors = combined_output
        .lines()
        .filter(|line| line.starts_with("==> "));
    let errors: Vec<&str> = errors.collect();
    let is_tolerated = |line: &&str| {
        tolerated_prefixes
            .iter()
            .any(|prefix| line.starts_with(prefix))
    };
    let has_only_tolerated_errors = !errors.is_empty() && errors.iter().all(is_tolerated);
    let passed = output.status.success() || has_only_tolerated_errors;
    assert!(passed, "{flags:?}: {combined_output}");
}

/// Extracts the option names from the struct tags in Serf's binary. No other list of them exists.
fn read_serf_config_options() -> BTreeSet<String> {
    let path = Path::new(AgentKind::GoSerf.binary());
    // For a tool that it has unpacked, `tests/task tools` installs a wrapper script instead of the
    // binary.
    let unpacked_path = path.with_file_name("../root/usr/bin/serf");
    let path = if unpacked_path.exists() {
        &*unpacked_path
    } else {
        path
    };
    let binary = std::fs::read(path).unwrap();
    let binary = String::from_utf8_lossy(&binary);
    let struct_tags = binary.split("mapstructure:\"").skip(1);
    let options = struct_tags.filter_map(|tag| tag.split('"').next());
    options
        .filter(|option| *option != "-")
        .map(str::to_owned)
        .collect()
}

#[test]
#[ignore = "needs serf"]
fn all_serf_config_options_are_accepted() {
    let options = || SERF_OPTIONS.iter().chain(NEWER_SERF_OPTIONS);
    let tested_options: BTreeSet<String> =
        options().map(|(option, _)| (*option).to_owned()).collect();
    let serf_options = read_serf_config_options();
    assert!(serf_options.len() >= SERF_OPTIONS.len(), "{serf_options:?}");
    let untested_names: Vec<_> = serf_options.difference(&tested_options).collect();
    assert!(
        untested_names.is_empty(),
        "Serf options without a test: {untested_names:?}"
    );
    let namespace = new_namespace_with_default_route();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("agent.json");
    for (option, value) in options() {
        std::fs::write(&path, format!("{{{option:?}: {value}}}")).unwrap();
        let config_flag = format!("-config-file={}", path.display());
        assert_check_passes(&namespace, &[config_flag]);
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
        let serf_flags = read_flags_from_help(AgentKind::GoSerf, command);
        let serfling_flags = read_flags_from_help(AgentKind::Serfling, command);
        let missing_flags: Vec<_> = serf_flags.difference(&serfling_flags).collect();
        assert!(missing_flags.is_empty(), "{command}: {missing_flags:?}");
    }
}

#[test]
fn all_flags_and_options_are_documented() {
    let is_documented = |name: &str| {
        let quoted = format!("`{name}`");
        COMPATIBILITY_DOC.contains(&quoted) || CONFIGURATION_DOC.contains(&quoted)
    };
    let serfling_flags = read_flags_from_help(AgentKind::Serfling, "agent");
    assert!(serfling_flags.len() >= 40, "{serfling_flags:?}");
    for flag in serfling_flags.iter().filter(|flag| *flag != "help") {
        assert!(is_documented(&format!("-{flag}")), "-{flag}");
    }
    for (option, _) in SERF_OPTIONS.iter().chain(NEWER_SERF_OPTIONS) {
        assert!(is_documented(option), "{option}");
    }
}

#[test]
#[ignore = "slow"]
fn rpc_off_opens_no_client_port() {
    let seed = Agent::start(AgentKind::Serfling, &["-node=seed"]);
    let gossip_port = reserve_port();
    let dir = tempfile::tempdir().unwrap();
    let config_path = dir.path().join("agent.json");
    std::fs::write(&config_path, r#"{"rpc_addr": "off"}"#).unwrap();
    let config_flag = format!("-config-file={}", config_path.display());
    for disable_flag in ["-rpc-addr=off", &config_flag] {
        let args = [
            "agent".to_owned(),
            "-node=quiet".to_owned(),
            format!("-bind=127.0.0.1:{gossip_port}"),
            format!("-join=127.0.0.1:{}", seed.gossip_port),
            disable_flag.to_owned(),
        ];
        let (passed, output) = run_command(
            AgentKind::Serfling.binary(),
            "agent",
            &[&["-check".to_owned()], &args[1..]].concat(),
        );
        assert!(passed, "{output}");
        let log = std::fs::File::create(dir.path().join("log")).unwrap();
        let mut command = new_command(AgentKind::Serfling.binary());
        command
            .args(&args)
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        let mut agent = ChildGuard(command.spawn().unwrap());
        let mut client = seed.raw_client();
        wait_for("the agent has joined", || {
            client.fetch_stat("serf", "members") == 2
        });
        // `/proc/net` lists 127.0.0.1 in little-endian hex, followed by the port.
        let proc_net_addr = format!("0100007F:{gossip_port:04X}");
        let gossip_sockets = BTreeSet::from([
            format!("tcp4 {proc_net_addr}"),
            format!("udp4 {proc_net_addr}"),
        ]);
        assert_eq!(listening_addresses(agent.0.id()), gossip_sockets);
        wait_for("the banner reports that RPC is off", || {
            let output = std::fs::read_to_string(dir.path().join("log")).unwrap();
            output.contains("RPC addr: off\n")
        });
        let pid = rustix::process::Pid::from_child(&agent.0);
        rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
        wait_for("the agent exits", || agent.0.try_wait().unwrap().is_some());
        client.call_ok(
            "force-leave",
            Some(map([("Node", "quiet".into()), ("Prune", true.into())])),
        );
        wait_for("the member is pruned", || {
            client.fetch_stat("serf", "members") == 1
        });
    }
}

#[test]
#[ignore = "slow"]
fn late_statsd_collector_receives_metrics() {
    let port = reserve_port();
    let config = format!("{{\"statsd_addr\": \"localhost:{port}\"}}");
    let agent = Agent::start_with_config(AgentKind::Serfling, &[], Some(&config));
    // Wait until the agent has noticed that no collector is listening.
    wait_for("the agent warns about the collector", || {
        agent.log().contains("unreachable")
    });
    let collector = std::net::UdpSocket::bind(("127.0.0.1", port)).unwrap();
    collector.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    let mut buffer = [0; 2000];
    let len = collector.recv(&mut buffer).expect("a metrics packet");
    assert!(buffer[..len].starts_with(b"serf-agent."));
}

/// The broadcast address stands for an IPv4 address without a route, because `connect` fails for
/// both. The mapped address works even if the host has no `::1`.
#[test]
#[ignore = "needs namespaces"]
fn statsd_falls_back_to_ipv6() {
    run_in_mount_namespace("configuration::statsd_falls_back_to_ipv6", || {
        let dir = tempfile::tempdir().unwrap();
        let hosts_path = dir.path().join("hosts");
        let hosts = "255.255.255.255 collector\n::ffff:127.0.0.1 collector\n";
        std::fs::write(&hosts_path, hosts).unwrap();
        bind_mount_file(&hosts_path, Path::new("/etc/hosts"));

        let collector = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        collector.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        let port = collector.local_addr().unwrap().port();
        let config = format!(r#"{{"statsd_addr": "collector:{port}"}}"#);
        let _agent = Agent::start_with_config(AgentKind::Serfling, &[], Some(&config));
        let mut buffer = [0; 2000];
        let len = collector.recv(&mut buffer).expect("a metrics packet");
        assert!(buffer[..len].starts_with(b"serf-agent."));
    });
}

/// The injected delay stands for an agent that is preempted as it sets a limit.
#[test]
#[ignore = "needs strace"]
fn handler_has_the_original_fd_limit_from_its_first_command() {
    let launch_options = LaunchOptions {
        shell_prelude: "ulimit -Sn 256",
        wrapper: &[
            "strace",
            "-Df",
            "-o/dev/null",
            "-bexecve",
            "-einject=prlimit64:delay_enter=100000",
        ],
        ..LaunchOptions::default()
    };
    let handler_flag = "-event-handler=request:limit=ulimit -Sn; echo $0 $# $PPID";
    let agent =
        Agent::start_with_launch_options(AgentKind::Serfling, &[handler_flag], launch_options);
    let client = agent.connect();
    let response = client
        .request("n1", "limit", "")
        .timeout(TEST_TIMEOUT)
        .wait()
        .unwrap();
    let expected = format!("256\n/bin/sh 0 {}\n", agent.child.id());
    assert_eq!(String::from_utf8_lossy(response.payload()), expected);
}

#[test]
#[ignore = "slow"]
fn low_soft_fd_limit_applies_to_handlers_but_not_clients() {
    const CLIENT_COUNT: usize = 450;
    let launch_options = LaunchOptions {
        shell_prelude: "ulimit -Sn 256",
        ..LaunchOptions::default()
    };
    let handler_flag = "-event-handler=query:limit=ulimit -Sn";
    let agent =
        Agent::start_with_launch_options(AgentKind::Serfling, &[handler_flag], launch_options);
    let clients = (0..CLIENT_COUNT).map(|index| {
        println!("client {index}");
        agent.raw_client()
    });
    let mut clients: Vec<RawClient> = clients.collect();
    for client in &mut clients {
        assert_eq!(client.fetch_stat("serf", "members"), 1);
    }
    let client = agent.connect();
    let mut request = QueryParams::default();
    request.name = "limit".into();
    request.timeout = Some(TEST_TIMEOUT);
    let mut query = client.query_replies(&request).wait().unwrap();
    let reply = next_record(&mut query, TEST_TIMEOUT);
    let Some(QueryReply::Response { payload, .. }) = reply else {
        panic!("{reply:?}");
    };
    assert_eq!(payload, b"256\n");
}

#[test]
#[ignore = "needs serf"]
fn reload_rejects_oversized_tags_and_keeps_previous_tags() {
    let expected_error =
        "==> Failed to update tags: Encoded length of tags exceeds limit of 512 bytes";
    let write_and_reload = |agent: &Agent, tag_value: &str| {
        let config = format!("{{\"tags\": {{\"a\": \"{tag_value}\"}}, \"log_level\": \"debug\"}}");
        std::fs::write(agent.dir().join("config.json"), config).unwrap();
        agent.signal(rustix::process::Signal::HUP);
    };
    for kind in AgentKind::BOTH {
        let agent = loop {
            let mut agent = Agent::start_with_config(kind, &[], Some(r#"{"tags": {"a": "1"}}"#));
            wait_for("startup is complete", || {
                agent.log().contains("Log data will now stream in")
            });
            write_and_reload(&agent, &"x".repeat(600));
            let mut exit_status = None;
            wait_for("the reload error is logged", || {
                exit_status = agent.child.try_wait().unwrap();
                exit_status.is_some() || agent.log().contains(expected_error)
            });
            if exit_status.is_none() {
                break agent;
            }
            // Serf installs its signal handlers shortly after it prints its last startup line, so
            // an early SIGHUP kills it. Start over in that case.
            assert_eq!(kind, AgentKind::GoSerf, "{exit_status:?}");
            println!("Serf was not ready for SIGHUP; retrying");
        };
        let mut client = agent.raw_client();
        let fetch_tag = |client: &mut RawClient| {
            let stats = client.call_ok("stats", None).unwrap();
            str_field(field(&stats, "tags").unwrap(), "a")
        };
        assert_eq!(fetch_tag(&mut client), "1");
        if kind == AgentKind::Serfling {
            let log = agent.log();
            assert!(log.contains("Reloaded the log level, DEBUG\n"), "{log}");
            assert!(!log.contains("DEBUG, tags"), "{log}");
            // The failed update does not prevent a later reload from applying valid tags.
            write_and_reload(&agent, "2");
            wait_for("the tags are reloaded", || {
                agent.log().contains("Reloaded tags\n")
            });
            assert_eq!(fetch_tag(&mut client), "2");
        }
    }
}
