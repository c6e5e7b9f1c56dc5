//! Runs Serf and serfling agents as child processes behind one interface, so that a test can run
//! against either implementation.

use std::fs::File;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::sync::{LazyLock, OnceLock};
use std::time::Duration;

use rustix::io::retry_on_intr;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use serfling::client::{Client, ClientOptions};

pub(crate) use super::ports::reserve_port;
use super::process::new_command;
use super::raw::RawClient;
use super::{ChildGuard, prerequisites, wait_for};

/// Which agent implementation to run: HashiCorp's Serf, written in Go, or serfling.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AgentKind {
    GoSerf,
    Serfling,
}

impl AgentKind {
    pub const BOTH: [Self; 2] = [Self::GoSerf, Self::Serfling];

    /// Returns the path of the binary. Set `SERFLING_TEST_PROGRAM` to test a different serfling
    /// build.
    pub fn binary(self) -> &'static str {
        // `OnceLock` stays uninitialized after a panic, so every test reports the missing binary.
        static GO_SERF_PATH: OnceLock<String> = OnceLock::new();
        static SERFLING_PATH: LazyLock<String> = LazyLock::new(|| {
            std::env::var("SERFLING_TEST_PROGRAM")
                .unwrap_or_else(|_| env!("CARGO_BIN_EXE_serfling").to_owned())
        });
        match self {
            Self::GoSerf => GO_SERF_PATH.get_or_init(|| prerequisites::find_binary("serf")),
            Self::Serfling => &SERFLING_PATH,
        }
    }
}

/// A regular expression for the description of `EMFILE`, which differs between glibc and musl.
pub const FD_EXHAUSTION_PATTERN: &str = "(?i)too many open files|no file descriptors available";

/// Returns a `PATH` in which `serfling` resolves to the build under test.
pub fn search_path() -> String {
    let dir = Path::new(AgentKind::Serfling.binary()).parent();
    format!(
        "{}:{}",
        dir.expect("the binary has no parent directory").display(),
        prerequisites::search_path()
    )
}

/// An agent process that listens on loopback ports and logs to a temporary directory. The process
/// is killed on drop.
///
/// The `start` functions return once the agent responds to RPC requests. The `spawn` functions
/// return immediately, for tests of startup itself.
pub struct Agent {
    pub kind: AgentKind,
    pub child: ChildGuard,
    pub rpc_port: u16,
    pub gossip_port: u16,
    dir: tempfile::TempDir,
}

/// The loopback ports on which an agent listens: first the RPC port, then the gossip port.
pub type RpcAndGossipPorts = (u16, u16);

/// Controls how an agent's process is launched.
#[derive(Default)]
pub struct LaunchOptions<'a> {
    /// The contents of a JSON configuration file, passed with `-config-file`.
    pub config: Option<&'a str>,
    /// Shell commands, such as `ulimit` or `umask`, to run before the agent starts.
    pub shell_prelude: &'a str,
    /// A wrapper command that execs the agent, so that the process ID is preserved.
    pub wrapper: &'a [&'a str],
    /// The destination of standard output. Defaults to the log file.
    pub stdout: Option<Stdio>,
    /// The destination of standard error. Defaults to the log file.
    pub stderr: Option<Stdio>,
}

impl Agent {
    /// Starts an agent named `n1` and waits until it responds.
    pub fn start(kind: AgentKind, args: &[&str]) -> Self {
        Self::start_with_config(kind, args, None)
    }

    /// Like `start`, and passes `config`, if given, as the contents of a JSON configuration file.
    pub fn start_with_config(kind: AgentKind, args: &[&str], config: Option<&str>) -> Self {
        let options = LaunchOptions {
            config,
            ..LaunchOptions::default()
        };
        Self::start_with_launch_options(kind, args, options)
    }

    /// Starts a serfling agent that may open at most `fd_limit` file descriptors. `config` is the
    /// contents of an optional configuration file.
    pub fn start_with_fd_limit(args: &[&str], config: Option<&str>, fd_limit: u32) -> Self {
        let options = LaunchOptions {
            config,
            shell_prelude: &format!("ulimit -n {fd_limit}"),
            ..LaunchOptions::default()
        };
        Self::start_with_launch_options(AgentKind::Serfling, args, options)
    }

    /// Starts an agent with the given launch options, on newly reserved ports, and waits until it
    /// responds.
    pub fn start_with_launch_options(
        kind: AgentKind,
        args: &[&str],
        options: LaunchOptions<'_>,
    ) -> Self {
        let ports = (reserve_port(), reserve_port());
        Self::start_in_dir(new_temp_dir(), kind, args, options, ports)
    }

    /// Starts an agent on the given ports, and waits until it responds.
    pub fn start_on_ports(kind: AgentKind, args: &[&str], ports: RpcAndGossipPorts) -> Self {
        let options = LaunchOptions::default();
        Self::start_in_dir(new_temp_dir(), kind, args, options, ports)
    }

    /// Spawns an agent on the given RPC and gossip ports, without waiting until it is ready.
    pub fn spawn_on_ports(kind: AgentKind, args: &[&str], ports: RpcAndGossipPorts) -> Self {
        let options = LaunchOptions::default();
        Self::spawn_in_dir(new_temp_dir(), kind, args, options, ports)
    }

    /// Starts an agent that keeps its log and configuration file in `dir`, and waits until it
    /// responds. The agent takes ownership of `dir`, so a test can put other files there
    /// beforehand.
    pub fn start_in_dir(
        dir: tempfile::TempDir,
        kind: AgentKind,
        args: &[&str],
        options: LaunchOptions<'_>,
        ports: RpcAndGossipPorts,
    ) -> Self {
        let mut agent = Self::spawn_in_dir(dir, kind, args, options, ports);
        agent.wait_until_ready();
        agent
    }

    /// Spawns the agent process without waiting until it is ready. `args` come last, so they
    /// override the default flags.
    fn spawn_in_dir(
        dir: tempfile::TempDir,
        kind: AgentKind,
        args: &[&str],
        options: LaunchOptions<'_>,
        (rpc_port, gossip_port): RpcAndGossipPorts,
    ) -> Self {
        let log_file = File::create(dir.path().join("log")).expect("failed to create the log file");
        let mut command = new_command("sh");
        // Launch through a shell so that the prelude can set the umask and resource limits. `exec`
        // gives the agent the shell's process ID.
        let script = format!("{}\nexec \"$@\"", options.shell_prelude);
        command.args(["-c", &script, "sh"]);
        if let [wrapper, wrapper_args @ ..] = options.wrapper {
            command
                .arg(prerequisites::find_binary(wrapper))
                .args(wrapper_args);
        }
        command.args([kind.binary(), "agent", "-node=n1"]);
        command
            .arg(format!("-bind=127.0.0.1:{gossip_port}"))
            .arg(format!("-rpc-addr=127.0.0.1:{rpc_port}"));
        if let Some(config) = options.config {
            let config_path = dir.path().join("config.json");
            std::fs::write(&config_path, config).expect("failed to write the configuration file");
            command.arg(format!("-config-file={}", config_path.display()));
        }
        command.args(args);
        let log_stdio = || {
            Stdio::from(
                log_file
                    .try_clone()
                    .expect("failed to duplicate the log file descriptor"),
            )
        };
        command
            .stdout(options.stdout.unwrap_or_else(log_stdio))
            .stderr(options.stderr.unwrap_or_else(log_stdio));
        let child = ChildGuard(command.spawn().expect("failed to spawn the agent"));
        Self {
            kind,
            child,
            rpc_port,
            gossip_port,
            dir,
        }
    }

    /// Waits until the agent completes an RPC handshake.
    fn wait_until_ready(&mut self) {
        wait_for("the agent responds", || {
            if let Some(status) = self.child.try_wait().expect("failed to poll the agent") {
                panic!(
                    "{} exited with {status}. Log:\n{}",
                    self.kind.binary(),
                    self.log()
                );
            }
            RawClient::try_connect(self.rpc_port).is_some_and(|mut client| client.try_handshake())
        });
    }

    /// Starts an agent with the tag `role=web` and joins it to `seed`.
    pub fn join(kind: AgentKind, seed: &Self, name: &str) -> Self {
        Self::join_with(kind, seed, name, &["-tag=role=web"])
    }

    /// Starts an agent with the given arguments, joins it to `seed`, and waits until `seed` lists
    /// it as a member.
    pub fn join_with(kind: AgentKind, seed: &Self, name: &str, args: &[&str]) -> Self {
        // In the local profile, a join attempt times out after one second, so it may need a retry.
        let join_flag = format!("-retry-join=127.0.0.1:{}", seed.gossip_port);
        let node_flag = format!("-node={name}");
        let join_args = [&*node_flag, &*join_flag, "-retry-interval=1s"];
        let agent = Self::start(kind, &[&join_args, args].concat());
        let client = seed.connect();
        wait_for("the seed lists the new member", || {
            let members = client.members().wait().expect("failed to list members");
            members.iter().any(|member| member.name() == name)
        });
        agent
    }

    /// Returns everything that the agent has written to its log file so far.
    pub fn log(&self) -> String {
        read_log(self.kind, self.child.id(), &self.dir.path().join("log"))
    }

    /// The directory that holds the agent's files.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Connects the library's RPC client.
    pub fn connect(&self) -> Client {
        let address = format!("127.0.0.1:{}", self.rpc_port).parse();
        ClientOptions::new(address.expect("invalid RPC address"))
            .reconnect(false)
            .connect()
            .wait()
            .expect("failed to connect to the agent")
    }

    /// Connects a raw RPC client and performs the handshake.
    pub fn raw_client(&self) -> RawClient {
        let mut raw_client = RawClient::connect(self.rpc_port);
        assert!(raw_client.try_handshake(), "the handshake failed");
        raw_client
    }

    /// Sends a signal to the agent process.
    pub fn signal(&self, signal: Signal) {
        self::signal(self.child.id(), signal);
    }

    /// Waits for the agent to exit.
    pub fn wait_for_exit(&mut self) -> ExitStatus {
        let mut status = None;
        wait_for("the agent exits", || {
            status = self.child.try_wait().expect("failed to poll the agent");
            status.is_some()
        });
        status.expect("`wait_for` returns only after the exit")
    }

    /// Reads a memory field of the running agent with [`read_status_kib`].
    pub fn proc_status_kib(&self, field: &str) -> u64 {
        read_status_kib(self.child.id(), field).expect("the agent has exited")
    }

    /// Returns the user and system CPU time used so far, in clock ticks of 10 ms.
    pub fn cpu_ticks(&self) -> u64 {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.child.id()))
            .expect("failed to read /proc/PID/stat");
        // Skip the command name, which may contain spaces. After it, `utime` and `stime` are at
        // indexes 11 and 12.
        let fields: Vec<&str> = stat
            .rsplit(')')
            .next()
            .expect("the stat file is empty")
            .split_whitespace()
            .collect();
        fields[11].parse::<u64>().expect("invalid utime")
            + fields[12].parse::<u64>().expect("invalid stime")
    }
}

/// Reads an agent's log. serfling writes its log on a background thread, so this first waits until
/// that thread is idle.
pub(crate) fn read_log(kind: AgentKind, pid: u32, path: &Path) -> String {
    /// Limits the wait to about a second, because some tests make the disk hang.
    const POLLS_MAX: usize = 1000;
    let list_threads = || {
        std::fs::read_dir(format!("/proc/{pid}/task"))
            .into_iter()
            .flatten()
    };
    let is_busy_log_thread = |thread: std::io::Result<std::fs::DirEntry>| {
        let stat = thread.and_then(|thread| std::fs::read_to_string(thread.path().join("stat")));
        let stat = stat.unwrap_or_default();
        // A newly spawned thread still has the name of the main thread, whose ID is the process ID.
        let is_unnamed = stat.contains(" (serfling) ") && !stat.starts_with(&format!("{pid} "));
        let is_log_thread = stat.contains(" (log) ") || is_unnamed;
        // State `S` (sleeping) means that the thread is waiting for more log lines.
        is_log_thread && !stat.contains(") S ")
    };
    for _ in 0..POLLS_MAX {
        if !list_threads().any(is_busy_log_thread) {
            break;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    let bytes = std::fs::read(path).unwrap_or_default();
    let log = String::from_utf8_lossy(&bytes);
    match kind {
        AgentKind::GoSerf => split_interleaved_lines(&log),
        AgentKind::Serfling => log.into_owned(),
    }
}

/// Puts each entry of Serf's log on its own line. The Serf agent writes an entry and its newline
/// separately, so another thread's output may land in between.
pub(crate) fn split_interleaved_lines(log: &str) -> String {
    /// An entry starts with either an indented timestamp (the year 20xx) or the `==>` prefix of a
    /// status message.
    const ENTRY_PREFIXES: [&str; 2] = ["    20", "==> "];
    let mut missing_newline_offsets = Vec::new();
    for prefix in ENTRY_PREFIXES {
        for (offset, _) in log.match_indices(prefix) {
            if offset > 0 && !log[..offset].ends_with('\n') {
                missing_newline_offsets.push(offset);
            }
        }
    }
    missing_newline_offsets.sort_unstable();
    let mut log = log.to_owned();
    for offset in missing_newline_offsets.into_iter().rev() {
        log.insert(offset, '\n');
    }
    log
}

fn new_temp_dir() -> tempfile::TempDir {
    tempfile::tempdir().expect("failed to create a temporary directory")
}

/// Sends a signal to a child process. For `STOP`, waits until the process has stopped: on a busy
/// machine, the Serf agent's other threads keep responding until the signaled thread is scheduled.
pub(crate) fn signal(raw_pid: u32, signal: Signal) {
    let pid = i32::try_from(raw_pid).ok().and_then(Pid::from_raw);
    let pid = pid.expect("invalid process ID");
    kill_process(pid, signal).expect("failed to send the signal");
    if signal == Signal::STOP {
        let wait_options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        retry_on_intr(|| waitid(WaitId::Pid(pid), wait_options))
            .expect("failed to wait for the process to stop");
    }
}

/// Reads a memory field of `/proc/PID/status` in KiB. Returns `None` if the process has exited.
///
/// Assert only on `RssAnon`. `VmRSS` and `VmHWM` include megabytes of code, which the kernel evicts
/// and reloads at any time.
pub fn read_status_kib(pid: u32, field: &str) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    if field == "RssAnon" && !kernel_reports(field) {
        let mappings = std::fs::read_to_string(format!("/proc/{pid}/smaps")).ok()?;
        return sum_field(&mappings, "Anonymous:");
    }
    sum_field(&status, field)
}

/// Adds up the numbers in the lines that start with `field`. Returns `None` without such a line.
fn sum_field(text: &str, field: &str) -> Option<u64> {
    let mut sum = None;
    for line in text.lines() {
        if line.starts_with(field) {
            let number: u64 = line.split_whitespace().nth(1)?.parse().ok()?;
            sum = Some(sum.unwrap_or(0) + number);
        }
    }
    sum
}

/// Whether `/proc/PID/status` has this field. gVisor lacks many of Linux's fields.
pub fn kernel_reports(field: &str) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    status.lines().any(|line| line.starts_with(field))
}

/// Removes the port after "Failed to join ADDRESS", which Serf 0.10.1 prints, and Serf 0.9.4 and
/// serfling do not.
pub fn without_port_in_join_errors(text: &str) -> String {
    static JOIN_ERROR: OnceLock<regex::Regex> = OnceLock::new();
    let join_error =
        JOIN_ERROR.get_or_init(|| regex::Regex::new(r"(Failed to join [\d.]+):\d+").unwrap());
    join_error.replace_all(text, "$1").into_owned()
}
