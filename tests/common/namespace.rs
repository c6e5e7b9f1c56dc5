//! Private network namespaces, each kept alive by a holder process. Requires util-linux, iproute2, and either root or
//! unprivileged user namespaces.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use super::agent::Kind;
use super::{Killed, needs, wait_for};

/// A network namespace with only a loopback interface, which is up.
pub struct Namespace {
    holder: Killed,
}

/// The `nsenter` flags for entering the holder's user namespace. Root needs none.
fn as_holder() -> &'static [&'static str] {
    if rustix::process::geteuid().is_root() {
        &[]
    } else {
        &["--user", "--preserve-credentials"]
    }
}

impl Namespace {
    /// Creates a namespace.
    pub fn new() -> Self {
        Self::hold(needs::command(needs::unshare()))
    }

    /// Creates a second namespace with the same user, so that the two can be connected.
    pub fn beside(other: &Self) -> Self {
        if as_holder().is_empty() {
            return Self::new();
        }
        let mut command = needs::command(&["nsenter", "--target", &other.id().to_string()]);
        command.args(as_holder()).arg("unshare");
        Self::hold(command)
    }

    fn hold(mut unshare: Command) -> Self {
        let command = unshare.args(["--net", "sleep", "600"]).stdin(Stdio::null());
        let mut holder = Killed(command.spawn().expect("it runs"));
        let ours = std::fs::read_link("/proc/self/ns/net").expect("a namespace");
        let link = format!("/proc/{}/ns/net", holder.id());
        wait_for("a network namespace", || {
            let ended = holder.try_wait().expect("a status");
            assert_eq!(ended, None, "no network namespace could be made");
            std::fs::read_link(&link).is_ok_and(|theirs| theirs != ours)
        });
        let namespace = Self { holder };
        namespace.ip("link set lo up");
        namespace
    }

    /// The ID of the holder process.
    pub fn id(&self) -> u32 {
        self.holder.id()
    }

    /// Builds a command that runs in the namespace. `nsenter` execs the command, so the process ID is preserved.
    pub fn command(&self, words: &[&str]) -> Command {
        let mut command = needs::command(&["nsenter", "--net", "--target", &self.id().to_string()]);
        command.args(as_holder());
        command.arg(needs::program(words[0])).args(&words[1..]);
        command
    }

    /// Runs a command in the namespace, asserts success, and returns its output.
    pub fn run(&self, words: &[&str]) -> String {
        let output = self.command(words).output().expect("it runs");
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{words:?} (as root): {said}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Runs `ip` in the namespace, asserts success, and returns its output.
    pub fn ip(&self, arguments: &str) -> String {
        let words: Vec<&str> = ["ip"].into_iter().chain(arguments.split(' ')).collect();
        self.run(&words)
    }

    /// Creates an interface that is up but not connected.
    pub fn add_interface(&self, name: &str) {
        self.ip(&format!("link add {name} type veth peer name {name}-peer"));
        self.ip(&format!("link set {name} up"));
        self.ip(&format!("link set {name}-peer up"));
    }
}

/// The last line that both Serf and serfling print before they start serving.
const RUNNING: &str = "Log data will now stream in";

/// An agent in a namespace, with exactly the given flags. Killed when dropped.
pub struct AgentInside {
    kind: Kind,
    child: Killed,
    log: PathBuf,
    _folder: tempfile::TempDir,
}

impl AgentInside {
    pub fn start(namespace: &Namespace, kind: Kind, flags: &[&str]) -> Self {
        Self::start_by(namespace, &[], kind, flags)
    }

    /// Starts an agent through a wrapper command that execs it.
    pub fn start_by(namespace: &Namespace, by: &[&str], kind: Kind, flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let log = folder.path().join("log");
        let file = File::create(&log).expect("a log file");
        let mut command = namespace.command(&[by, &[kind.program(), "agent"]].concat());
        command.args(flags).stdin(Stdio::null());
        command
            .stdout(file.try_clone().expect("a second handle"))
            .stderr(file);
        Self {
            kind,
            child: Killed(command.spawn().expect("nsenter runs")),
            log,
            _folder: folder,
        }
    }

    /// The agent's process ID.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// The agent's complete output.
    pub fn log(&self) -> String {
        super::agent::read_log(self.kind, self.child.id(), &self.log)
    }

    /// Waits until the agent is serving or has exited. Returns whether it is serving.
    pub fn serves(&mut self) -> bool {
        let mut serves = false;
        wait_for("the agent serves, or ends", || {
            let ended = self.child.try_wait().expect("a status").is_some();
            serves = self.log().contains(RUNNING);
            serves || ended
        });
        serves
    }

    pub fn signal(&self, signal: rustix::process::Signal) {
        super::agent::signal(self.child.id(), signal);
    }

    /// Whether the agent is still running.
    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().expect("a status").is_none()
    }

    pub fn wait_log(&self, text: &str) {
        let found = std::panic::catch_unwind(|| wait_for(text, || self.log().contains(text)));
        assert!(found.is_ok(), "{text:?} is not in the log: {}", self.log());
    }
}
