//! Runs one attack on an agent, the victim, and checks these invariants:
//!
//! - During the attack, a bystander client gets every response within the latency limit, and no
//!   peer suspects the victim.
//! - Afterwards, the victim releases the memory that the attack made it allocate, and membership,
//!   joins, events, queries and key operations work again.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use rmpv::Value;

use crate::bystander::{Bystander, ObservedLatency, read_schedstat};
use crate::cluster::{AttackCluster, unique_id};
use crate::common::TEST_TIMEOUT;
use crate::common::agent::{Agent, AgentKind, read_status_kib};
use crate::common::raw::{RawClient, field, map, str_field, u64_field};
use crate::wire::list;

/// Maximum response latency that a bystander may see in a release build.
const LATENCY_MAX: Duration = Duration::from_millis(50);
/// A debug build may be this many times slower.
const DEBUG_SLOWDOWN: u32 = 16;
/// Number of attempts per case. A delay caused by the agent recurs, whereas one caused by the
/// machine does not.
pub(crate) const ATTEMPTS_MAX: usize = 3;
/// If the OS scheduler delayed the victim for longer than this, suspicions are not held against it,
/// because a peer's probe times out after half a second.
const SCHEDULER_DELAY_MAX: Duration = Duration::from_millis(200);
/// How long the recovery check waits for a user event before it sends another.
const EVENT_TIMEOUT: Duration = Duration::from_secs(1);
/// How much anonymous memory any attack may leave allocated, in KiB.
const RETAINED_KIB_MAX: u64 = 4 * 1024;
/// The victim `n1` and its peers `p1` and `p2`.
const NODE_COUNT: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A named attack on the victim. Each case is one row of the results table.
pub(crate) struct AttackCase {
    pub(crate) name: &'static str,
    /// How much memory may remain allocated after the attack in addition to `RETAINED_KIB_MAX`, in
    /// MiB. This covers state that is bounded but freed only later.
    pub(crate) extra_retained_mib_max: u64,
    /// Sends the malicious traffic. A panic counts as a violation.
    pub(crate) attack: fn(&AttackCluster),
}

/// The measured effect of an attack on the victim. It is displayed as a row of the results table.
pub(crate) struct CaseOutcome {
    name: &'static str,
    elapsed: Duration,
    pub(crate) latency: ObservedLatency,
    /// Peak growth of resident memory during the attack, in KiB.
    peak_growth_kib: u64,
    /// Growth of anonymous memory that remained after the attack, in KiB.
    retained_kib: i64,
    /// The peers that suspect the victim.
    suspecting_peers: Vec<AgentKind>,
    /// A description of each violated invariant. Empty if the case passed.
    pub(crate) violations: Vec<String>,
}

impl fmt::Display for CaseOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let millis = |duration: Duration| duration.as_secs_f64() * 1e3;
        let mib = |kib: f64| kib / 1024.0;
        write!(
            f,
            "{:<58} {:>7.1} ms {:>8.1} ms {:>7.1} MiB {:>6.1} MiB {:>6.1} s  {}",
            self.name,
            millis(self.latency.worst_adjusted),
            millis(self.latency.worst_wall_clock),
            mib(self.peak_growth_kib as f64),
            mib(self.retained_kib as f64),
            self.elapsed.as_secs_f64(),
            self.violations.join("; ")
        )
    }
}

/// The header of the results table.
pub(crate) const TABLE_HEADER: &str = "\
case                                                          latency  wall clock        peak   retained     time  violations";

/// The latency limit for the agent under test. A binary given in `SERFLING_TEST_PROGRAM` is assumed
/// to be a release build.
pub(crate) fn latency_max() -> Duration {
    let is_release_build =
        !cfg!(debug_assertions) || std::env::var("SERFLING_TEST_PROGRAM").is_ok();
    LATENCY_MAX * if is_release_build { 1 } else { DEBUG_SLOWDOWN }
}

impl AttackCase {
    /// Runs the attack, and retries it if a delay or suspicion may have been caused by the machine.
    /// A delay or suspicion counts only if it occurs in every attempt; other violations always
    /// count.
    pub(crate) fn run(&self, cluster: &AttackCluster, attempts_max: usize) -> CaseOutcome {
        let mut outcome = self.run_once(cluster);
        for _ in 1..attempts_max {
            let is_responsive = outcome.latency.worst_adjusted <= latency_max()
                && outcome.suspecting_peers.is_empty();
            if is_responsive {
                break;
            }
            let retry = self.run_once(cluster);
            if retry.latency.worst_adjusted < outcome.latency.worst_adjusted {
                outcome.latency = retry.latency;
            }
            outcome
                .suspecting_peers
                .retain(|kind| retry.suspecting_peers.contains(kind));
            outcome.violations.extend(retry.violations);
        }
        let suspecting_peers = outcome.suspecting_peers.iter();
        let suspicions = suspecting_peers.map(|kind| format!("{kind:?} suspects the agent"));
        outcome.violations.extend(suspicions);
        if outcome.latency.worst_adjusted > latency_max() {
            outcome
                .violations
                .insert(0, format!("latency exceeds {:?}", latency_max()));
        }
        outcome
    }

    fn run_once(&self, cluster: &AttackCluster) -> CaseOutcome {
        let victim = &cluster.victim;
        let baseline_rss_kib = victim.proc_status_kib("VmRSS");
        let baseline_anonymous_kib = victim.proc_status_kib("RssAnon");
        let initial_suspicion_counts: Vec<usize> =
            cluster.peers.iter().map(suspicion_count).collect();
        // Writing 5 to `clear_refs` resets the process's peak RSS (`VmHWM`).
        let _ = std::fs::write(format!("/proc/{}/clear_refs", victim.child.id()), "5");
        let started_at = Instant::now();
        let bystander = Bystander::start_rpc(victim);
        let attack_result = catch_unwind(AssertUnwindSafe(|| (self.attack)(cluster)));
        let latency = bystander.finish();
        let elapsed = started_at.elapsed();
        let mut violations = Vec::new();
        if let Err(panic) = attack_result {
            let message = panic
                .downcast::<String>()
                .map_or_else(|_| "panic".to_owned(), |message| *message);
            violations.push(message);
        }
        if !latency.all_served {
            violations.push("the bystander got no response".to_owned());
        }
        if let Err(error) = catch_unwind(AssertUnwindSafe(|| check_recovery(cluster)))
            .unwrap_or_else(|_| Err("the agent is unreachable".to_owned()))
        {
            violations.push(error);
        }
        let is_still_running = is_running(victim);
        let peak_rss_kib = if is_still_running {
            victim.proc_status_kib("VmHWM")
        } else {
            0
        };
        let anonymous_kib_max =
            baseline_anonymous_kib + RETAINED_KIB_MAX + 1024 * self.extra_retained_mib_max;
        let final_anonymous_kib = if is_still_running {
            wait_for_memory_release(victim, anonymous_kib_max)
        } else {
            violations.push("the agent has exited".to_owned());
            0
        };
        if final_anonymous_kib > anonymous_kib_max {
            violations.push("memory was not released".to_owned());
        }
        // Peers may legitimately suspect an agent that the OS did not schedule for a long time.
        let scheduler_delay = latency
            .worst_wall_clock
            .saturating_sub(latency.worst_adjusted);
        let suspecting_peers = cluster.peers.iter().zip(initial_suspicion_counts);
        let suspecting_peers = suspecting_peers
            .filter(|(peer, initial_count)| {
                suspicion_count(peer) > *initial_count && scheduler_delay < SCHEDULER_DELAY_MAX
            })
            .map(|(peer, _)| peer.kind);
        CaseOutcome {
            name: self.name,
            elapsed,
            latency,
            peak_growth_kib: peak_rss_kib.saturating_sub(baseline_rss_kib),
            retained_kib: final_anonymous_kib as i64 - baseline_anonymous_kib as i64,
            suspecting_peers: suspecting_peers.collect(),
            violations,
        }
    }
}

/// Number of times that `peer` has suspected the victim.
fn suspicion_count(peer: &Agent) -> usize {
    peer.log().matches("Suspect n1 has failed").count()
}

/// Whether the agent's process is running. A zombie process reports no memory.
pub(crate) fn is_running(agent: &Agent) -> bool {
    read_status_kib(agent.child.id(), "RssAnon").is_some()
}

/// Waits until the victim's anonymous memory is at most `anonymous_kib_max`, and returns the last
/// reading, or 0 if the victim has exited. The timeout restarts while the victim is still using CPU
/// time to process the attack.
fn wait_for_memory_release(victim: &Agent, anonymous_kib_max: u64) -> u64 {
    let started_at = Instant::now();
    let mut last_busy_at = started_at;
    let schedstat_path = format!("/proc/{}/schedstat", victim.child.id());
    let mut last_cpu_time = read_schedstat(&schedstat_path).cpu_time;
    loop {
        let anonymous_kib = read_status_kib(victim.child.id(), "RssAnon").unwrap_or_default();
        if anonymous_kib <= anonymous_kib_max || last_busy_at.elapsed() > TEST_TIMEOUT {
            return anonymous_kib;
        }
        std::thread::sleep(POLL_INTERVAL);
        let cpu_time = read_schedstat(&schedstat_path).cpu_time;
        // The victim counts as busy if it uses at least 5% of a CPU, but the total wait is limited
        // to six timeouts.
        if cpu_time > last_cpu_time + TEST_TIMEOUT / 20 && started_at.elapsed() < 6 * TEST_TIMEOUT {
            last_busy_at = Instant::now();
            last_cpu_time = cpu_time;
        }
    }
}

/// Checks that membership, joins, events, queries and key operations work after an attack. The
/// error describes the first that does not.
fn check_recovery(cluster: &AttackCluster) -> Result<(), String> {
    let [serf_peer, serfling_peer] = &cluster.peers;
    let mut peer_client = connect_client(serfling_peer)?;
    let mut victim_client = connect_client(&cluster.victim)?;
    // The attack may have spread false suspect and dead messages. Wait until all three nodes have
    // seen them refuted.
    let mut clients = [
        connect_client(&cluster.victim)?,
        connect_client(serf_peer)?,
        connect_client(serfling_peer)?,
    ];
    let mut member_views = String::new();
    let converged = poll_until("not all members are alive", || {
        member_views.clear();
        clients
            .iter_mut()
            .all(|client| sees_all_alive(client, &mut member_views).unwrap_or_default())
    });
    converged.map_err(|error| format!("{error}: {member_views}"))?;

    let addresses = list([format!("127.0.0.1:{}", serf_peer.gossip_port)]);
    let join_body = map([("Existing", addresses), ("Replay", false.into())]);
    poll_until("the agent cannot join", || {
        let response = try_call(&mut victim_client, "join", join_body.clone());
        response.is_ok_and(|body| body.is_some_and(|body| u64_field(&body, "Num") == 1))
    })?;
    // Events must pass in both directions. Keep sending from both sides: if the attack pushed one
    // node's Lamport clock far ahead, the other nodes catch up only through that node's events.
    let mut victim_subscriber = subscribe_to_events(&cluster.victim)?;
    let mut peer_subscriber = subscribe_to_events(serf_peer)?;
    let round_id = unique_id();
    poll_until("events are not delivered", || {
        let send = |client: &mut RawClient, from: &str| {
            send_event(client, &format!("from-{from}-{round_id}-{}", unique_id()))
        };
        if send(&mut victim_client, "n1").is_err() || send(&mut peer_client, "p2").is_err() {
            return false;
        }
        receives_event(&mut victim_subscriber, &format!("from-p2-{round_id}"))
            && receives_event(&mut peer_subscriber, &format!("from-n1-{round_id}"))
    })?;
    // A single query may be lost, but not several in a row.
    poll_until("queries are not acked", || {
        victim_acks_query(&mut peer_client).unwrap_or_default()
    })?;
    if cluster.encrypted {
        poll_until("key queries get too few responses", || {
            let response = try_call(&mut victim_client, "list-keys", Value::Nil);
            response.is_ok_and(|body| {
                body.is_some_and(|body| u64_field(&body, "NumResp") == NODE_COUNT as u64)
            })
        })?;
    }
    Ok(())
}

/// Reads an agent's node name from the last `-node` flag of its process.
fn read_node_name(agent: &Agent) -> String {
    let path = format!("/proc/{}/cmdline", agent.child.id());
    let arguments = std::fs::read_to_string(path).unwrap_or_default();
    let mut names = arguments
        .split('\0')
        .filter_map(|argument| argument.strip_prefix("-node="));
    names
        .next_back()
        .unwrap_or("an agent that has exited")
        .to_owned()
}

/// Connects a client and subscribes it to user events.
fn subscribe_to_events(agent: &Agent) -> Result<RawClient, String> {
    let mut subscriber = connect_client(agent)?;
    try_call(&mut subscriber, "stream", map([("Type", "user".into())]))?;
    Ok(subscriber)
}

/// Whether an event whose name starts with `prefix` arrives before the stream goes idle for
/// `EVENT_TIMEOUT`.
fn receives_event(subscriber: &mut RawClient, prefix: &str) -> bool {
    while let Some((record, _)) = subscriber.try_read(EVENT_TIMEOUT) {
        let name = field(&record, "Name").and_then(Value::as_str);
        if name.is_some_and(|name| name.starts_with(prefix)) {
            return true;
        }
    }
    false
}

/// Polls `condition` until it holds. Returns `failure_message` as the error after `TEST_TIMEOUT`.
fn poll_until(failure_message: &str, mut condition: impl FnMut() -> bool) -> Result<(), String> {
    let started_at = Instant::now();
    while !condition() {
        if started_at.elapsed() > TEST_TIMEOUT {
            return Err(failure_message.to_owned());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn connect_client(agent: &Agent) -> Result<RawClient, String> {
    if let Some(mut client) = RawClient::try_connect(agent.rpc_port)
        && client.try_handshake()
    {
        return Ok(client);
    }
    Err(format!("cannot connect to {}", read_node_name(agent)))
}

/// Sends a request and reads the response, returning an error instead of panicking. Returns the
/// response body, or `None` for the commands that have none.
fn try_call(client: &mut RawClient, command: &str, body: Value) -> Result<Option<Value>, String> {
    let no_response = || format!("{command}: no response");
    let body = if body.is_nil() { None } else { Some(body) };
    client.send(command, body);
    let (header, _) = client.try_read(TEST_TIMEOUT).ok_or_else(no_response)?;
    let error = str_field(&header, "Error");
    if matches!(command, "event" | "query" | "stream") {
        return if error.is_empty() {
            Ok(None)
        } else {
            Err(format!("{command}: {error}"))
        };
    }
    let (response, _) = client.try_read(TEST_TIMEOUT).ok_or_else(no_response)?;
    Ok(Some(response))
}

fn send_event(client: &mut RawClient, name: &str) -> Result<(), String> {
    let body = map([
        ("Coalesce", false.into()),
        ("Name", name.into()),
        ("Payload", Value::Nil),
    ]);
    try_call(client, "event", body).map(drop)
}

/// Whether the client's agent sees all three nodes as alive. Appends its member list to
/// `member_views`, for the failure message.
fn sees_all_alive(client: &mut RawClient, member_views: &mut String) -> Result<bool, String> {
    let filter = map([
        ("Name", "(n1|p1|p2)".into()),
        ("Status", "".into()),
        ("Tags", map([])),
    ]);
    let body = try_call(client, "members-filtered", filter)?;
    let members = body
        .as_ref()
        .and_then(|body| field(body, "Members")?.as_array());
    let members = members.map_or(&[][..], Vec::as_slice);
    let name_and_status = |member: &Value| (str_field(member, "Name"), str_field(member, "Status"));
    let statuses: Vec<_> = members.iter().map(name_and_status).collect();
    *member_views += &format!("{statuses:?} ");
    Ok(statuses.len() == NODE_COUNT && statuses.iter().all(|(_, status)| status == "alive"))
}

/// Sends a query through `client`, and returns whether the victim acks it.
fn victim_acks_query(client: &mut RawClient) -> Result<bool, String> {
    let name = format!("ack-{}", unique_id());
    let query_body = map([
        ("FilterNodes", list(["n1"])),
        ("Name", name.into()),
        ("RequestAck", true.into()),
        ("Timeout", 2_000_000_000_i64.into()),
    ]);
    try_call(client, "query", query_body)?;
    let mut acked = false;
    loop {
        let timeout_message = "the query never completes";
        let _header = client.try_read(TEST_TIMEOUT).ok_or(timeout_message)?;
        let record = client.try_read(TEST_TIMEOUT).ok_or(timeout_message)?.0;
        match &*str_field(&record, "Type") {
            "ack" if str_field(&record, "From") == "n1" => acked = true,
            "done" => return Ok(acked),
            _ => {}
        }
    }
}
