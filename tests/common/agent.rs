//! Runs Serf and serfling agents as child processes, with the same arguments.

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

/// The implementation to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Reference,
    Serfling,
}

impl Kind {
    pub const BOTH: [Self; 2] = [Self::Reference, Self::Serfling];

    /// The path of the binary. `SERFLING_TEST_PROGRAM` selects another serfling build, for comparisons.
    pub fn program(self) -> &'static str {
        // `OnceLock` retries after a panic, so every test reports the missing binary.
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
    /// Shell commands to run before the agent starts.
    pub shell: &'a str,
    /// A wrapper command that runs the agent in the wrapper's own process.
    pub wrapper: &'a [&'a str],
    /// The destination of standard output. Defaults to the log file.
    pub stdout: Option<Stdio>,
    pub stderr: Option<Stdio>,
}

impl Agent {
    /// Starts an agent named `n1` and waits until it responds.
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
        Self::start_in_environment(new_folder(), kind, arguments, surroundings, ports)
    }

    /// Starts an agent with a configuration file and a file descriptor limit.
    pub fn start_limited(arguments: &[&str], config: Option<&str>, descriptors: u32) -> Self {
        let surroundings = Surroundings {
            config,
            shell: &format!("ulimit -n {descriptors}"),
            ..Surroundings::default()
        };
        let ports = (free_port(), free_port());
        Self::start_in_environment(new_folder(), Kind::Serfling, arguments, surroundings, ports)
    }

    /// Starts an agent on the given RPC and gossip ports.
    pub fn start_at(kind: Kind, arguments: &[&str], ports: (u16, u16)) -> Self {
        let surroundings = Surroundings::default();
        Self::start_in_environment(new_folder(), kind, arguments, surroundings, ports)
    }

    /// Starts an agent without waiting for it.
    pub fn spawn_at(kind: Kind, arguments: &[&str], ports: (u16, u16)) -> Self {
        let surroundings = Surroundings::default();
        Self::spawn_in_environment(new_folder(), kind, arguments, surroundings, ports)
    }

    /// Starts an agent in the given environment, logging to `folder`, and waits until it responds.
    pub fn start_in_environment(
        folder: tempfile::TempDir,
        kind: Kind,
        arguments: &[&str],
        surroundings: Surroundings<'_>,
        ports: (u16, u16),
    ) -> Self {
        let mut agent = Self::spawn_in_environment(folder, kind, arguments, surroundings, ports);
        agent.wait_ready();
        agent
    }

    fn spawn_in_environment(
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

    /// Waits until the agent completes an RPC handshake.
    fn wait_ready(&mut self) {
        wait_for("the agent responds", || {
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

    /// Starts an agent with the tag `role=web` and joins it to `to`.
    pub fn join(kind: Kind, to: &Self, name: &str) -> Self {
        Self::join_with(kind, to, name, &["-tag=role=web"])
    }

    /// Starts an agent with the given arguments and waits until `to` lists it as a member.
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

    /// The agent's complete output.
    pub fn log(&self) -> String {
        read_log(self.kind, self.child.id(), &self.folder.path().join("log"))
    }

    /// The directory that holds the agent's files.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Connects the library's RPC client.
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

    /// Waits for the agent to exit.
    pub fn wait_exit(&mut self) -> ExitStatus {
        let mut status = None;
        wait_for("the agent exits", || {
            status = self.child.try_wait().expect("a status");
            status.is_some()
        });
        status.expect("the agent has exited")
    }

    /// A field of `/proc/PID/status`, in KiB.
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

    /// CPU time used so far, in clock ticks (10 ms).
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

/// Reads an agent's log after waiting for its log thread to flush pending output.
pub(crate) fn read_log(kind: Kind, process: u32, path: &Path) -> String {
    /// Bounds the wait, because the disk may hang.
    const CHECKS_MAX: usize = 1000;
    let threads = || {
        std::fs::read_dir(format!("/proc/{process}/task"))
            .into_iter()
            .flatten()
    };
    let is_writing = |thread: std::io::Result<std::fs::DirEntry>| {
        let stat = thread.and_then(|thread| std::fs::read_to_string(thread.path().join("stat")));
        let stat = stat.unwrap_or_default();
        // A newly spawned thread still has the name of the main thread, whose ID is the process ID.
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
        Kind::Reference => split_interleaved_lines(&log),
        Kind::Serfling => log.into_owned(),
    }
}

/// Puts each entry of Serf's log on its own line. The Serf agent writes an entry and its newline separately, so another thread's
/// output may land in between.
pub(crate) fn split_interleaved_lines(log: &str) -> String {
    /// An entry starts with either the year or the prefix of an operator message.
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

/// Sends a signal to a child process. For `STOP`, waits until the process has stopped: on a busy machine, the Serf agent's other
/// threads keep responding until the signaled thread is scheduled.
pub(crate) fn signal(process: u32, signal: Signal) {
    let pid = i32::try_from(process).ok().and_then(Pid::from_raw);
    let pid = pid.expect("a process number");
    kill_process(pid, signal).expect("the signal is sent");
    if signal == Signal::STOP {
        let until = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        retry_on_intr(|| waitid(WaitId::Pid(pid), until)).expect("it stops");
    }
}
