//! Verifies the claims in `tests/security-claims.md` that need a whole agent: unauthenticated
//! access and the secrecy of keys.

use std::fs::File;
use std::net::UdpSocket;
use std::os::unix::fs::FileExt;

use rmpv::Value;
use rustix::process::geteuid;
use serfling::internal::cluster::gossip::internals::{
    GossipMessage, MembershipUpdate, ProtocolVersions, decode_base64,
};

use crate::common::agent::{Agent, AgentKind, LaunchOptions, reserve_port};
use crate::common::raw::{RawClient, encode_command, map, str_field, u64_field};
use crate::common::{cli, prerequisites, wait_for};

const AUTH_TOKEN: &str = "rpc-key-that-nobody-may-see";

// Encryption keys, in Base64. The agent starts with `INITIAL_KEY`, the tests add and remove
// `SECOND_KEY`, and `UNINSTALLED_KEY` appears only in a request that fails.
const INITIAL_KEY: &str = "MDEyMzQ1Njc4OWFiY2RlZg==";
const UNINSTALLED_KEY: &str = "Z29zc2lwLWtleS1zZWVu";
const SECOND_KEY: &str = "bmV4dC1rZXktYS1zZWNyZXQhISEhISEh";

/// Starts an agent with an auth token, gossip encryption and trace logging. The returned directory
/// holds its keyring file.
fn start_secured_agent() -> (Agent, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let keyring_path = dir.path().join("keyring.json");
    std::fs::write(&keyring_path, format!("[\"{INITIAL_KEY}\"]")).unwrap();
    let config = format!(r#"{{"rpc_auth": "{AUTH_TOKEN}"}}"#);
    let keyring_flag = format!("-keyring-file={}", keyring_path.display());
    let args = ["-log-level=trace", &keyring_flag];
    let agent = Agent::start_with_config(AgentKind::Serfling, &args, Some(&config));
    (agent, dir)
}

/// Sends an `auth` request. Returns the response's error message, which is empty on success.
fn authenticate(client: &mut RawClient, token: &str) -> String {
    let (header, _) = client.call("auth", Some(map([("AuthKey", token.into())])));
    str_field(&header, "Error")
}

#[test]
fn commands_are_rejected_before_auth() {
    const SEQ: u64 = 7;
    let (agent, _dir) = start_secured_agent();
    for command in serfling::internal::wire::rpc::Command::ALL {
        if matches!(command.name(), "handshake" | "auth") {
            continue;
        }
        let mut client = agent.raw_client();
        let body = if command.has_body() {
            Some(map([]))
        } else {
            None
        };
        client.send_raw(&encode_command(command.name(), SEQ, body.as_ref()));
        let (header, _) = client.read();
        assert_eq!(u64_field(&header, "Seq"), SEQ);
        assert_eq!(
            str_field(&header, "Error"),
            "Authentication required",
            "{command:?}"
        );
        // The rejected request had no effect, and no further response follows.
        assert_eq!(authenticate(&mut client, AUTH_TOKEN), "");
        assert_eq!(client.fetch_stat("rpc", "streams"), 0);
        assert!(client.read_buffer.is_empty());
    }
}

#[test]
fn secrets_never_appear_in_logs_stats_or_errors() {
    let (agent, _dir) = start_secured_agent();
    let mut client = agent.raw_client();
    let invalid_token = "wrong-key-that-may-be-a-typo-of-the-right-one";
    let rejection = authenticate(&mut client, invalid_token);
    assert!(!rejection.contains(invalid_token));
    assert_eq!(authenticate(&mut client, AUTH_TOKEN), "");
    for (command, key) in [
        ("install-key", SECOND_KEY),
        ("use-key", SECOND_KEY),
        ("use-key", UNINSTALLED_KEY),
        ("remove-key", SECOND_KEY),
    ] {
        client.call(command, Some(map([("Key", key.into())])));
    }
    let stats = client.call_ok("stats", None).expect("a body").to_string();
    wait_for("the last operation is logged", || {
        agent.log().contains("remove-key")
    });
    let log = agent.log();
    assert!(log.contains("install-key"));
    for secret in [
        AUTH_TOKEN,
        UNINSTALLED_KEY,
        SECOND_KEY,
        invalid_token,
        INITIAL_KEY,
    ] {
        assert!(!stats.contains(secret), "{secret} is in the stats");
        assert!(!log.contains(secret), "{secret} is in the log:\n{log}");
    }
}

#[test]
fn malformed_commands_do_not_log_their_secrets() {
    const NUMERIC_TOKEN: u64 = 918_273_645_546_372;
    let (agent, _dir) = start_secured_agent();
    let commands = [
        ("auth", AUTH_TOKEN.into()),
        ("auth", map([("AuthKey", NUMERIC_TOKEN.into())])),
        ("install-key", SECOND_KEY.into()),
        // This command has no body, so the key is taken for the next header.
        ("stats", SECOND_KEY.into()),
    ];
    for (command, body) in &commands {
        let mut client = agent.raw_client();
        assert_eq!(authenticate(&mut client, AUTH_TOKEN), "");
        client.send_raw(&encode_command(command, 9, Some(body)));
        std::io::copy(&mut client.stream, &mut std::io::sink()).unwrap();
    }
    wait_for("all commands are logged", || {
        agent.log().matches("failed to decode request").count() == commands.len()
    });
    let log = agent.log();
    for secret in [AUTH_TOKEN, SECOND_KEY, &NUMERIC_TOKEN.to_string()] {
        assert!(!log.contains(secret), "{secret} is in the log:\n{log}");
    }
}

/// Whether `needle` occurs anywhere in the writable memory of process `pid`.
fn memory_contains(pid: u32, needle: &[u8]) -> bool {
    let memory = File::open(format!("/proc/{pid}/mem")).unwrap();
    let mappings = std::fs::read_to_string(format!("/proc/{pid}/maps")).unwrap();
    mappings.lines().any(|mapping| {
        let (range, attributes) = mapping.split_once(' ').unwrap();
        let (start, end) = range.split_once('-').unwrap();
        let [start, end] = [start, end].map(|hex| u64::from_str_radix(hex, 16).unwrap());
        let mut content = vec![0; (end - start) as usize];
        // Some mappings cannot be read.
        attributes.starts_with("rw")
            && memory.read_exact_at(&mut content, start).is_ok()
            && content.windows(needle.len()).any(|window| window == needle)
    })
}

/// The agent has no peers, so no packet overwrites the buffer into which it reads requests.
#[test]
fn handled_request_leaves_no_copy_in_memory() {
    let (agent, _dir) = start_secured_agent();
    let rejected_token = "token-that-only-this-request-contains";
    assert_ne!(authenticate(&mut agent.raw_client(), rejected_token), "");
    wait_for("the request is erased from memory", || {
        !memory_contains(agent.child.id(), rejected_token.as_bytes())
    });
}

/// No code treats the name of a tag as a secret, so only the allocator erases its copies.
#[test]
#[cfg(target_os = "linux")]
fn freed_memory_is_wiped_without_the_unit() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let marker = "name-that-only-this-command-contains";
    let body = map([("DeleteTags", Value::Array(vec![marker.repeat(20).into()]))]);
    agent.raw_client().call_ok("tags", Some(body));
    // Copying leaves a few registers' worth on the stack, which is not the allocator's.
    let half_of_name = marker.repeat(10);
    wait_for("the name is erased from the heap", || {
        !memory_contains(agent.child.id(), half_of_name.as_bytes())
    });
}

/// Where an agent gets the encryption key that the test later removes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeySource {
    KeyringFile,
    ConfigFile,
}

/// Runs both with the default environment and with the environment that the packaged systemd unit
/// sets for the C library.
#[test]
#[ignore = "slow"]
fn removed_key_leaves_no_copy_in_memory() {
    let unit_path = concat!(env!("CARGO_MANIFEST_DIR"), "/dist/serfling.service");
    let unit = std::fs::read_to_string(unit_path).unwrap();
    let assignments = unit
        .lines()
        .filter_map(|line| line.strip_prefix("Environment="));
    let service_env: String = assignments.map(|line| format!("export {line}\n")).collect();
    for shell_prelude in ["", &service_env] {
        for key_source in [KeySource::KeyringFile, KeySource::ConfigFile] {
            assert_removed_key_is_erased(shell_prelude, key_source);
        }
    }
}

/// Starts two agents after running `shell_prelude`, removes an encryption key, and waits until no
/// copy remains in memory.
fn assert_removed_key_is_erased(shell_prelude: &str, key_source: KeySource) {
    let start_agent = |node_flag: &str, extra_flag: &str| {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keys.json");
        let (file_kind, content) = if key_source == KeySource::ConfigFile {
            // The keyring is stored next to the snapshot.
            let snapshot = dir.path().join("snapshot");
            let content = format!(
                r#"{{"encrypt_key": "{SECOND_KEY}", "snapshot_path": "{}"}}"#,
                snapshot.display()
            );
            ("config", content)
        } else {
            ("keyring", format!(r#"["{INITIAL_KEY}", "{SECOND_KEY}"]"#))
        };
        std::fs::write(&path, content).unwrap();
        let file_flag = format!("-{file_kind}-file={}", path.display());
        let args = [node_flag, extra_flag, &file_flag];
        let launch_options = LaunchOptions {
            shell_prelude,
            ..LaunchOptions::default()
        };
        let ports = (reserve_port(), reserve_port());
        Agent::start_in_dir(dir, AgentKind::Serfling, &args, launch_options, ports)
    };
    let agent = start_agent("-node=n1", "-profile=local");
    // Broadcasts leave the queue only if there is a peer to send them to.
    let _peer = start_agent(
        "-node=n2",
        &format!("-join=127.0.0.1:{}", agent.gossip_port),
    );
    let key_bytes = decode_base64(SECOND_KEY).unwrap();
    let is_in_memory = |needle: &[u8]| memory_contains(agent.child.id(), needle);
    assert!(is_in_memory(&key_bytes));
    let mut client = agent.raw_client();
    if key_source == KeySource::ConfigFile {
        // The configured key is the primary key, which must be replaced before it can be removed.
        for command in ["install-key", "use-key"] {
            client.call(command, Some(map([("Key", INITIAL_KEY.into())])));
        }
    }
    client.call("remove-key", Some(map([("Key", SECOND_KEY.into())])));
    wait_for("the key is erased from memory", || {
        !is_in_memory(&key_bytes) && !is_in_memory(SECOND_KEY.as_bytes())
    });
}

#[test]
fn forged_gossip_without_encryption_key_changes_nothing() {
    let (agent, _dir) = start_secured_agent();
    let mut client = agent.raw_client();
    assert_eq!(authenticate(&mut client, AUTH_TOKEN), "");
    let attacker = UdpSocket::bind("127.0.0.1:0").unwrap();
    let forged_update = GossipMessage::Update(MembershipUpdate {
        incarnation: 1,
        node: "attacker".into(),
        addr: Some([127, 0, 0, 1].into()),
        port: 1,
        meta: b"",
        versions: Some(ProtocolVersions::CURRENT),
        ..MembershipUpdate::default()
    })
    .to_bytes();
    // Send the update both as plaintext and behind the version byte that starts an encrypted
    // packet.
    let fake_ciphertext: Vec<u8> = std::iter::once(1)
        .chain(forged_update.iter().copied())
        .collect();
    let initial_error_count = client.fetch_stat("gossip", "decrypt_errors");
    wait_for("both packets are counted as decryption errors", || {
        for packet in [&forged_update, &fake_ciphertext] {
            let gossip_addr = ("127.0.0.1", agent.gossip_port);
            attacker.send_to(packet, gossip_addr).unwrap();
        }
        client.fetch_stat("gossip", "decrypt_errors") >= initial_error_count + 2
    });
    let members = client.call_ok("members", None).expect("a body");
    let members = crate::common::raw::field(&members, "Members").and_then(Value::as_array);
    assert_eq!(members.map(Vec::len), Some(1));
}

#[test]
#[ignore = "needs root, serf, setpriv"]
fn packaged_service_reserves_keys_for_root_unless_it_has_a_token() {
    const NOBODY: u32 = 65_534;
    if !geteuid().is_root() {
        prerequisites::abort_missing("root, which alone can run a client as another user");
    }
    let unit = include_str!("../../dist/serfling.service");
    let variables = unit
        .lines()
        .filter_map(|line| line.strip_prefix("Environment="));
    let shell_prelude = format!("export {}", Vec::from_iter(variables).join(" "));

    for token in ["", AUTH_TOKEN] {
        let config = format!(r#"{{"encrypt_key": "{INITIAL_KEY}", "rpc_auth": "{token}"}}"#);
        let options = LaunchOptions {
            config: Some(&config),
            shell_prelude: &shell_prelude,
            ..LaunchOptions::default()
        };
        let agent = Agent::start_with_launch_options(AgentKind::Serfling, &[], options);
        for cli in AgentKind::BOTH.map(AgentKind::binary) {
            let run_as = |uid: u32, args: &[&str]| {
                // The capability lets another user reach the programs in the build directory.
                let output = prerequisites::command(&["setpriv"])
                    .args(["--inh-caps=+dac_override", "--ambient-caps=+dac_override"])
                    .args([&format!("--reuid={uid}"), cli])
                    .args(args)
                    .env("SERF_RPC_ADDR", format!("127.0.0.1:{}", agent.rpc_port))
                    .env("SERF_RPC_AUTH", token)
                    .output()
                    .unwrap();
                let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
                (output.status.success(), printed)
            };
            assert!(run_as(0, &["keys", "-list"]).1.contains(INITIAL_KEY));
            assert!(run_as(NOBODY, &["event", "deploy"]).0);
            for flag in [
                "-list".to_owned(),
                format!("-install={SECOND_KEY}"),
                format!("-use={INITIAL_KEY}"),
                format!("-remove={SECOND_KEY}"),
            ] {
                let (is_success, printed) = run_as(NOBODY, &["keys", &flag]);
                assert_eq!(is_success, !token.is_empty(), "{flag}: {printed}");
                assert_eq!(printed.contains("use sudo"), token.is_empty(), "{printed}");
            }
        }
    }
}

#[test]
fn port_scan_raises_no_problem_but_another_key_does() {
    let agent = Agent::start(AgentKind::Serfling, &[&format!("-encrypt={INITIAL_KEY}")]);
    let client = agent.connect();
    let stats = || client.stats().wait().unwrap();
    let dns_query = b"\0\x06\x01\0\0\x01\0\0\0\0\0\0\x07version\x04bind\0\0\x10\0\x03";
    let probes = [&dns_query[..], &[1; 100], &[7; 100], &[244; 300]];
    let scanner = UdpSocket::bind("127.0.0.1:0").unwrap();
    for probe in probes {
        let mut stream = std::net::TcpStream::connect(("127.0.0.1", agent.gossip_port)).unwrap();
        std::io::Write::write_all(&mut stream, probe).unwrap();
        // The agent closes the stream once it has rejected the probe.
        _ = std::io::copy(&mut stream, &mut std::io::sink());
        scanner
            .send_to(probe, ("127.0.0.1", agent.gossip_port))
            .unwrap();
    }
    wait_for("the agent has read all packets", || {
        stats()["gossip"]["packets_in"] == probes.len().to_string()
    });
    assert_eq!(stats()["problems"].len(), 0, "{:?}", stats()["problems"]);
    let diagnosis = cli::run(AgentKind::Serfling, agent.rpc_port, &["why", "n1"]).stdout;
    let diagnosis = String::from_utf8(diagnosis).unwrap();
    assert!(
        diagnosis.contains("n1") && !diagnosis.contains("encrypt"),
        "{diagnosis}"
    );

    let join_flag = format!("-retry-join=127.0.0.1:{}", agent.gossip_port);
    let _other = Agent::start(
        AgentKind::Serfling,
        &["-node=n2", &join_flag, &format!("-encrypt={SECOND_KEY}")],
    );
    wait_for("the mismatch is reported", || {
        stats()["problems"].contains_key("key-mismatch")
    });
}
