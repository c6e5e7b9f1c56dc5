//! The test network: each machine is a network namespace, connected by a bridge. Agents are observed through their logs, so that
//! only network traffic wakes them.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::common::agent::Kind;
use crate::common::namespace::{AgentInside, Namespace};

/// The default timeout for waits that have no limit of their own.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
/// A wrapper script that mounts the test network's hosts file over `/etc/hosts`.
const WITH_NAMES: &str = r#"mount --bind "$1" /etc/hosts && shift && exec "$@""#;

/// A switch with two isolated segments.
pub(crate) struct Network {
    switch: Namespace,
    ports: Cell<usize>,
    folder: tempfile::TempDir,
}

impl Network {
    pub(crate) fn new() -> Self {
        let switch = Namespace::new();
        for part in ["main", "apart"] {
            switch.ip(&format!("link add {part} type bridge"));
            switch.ip(&format!("link set {part} up"));
        }
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("hosts"), "127.0.0.1 localhost\n").unwrap();
        Self {
            switch,
            ports: Cell::new(0),
            folder,
        }
    }

    /// Machines with the addresses 10.0.0.1, 10.0.0.2 and so on.
    pub(crate) fn hosts<const COUNT: usize>(&self) -> [Host; COUNT] {
        std::array::from_fn(|at| self.host(&format!("10.0.0.{}", at + 1)))
    }

    /// A machine with this address.
    pub(crate) fn host(&self, ip: &str) -> Host {
        let inside = Namespace::beside(&self.switch);
        let host = Host {
            port: self.connect(&inside, "eth0"),
            inside,
            boot: Cell::default(),
            folder: self.folder.path().to_owned(),
        };
        host.inside.ip(&format!("address add {ip}/24 dev eth0"));
        host
    }

    /// Gives a machine another interface. Returns its port.
    pub(crate) fn connect(&self, inside: &Namespace, interface: &str) -> String {
        self.ports.set(self.ports.get() + 1);
        let (port, id) = (format!("port{}", self.ports.get()), inside.id());
        self.switch.ip(&format!(
            "link add {port} type veth peer name {interface} netns {id}"
        ));
        self.switch.ip(&format!("link set {port} master main up"));
        inside.ip(&format!("link set {interface} up"));
        port
    }

    /// Partitions these machines from the rest.
    pub(crate) fn cut(&self, hosts: &[&Host]) {
        for host in hosts {
            self.switch
                .ip(&format!("link set {} master apart", host.port));
        }
    }

    /// Connects all machines.
    pub(crate) fn heal(&self) {
        for number in 1..=self.ports.get() {
            self.switch
                .ip(&format!("link set port{number} master main"));
        }
    }

    /// Points a host name at `ip`, replacing any previous mapping.
    pub(crate) fn set_name(&self, name: &str, ip: &str) {
        let hosts = format!("127.0.0.1 localhost\n{ip} {name}\n");
        fs::write(self.folder.path().join("hosts"), hosts).unwrap();
    }

    /// The flag for a configuration file with this text.
    pub(crate) fn config(&self, text: &str) -> String {
        let (_, path) = tempfile::Builder::new()
            .suffix(".json")
            .tempfile_in(&self.folder)
            .and_then(|file| Ok(file.keep()?))
            .unwrap();
        fs::write(&path, text).unwrap();
        format!("-config-file={}", path.display())
    }

    /// Kills these nodes, once each has its whole cluster in its snapshot.
    pub(crate) fn kill(&self, nodes: &[Node<'_>]) {
        let known = |node: &Node<'_>| {
            let snapshot = fs::read_to_string(self.snapshot(&node.name)).unwrap();
            let alive = |line: &&str| line.starts_with("alive: ");
            snapshot.lines().filter(alive).count()
        };
        until("the snapshots are written", PATIENCE, &[], || {
            nodes.iter().all(|node| known(node) >= node.alive().len())
        });
        for node in nodes {
            node.agent.signal(Signal::KILL);
        }
        until("all are gone", PATIENCE, &[], || {
            !nodes.iter().any(Node::is_running)
        });
    }

    /// The path of the snapshot of the node with this name, which is the same wherever the node runs.
    pub(crate) fn snapshot(&self, name: &str) -> String {
        self.folder.path().join(name).display().to_string()
    }
}

/// A machine.
pub(crate) struct Host {
    pub(crate) inside: Namespace,
    port: String,
    folder: PathBuf,
    /// Offset added to the boot time clock, in seconds.
    boot: Cell<i64>,
}

impl Host {
    /// Starts an agent with space-separated flags and waits until it is serving.
    pub(crate) fn start(&self, kind: Kind, name: &str, flags: &str) -> Node<'_> {
        let mut node = self.spawn(kind, name, flags);
        assert!(node.agent.serves(), "{name}: {}", node.agent.log());
        node
    }

    /// Simulates a reboot by resetting the uptime that subsequently started agents see.
    pub(crate) fn boot(&self) {
        let uptime = fs::read_to_string("/proc/uptime").unwrap();
        let (seconds, _) = uptime.split_once('.').unwrap();
        self.boot.set(1 - seconds.parse::<i64>().unwrap());
    }

    /// Like [`Self::start`], without waiting.
    pub(crate) fn spawn(&self, kind: Kind, name: &str, flags: &str) -> Node<'_> {
        let hosts = self.folder.join("hosts").display().to_string();
        let boot = format!("--boottime={}", self.boot.get());
        let clock: &[&str] = if self.boot.get() == 0 {
            &[]
        } else {
            &["--time", &boot]
        };
        let names = ["sh", "-c", WITH_NAMES, "sh", &hosts];
        let by = [&["unshare", "--mount"], clock, &names].concat();
        let name_flag = format!("-node={name}");
        let flags: Vec<&str> = [&*name_flag]
            .into_iter()
            .chain(flags.split_whitespace())
            .collect();
        let agent = AgentInside::start_by(&self.inside, &by, kind, &flags);
        Node {
            name: name.to_owned(),
            kind,
            host: self,
            agent,
        }
    }
}

/// A running agent. Killed when dropped.
pub(crate) struct Node<'a> {
    pub(crate) name: String,
    kind: Kind,
    host: &'a Host,
    pub(crate) agent: AgentInside,
}

impl Node<'_> {
    /// The members that this node considers alive, according to its log.
    pub(crate) fn alive(&self) -> BTreeSet<String> {
        let mut alive = BTreeSet::new();
        for line in self.agent.log().lines() {
            let Some((_, event)) = line.split_once(" EventMember") else {
                continue;
            };
            let (what, rest) = event.split_once(": ").unwrap();
            let name = rest.split(' ').next().unwrap();
            match what {
                "Join" => drop(alive.insert(name.to_owned())),
                "Update" => {}
                _ => drop(alive.remove(name)),
            }
        }
        alive
    }

    /// Runs a CLI command against this node and returns its output.
    pub(crate) fn ask(&self, command: &str) -> String {
        let words: Vec<&str> = [Kind::Serfling.program()]
            .into_iter()
            .chain(command.split(' '))
            .collect();
        self.host.inside.run(&words)
    }

    /// Waits for a text in its log.
    pub(crate) fn wait_log(&self, text: &str) {
        until(text, PATIENCE, &[self], || self.agent.log().contains(text));
    }

    /// Whether the agent's process is still running.
    pub(crate) fn is_running(&self) -> bool {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.agent.id())).unwrap();
        !stat.contains(") Z ")
    }

    /// Makes the agent leave gracefully and waits for it to exit.
    pub(crate) fn leave(self) {
        self.agent.signal(Signal::INT);
        until("it has left", PATIENCE, &[&self], || !self.is_running());
    }
}

/// Waits until a condition holds. On timeout, panics with the nodes' logs.
pub(crate) fn until(
    what: &str,
    within: Duration,
    nodes: &[&Node<'_>],
    mut holds: impl FnMut() -> bool,
) {
    let begin = Instant::now();
    while !holds() {
        if begin.elapsed() > within {
            let mut seen = String::new();
            for node in nodes {
                let (name, log) = (&node.name, node.agent.log());
                write!(seen, "\n== {name} sees {:?}\n{log}", node.alive()).unwrap();
            }
            panic!("not within {within:?}: {what}{seen}");
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn names(nodes: &[&Node<'_>]) -> BTreeSet<String> {
    nodes.iter().map(|node| node.name.clone()).collect()
}

/// Waits until exactly these nodes form a cluster, according to their logs and then their member lists.
///
/// The time limit applies only to serfling agents. A Serf agent that misses a broadcast has to wait for a push/pull.
pub(crate) fn together(within: Duration, nodes: &[&Node<'_>]) {
    let all = names(nodes);
    let description = format!("{all:?} are together");
    until(&description, within, nodes, || {
        let mut serfling_nodes = nodes.iter().filter(|node| node.kind == Kind::Serfling);
        serfling_nodes.all(|node| node.alive() == all)
    });
    until(&description, 2 * PATIENCE, nodes, || {
        nodes.iter().all(|node| node.alive() == all)
    });
    until("all say so when they are asked", PATIENCE, nodes, || {
        let alive = |node: &&Node<'_>| node.ask("members -status=alive").lines().count();
        nodes.iter().all(|node| alive(node) == all.len())
    });
}

/// Waits for `lasting`, then asserts that neither group lists a node of the other group as alive.
pub(crate) fn apart(lasting: Duration, these: &[&Node<'_>], those: &[&Node<'_>]) {
    std::thread::sleep(lasting);
    for (ours, theirs) in [(these, those), (those, these)] {
        let strangers = names(theirs);
        for node in ours {
            let (name, alive, log) = (&node.name, node.alive(), node.agent.log());
            assert!(
                alive.is_disjoint(&strangers),
                "{name} sees {alive:?}\n{log}"
            );
        }
    }
}
