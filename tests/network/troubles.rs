//! Checks the diagnosis of `serfling why` for about forty faults: after 5 and 30 seconds, on a healthy member and on the
//! affected member, and after the fault has ended. No diagnosis may be wrong; "inconclusive" is allowed and is flagged in the
//! output.
//!
//! `cargo test --test network troubles -- --ignored` runs all cases, which takes several minutes. `tests/run` includes only the
//! quick cases in `why.rs`.

use std::process::Stdio;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::common::Killed;
use crate::common::agent::Kind::{Reference, Serfling};
use crate::stage::{Host, Network, Node, PATIENCE, together, until};
use crate::why::{Cluster, JOIN, drop_at, drop_packets, in_cluster, renumber, why};

/// A fault that affects the member `db` or its peers.
struct Trouble {
    /// The member to diagnose.
    about: &'static str,
    make: fn(&mut Cluster<'_>),
    /// Acceptable causes when a healthy member is asked.
    here: &'static [&'static str],
    /// Acceptable causes when `db` is asked. Empty if its agent is not running.
    there: &'static [&'static str],
    /// Ends the fault.
    end: Option<fn(&mut Cluster<'_>)>,
    /// Acceptable causes after the fault has ended.
    after: &'static [&'static str],
}

const NOTHING: Trouble = Trouble {
    about: "db",
    make: |_| {},
    here: &["healthy"],
    there: &[],
    end: None,
    after: &[],
};

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn no_fault() {
    check(&NOTHING);
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn cable_pulled() {
    check(&Trouble {
        make: |it| it.net.cut(&[&it.hosts[3]]),
        here: &["unreachable"],
        there: &["isolated"],
        end: Some(|it| it.net.heal()),
        after: &["unreachable"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn power_cut() {
    check(&Trouble {
        make: |it| {
            it.net.cut(&[&it.hosts[3]]);
            kill(it);
        },
        here: &["unreachable"],
        end: Some(boot),
        after: &["host-rebooted"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn reboot() {
    check(&Trouble {
        make: |it| {
            it.db().agent.signal(Signal::TERM);
            ended(it);
            std::thread::sleep(Duration::from_secs(2));
            it.net.cut(&[&it.hosts[3]]);
        },
        here: &["unreachable", "agent-stopped"],
        end: Some(|it| {
            it.net.heal();
            std::thread::sleep(Duration::from_secs(5));
            boot(it);
        }),
        after: &["host-rebooted"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn a_serf_agents_machine_loses_power() {
    check_with(
        true,
        &Trouble {
            make: |it| {
                it.net.cut(&[&it.hosts[3]]);
                kill(it);
            },
            here: &["unreachable"],
            end: Some(|it| {
                it.net.heal();
                it.nodes[3] = it.hosts[3].start(Reference, "db", JOIN);
            }),
            after: &["unreachable"],
            ..NOTHING
        },
    );
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn killed() {
    check(&Trouble {
        make: kill,
        here: &["agent-stopped"],
        end: Some(start),
        after: &["agent-stopped"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn killed_and_started_at_once() {
    check(&Trouble {
        make: |it| {
            // Give the members time to learn each other's start times.
            std::thread::sleep(Duration::from_secs(5));
            kill(it);
            start(it);
        },
        here: &["agent-stopped"],
        there: &["agent-stopped"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn stopped() {
    check(&Trouble {
        make: |it| it.db().agent.signal(Signal::STOP),
        here: &["agent-unresponsive"],
        end: Some(|it| it.db().agent.signal(Signal::CONT)),
        after: &["stalled"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn all_others_paused() {
    check(&Trouble {
        make: |it| {
            for node in &it.nodes[..3] {
                node.agent.signal(Signal::STOP);
            }
            std::thread::sleep(Duration::from_secs(15));
            for node in &it.nodes[..3] {
                node.agent.signal(Signal::CONT);
            }
        },
        here: &["healthy", "faulty-observer", "unconfirmed"],
        there: &["healthy", "faulty-observer", "unconfirmed"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn another_was_paused() {
    check(&Trouble {
        about: "n2",
        make: |it| {
            it.nodes[1].agent.signal(Signal::STOP);
            std::thread::sleep(Duration::from_secs(15));
            it.nodes[1].agent.signal(Signal::CONT);
        },
        here: &["stalled"],
        there: &["stalled"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn loss_of_25_percent() {
    lossy(25);
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn loss_of_40_percent() {
    lossy(40);
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn loss_of_60_percent() {
    lossy(60);
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn loss_of_60_percent_at_another() {
    check(&Trouble {
        make: |it| loses(&it.hosts[2], 60),
        here: &["faulty-observer", "healthy"],
        there: &["faulty-observer", "healthy"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn large_packets_lost() {
    check(&Trouble {
        make: |it| {
            drop_packets(&it.hosts[3], "meta length gt 500");
            it.nodes[3].ask(&format!("tags -set x={}", "x".repeat(400)));
        },
        here: &["large-packets-dropped", "healthy", "tcp-blocked"],
        there: &["large-packets-dropped", "healthy", "tcp-blocked"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn udp_dropped() {
    check(&Trouble {
        make: |it| drop_packets(&it.hosts[3], "meta l4proto udp"),
        here: &["udp-blocked"],
        there: &["udp-blocked"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn tcp_dropped() {
    check(&Trouble {
        make: |it| drop_packets(&it.hosts[3], "meta l4proto tcp"),
        here: &["tcp-blocked", "healthy"],
        there: &["tcp-blocked", "healthy"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn new_tcp_connections_dropped() {
    check(&Trouble {
        make: |it| drop_at(&it.hosts[3], "input", "meta l4proto tcp ct state new"),
        here: &["tcp-blocked", "healthy"],
        there: &["tcp-blocked", "healthy"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn a_stateful_firewall() {
    check(&Trouble {
        make: |it| drop_at(&it.hosts[3], "input", "ct state new"),
        here: &["tcp-blocked", "healthy", "inbound-blocked"],
        there: &["tcp-blocked", "healthy", "inbound-blocked"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn it_gets_nothing() {
    check(&Trouble {
        make: |it| drop_at(&it.hosts[3], "input", ""),
        here: &["inbound-blocked"],
        there: &["isolated"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn nothing_leaves_it() {
    check(&Trouble {
        make: |it| drop_at(&it.hosts[3], "output", ""),
        here: &["unreachable"],
        there: &["isolated"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn its_firewall_rejects_all() {
    check(&Trouble {
        make: |it| {
            let rules = "add table inet cut; add chain inet cut input { type filter hook input priority 0; }; \
                     add rule inet cut input iifname eth0 ip protocol tcp reject with tcp reset; add rule inet cut input iifname eth0 reject";
            it.hosts[3].inside.run(&["nft", rules]);
        },
        here: &["inbound-blocked", "connections-refused"],
        there: &["isolated", "unreachable", "agent-stopped"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn another_port() {
    check(&Trouble {
        make: |it| {
            kill(it);
            let flags = "-retry-join=10.0.0.1:7946 -retry-interval=1s -bind=0.0.0.0:7999";
            it.nodes[3] = it.hosts[3].start(Serfling, "db", flags);
        },
        here: &["address-changed", "agent-stopped"],
        there: &["address-changed", "agent-stopped"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn another_address() {
    check(&Trouble {
        make: |it| renumber(&it.hosts[3]),
        here: &["address-changed"],
        there: &["address-changed"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn a_machine_with_its_address() {
    in_cluster(Serfling, "", |it| {
        let _other = it.net.host("10.0.0.4");
        let right = [
            "foreign-service",
            "connections-refused",
            "address-conflict",
            "packet-loss",
            "healthy",
        ];
        ask_all(it, &NOTHING, &right, &right);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn a_member_with_its_address() {
    in_cluster(Serfling, "", |it| {
        let other = it.net.host("10.0.0.4");
        let _clone = other.start(Serfling, "other", JOIN);
        let right = [
            "address-conflict",
            "address-reused",
            "foreign-service",
            "isolated",
            "healthy",
        ];
        ask_all(it, &NOTHING, &right, &right);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn another_with_its_name() {
    in_cluster(Serfling, "", |it| {
        let other = it.net.host("10.0.0.5");
        let clone = other.start(Serfling, "db", JOIN);
        until("the clone ends", PATIENCE, &[], || !clone.is_running());
        ask_all(it, &NOTHING, &["name-conflict"], &["name-conflict"]);
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn another_cluster_has_its_address() {
    check(&Trouble {
        make: |it| {
            kill(it);
            it.nodes[3] = it.hosts[3].start(Serfling, "stranger", "");
        },
        here: &["foreign-service"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn another_member_has_its_address() {
    check(&Trouble {
        make: |it| {
            kill(it);
            it.nodes[3] = it.hosts[3].start(Serfling, "new", JOIN);
        },
        here: &["address-reused"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn uplink_of_a_rack() {
    // Most members are on the other side.
    check(&Trouble {
        make: |it| it.net.cut(&[&it.hosts[3]]),
        here: &["unreachable"],
        there: &["isolated"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn half_of_the_cluster() {
    check(&Trouble {
        make: |it| it.net.cut(&[&it.hosts[2], &it.hosts[3]]),
        here: &["unreachable", "isolated"],
        there: &["unreachable", "isolated"],
        end: Some(|it| it.net.heal()),
        after: &["unreachable", "isolated", "faulty-observer"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn asked_in_the_cut_rack() {
    check(&Trouble {
        about: "n3",
        make: |it| it.net.cut(&[&it.hosts[0]]),
        here: &["isolated"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn only_one_reaches_it() {
    check(&Trouble {
        make: |it| {
            for host in &it.hosts[..2] {
                drop_packets(host, "ip saddr 10.0.0.4");
                drop_packets(host, "ip daddr 10.0.0.4");
            }
        },
        here: &["broken-path"],
        there: &["broken-path"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn busy_processor() {
    check(&Trouble {
        make: |it| {
            for _ in 0..12 {
                it.db().agent.signal(Signal::STOP);
                std::thread::sleep(Duration::from_millis(900));
                it.db().agent.signal(Signal::CONT);
                std::thread::sleep(Duration::from_millis(50));
            }
        },
        here: &["stalled", "high-latency"],
        there: &["stalled", "high-latency"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn one_of_two_is_cut_off() {
    let net = Network::new();
    let [one, two] = net.hosts();
    let a = one.start(Serfling, "a", "");
    let b = two.start(Serfling, "b", JOIN);
    together(PATIENCE, &[&a, &b]);
    net.cut(&[&two]);
    for _ in 0..2 {
        std::thread::sleep(Duration::from_secs(10));
        for (host, other) in [(&one, "b"), (&two, "a")] {
            let answer = why(host, other);
            println!("{}", answer["verdict"]);
            assert_eq!(answer["cause"], "unreachable", "{answer:#}");
        }
    }
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn only_the_hub_reaches_the_others() {
    check(&Trouble {
        make: |it| {
            for host in &it.hosts[1..] {
                drop_at(host, "input", "ip saddr 10.0.0.2-10.0.0.4");
            }
        },
        about: "n2",
        here: &["healthy", "broken-path", "packet-loss"],
        there: &["broken-path"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn its_machine_is_back_without_the_agent() {
    check(&Trouble {
        make: |it| {
            it.net.cut(&[&it.hosts[3]]);
            kill(it);
            std::thread::sleep(Duration::from_secs(15));
            it.net.heal();
        },
        here: &["agent-stopped", "unreachable"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn several_failed() {
    in_cluster(Serfling, "", |it| {
        it.net.cut(&[&it.hosts[2], &it.hosts[3]]);
        for node in &it.nodes[..2] {
            node.wait_log("EventMemberFailed: db");
            node.wait_log("EventMemberFailed: n3");
        }
        for node in [0, 2] {
            let words = [Serfling.program(), "why"];
            let output = it.hosts[node].inside.command(&words).output().unwrap();
            let said = String::from_utf8_lossy(&output.stdout).into_owned();
            println!("{said}");
            assert!(
                said.contains(" and ") && said.lines().count() == 2,
                "{said}"
            );
        }
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn its_agent_refuses_the_others() {
    check(&Trouble {
        make: |it| {
            kill(it);
            let config = it
                .net
                .config(r#"{"gossip_allowed_cidrs": ["10.0.0.4/32"]}"#);
            it.nodes[3] = it.hosts[3].start(Serfling, "db", &config);
        },
        here: &["agent-rejects-peers"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn a_web_server_has_its_port() {
    check(&Trouble {
        make: |it| {
            kill(it);
            let words = ["python3", "-m", "http.server", "7946"];
            let mut server = it.hosts[3].inside.command(&words);
            let server = server.stderr(Stdio::null()).stdout(Stdio::null());
            it.other = Some(Killed(server.spawn().unwrap()));
        },
        here: &["foreign-service", "agent-stopped", "agent-unresponsive"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn left() {
    check(&Trouble {
        make: |it| {
            it.db().agent.signal(Signal::INT);
            ended(it);
        },
        here: &["left"],
        end: Some(start),
        after: &["left", "agent-stopped"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn removed() {
    check(&Trouble {
        make: |it| {
            kill(it);
            it.wait_failed();
            it.nodes[1].ask("force-leave db");
        },
        here: &["removed"],
        ..NOTHING
    });
}

#[test]
#[ignore = "manual: takes minutes, and needs namespaces"]
fn pruned() {
    check(&Trouble {
        make: |it| {
            kill(it);
            it.wait_failed();
            it.nodes[1].ask("force-leave -prune db");
        },
        here: &["removed"],
        ..NOTHING
    });
}

fn ended(it: &Cluster<'_>) {
    until("it has ended", PATIENCE, &[], || !it.db().is_running());
}

fn kill(it: &mut Cluster<'_>) {
    it.db().agent.signal(Signal::KILL);
    ended(it);
}

fn start(it: &mut Cluster<'_>) {
    let snapshot = format!("{JOIN} -snapshot={}", it.net.snapshot("db"));
    it.nodes[3] = it.hosts[3].start(Serfling, "db", &snapshot);
}

fn boot(it: &mut Cluster<'_>) {
    it.net.heal();
    it.hosts[3].boot();
    start(it);
}

fn loses(host: &Host, percent: u32) {
    drop_packets(host, &format!("numgen random mod 100 lt {percent}"));
}

fn lossy(percent: u32) {
    let names: &[&str] = &["packet-loss", "healthy"];
    in_cluster(Serfling, "", |it| {
        loses(&it.hosts[3], percent);
        ask_all(it, &NOTHING, names, names);
    });
}

fn check(trouble: &Trouble) {
    check_with(false, trouble);
}

fn check_with(serf: bool, trouble: &Trouble) {
    let kind = if serf { Reference } else { Serfling };
    in_cluster(kind, "", |it| {
        (trouble.make)(it);
        ask_all(it, trouble, trouble.here, trouble.there);
        if let Some(end) = trouble.end {
            end(it);
            let is_back = |node: &Node<'_>| node.alive().contains("db");
            until("it is back", PATIENCE, &it.all(), || {
                it.nodes[..3].iter().all(is_back)
            });
            let there = if serf { &[] } else { trouble.after };
            ask_all(it, trouble, trouble.after, there);
        }
    });
}

/// Runs `why` on n1 and on db, after 5 and after 30 seconds.
fn ask_all(it: &Cluster<'_>, trouble: &Trouble, here: &[&str], there: &[&str]) {
    let (begin, mut wrong) = (Instant::now(), Vec::new());
    for seconds in [5, 30] {
        std::thread::sleep(Duration::from_secs(seconds).saturating_sub(begin.elapsed()));
        for (host, place, right) in [(0, "n1", here), (3, "db", there)] {
            if right.is_empty() {
                continue;
            }
            let asked = Instant::now();
            let answer = why(&it.hosts[host], trouble.about);
            let cause = answer["cause"].as_str().unwrap_or("-").to_owned();
            let is_right = right.contains(&&*cause);
            let mark = match &*cause {
                _ if is_right => "right",
                "inconclusive" | "unconfirmed" => "UNCLEAR",
                _ => "WRONG",
            };
            println!(
                "{mark}: {right:?}, {} after {seconds} s at {place}, in {:.1} s: {cause}: {} {}",
                trouble.about,
                asked.elapsed().as_secs_f32(),
                answer["state"],
                answer["verdict"]
            );
            if mark != "right" {
                println!("{:#}", answer["evidence"]);
            }
            if mark == "WRONG" {
                for node in &it.nodes {
                    let log = node.agent.log();
                    let lines: Vec<&str> = log.lines().rev().take(20).collect();
                    println!("== {}\n{}", node.name, lines.join("\n"));
                }
                wrong.push(format!("{cause} after {seconds} s at {place}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{here:?}, {there:?}: {wrong:?}");
}
