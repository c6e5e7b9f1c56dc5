//! Checks that an agent stays within its memory budget under overload, and reports the load that it sheds.
//!
//! Where the host allows it, the agent runs in a cgroup, must detect the limit itself, and is killed if it exceeds the limit.
//! Elsewhere, the budget is passed as an option. Either way, peak anonymous memory must stay below the budget.

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::case::Case;
use crate::cases::{dns, http, members, open, rpc, sealed, together};
use crate::common::agent::Kind;
use crate::common::cgroup::MemoryCgroup;
use crate::common::raw::{map, request};
use crate::common::wait_for;
use crate::stage::{Setting, Stage};
use crate::wanted;

const MIB: u64 = 1024 * 1024;

/// A cluster in which the attacked agent has a memory limit.
struct SmallHost {
    stage: Stage,
    limit: u64,
    /// Declared after the stage, so that the agent is stopped first.
    _cgroup: Option<MemoryCgroup>,
}

impl SmallHost {
    fn start(limit: u64, encrypted: bool, arguments: &[&str]) -> Self {
        let cgroup = MemoryCgroup::create(limit);
        let option = format!("-memory-budget={limit}");
        let option = cgroup.is_none().then_some(&*option);
        let arguments: Vec<&str> = arguments.iter().copied().chain(option).collect();
        // The allocator runs with its defaults, as it does outside of the systemd unit.
        let mut shell =
            "unset MALLOC_MMAP_THRESHOLD_ MALLOC_TRIM_THRESHOLD_ GLIBC_TUNABLES\n".to_owned();
        shell.extend(cgroup.as_ref().map(MemoryCgroup::enter_command));
        let setting = Setting {
            encrypted,
            arguments: &arguments,
            shell: &shell,
        };
        let host = Self {
            stage: Stage::start(Kind::Serfling, setting),
            limit,
            _cgroup: cgroup,
        };
        assert_eq!(host.stat("process", "memory_budget_bytes"), limit);
        host
    }

    fn stat(&self, section: &str, key: &str) -> u64 {
        self.stage.victim.client().stat(section, key)
    }

    /// The peak of the agent's anonymous memory in bytes, or `None` if it has been killed. Code is left out, because the kernel
    /// can evict it.
    fn peak(&mut self) -> Option<u64> {
        let victim = &mut self.stage.victim;
        victim.child.try_wait().unwrap().is_none().then(|| {
            let kib = victim.status_kib("VmHWM");
            1024 * kib.saturating_sub(victim.status_kib("RssFile"))
        })
    }

    /// Runs an attack, and returns whether the agent has stayed within its budget so far.
    fn survives(&mut self, case: &Case) -> bool {
        // Some attacks assert limits of a large host, such as capacity for 1,500 clients.
        let _ = catch_unwind(AssertUnwindSafe(|| (case.attack)(&self.stage)));
        let peak = self.peak();
        println!("{:<60} {:?} KiB", case.name, peak.map(|bytes| bytes / 1024));
        peak.is_some_and(|peak| peak < self.limit)
    }
}

#[test]
#[ignore = "needs serf"]
fn streams_without_the_key_are_shed() {
    for limit in [8 * MIB, 16 * MIB, 32 * MIB] {
        let mut host = SmallHost::start(limit, true, &[]);
        // The first length is rejected outright. The second is accepted, and the streams then stall one byte short of it.
        for (streams, length) in [(3, 19 * MIB), (40, (limit - 4 * MIB) / 10)] {
            let mut bytes = vec![10];
            bytes.extend((length as u32).to_be_bytes());
            bytes.resize(length as usize + 4, 1);
            let port = host.stage.victim.gossip_port;
            let open: Vec<_> = (0..streams)
                .map(|_| crate::stage::connect(port, &bytes))
                .collect();
            wait_for("the agent closes streams", || {
                host.stat("gossip", "streams_failed") >= streams - 3
            });
            drop(open);
        }
        assert!(host.stat("gossip", "streams_shed") > 0);
        assert!(host.stage.victim.log().contains("memory budget"));
        assert!(host.peak().is_some_and(|peak| peak < limit));
    }
}

#[test]
#[ignore = "needs serf"]
fn burst_with_a_slow_handler_and_a_stalled_client_is_shed() {
    let mut host = SmallHost::start(8 * MIB, false, &["-event-handler=user=exec sleep 60"]);
    let mut subscribe = request("handshake", 0, Some(&map([("Version", 1.into())])));
    subscribe.extend(request("stream", 1, Some(&map([("Type", "user".into())]))));
    let _stalled = host.stage.connect(&subscribe);
    // Events of another node are not subject to backpressure. These add up to three times the size of either queue.
    let payload = [7; 1000];
    let events = (1..=1500).map(|ltime| crate::wire::event("burst", ltime, &payload));
    host.stage.packets(events);
    assert!(host.peak().is_some_and(|peak| peak < host.limit));
    assert!(host.stat("handlers", "dropped") > 0);
    assert!(host.stat("rpc", "dropped") > 0);
}

#[test]
#[ignore = "needs serf"]
fn large_events_and_long_joins_stay_within_the_budget() {
    for name in [
        "1000 events of 60 KB",
        "100 clients at once, each joins 3000 names",
    ] {
        let mut cases = [open::CASES, open::FLOODS, together::CASES]
            .into_iter()
            .flatten();
        let case = cases.find(|case| case.name == name).unwrap();
        assert!(
            SmallHost::start(8 * MIB, false, &[]).survives(case),
            "{name}"
        );
    }
}

#[test]
#[ignore = "manual: run with `tests/task attacks`"]
fn no_attack_exceeds_a_budget_of_8_mib() {
    let mut exceeded = Vec::new();
    for (encrypted, cases) in [
        (true, rpc::CASES),
        (false, http::CASES),
        (false, dns::CASES),
        (false, together::CASES),
        (false, open::CASES),
        (false, open::FLOODS),
        (true, sealed::CASES),
        (true, members::CASES),
    ] {
        for case in cases.iter().filter(|case| wanted(case)) {
            if !SmallHost::start(8 * MIB, encrypted, &[]).survives(case) {
                exceeded.push(case.name);
            }
        }
    }
    assert_eq!(exceeded, [""; 0]);
}
