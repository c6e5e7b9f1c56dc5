//! Verifies that the agent fails closed if an encryption key or an auth token does not reach it.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use rustix::process::Signal;
use serfling::{Config, Node};

use crate::common::agent::{Agent, AgentKind, reserve_port};
use crate::common::namespace::{Namespace, NamespacedAgent};
use crate::common::process::new_command;
use crate::common::{cli, wait_for};

const SECRETS: &str = r#"{"encrypt_key": "AAECAwQFBgcICQoLDA0ODw=="}"#;
const DIRECTORY_ERROR: &str = "secrets.json is a directory, not a configuration file";

/// Returns an `agent -check` command that needs no fixed port.
fn check_command() -> Command {
    let mut command = new_command(AgentKind::Serfling.binary());
    command.args(["agent", "-check", "-bind=127.0.0.1:0", "-rpc-addr=off"]);
    command
}

/// Runs a command. Returns whether it has succeeded, and everything that it has printed.
fn run(command: &mut Command) -> (bool, String) {
    let output = command.output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.success(), printed)
}

fn check_path(flag: &str, path: &Path) -> (bool, String) {
    run(check_command().arg(flag).arg(path))
}

#[test]
fn directory_in_place_of_configuration_file_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let mounted = dir.path().join("mounted");
    fs::create_dir_all(mounted.join("secrets.json")).unwrap();
    // A Secret that is mounted without `subPath`.
    let nested = dir.path().join("nested");
    fs::create_dir_all(nested.join("secrets.json")).unwrap();
    fs::write(nested.join("secrets.json/secrets.json"), SECRETS).unwrap();
    let linked = dir.path().join("linked");
    fs::create_dir_all(linked.join("..data/secrets.json")).unwrap();
    symlink("..data/secrets.json", linked.join("secrets.json")).unwrap();

    for (flag, path) in [
        ("-config-dir", &mounted),
        ("-config-dir", &nested),
        ("-config-dir", &linked),
        ("-config-file", &mounted.join("secrets.json")),
    ] {
        let (is_valid, output) = check_path(flag, path);
        assert!(!is_valid, "{path:?}: {output}");
        assert!(output.contains(DIRECTORY_ERROR), "{path:?}: {output}");
        assert!(output.contains("subPath"), "{path:?}: {output}");
    }

    // As in Serf, a flag can name a directory with files in it, whatever its name is.
    let (is_valid, output) = check_path("-config-file", &nested.join("secrets.json"));
    assert!(is_valid, "{output}");
    assert!(output.contains("secrets.json/secrets.json"), "{output}");
}

#[test]
fn reload_is_rejected_if_configuration_file_has_become_a_directory() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("secrets.json");
    fs::write(&path, SECRETS).unwrap();
    let flag = format!("-config-dir={}", dir.path().display());
    let agent = Agent::start(AgentKind::Serfling, &[&flag]);

    fs::remove_file(&path).unwrap();
    fs::create_dir(&path).unwrap();
    agent.signal(Signal::HUP);
    wait_for("the reload is rejected", || {
        agent.log().contains(DIRECTORY_ERROR)
    });
    let problem = format!("rejected because of an error in {}", path.display());
    wait_for("the agent lists the problem", || {
        let output = cli::run(AgentKind::Serfling, agent.rpc_port, &["info"]);
        cli::stdout_and_code(&output).0.contains(&problem)
    });
}

#[test]
fn reload_advises_restoring_secrets_that_are_missing_but_not_those_that_have_changed() {
    const ADVICE: &str = "restore encrypt_key, rpc_auth";
    let config = r#"{"encrypt_key": "AAAAAAAAAAAAAAAAAAAAAA==", "rpc_auth": "old"}"#;
    let agent = Agent::start_with_config(AgentKind::Serfling, &[], Some(config));
    let changed = r#"{"encrypt_key": "AQEBAQEBAQEBAQEBAQEBAQ==", "rpc_auth": "new"}"#;
    for (config, expected) in [
        (r#"{"encrypt_key": ""}"#, ADVICE),
        (changed, "A restart is needed to apply"),
    ] {
        fs::write(agent.dir().join("config.json"), config).unwrap();
        agent.signal(Signal::HUP);
        wait_for(expected, || {
            let output = cli::run(
                AgentKind::Serfling,
                agent.rpc_port,
                &["why", "-rpc-auth=old"],
            );
            cli::stdout_and_code(&output).0.contains(expected)
        });
    }
    wait_for("the log has the advice", || agent.log().contains(ADVICE));
}

/// Other users can see the flags of a process.
#[test]
fn hints_recommend_configuration_file_for_encryption_key() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    for args in [["keys", "-list"], ["keygen", "-help"]] {
        let output = cli::run(AgentKind::Serfling, agent.rpc_port, &args);
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(
            text.contains("encrypt_key") && !text.contains("-encrypt"),
            "{text}"
        );
    }
}

#[test]
#[ignore = "needs namespaces"]
fn unencrypted_gossip_causes_one_warning_unless_on_loopback() {
    const WARNING: &str = "gossip is not encrypted";
    let namespace = Namespace::new();
    namespace.add_interface("v0");
    namespace.ip("address add 10.0.0.1/24 dev v0");
    let dir = tempfile::tempdir().unwrap();
    let keyring = r#"["AAECAwQFBgcICQoLDA0ODw=="]"#;
    for (name, content) in [
        ("key.json", SECRETS),
        ("empty.json", r#"{"encrypt_key": ""}"#),
        ("keyring", keyring),
        ("snapshot.keyring", keyring),
    ] {
        fs::write(dir.path().join(name), content).unwrap();
    }
    let binary = AgentKind::Serfling.binary();

    for (flags, warning_count) in [
        ("-config-file=DIR/empty.json", 1),
        ("-encrypt= -bind=10.0.0.1", 1),
        ("-keyring-file= -iface=v0", 1),
        ("-advertise=127.0.0.1", 1),
        // The warning about unused keys takes the place of the general one.
        ("-snapshot=DIR/snapshot", 1),
        ("-bind=127.0.0.2", 0),
        ("-bind=[::1]:7946", 0),
        ("-iface=lo", 0),
        ("-keyring-file=DIR/keyring", 0),
        // An empty value does not override a key.
        (
            "-config-file=DIR/key.json -config-file=DIR/empty.json -encrypt=",
            0,
        ),
    ] {
        let flags = flags.replace("DIR", dir.path().to_str().unwrap());
        let flags = Vec::from_iter(flags.split(' '));
        let (is_valid, output) = run(namespace.command(&[binary, "agent", "-check"]).args(&flags));
        assert!(is_valid, "{flags:?}: {output}");
        let check_count = output.matches(WARNING).count();
        assert_eq!(check_count, warning_count, "{flags:?}: {output}");

        let mut agent = NamespacedAgent::spawn(&namespace, AgentKind::Serfling, &flags);
        assert!(agent.wait_until_serving(), "{flags:?}: {}", agent.log());
        agent.signal(Signal::HUP);
        agent.wait_for_log("Reloaded the configuration");
        let log = agent.log();
        let log_count = log.matches(WARNING).count();
        assert_eq!(log_count, warning_count, "{flags:?}: {log}");
        let diagnosis = namespace.run(&[binary, "why"]);
        assert!(!diagnosis.contains("ncrypt"), "{flags:?}: {diagnosis}");
    }
}

#[test]
fn auth_token_in_environment_is_rejected_if_it_is_not_text() {
    let token = OsStr::from_bytes(b"caf\xe9");
    for env_var in ["SERFLING_RPC_AUTH", "SERF_RPC_AUTH"] {
        let (is_valid, output) = run(check_command().env(env_var, token));
        let error = format!("{env_var}: the auth token is not valid UTF-8");
        assert!(!is_valid && output.contains(&error), "{output}");
    }
}

/// Runs an agent with the snapshot in `dir` until it has started, and makes it leave. Returns its
/// log if it refuses to start.
fn start_and_leave(dir: &Path, name: &str, config: &str) -> Result<(), String> {
    let config_path = dir.join("config.json");
    fs::write(&config_path, config).unwrap();
    let flags = [
        &*format!("-node={name}"),
        &format!("-snapshot={}/snapshot", dir.display()),
        &format!("-config-file={}", config_path.display()),
    ];
    let (is_valid, _) = run(check_command().args(flags));
    let ports = (reserve_port(), reserve_port());
    let mut agent = Agent::spawn_on_ports(AgentKind::Serfling, &flags, ports);
    wait_for("the agent starts or fails", || {
        let log = agent.log();
        log.contains("Serf agent running!") || log.contains("==> encrypt_key")
    });
    let is_running = agent.log().contains("Serf agent running!");
    assert_eq!(is_valid, is_running, "-check disagrees: {}", agent.log());
    if is_running {
        agent.signal(Signal::INT);
    }
    assert_eq!(agent.wait_for_exit().success(), is_running);
    if is_running { Ok(()) } else { Err(agent.log()) }
}

#[test]
fn node_that_required_encryption_starts_without_a_key_only_on_purpose() {
    const KEY: &str = r#""encrypt_key": "AAECAwQFBgcICQoLDA0ODw==""#;
    const PERMISSION: &str = r#""encrypt_verify_incoming": false"#;
    for on_purpose in [
        format!("{{{PERMISSION}}}"),
        format!("{{{KEY}, {PERMISSION}}}"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        // The second run compacts the snapshot.
        for _ in 0..2 {
            start_and_leave(dir.path(), "n1", &format!("{{{KEY}}}")).unwrap();
        }
        for (name, config) in [("n1", r#"{"encrypt_key": ""}"#), ("renamed", "{}")] {
            let log = start_and_leave(dir.path(), name, config).unwrap_err();
            assert!(log.contains(PERMISSION), "{log}");
        }
        start_and_leave(dir.path(), "n1", &on_purpose).unwrap();
        start_and_leave(dir.path(), "n1", "{}").unwrap();
    }
}

#[test]
fn unencrypted_node_starts_beside_a_keyring_from_an_earlier_format() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot = include_str!("released_formats/2/snapshot");
    fs::write(dir.path().join("snapshot"), snapshot).unwrap();
    let keyring = include_str!("released_formats/2/snapshot.keyring");
    fs::write(dir.path().join("snapshot.keyring"), keyring).unwrap();
    let snapshot_flag = format!("-snapshot={}/snapshot", dir.path().display());
    let agent = Agent::start(AgentKind::Serfling, &[&snapshot_flag]);
    let stats = agent.connect().stats().wait().unwrap();
    assert_eq!(stats["serf"]["encrypted"], "false");
}

#[test]
fn library_node_that_required_encryption_starts_without_a_key_only_on_purpose() {
    let dir = tempfile::tempdir().unwrap();
    let config = || {
        Config::new("n1")
            .bind(([127, 0, 0, 1], 0).into())
            .state_dir(dir.path())
    };
    let start_and_stop = |config| Node::start(config).map(|(node, _)| node.stop().wait().unwrap());
    start_and_stop(config().encryption_key("AAECAwQFBgcICQoLDA0ODw==")).unwrap();
    let error = start_and_stop(config()).unwrap_err().to_string();
    assert!(error.contains("Config::accept_unencrypted"), "{error}");
    start_and_stop(config().accept_unencrypted(true)).unwrap();
    start_and_stop(config()).unwrap();
}
