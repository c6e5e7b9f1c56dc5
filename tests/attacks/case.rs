//! Runs one attack on an agent and checks the invariants during and after it.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use rmpv::Value;

use crate::common::PATIENCE;
use crate::common::agent::{Agent, Kind};
use crate::common::raw::{RawClient, field, map, number, text};
use crate::stage::{Stage, fresh};
use crate::watch::{Bystander, Waits, times};
use crate::wire::list;

/// Maximum response latency that a bystander may see in a release build.
const WAIT_MAX: Duration = Duration::from_millis(50);
/// A debug build may be this many times slower.
const SLOWER: u32 = 16;
/// Number of attempts per case. A delay caused by the agent recurs, whereas one caused by the machine does not.
pub(crate) const TRIES: usize = 3;
/// If the machine stalled the agent for longer than this, suspicions are excused, because a peer's probe times out after half a
/// second.
const MACHINE_MAX: Duration = Duration::from_millis(200);
/// How long to wait for an event before sending another.
const EVENT_TIME: Duration = Duration::from_secs(1);
/// Allowed lasting memory growth, in KiB.
const GROWTH_KIB_MAX: u64 = 4 * 1024;

/// An attack on an agent.
pub(crate) struct Case {
    pub(crate) name: &'static str,
    /// Additional memory that may remain after the attack, in MiB, for state that is bounded and freed later.
    pub(crate) keeps_mib: u64,
    pub(crate) attack: fn(&Stage),
}

/// The effect of a case on the agent.
pub(crate) struct Outcome {
    name: &'static str,
    took: Duration,
    pub(crate) waits: Waits,
    /// Growth of resident memory in KiB: at its peak, and remaining after the case.
    peak_kib: u64,
    kept_kib: i64,
    /// The peers that suspect the agent.
    suspecting: Vec<Kind>,
    pub(crate) wrong: Vec<String>,
}

impl fmt::Display for Outcome {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let millis = |time: Duration| time.as_secs_f64() * 1e3;
        let mib = |kib: f64| kib / 1024.0;
        write!(
            out,
            "{:<58} {:>7.1} ms {:>8.1} ms {:>7.1} MiB {:>6.1} MiB {:>6.1} s  {}",
            self.name,
            millis(self.waits.longest),
            millis(self.waits.by_the_clock),
            mib(self.peak_kib as f64),
            mib(self.kept_kib as f64),
            self.took.as_secs_f64(),
            self.wrong.join("; ")
        )
    }
}

/// The header of the results table.
pub(crate) const HEAD: &str = "\
case                                                       longest wait   by the clock     peak   kept       time  wrong";

/// The latency limit for this build. `SERFLING_TEST_PROGRAM` selects a release build.
pub(crate) fn wait_max() -> Duration {
    let built_for_use = !cfg!(debug_assertions) || std::env::var("SERFLING_TEST_PROGRAM").is_ok();
    WAIT_MAX * if built_for_use { 1 } else { SLOWER }
}

impl Case {
    /// Runs the attack, and repeats it if a delay or suspicion may have been caused by the machine.
    pub(crate) fn run(&self, stage: &Stage) -> Outcome {
        let mut outcome = self.run_once(stage);
        for _ in 1..TRIES {
            let is_prompt = outcome.waits.longest <= wait_max() && outcome.suspecting.is_empty();
            if stage.victim.kind == Kind::Reference || is_prompt {
                break;
            }
            let again = self.run_once(stage);
            if again.waits.longest < outcome.waits.longest {
                outcome.waits = again.waits;
            }
            outcome
                .suspecting
                .retain(|kind| again.suspecting.contains(kind));
            outcome.wrong.extend(again.wrong);
        }
        let suspecting = outcome.suspecting.iter();
        let suspecting = suspecting.map(|kind| format!("{kind:?} suspects it"));
        outcome.wrong.extend(suspecting);
        if outcome.waits.longest > wait_max() {
            outcome
                .wrong
                .insert(0, format!("waits over {:?}", wait_max()));
        }
        outcome
    }

    fn run_once(&self, stage: &Stage) -> Outcome {
        let victim = &stage.victim;
        let before = victim.status_kib("VmRSS");
        let suspected: Vec<usize> = stage.peers.iter().map(suspicions).collect();
        // This resets the process's peak memory.
        let _ = std::fs::write(format!("/proc/{}/clear_refs", victim.child.id()), "5");
        let started = Instant::now();
        let bystander = Bystander::of(victim);
        let attacked = catch_unwind(AssertUnwindSafe(|| (self.attack)(stage)));
        let waits = bystander.end();
        let took = started.elapsed();
        let mut wrong = Vec::new();
        if let Err(panic) = attacked {
            let text = panic
                .downcast::<String>()
                .map_or_else(|_| "panic".to_owned(), |text| *text);
            wrong.push(text);
        }
        if !waits.served {
            wrong.push("the bystander is served no more".to_owned());
        }
        if let Err(error) = catch_unwind(AssertUnwindSafe(|| aftermath(stage)))
            .unwrap_or_else(|_| Err("it is gone".to_owned()))
        {
            wrong.push(error);
        }
        let alive = lives(victim);
        let peak = if alive { victim.status_kib("VmHWM") } else { 0 };
        let allowed = before + GROWTH_KIB_MAX + 1024 * self.keeps_mib;
        let after = if alive {
            settle_memory(victim, allowed)
        } else {
            wrong.push("it has ended".to_owned());
            0
        };
        if after > allowed {
            wrong.push("memory is kept".to_owned());
        }
        // Peers may legitimately suspect an agent that was descheduled for long.
        let held_up = waits.by_the_clock.saturating_sub(waits.longest);
        let suspecting = stage.peers.iter().zip(suspected);
        let suspecting = suspecting
            .filter(|(peer, before)| suspicions(peer) > *before && held_up < MACHINE_MAX)
            .map(|(peer, _)| peer.kind);
        Outcome {
            name: self.name,
            took,
            waits,
            peak_kib: peak.saturating_sub(before),
            kept_kib: after as i64 - before as i64,
            suspecting: suspecting.collect(),
            wrong,
        }
    }
}

/// Number of times that a peer has suspected the agent.
fn suspicions(peer: &Agent) -> usize {
    peer.log().matches("Suspect n1 has failed").count()
}

/// Whether the agent's process is running. A zombie process reports no memory.
pub(crate) fn lives(agent: &Agent) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{}/status", agent.child.id()));
    status.is_ok_and(|status| status.contains("VmRSS"))
}

/// Waits until the agent's resident memory is at most `allowed` KiB or the agent has finished processing the attack. Returns the
/// resident memory.
fn settle_memory(victim: &Agent, allowed: u64) -> u64 {
    let begun = Instant::now();
    let mut started = begun;
    let clock = format!("/proc/{}/schedstat", victim.child.id());
    let mut worked = times(&clock)[0];
    loop {
        if !lives(victim) {
            return 0;
        }
        let now = victim.status_kib("VmRSS");
        if now <= allowed || started.elapsed() > PATIENCE {
            return now;
        }
        std::thread::sleep(Duration::from_millis(20));
        let works = times(&clock)[0];
        if works > worked + PATIENCE / 20 && begun.elapsed() < 6 * PATIENCE {
            (started, worked) = (Instant::now(), works);
        }
    }
}

/// Checks that queries, keys, joins and events work as before.
fn aftermath(stage: &Stage) -> Result<(), String> {
    let [reference, ours] = &stage.peers;
    let mut asking = client(ours)?;
    let mut victim = client(&stage.victim)?;
    // A node that received false failure claims must first see them refuted.
    let mut all = [client(&stage.victim)?, client(reference)?, client(ours)?];
    let mut views = String::new();
    let agreed = until("not all are believed alive", || {
        views.clear();
        all.iter_mut()
            .all(|client| knows_all(client, &mut views).unwrap_or_default())
    });
    agreed.map_err(|error| format!("{error}: {views}"))?;

    let addresses = list([format!("127.0.0.1:{}", reference.gossip_port)]);
    let join = map([("Existing", addresses), ("Replay", false.into())]);
    until("it cannot join", || {
        let joined = call(&mut victim, "join", join.clone());
        joined.is_ok_and(|body| body.is_some_and(|body| number(&body, "Num") == 1))
    })?;
    // A node whose Lamport clock is far ahead propagates that time with its own events.
    let mut hears = [listener(&stage.victim)?, listener(reference)?];
    let nonce = fresh();
    until("events do not pass", || {
        let send = |client: &mut RawClient, from: &str| {
            send_event(client, &format!("from-{from}-{nonce}-{}", fresh()))
        };
        let sent = send(&mut victim, "n1").and_then(|()| send(&mut asking, "p2"));
        let from = ["p2", "n1"].map(|from| format!("from-{from}-{nonce}"));
        let mut pairs = hears.iter_mut().zip(&from);
        sent.is_ok() && pairs.all(|(listener, name)| receives_event(listener, name))
    })?;
    // A single query may be lost, but not several in a row.
    until("queries are not answered", || {
        answers(&mut asking).unwrap_or_default()
    })?;
    if stage.encrypted {
        until("key queries are not answered", || {
            let report = call(&mut victim, "list-keys", Value::Nil);
            report.is_ok_and(|body| body.is_some_and(|body| number(&body, "NumResp") == 3))
        })?;
    }
    Ok(())
}

/// The name of an agent's node, from the arguments of its process.
fn name(agent: &Agent) -> String {
    let path = format!("/proc/{}/cmdline", agent.child.id());
    let arguments = std::fs::read_to_string(path).unwrap_or_default();
    let mut names = arguments
        .split('\0')
        .filter_map(|word| word.strip_prefix("-node="));
    names
        .next_back()
        .unwrap_or("an agent that is gone")
        .to_owned()
}

/// A client that subscribes to user events.
fn listener(agent: &Agent) -> Result<RawClient, String> {
    let mut listener = client(agent)?;
    call(&mut listener, "stream", map([("Type", "user".into())]))?;
    Ok(listener)
}

/// Whether an event with this name prefix arrives soon.
fn receives_event(listener: &mut RawClient, name: &str) -> bool {
    let records = std::iter::from_fn(|| listener.try_read(EVENT_TIME));
    let mut names =
        records.filter_map(|(record, _)| Some(field(&record, "Name")?.as_str()?.to_owned()));
    names.any(|heard| heard.starts_with(name))
}

fn until(what: &str, mut holds: impl FnMut() -> bool) -> Result<(), String> {
    let started = Instant::now();
    while !holds() {
        if started.elapsed() > PATIENCE {
            return Err(what.to_owned());
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

fn client(agent: &Agent) -> Result<RawClient, String> {
    let client = RawClient::try_connect(agent.rpc_port);
    let greeted = client.and_then(|mut client| client.try_handshake().then_some(client));
    greeted.ok_or_else(|| format!("no client gets into {}", name(agent)))
}

/// Sends a request and reads the response. Returns the body if the command has one.
fn call(client: &mut RawClient, command: &str, body: Value) -> Result<Option<Value>, String> {
    let lost = || format!("{command}: no answer");
    client.send(command, (!body.is_nil()).then_some(body));
    let (header, _) = client.try_read(PATIENCE).ok_or_else(lost)?;
    let error = text(&header, "Error");
    if matches!(command, "event" | "query" | "stream") {
        return if error.is_empty() {
            Ok(None)
        } else {
            Err(format!("{command}: {error}"))
        };
    }
    Ok(Some(client.try_read(PATIENCE).ok_or_else(lost)?.0))
}

fn send_event(client: &mut RawClient, name: &str) -> Result<(), String> {
    let body = map([
        ("Coalesce", false.into()),
        ("Name", name.into()),
        ("Payload", Value::Nil),
    ]);
    call(client, "event", body).map(drop)
}

/// Whether this agent sees all three nodes as alive.
fn knows_all(client: &mut RawClient, views: &mut String) -> Result<bool, String> {
    let filter = map([
        ("Name", "(n1|p1|p2)".into()),
        ("Status", "".into()),
        ("Tags", map([])),
    ]);
    let body = call(client, "members-filtered", filter)?;
    let members = body
        .as_ref()
        .and_then(|body| field(body, "Members")?.as_array());
    let members = members.map_or(&[][..], Vec::as_slice);
    let status = |member: &Value| (text(member, "Name"), text(member, "Status"));
    let seen: Vec<_> = members.iter().map(status).collect();
    *views += &format!("{seen:?} ");
    Ok(seen.len() == 3 && seen.iter().all(|(_, status)| status == "alive"))
}

/// Whether the attacked agent acknowledges a query that another node sent.
fn answers(client: &mut RawClient) -> Result<bool, String> {
    let name = format!("ask-{}", fresh());
    let query = map([
        ("FilterNodes", list(["n1"])),
        ("Name", name.into()),
        ("RequestAck", true.into()),
        ("Timeout", 2_000_000_000_i64.into()),
    ]);
    call(client, "query", query)?;
    let mut confirmed = false;
    loop {
        let lost = "the query is never done";
        let _header = client.try_read(PATIENCE).ok_or(lost)?;
        let record = client.try_read(PATIENCE).ok_or(lost)?.0;
        match &*text(&record, "Type") {
            "ack" => confirmed |= text(&record, "From") == "n1",
            "done" => return Ok(confirmed),
            _ => {}
        }
    }
}
