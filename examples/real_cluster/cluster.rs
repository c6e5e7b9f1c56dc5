//! A cluster of agents, and the events that each of them reports.

use std::error::Error;
use std::fmt;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use serfling::client::{Client, ClientError, StreamEvent};
use serfling::model::{MemberEventKind, MemberStatus};

use super::agent::{Agent, Kind, Started};
use super::figures::{LISTENERS_MAX, listeners};

/// Time limit for anything but the start.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
const START_PATIENCE: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(50);

/// The programs of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Mixture {
    Serfling,
    Reference,
    Both,
    /// Another build of serfling, to compare this one with.
    Before(PathBuf),
}

impl Mixture {
    pub(crate) fn named(name: &str) -> Option<Self> {
        [Self::Serfling, Self::Reference, Self::Both]
            .into_iter()
            .find(|mixture| mixture.to_string() == name)
    }

    /// The kind and the program of the node with this number.
    fn agent(&self, number: usize) -> Result<(Kind, PathBuf), Box<dyn Error>> {
        let kind = match self {
            Self::Serfling => Kind::Serfling,
            Self::Reference => Kind::Reference,
            Self::Both => Kind::BOTH[number % 2],
            Self::Before(program) => return Ok((Kind::Serfling, program.clone())),
        };
        Ok((kind, kind.program()?))
    }
}

impl fmt::Display for Mixture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Serfling => "serfling",
            Self::Reference => "serf",
            Self::Both => "mixed",
            Self::Before(_) => "before",
        })
    }
}

/// A report of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum News {
    /// The event of this name.
    Event(String),
    /// The node knows that this member joined or failed, and has logged it.
    Known(MemberEventKind, String),
    /// The same change in its streams and event handlers, which get it after a second without similar events.
    Told(MemberEventKind, String),
}

/// A report with its time.
struct Heard {
    at: Instant,
    node: usize,
    news: News,
}

/// Agents that have joined each other.
pub(crate) struct Cluster {
    pub(crate) agents: Vec<Agent>,
    mixture: Mixture,
    heard: Receiver<Heard>,
    ears: Sender<Heard>,
    folder: tempfile::TempDir,
    /// How many agents have been started.
    started: usize,
}

impl Cluster {
    pub(crate) fn new(mixture: Mixture) -> Result<Self, Box<dyn Error>> {
        let (ears, heard) = channel();
        Ok(Self {
            agents: Vec::new(),
            mixture,
            heard,
            ears,
            folder: tempfile::tempdir()?,
            started: 0,
        })
    }

    /// Starts the agents, one after the other or all at once; each joins the first. Returns how many seconds after the
    /// last start all knew all.
    pub(crate) fn start(&mut self, count: usize, at_once: bool) -> Result<f64, Box<dyn Error>> {
        let first = self.start_agent()?;
        let join = first.gossip_address();
        self.agents.push(first);
        let mut begin = Instant::now();
        if at_once {
            let others: Result<Vec<_>, _> = (1..count).map(|_| self.launch(Some(&join))).collect();
            begin = Instant::now();
            eprintln!("  all are started");
            for other in others? {
                self.agents.push(other.wait()?);
            }
            let seconds = begin.elapsed().as_secs_f64();
            eprintln!("  all answer {seconds:.1} s after the last start");
        } else {
            for _ in 1..count {
                let mut agent = self.start_agent()?;
                begin = Instant::now();
                agent.client.join(std::slice::from_ref(&join), false)?;
                self.agents.push(agent);
            }
        }
        // The whole list of each would take longer than the last of them to know it.
        let alive = |client: &mut Client| -> Result<bool, ClientError> {
            let stats = client.stats()?;
            let figure = |name| {
                let value = stats.get("serf").and_then(|serf| serf.get(name));
                value.and_then(|value| value.parse::<usize>().ok())
            };
            let gone = figure("failed").zip(figure("left"));
            let gone = gone.map(|(failed, left)| failed + left);
            Ok(figure("members") == gone.map(|gone| count + gone))
        };
        match self.wait_until_all(START_PATIENCE, alive)? {
            true => Ok(begin.elapsed().as_secs_f64()),
            false => Err("not all nodes find each other".into()),
        }
    }

    /// Starts one more agent, which has joined nobody.
    pub(crate) fn start_agent(&mut self) -> Result<Agent, Box<dyn Error>> {
        self.launch(None)?.wait()
    }

    fn launch(&mut self, join: Option<&str>) -> Result<Started, Box<dyn Error>> {
        let number = self.started;
        self.started += 1;
        let address = format!("127.0.{}.{}", number / 250, number % 250 + 1);
        let (kind, program) = self.mixture.agent(number)?;
        let name = format!("n{number}");
        Started::new((kind, &program), name, address, self.folder.path(), join)
    }

    /// Waits until a condition holds for all. Returns whether it does.
    pub(crate) fn wait_until_all(
        &mut self,
        patience: Duration,
        mut holds: impl FnMut(&mut Client) -> Result<bool, ClientError>,
    ) -> Result<bool, ClientError> {
        let deadline = Instant::now() + patience;
        for agent in &mut self.agents {
            while !holds(&mut agent.client)? {
                if Instant::now() >= deadline {
                    return Ok(false);
                }
                std::thread::sleep(POLL);
            }
        }
        Ok(true)
    }

    /// Listens to the agents from now on, or to some of many.
    pub(crate) fn listen(&self) -> Result<(), Box<dyn Error>> {
        let every = self.agents.len().div_ceil(LISTENERS_MAX);
        for (node, agent) in self.agents.iter().step_by(every).enumerate() {
            let client = agent.connect()?;
            let ears = self.ears.clone();
            std::thread::spawn(move || {
                // It ends with its agent.
                let _ = listen(client, node, &ears);
            });
        }
        Ok(())
    }

    /// The times at which each node that is listened to reported each piece of news, in order, in seconds since `begin`. Without a report
    /// in time it is infinity.
    pub(crate) fn times(&self, begin: Instant, wanted: &[News]) -> Vec<Vec<f64>> {
        let count = listeners(self.agents.len());
        let mut times = vec![vec![f64::INFINITY; count]; wanted.len()];
        let mut missing = count * wanted.len();
        while missing > 0 {
            let left = PATIENCE.saturating_sub(begin.elapsed());
            let Ok(heard) = self.heard.recv_timeout(left) else {
                break;
            };
            let place = wanted.iter().position(|news| *news == heard.news);
            let times = place.and_then(|place| times.get_mut(place));
            let time = times.and_then(|times| times.get_mut(heard.node));
            if let Some(time) = time.filter(|time| time.is_infinite()) {
                *time = heard.at.saturating_duration_since(begin).as_secs_f64();
                missing -= 1;
            }
        }
        for times in &mut times {
            times.sort_by(f64::total_cmp);
        }
        times
    }
}

pub(crate) fn is_alive(member: &serfling::model::Member) -> bool {
    member.status == MemberStatus::Alive
}

/// Passes on the reports of an agent.
fn listen(mut client: Client, node: usize, ears: &Sender<Heard>) -> Result<(), ClientError> {
    let stream = client.stream("user,member-join,member-failed")?;
    let monitor = client.monitor("info")?;
    loop {
        client.wait(None)?;
        let at = Instant::now();
        let mut all = Vec::new();
        while let Some(event) = client.next(&stream, Some(Duration::ZERO))? {
            match event {
                StreamEvent::User(event) => all.push(News::Event(event.name)),
                StreamEvent::Member(event) => {
                    let names = event.members.iter().map(|member| member.name.to_string());
                    all.extend(names.map(|name| News::Told(event.kind, name)));
                }
                _ => {}
            }
        }
        while let Some(line) = client.next(&monitor, Some(Duration::ZERO))? {
            all.extend(known(&line));
        }
        for news in all {
            if ears.send(Heard { at, node, news }).is_err() {
                return Ok(());
            }
        }
    }
}

/// The news in a line of a log. Both kinds of agents write the same lines.
fn known(line: &str) -> Option<News> {
    let (_, message) = line.split_once("serf: EventMember")?;
    let mut words = message.split([':', ' ']).filter(|word| !word.is_empty());
    let kind = match words.next()? {
        "Join" => MemberEventKind::Join,
        "Failed" => MemberEventKind::Failed,
        _ => return None,
    };
    Some(News::Known(kind, words.next()?.to_owned()))
}
