//! Verifies the claims in `tests/security-claims.md` that need a whole agent: unauthenticated access and the secrecy of keys.

use std::fs::File;
use std::net::UdpSocket;
use std::os::unix::fs::FileExt;

use rmpv::Value;
use serfling::gossip::internals::{Claim, Message, Versions, decode_base64};

use crate::common::agent::{Agent, Kind, Surroundings, free_port};
use crate::common::raw::{RawClient, map, number, request, text};
use crate::common::wait_for;

const RPC_KEY: &str = "rpc-key-that-nobody-may-see";
const FIRST_KEY: &str = "MDEyMzQ1Njc4OWFiY2RlZg==";
const GOSSIP_KEY: &str = "Z29zc2lwLWtleS1zZWVu";
const NEXT_KEY: &str = "bmV4dC1rZXktYS1zZWNyZXQhISEhISEh";

fn agent() -> (Agent, tempfile::TempDir) {
    let folder = tempfile::tempdir().unwrap();
    let keyring = folder.path().join("keyring.json");
    std::fs::write(&keyring, format!("[\"{FIRST_KEY}\"]")).unwrap();
    let config = format!(r#"{{"rpc_auth": "{RPC_KEY}"}}"#);
    let keyring = format!("-keyring-file={}", keyring.display());
    let arguments = ["-log-level=trace", &keyring];
    let agent = Agent::start_with(Kind::Serfling, &arguments, Some(&config));
    (agent, folder)
}

fn auth(client: &mut RawClient, key: &str) -> String {
    let (header, _) = client.call("auth", Some(map([("AuthKey", key.into())])));
    text(&header, "Error")
}

#[test]
fn commands_are_rejected_before_auth() {
    let (agent, _folder) = agent();
    for command in serfling::wire::rpc::Command::ALL {
        if matches!(command.name(), "handshake" | "auth") {
            continue;
        }
        let mut client = agent.client();
        let body = command.request_has_body().then(|| map([]));
        client.send_raw(&request(command.name(), 7, body.as_ref()));
        let header = client.read().0;
        assert_eq!(number(&header, "Seq"), 7);
        assert_eq!(
            text(&header, "Error"),
            "Authentication required",
            "{command:?}"
        );
        // The earlier requests had no effect, and nothing else follows.
        assert_eq!(auth(&mut client, RPC_KEY), "");
        assert_eq!(client.stat("rpc", "streams"), 0);
        assert!(client.inbox.is_empty());
    }
}

#[test]
fn secrets_never_appear_in_logs_stats_or_errors() {
    let (agent, _folder) = agent();
    let mut client = agent.client();
    let wrong = "wrong-key-that-may-be-a-typo-of-the-right-one";
    let refusal = auth(&mut client, wrong);
    assert!(!refusal.contains(wrong));
    assert_eq!(auth(&mut client, RPC_KEY), "");
    for (command, key) in [
        ("install-key", NEXT_KEY),
        ("use-key", NEXT_KEY),
        ("use-key", GOSSIP_KEY),
        ("remove-key", NEXT_KEY),
    ] {
        client.call(command, Some(map([("Key", key.into())])));
    }
    let stats = client.ok("stats", None).expect("a body").to_string();
    let monitor = agent.log();
    assert!(monitor.contains("install-key"));
    for secret in [RPC_KEY, GOSSIP_KEY, NEXT_KEY, wrong, FIRST_KEY] {
        assert!(!stats.contains(secret), "{secret} is in the stats");
        assert!(
            !monitor.contains(secret),
            "{secret} is in the log:\n{monitor}"
        );
    }
}

/// Whether the bytes are anywhere in the memory of a process.
fn holds(pid: u32, bytes: &[u8]) -> bool {
    let memory = File::open(format!("/proc/{pid}/mem")).unwrap();
    let areas = std::fs::read_to_string(format!("/proc/{pid}/maps")).unwrap();
    areas.lines().any(|area| {
        let (range, rest) = area.split_once(' ').unwrap();
        let (start, end) = range.split_once('-').unwrap();
        let [start, end] = [start, end].map(|at| u64::from_str_radix(at, 16).unwrap());
        let mut content = vec![0; (end - start) as usize];
        // Some mappings cannot be read.
        rest.starts_with("rw")
            && memory.read_exact_at(&mut content, start).is_ok()
            && content.windows(bytes.len()).any(|part| part == bytes)
    })
}

/// Runs with the C library's default settings and with the settings of the packaged service.
#[test]
#[ignore = "slow"]
fn a_removed_key_leaves_no_copy_in_memory() {
    let unit = concat!(env!("CARGO_MANIFEST_DIR"), "/dist/serfling.service");
    let unit = std::fs::read_to_string(unit).unwrap();
    let environment = unit
        .lines()
        .filter_map(|line| line.strip_prefix("Environment="));
    let packaged: String = environment.map(|line| format!("export {line}\n")).collect();
    for shell in ["", &packaged] {
        for is_configured in [false, true] {
            remove_key(shell, is_configured);
        }
    }
}

/// Starts two agents after running `shell`, removes an encryption key, and waits until no copy remains in memory. The key comes
/// from either the configuration or a keyring file.
fn remove_key(shell: &str, is_configured: bool) {
    let start = |join: &str| {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("keys.json");
        let (flag, text) = if is_configured {
            // The keyring is stored next to the snapshot.
            let snapshot = folder.path().join("snapshot");
            let text = format!(
                r#"{{"encrypt_key": "{NEXT_KEY}", "snapshot_path": "{}"}}"#,
                snapshot.display()
            );
            ("config", text)
        } else {
            ("keyring", format!(r#"["{FIRST_KEY}", "{NEXT_KEY}"]"#))
        };
        std::fs::write(&file, text).unwrap();
        let keyring = format!("-{flag}-file={}", file.display());
        let arguments = [&*format!("-node=n{}", join.len()), join, &keyring];
        let surroundings = Surroundings {
            shell,
            ..Surroundings::default()
        };
        let ports = (free_port(), free_port());
        Agent::start_in_environment(folder, Kind::Serfling, &arguments, surroundings, ports)
    };
    let agent = start("-profile=local");
    // Broadcasts leave the queue only if there is a peer to send them to.
    let _other = start(&format!("-join=127.0.0.1:{}", agent.gossip_port));
    let raw = decode_base64(NEXT_KEY).unwrap();
    let holds_it = || [&raw, NEXT_KEY.as_bytes()].map(|key| holds(agent.child.id(), key));
    assert!(holds_it()[0]);
    let mut client = agent.client();
    if is_configured {
        for command in ["install-key", "use-key"] {
            client.call(command, Some(map([("Key", FIRST_KEY.into())])));
        }
    }
    client.call("remove-key", Some(map([("Key", NEXT_KEY.into())])));
    wait_for("it is gone", || holds_it() == [false, false]);
}

#[test]
fn forged_gossip_without_the_key_changes_nothing() {
    let (agent, _folder) = agent();
    let mut client = agent.client();
    assert_eq!(auth(&mut client, RPC_KEY), "");
    let stranger = UdpSocket::bind("127.0.0.1:0").unwrap();
    let forged = Message::Claim(Claim {
        incarnation: 1,
        node: "stranger".into(),
        addr: Some([127, 0, 0, 1].into()),
        port: 1,
        meta: b"",
        versions: Some(Versions::CURRENT),
        ..Claim::default()
    })
    .to_bytes();
    // Send the message as plaintext, and prefixed with the first byte of an encrypted packet.
    let sealed: Vec<u8> = std::iter::once(1).chain(forged.iter().copied()).collect();
    let before = client.stat("gossip", "decrypt_errors");
    wait_for("both are counted", || {
        for packet in [&forged, &sealed] {
            let to = ("127.0.0.1", agent.gossip_port);
            stranger.send_to(packet, to).unwrap();
        }
        client.stat("gossip", "decrypt_errors") >= before + 2
    });
    let members = client.ok("members", None).expect("a body");
    let members = crate::common::raw::field(&members, "Members").and_then(Value::as_array);
    assert_eq!(members.map(Vec::len), Some(1));
}
