//! The servers under test, as child processes on the loopback interface.

use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serfling::bench::RequestTemplate;
use serfling::client::{Client, Options};

use crate::bare;
use crate::ports::free_port;

pub(crate) const SERFLING: &str = env!("CARGO_BIN_EXE_serfling");
pub(crate) const SERF: &str = "serf";
const REDIS: &str = "redis-server";
const NATS: &str = "nats-server";
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Fails before anything is measured if a server is missing.
pub(crate) fn check_installed() {
    for program in [SERF, REDIS, NATS] {
        let found = command(program).arg("--version").status();
        assert!(
            found.is_ok(),
            "{program} is missing. On Debian: apt-get install serf redis-server nats-server"
        );
    }
}

fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    // Debian installs nats-server outside of a user's PATH.
    let path = std::env::var("PATH").unwrap_or_default();
    command.env("PATH", format!("{path}:/usr/sbin"));
    command.stdin(Stdio::null());
    command.stdout(Stdio::null()).stderr(Stdio::null());
    command
}

/// Restricts all threads of a process to a list of CPUs. A machine with one CPU is left as it is.
pub(crate) fn pin(process: u32, cpus: &str) {
    let arguments = ["--all-tasks", "--cpu-list", "--pid", cpus];
    let mut taskset = command("taskset");
    let status = taskset.args(arguments).arg(process.to_string()).status();
    status.expect("taskset, from util-linux");
}

/// A running server, which is killed when dropped.
pub(crate) struct Server {
    child: Child,
    pub(crate) address: SocketAddr,
    /// 0 unless it is an agent.
    pub(crate) gossip_port: u16,
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Server {
    /// Starts an agent without waiting for it.
    pub(crate) fn spawn_agent(program: &str, name: &str, flags: &[&str]) -> Self {
        let (port, gossip_port) = (free_port(), free_port());
        let mut command = command(program);
        command.args(["agent", "-log-level=warn"]).args(flags);
        command.arg(format!("-node={name}"));
        command.arg(format!("-rpc-addr=127.0.0.1:{port}"));
        command.arg(format!("-bind=127.0.0.1:{gossip_port}"));
        let mut agent = Self::spawn(&mut command, port);
        agent.gossip_port = gossip_port;
        agent
    }

    /// A bare server for this request, whose response bodies have this length.
    pub(crate) fn bare(request: &RequestTemplate, body_bytes: usize) -> Self {
        let port = free_port();
        let mut command = command(std::env::current_exe().unwrap().to_str().unwrap());
        command.args(["--serve-bare", &port.to_string()]);
        Self::spawn(command.args(bare::arguments(request, body_bytes)), port).ready()
    }

    /// Redis without persistence.
    pub(crate) fn redis() -> Self {
        let port = free_port();
        let arguments = ["--bind", "127.0.0.1", "--save", "", "--port"];
        Self::spawn(command(REDIS).args(arguments).arg(port.to_string()), port).ready()
    }

    pub(crate) fn nats() -> Self {
        let port = free_port();
        let arguments = ["-a", "127.0.0.1", "-p", &port.to_string()];
        Self::spawn(command(NATS).args(arguments), port).ready()
    }

    fn spawn(command: &mut Command, port: u16) -> Self {
        Self {
            child: command.spawn().unwrap(),
            address: ([127, 0, 0, 1], port).into(),
            gossip_port: 0,
        }
    }

    /// Waits until the server accepts connections.
    pub(crate) fn ready(self) -> Self {
        let deadline = Instant::now() + START_TIMEOUT;
        while TcpStream::connect(self.address).is_err() {
            assert!(Instant::now() < deadline, "a server did not start");
            std::thread::sleep(Duration::from_millis(5));
        }
        self
    }

    /// Restricts the server to the first CPU.
    pub(crate) fn pinned(self) -> Self {
        pin(self.child.id(), "0");
        self
    }

    pub(crate) fn options(&self) -> Options {
        Options::new(self.address.into())
    }

    pub(crate) fn connect(&self) -> Client {
        Client::connect(&self.options()).unwrap()
    }
}
