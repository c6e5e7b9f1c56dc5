//! Faults on the loopback interface of the private network namespace.

use std::thread;
use std::time::Duration;

use crate::common::prerequisites;

fn run(argv: &[&str]) {
    let output = prerequisites::command(argv).output().unwrap();
    // `ss` exits with 0 even if the kernel cannot close sockets.
    assert!(
        output.status.success() && output.stderr.is_empty(),
        "{argv:?}: {output:?}"
    );
}

/// Removes all faults.
pub(crate) fn reset() {
    run(&[
        "ip",
        "link",
        "set",
        "lo",
        "mtu",
        "65536",
        "gso_max_segs",
        "65535",
    ]);
    run(&["nft", "flush ruleset; add table ip faults"]);
    for chain in ["loss", "outage"] {
        run(&[
            "nft",
            &format!("add chain ip faults {chain} {{ type filter hook input priority 0; }}"),
        ]);
    }
}

/// Drops one percent of the packets from and to these gossip ports.
pub(crate) fn drop_one_percent(ports: impl Iterator<Item = u16>) {
    // Otherwise, TCP would send 64 KiB per packet, and suffer far fewer losses than on Ethernet.
    run(&[
        "ip",
        "link",
        "set",
        "lo",
        "mtu",
        "1500",
        "gso_max_segs",
        "1",
    ]);
    let ports = Vec::from_iter(ports.map(|port| port.to_string())).join(",");
    for selector in [
        format!("th dport {{ {ports} }}"),
        format!("tcp sport {{ {ports} }}"),
    ] {
        run(&[
            "nft",
            &format!("add rule ip faults loss {selector} numgen random mod 100 < 1 drop"),
        ]);
    }
}

/// Resets a port's TCP connections at both ends, and makes the port unreachable for `duration`.
pub(crate) fn interrupt(port: u16, duration: Duration) {
    for rule in [
        format!("udp dport {port} drop"),
        format!("tcp dport {port} tcp flags == syn reject with tcp reset"),
    ] {
        run(&["nft", "add rule ip faults outage", &rule]);
    }
    run(&[
        "ss",
        "--kill",
        "--tcp",
        "state",
        "established",
        &format!("dport = {port}"),
    ]);
    thread::sleep(duration);
    run(&["nft", "flush chain ip faults outage"]);
}
