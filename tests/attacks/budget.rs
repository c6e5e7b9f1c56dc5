//! Checks that an agent stays within its memory budget under overload, and reports the load that it
//! sheds.
//!
//! Where the host allows it, the agent runs in a cgroup: it must detect the limit itself, and the
//! kernel kills it if it exceeds the limit. Elsewhere, the budget is passed with `-memory-budget`.
//! Either way, peak anonymous memory must stay below the budget.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serfling::internal::model::MemoryBudget;

use crate::case::AttackCase;
use crate::cases::{dns, encrypted, http, members, plaintext, rpc, simultaneous};
use crate::cluster::{AttackCluster, AttackConfig};
use crate::common::agent::{AgentKind, read_status_kib};
use crate::common::cgroup::MemoryCgroup;
use crate::common::raw::{encode_command, map};
use crate::common::wait_for;
use crate::{ENCRYPTED, PLAINTEXT, is_selected, wire};

const MIB: u64 = 1024 * 1024;

/// Samples the anonymous memory of a process until it exits, and keeps the peak in KiB. The
/// kernel's own peak includes code.
fn track_peak_anonymous_kib(pid: u32) -> Arc<AtomicU64> {
    let peak_kib = Arc::new(AtomicU64::new(0));
    let shared_peak_kib = Arc::clone(&peak_kib);
    std::thread::spawn(move || {
        while let Some(kib) = read_status_kib(pid, "RssAnon") {
            shared_peak_kib.fetch_max(kib, Ordering::Relaxed);
            std::thread::sleep(Duration::from_millis(1));
        }
    });
    peak_kib
}

/// A cluster in which the attacked agent has a memory limit.
struct MemoryLimitedCluster {
    cluster: AttackCluster,
    limit_bytes: u64,
    peak_kib: Arc<AtomicU64>,
    /// Declared after the cluster, so that the agent is stopped before its cgroup is removed.
    _cgroup: Option<MemoryCgroup>,
}

impl MemoryLimitedCluster {
    /// Starts the cluster, and checks that the victim has adopted `limit_bytes` as its budget. The
    /// `shell_setup` of `config` is replaced.
    fn start(limit_bytes: u64, config: AttackConfig<'_>) -> Self {
        let cgroup = MemoryCgroup::create(limit_bytes);
        let budget_flag = format!("-memory-budget={limit_bytes}");
        let mut arguments = config.arguments.to_vec();
        if cgroup.is_none() {
            arguments.push(&budget_flag);
        }
        // Undo the allocator tuning that `AttackCluster` applies. The budget must also hold outside
        // of the systemd unit.
        let mut shell_setup =
            "unset MALLOC_MMAP_THRESHOLD_ MALLOC_TRIM_THRESHOLD_ GLIBC_TUNABLES\n".to_owned();
        if let Some(cgroup) = &cgroup {
            shell_setup += &cgroup.shell_command_to_enter();
        }
        let config = AttackConfig {
            arguments: &arguments,
            shell_setup: &shell_setup,
            ..config
        };
        let cluster = AttackCluster::start(AgentKind::Serfling, config);
        let fixture = Self {
            peak_kib: track_peak_anonymous_kib(cluster.victim.child.id()),
            cluster,
            limit_bytes,
            _cgroup: cgroup,
        };
        assert_eq!(
            fixture.fetch_stat("process", "memory_budget_bytes"),
            limit_bytes
        );
        fixture
    }

    fn fetch_stat(&self, section: &str, name: &str) -> u64 {
        self.cluster.victim.raw_client().fetch_stat(section, name)
    }

    /// The agent's peak anonymous memory in bytes, or `None` if it has been killed. File-backed
    /// pages are excluded, because the kernel can evict them.
    fn peak_anonymous_bytes(&self) -> Option<u64> {
        let current_kib = read_status_kib(self.cluster.victim.child.id(), "RssAnon")?;
        Some(1024 * current_kib.max(self.peak_kib.load(Ordering::Relaxed)))
    }

    /// Runs an attack, and returns whether the agent has stayed within its budget so far.
    fn run_attack_within_budget(&self, case: &AttackCase) -> bool {
        // Ignore the attack's own assertions. Some assume a large host, such as one with capacity
        // for 1,500 clients.
        let _ = catch_unwind(AssertUnwindSafe(|| (case.attack)(&self.cluster)));
        let peak_bytes = self.peak_anonymous_bytes();
        println!(
            "{:<60} {:?} KiB",
            case.name,
            peak_bytes.map(|bytes| bytes / 1024)
        );
        peak_bytes.is_some_and(|peak_bytes| peak_bytes < self.limit_bytes)
    }
}

#[test]
#[ignore = "needs serf"]
fn unauthenticated_gossip_streams_are_shed() {
    for limit_bytes in [8 * MIB, 16 * MIB, 32 * MIB] {
        let fixture = MemoryLimitedCluster::start(limit_bytes, ENCRYPTED);
        // The agent rejects the first declared length outright. It accepts the second, and those
        // streams then stall one byte short of it while holding their buffers.
        let accepted_len =
            MemoryBudget::new(limit_bytes as usize).stream_message_bytes_max() * 4 / 5;
        for (stream_count, declared_len) in [(3, 19 * MIB), (28, accepted_len as u64)] {
            // An encrypted stream starts with its message type and the length of the ciphertext.
            let mut bytes = vec![wire::ENCRYPT];
            bytes.extend((declared_len as u32).to_be_bytes());
            bytes.resize(declared_len as usize + 4, 1);
            let port = fixture.cluster.victim.gossip_port;
            let mut connections = Vec::new();
            for _ in 0..stream_count {
                connections.push(crate::cluster::connect_and_send(port, &bytes));
            }
            wait_for("the agent closes streams", || {
                fixture.fetch_stat("gossip", "streams_failed") >= stream_count - 3
            });
            drop(connections);
        }
        assert!(fixture.fetch_stat("gossip", "streams_shed") > 0);
        assert!(fixture.cluster.victim.log().contains("memory budget"));
        assert!(
            fixture
                .peak_anonymous_bytes()
                .is_some_and(|peak_bytes| peak_bytes < limit_bytes)
        );
    }
}

#[test]
#[ignore = "needs serf"]
fn event_burst_is_shed_for_slow_handler_and_stalled_client() {
    let config = AttackConfig {
        arguments: &["-event-handler=user=exec sleep 60"],
        ..PLAINTEXT
    };
    let fixture = MemoryLimitedCluster::start(8 * MIB, config);
    let mut subscribe_requests =
        encode_command("handshake", 0, Some(&map([("Version", 1.into())])));
    subscribe_requests.extend(encode_command(
        "stream",
        1,
        Some(&map([("Type", "user".into())])),
    ));
    let _stalled_client = fixture.cluster.connect_rpc(&subscribe_requests);
    // The agent cannot apply backpressure to events from another node, so it must drop them. These
    // add up to three times the size of the handler's queue or the client's queue.
    let payload = [7; 1000];
    let events = (1..=1500).map(|ltime| wire::user_event("burst", ltime, &payload));
    fixture.cluster.send_packets(events);
    assert!(
        fixture
            .peak_anonymous_bytes()
            .is_some_and(|peak_bytes| peak_bytes < fixture.limit_bytes)
    );
    assert!(fixture.fetch_stat("handlers", "dropped") > 0);
    assert!(fixture.fetch_stat("rpc", "dropped") > 0);
}

#[test]
#[ignore = "needs serf"]
fn large_events_and_long_joins_stay_within_budget() {
    for name in [
        "1000 events of 60 KB",
        "100 concurrent clients that join 3000 hostnames",
    ] {
        let mut cases = [
            plaintext::CASES,
            plaintext::SLOW_RECOVERY_CASES,
            simultaneous::CASES,
        ]
        .into_iter()
        .flatten();
        let case = cases.find(|case| case.name == name).unwrap();
        assert!(
            MemoryLimitedCluster::start(8 * MIB, PLAINTEXT).run_attack_within_budget(case),
            "{name}"
        );
    }
}

#[test]
#[ignore = "manual: run with `tests/task attacks`"]
fn all_attacks_stay_within_8_mib_budget() {
    let mut cases_over_budget = Vec::new();
    for (config, cases) in [
        (ENCRYPTED, rpc::CASES),
        (PLAINTEXT, http::CASES),
        (PLAINTEXT, dns::CASES),
        (PLAINTEXT, simultaneous::CASES),
        (PLAINTEXT, plaintext::CASES),
        (PLAINTEXT, plaintext::SLOW_RECOVERY_CASES),
        (ENCRYPTED, encrypted::CASES),
        (ENCRYPTED, members::CASES),
    ] {
        for case in cases.iter().filter(|case| is_selected(case.name)) {
            if !MemoryLimitedCluster::start(8 * MIB, config).run_attack_within_budget(case) {
                cases_over_budget.push(case.name);
            }
        }
    }
    assert_eq!(cases_over_budget, [""; 0]);
}
