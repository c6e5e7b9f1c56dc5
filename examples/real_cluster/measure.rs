//! What is done to a cluster to measure it.

use std::error::Error;
use std::time::{Duration, Instant};

use serfling::client::Client;
use serfling::model::MemberEventKind;

use super::agent::Kind;
use super::cluster::{Cluster, News, PATIENCE, is_alive};
use super::figures::{Burst, Change, Events, Figures};

/// How long it is watched whether news still goes round.
const WATCHED: Duration = Duration::from_secs(5);
const WINDOW: Duration = Duration::from_secs(60);
/// Between events, so that none rides on another's packets.
const BETWEEN_EVENTS: Duration = Duration::from_secs(5);

/// Starts the agents.
pub(crate) fn start(
    cluster: &mut Cluster,
    figures: &mut Figures,
    at_once: bool,
) -> Result<(), Box<dyn Error>> {
    // Other clusters may have run before this one.
    let before = packets()?;
    let seconds = cluster.start(figures.count, at_once)?;
    figures.start.push(seconds);
    let packets = (packets()? - before) / figures.count as f64;
    figures.start_packets.push(packets);
    for agent in &cluster.agents {
        figures.start_processor.push(agent.processor_seconds()?);
    }
    eprintln!("  all know all {seconds:.1} s after the last start");
    Ok(())
}

/// Counts what the cluster does when nothing happens.
pub(crate) fn rest(
    cluster: &mut Cluster,
    figures: &mut Figures,
    windows: usize,
) -> Result<(), Box<dyn Error>> {
    let nodes = cluster.agents.len() as f64;
    settle(nodes)?;
    for _ in 0..windows {
        let begin = Instant::now();
        let (packets, bytes) = (packets()?, bytes()?);
        let before = Kind::BOTH.map(|kind| processor(cluster, kind));
        std::thread::sleep(WINDOW);
        let seconds = begin.elapsed().as_secs_f64();
        let rate = |now: f64, before: f64| (now - before) / seconds / nodes;
        figures.packets.push(rate(self::packets()?, packets));
        figures.bytes.push(rate(self::bytes()?, bytes));
        for (kind, before) in Kind::BOTH.into_iter().zip(before) {
            let (Some(before), Some(now)) = (before?, processor(cluster, kind)?) else {
                continue;
            };
            let costs = figures.costs.entry(kind).or_default();
            costs.processor.push((now - before) / seconds * 60.0);
        }
    }
    for agent in &cluster.agents {
        let costs = figures.costs.entry(agent.kind).or_default();
        costs.resident.push(agent.memory_mib("VmRSS:")?);
        costs.anonymous.push(agent.memory_mib("RssAnon:")?);
    }
    eprintln!("  {windows} minutes at rest are over");
    Ok(())
}

/// Waits until the news of the start has gone round. Then each node gets a ping and an ack every second, and hardly anything else.
fn settle(nodes: f64) -> Result<(), Box<dyn Error>> {
    let begin = Instant::now();
    loop {
        let (from, before) = (Instant::now(), packets()?);
        std::thread::sleep(WATCHED);
        let rate = (packets()? - before) / from.elapsed().as_secs_f64() / nodes;
        if rate < 2.5 {
            break;
        }
        if begin.elapsed() > PATIENCE {
            return Err(format!("no rest: {rate:.1} packets to each node a second").into());
        }
    }
    eprintln!("  at rest after {:.0} s", begin.elapsed().as_secs_f64());
    Ok(())
}

/// Processor time of the mean node of a kind so far, if there is one.
fn processor(cluster: &Cluster, kind: Kind) -> std::io::Result<Option<f64>> {
    let (mut seconds, mut count) = (0.0, 0);
    for agent in cluster.agents.iter().filter(|agent| agent.kind == kind) {
        seconds += agent.processor_seconds()?;
        count += 1;
    }
    Ok((count > 0).then(|| seconds / f64::from(count)))
}

/// Datagrams that have come to any node of this network namespace.
fn packets() -> Result<f64, Box<dyn Error>> {
    let text = std::fs::read_to_string("/proc/net/snmp")?;
    // A line of names, then one of values; the first value is of those that came.
    let values = text
        .lines()
        .filter_map(|line| line.strip_prefix("Udp: "))
        .nth(1);
    let first = values.and_then(|values| values.split(' ').next());
    Ok(first
        .ok_or("the system does not count datagrams")?
        .parse()?)
}

/// Bytes that have crossed the loopback interface, headers of IP, UDP and TCP included.
fn bytes() -> Result<f64, Box<dyn Error>> {
    let text = std::fs::read_to_string("/proc/net/dev")?;
    let mut lines = text.lines().map(str::trim_start);
    let values = lines.find_map(|line| line.strip_prefix("lo:"));
    let first = values.and_then(|values| values.split_whitespace().next());
    Ok(first.ok_or("there is no loopback interface")?.parse()?)
}

/// What all nodes have received and computed so far.
struct Effort {
    packets: f64,
    seconds: f64,
}

impl Effort {
    fn now(cluster: &Cluster) -> Result<Self, Box<dyn Error>> {
        let mut seconds = 0.0;
        for agent in &cluster.agents {
            seconds += agent.processor_seconds()?;
        }
        let packets = packets()?;
        Ok(Self { packets, seconds })
    }
}

/// Sends bursts of events, each from another node, and follows them. What an event takes is its part of what a pause with a burst
/// takes beyond as much of the pause before it.
pub(crate) fn events(
    cluster: &mut Cluster,
    figures: &mut Figures,
    bursts: usize,
    burst: Burst,
) -> Result<(), Box<dyn Error>> {
    let Burst { count, apart } = burst;
    let mut events = Events::new(burst);
    let nodes = cluster.agents.len();
    let pause = BETWEEN_EVENTS + apart * u32::try_from(count)?;
    let first = figures.events.len() * bursts;
    for number in first..first + bursts {
        let rest = Effort::now(cluster)?;
        let rest_begin = Instant::now();
        std::thread::sleep(BETWEEN_EVENTS);
        let names = (0..count).map(|event| format!("deploy-{number}-{event}"));
        let names: Vec<String> = names.collect();
        let sender = cluster.agents.get(number % nodes).ok_or("no nodes")?;
        let clients = names.iter().map(|_| sender.connect());
        let clients = clients.collect::<Result<Vec<Client>, _>>()?;
        let before = Effort::now(cluster)?;
        let begin = Instant::now();
        let sent = send(clients, &names, begin, apart)?;
        let wanted: Vec<News> = names.into_iter().map(News::Event).collect();
        let times = cluster.times(begin, &wanted);
        std::thread::sleep(pause.saturating_sub(begin.elapsed()));
        let after = Effort::now(cluster)?;
        let rests = begin.elapsed().div_duration_f64(begin - rest_begin);
        let beyond = |get: fn(&Effort) -> f64| {
            let at_rest = rests * (get(&before) - get(&rest));
            (get(&after) - get(&before) - at_rest) / count as f64
        };
        events.packets.push(beyond(|effort| effort.packets));
        events.seconds.push(beyond(|effort| effort.seconds));
        let complete = times.iter().flatten().copied().fold(0.0, f64::max);
        events.complete.push(complete);
        for (mut times, sent) in times.into_iter().zip(sent) {
            times.iter_mut().for_each(|time| *time -= sent);
            events.times.push(times);
        }
    }
    figures.events.push(events);
    eprintln!("  {} events have gone round", bursts * count);
    Ok(())
}

/// Sends each event when it is due, by a client of its own: on a busy machine, an answer can take longer than the time between two.
/// Returns when they were sent, in seconds since `begin`.
fn send(
    clients: Vec<Client>,
    names: &[String],
    begin: Instant,
    apart: Duration,
) -> Result<Vec<f64>, Box<dyn Error>> {
    std::thread::scope(|scope| {
        let mut sending = Vec::new();
        let mut due = begin;
        for (mut client, name) in clients.into_iter().zip(names) {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            let sent = begin.elapsed().as_secs_f64();
            sending.push((
                sent,
                scope.spawn(move || client.user_event(name, b"1.2.3", false)),
            ));
            due += apart;
        }
        let mut times = Vec::new();
        for (sent, answer) in sending {
            answer.join().map_err(|_| "a client has panicked")??;
            times.push(sent);
        }
        Ok(times)
    })
}

/// Has new nodes join, and kills them, one after the other.
pub(crate) fn joins_and_kills(
    cluster: &mut Cluster,
    figures: &mut Figures,
    count: usize,
) -> Result<(), Box<dyn Error>> {
    let nodes = cluster.agents.len();
    for round in 0..count {
        let mut newcomer = cluster.start_agent()?;
        let name = newcomer.name.clone();
        let contact = cluster.agents.get(round % nodes).ok_or("no nodes")?;
        let address = contact.gossip_address();
        let begin = Instant::now();
        newcomer.client.join(&[address], false)?;
        follow(
            cluster,
            &mut figures.join,
            begin,
            MemberEventKind::Join,
            &name,
        );
        std::thread::sleep(BETWEEN_EVENTS);

        let begin = Instant::now();
        newcomer.kill()?;
        follow(
            cluster,
            &mut figures.failure,
            begin,
            MemberEventKind::Failed,
            &name,
        );
        forget(cluster, &name)?;
        eprintln!("  {name} has come and gone");
    }
    Ok(())
}

fn follow(
    cluster: &Cluster,
    change: &mut Change,
    begin: Instant,
    kind: MemberEventKind,
    name: &str,
) {
    let name = || name.to_owned();
    let wanted = [News::Known(kind, name()), News::Told(kind, name())];
    let times = cluster.times(begin, &wanted);
    let series = [
        (&mut change.known_first, &mut change.known_all),
        (&mut change.told_first, &mut change.told_all),
    ];
    for ((first, all), times) in series.into_iter().zip(&times) {
        first.push(times.first().copied().unwrap_or(f64::NAN));
        all.push(times.last().copied().unwrap_or(f64::NAN));
    }
}

/// Has the cluster forget a failed node. Serf may bring it back; then it stays, as a failed one.
fn forget(cluster: &mut Cluster, name: &str) -> Result<(), Box<dyn Error>> {
    if let Some(agent) = cluster.agents.first_mut() {
        agent.client.force_leave(name, true)?;
    }
    let nodes = cluster.agents.len();
    let rest = |client: &mut Client| {
        let members = client.members()?;
        Ok(members.iter().filter(|member| is_alive(member)).count() == nodes)
    };
    if !cluster.wait_until_all(PATIENCE, rest)? {
        return Err(
            format!("a node failed that was not killed, or {name} is not forgotten").into(),
        );
    }
    std::thread::sleep(BETWEEN_EVENTS);
    Ok(())
}
