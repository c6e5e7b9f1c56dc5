//! Agents as child processes: Serf and our own, with the same arguments.

use std::fs::File;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::{LazyLock, OnceLock};
use std::time::Duration;

use rustix::io::retry_on_intr;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use serfling::client::{Client, Options};

pub(crate) use super::ports::free_port;
use super::raw::RawClient;
use super::{Killed, needs, wait_for};

/// The program to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Reference,
    Serfling,
}

impl Kind {
    pub const BOTH: [Self; 2] = [Self::Reference, Self::Serfling];

    /// The program's path. `SERFLING_TEST_PROGRAM` selects another build of ours, for comparisons.
    pub fn program(self) -> &'static str {
        // After a panic it is tried again, so that every test names the program that is missing.
        static THEIRS: OnceLock<String> = OnceLock::new();
        static OURS: LazyLock<String> = LazyLock::new(|| {
            std::env::var("SERFLING_TEST_PROGRAM")
                .unwrap_or_else(|_| env!("CARGO_BIN_EXE_serfling").to_owned())
        });
        match self {
            Self::Reference => THEIRS.get_or_init(|| needs::program("serf")),
            Self::Serfling => &OURS,
        }
    }
}

/// A PATH in which `serfling` is this build.
pub fn path() -> String {
    let folder = Path::new(Kind::Serfling.program()).parent();
    format!("{}:{}", folder.expect("a folder").display(), needs::path())
}

/// A running agent. Killed when dropped.
pub struct Agent {
    pub kind: Kind,
    pub child: Killed,
    pub rpc_port: u16,
    pub gossip_port: u16,
    folder: tempfile::TempDir,
}

/// The environment of an agent's process.
#[derive(Default)]
pub struct Surroundings<'a> {
    /// The text of a configuration file.
    pub config: Option<&'a str>,
    /// Shell commands to run before.
    pub shell: &'a str,
    /// A program that runs the agent within its own process.
    pub wrapper: &'a [&'a str],
    /// The destination of its standard output, if that is not the log file.
    pub stdout: Option<Stdio>,
    pub stderr: Option<Stdio>,
}

impl Agent {
    /// Starts an agent named `n1` and waits until it answers.
    pub fn start(kind: Kind, arguments: &[&str]) -> Self {
        Self::start_with(kind, arguments, None)
    }

    /// Starts an agent with a configuration file.
    pub fn start_with(kind: Kind, arguments: &[&str], config: Option<&str>) -> Self {
        let surroundings = Surroundings {
            config,
            ..Surroundings::default()
        };
        let ports = (free_port(), free_port());
        Self::start_among(new_folder(), kind, arguments, surroundings, ports)
    }

    /// Starts an agent with a configuration file and a limit of descriptors.
    pub fn start_limited(arguments: &[&str], config: Option<&str>, descriptors: u32) -> Self {
        let surroundings = Surroundings {
            config,
            shell: &format!("ulimit -n {descriptors}"),
            ..Surroundings::default()
        };
        let ports = (free_port(), free_port());
        Self::start_among(new_folder(), Kind::Serfling, arguments, surroundings, ports)
    }

    /// Starts an agent whose RPC and gossip ports are known.
    pub fn start_at(kind: Kind, arguments: &[&str], ports: (u16, u16)) -> Self {
        let surroundings = Surroundings::default();
        Self::start_among(new_folder(), kind, arguments, surroundings, ports)
    }

    /// Starts an agent without waiting for it.
    pub fn spawn_at(kind: Kind, arguments: &[&str], ports: (u16, u16)) -> Self {
        let surroundings = Surroundings::default();
        Self::spawn_among(new_folder(), kind, arguments, surroundings, ports)
    }

    /// Starts an agent in this environment, with its log in this folder, and waits until it answers.
    pub fn start_among(
        folder: tempfile::TempDir,
        kind: Kind,
        arguments: &[&str],
        surroundings: Surroundings<'_>,
        ports: (u16, u16),
    ) -> Self {
        let mut agent = Self::spawn_among(folder, kind, arguments, surroundings, ports);
        agent.wait_ready();
        agent
    }

    fn spawn_among(
        folder: tempfile::TempDir,
        kind: Kind,
        arguments: &[&str],
        surroundings: Surroundings<'_>,
        (rpc_port, gossip_port): (u16, u16),
    ) -> Self {
        let log = File::create(folder.path().join("log")).expect("a log file");
        let mut command = Command::new("sh");
        // The shell sets masks and limits. `exec` keeps its process ID for the agent.
        let script = format!("{}\nexec \"$@\"", surroundings.shell);
        command.args(["-c", &script, "sh"]);
        if let [wrapper, arguments @ ..] = surroundings.wrapper {
            command.arg(needs::program(wrapper)).args(arguments);
        }
        command.args([kind.program(), "agent", "-node=n1"]);
        command
            .arg(format!("-bind=127.0.0.1:{gossip_port}"))
            .arg(format!("-rpc-addr=127.0.0.1:{rpc_port}"));
        if let Some(config) = surroundings.config {
            let path = folder.path().join("config.json");
            std::fs::write(&path, config).expect("a configuration file");
            command.arg(format!("-config-file={}", path.display()));
        }
        command.args(arguments).stdin(Stdio::null());
        let file = || Stdio::from(log.try_clone().expect("a second handle"));
        command
            .stdout(surroundings.stdout.unwrap_or_else(file))
            .stderr(surroundings.stderr.unwrap_or_else(file));
        command
            .env_remove("SERF_RPC_ADDR")
            .env_remove("SERF_RPC_AUTH");
        let child = Killed(command.spawn().expect("the agent starts"));
        Self {
            kind,
            child,
            rpc_port,
            gossip_port,
            folder,
        }
    }

    /// Waits until the agent answers.
    fn wait_ready(&mut self) {
        wait_for("the agent answers", || {
            if let Some(status) = self.child.try_wait().expect("a status") {
                panic!(
                    "{} ended with {status}. It said:\n{}",
                    self.kind.program(),
                    self.log()
                );
            }
            RawClient::try_connect(self.rpc_port).is_some_and(|mut client| client.try_handshake())
        });
    }

    /// Starts an agent with this name and the tag `role=web`, which joins another.
    pub fn join(kind: Kind, to: &Self, name: &str) -> Self {
        Self::join_with(kind, to, name, &["-tag=role=web"])
    }

    /// Starts an agent with this name and these arguments, which joins another. Waits until the other knows it.
    pub fn join_with(kind: Kind, to: &Self, name: &str, arguments: &[&str]) -> Self {
        // In the local profile an attempt may take a second.
        let join = format!("-retry-join=127.0.0.1:{}", to.gossip_port);
        let node = format!("-node={name}");
        let own = [&*node, &*join, "-retry-interval=1s"];
        let agent = Self::start(kind, &[&own, arguments].concat());
        let mut client = to.connect();
        wait_for("it is a member", || {
            let members = client.members().expect("members");
            members.iter().any(|member| &*member.name == name)
        });
        agent
    }

    /// The agent's whole output.
    pub fn log(&self) -> String {
        read_log(self.kind, self.child.id(), &self.folder.path().join("log"))
    }

    /// The folder with its files.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// A client of the library.
    pub fn connect(&self) -> Client {
        let address = format!("127.0.0.1:{}", self.rpc_port).parse();
        Client::connect(&Options::new(address.expect("an address"))).expect("it connects")
    }

    /// A raw client that has performed the handshake.
    pub fn client(&self) -> RawClient {
        let mut client = RawClient::connect(self.rpc_port);
        assert!(client.try_handshake(), "the handshake succeeds");
        client
    }

    pub fn signal(&self, signal: Signal) {
        self::signal(self.child.id(), signal);
    }

    /// Waits for the agent's end.
    pub fn wait_exit(&mut self) -> ExitStatus {
        let mut status = None;
        wait_for("the agent ends", || {
            status = self.child.try_wait().expect("a status");
            status.is_some()
        });
        status.expect("it has ended")
    }

    /// A number of `/proc/PID/status`, in KiB.
    pub fn status_kib(&self, key: &str) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id()))
            .expect("a status file");
        let line = status
            .lines()
            .find(|line| line.starts_with(key))
            .expect("the key");
        line.split_whitespace()
            .nth(1)
            .and_then(|number| number.parse().ok())
            .expect("a number")
    }

    /// Processor time used so far, in clock ticks (a hundredth of a second).
    pub fn cpu_ticks(&self) -> u64 {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.child.id()))
            .expect("a stat file");
        let fields: Vec<&str> = stat
            .rsplit(')')
            .next()
            .expect("fields")
            .split_whitespace()
            .collect();
        fields[11].parse::<u64>().expect("user time")
            + fields[12].parse::<u64>().expect("system time")
    }
}

/// Reads an agent's log once it contains all that the agent has said so far: one of its threads writes files.
pub(crate) fn read_log(kind: Kind, process: u32, path: &Path) -> String {
    /// A disk may hang.
    const CHECKS_MAX: usize = 1000;
    let threads = || {
        std::fs::read_dir(format!("/proc/{process}/task"))
            .into_iter()
            .flatten()
    };
    let is_writing = |thread: std::io::Result<std::fs::DirEntry>| {
        let stat = thread.and_then(|thread| std::fs::read_to_string(thread.path().join("stat")));
        let stat = stat.unwrap_or_default();
        // A thread that has just begun has the name of the first, whose number is that of the process.
        let may_write = stat.contains(" (log) ")
            || stat.contains(" (serfling) ") && !stat.starts_with(&format!("{process} "));
        may_write && !stat.contains(") S ")
    };
    for _ in 0..CHECKS_MAX {
        if !threads().any(is_writing) {
            break;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    let bytes = std::fs::read(path).unwrap_or_default();
    let log = String::from_utf8_lossy(&bytes);
    match kind {
        Kind::Reference => with_lines_apart(&log),
        Kind::Serfling => log.into_owned(),
    }
}

/// Serf's log with each entry on its own line. Its agent writes an entry and the line break separately, and another thread may write
/// between the two.
pub(crate) fn with_lines_apart(log: &str) -> String {
    /// How an entry begins: with the year, or as a message for the operator.
    const BEGINNINGS: [&str; 2] = ["    20", "==> "];
    let starts = BEGINNINGS.iter().flat_map(|text| log.match_indices(text));
    let starts = starts.map(|(at, _)| at);
    let mut joints = Vec::from_iter(starts.filter(|at| *at > 0 && !log[..*at].ends_with('\n')));
    joints.sort_unstable();
    let mut log = log.to_owned();
    for at in joints.into_iter().rev() {
        log.insert(at, '\n');
    }
    log
}

fn new_folder() -> tempfile::TempDir {
    tempfile::tempdir().expect("a folder")
}

/// Sends a signal to a process that this one has started. With `STOP`, it returns when the process has stopped: on a busy machine,
/// other threads of Serf's agent go on answering until the one that gets the signal has its turn.
pub(crate) fn signal(process: u32, signal: Signal) {
    let pid = i32::try_from(process).ok().and_then(Pid::from_raw);
    let pid = pid.expect("a process number");
    kill_process(pid, signal).expect("the signal is sent");
    if signal == Signal::STOP {
        let until = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        retry_on_intr(|| waitid(WaitId::Pid(pid), until)).expect("it stops");
    }
}
