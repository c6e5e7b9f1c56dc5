//! Private network namespaces, in which tests can configure interfaces, routes and firewalls
//! without affecting the host.
//!
//! A namespace exists only while a process uses it, so each namespace has a *holder*: a `sleep`
//! process that is killed when the `Namespace` is dropped. Requires util-linux, iproute2, and
//! either root or unprivileged user namespaces.

use std::fs::File;
use std::path::PathBuf;
use std::process::Command;

use super::agent::AgentKind;
use super::{ChildGuard, prerequisites, wait_for};

/// The holder exits by itself after this time, so that a killed test leaves no namespace behind.
const HOLDER_LIFETIME_SECS: &str = "600";

/// A network namespace with only a loopback interface, which is up.
pub struct Namespace {
    holder: ChildGuard,
}

/// The `nsenter` flags for entering the holder's user namespace. Root needs none.
fn user_namespace_flags() -> &'static [&'static str] {
    if rustix::process::geteuid().is_root() {
        &[]
    } else {
        &["--user", "--preserve-credentials"]
    }
}

impl Namespace {
    /// Creates a network namespace. Unless the test runs as root, a new user namespace is created
    /// as well.
    pub fn new() -> Self {
        Self::spawn_holder(prerequisites::command(prerequisites::unshare_prefix()))
    }

    /// Creates a network namespace in the same user namespace as `other`, so that a veth pair can
    /// connect the two.
    pub fn sibling_of(sibling: &Self) -> Self {
        if user_namespace_flags().is_empty() {
            return Self::new();
        }
        let mut command =
            prerequisites::command(&["nsenter", "--target", &sibling.holder_pid().to_string()]);
        command.args(user_namespace_flags()).arg("unshare");
        Self::spawn_holder(command)
    }

    /// Starts the holder process and waits until its new network namespace is ready.
    fn spawn_holder(mut unshare_command: Command) -> Self {
        let command = unshare_command.args(["--net", "sleep", HOLDER_LIFETIME_SECS]);
        let mut holder = ChildGuard(command.spawn().expect("failed to run the command"));
        // `unshare` maps the user ID after it has created the namespaces, so they are usable only
        // once it runs `sleep`.
        let name_path = format!("/proc/{}/comm", holder.id());
        wait_for("a network namespace", || {
            let exit_status = holder.try_wait().expect("failed to poll the process");
            assert_eq!(exit_status, None, "failed to create a network namespace");
            std::fs::read_to_string(&name_path).is_ok_and(|name| name == "sleep\n")
        });
        let namespace = Self { holder };
        namespace.ip("link set lo up");
        namespace
    }

    /// The process ID of the holder, by which `nsenter` and `ip` identify the namespace.
    pub fn holder_pid(&self) -> u32 {
        self.holder.id()
    }

    /// Builds a command that runs in the namespace. `nsenter` execs the command, so the process ID
    /// is preserved.
    pub fn command(&self, argv: &[&str]) -> Command {
        let mut command = prerequisites::command(&[
            "nsenter",
            "--net",
            "--target",
            &self.holder_pid().to_string(),
        ]);
        command.args(user_namespace_flags());
        command
            .arg(prerequisites::find_binary(argv[0]))
            .args(&argv[1..]);
        command
    }

    /// Runs a command in the namespace, asserts success, and returns its output.
    pub fn run(&self, argv: &[&str]) -> String {
        let output = self
            .command(argv)
            .output()
            .expect("failed to run the command");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{argv:?} (as root): {stderr}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Runs `ip` with the space-separated `args` in the namespace, asserts success, and returns its
    /// output.
    pub fn ip(&self, args: &str) -> String {
        let argv: Vec<&str> = ["ip"].into_iter().chain(args.split(' ')).collect();
        self.run(&argv)
    }

    /// Creates an interface that is up but has no connectivity, because both ends of its veth pair
    /// stay in this namespace.
    pub fn add_interface(&self, name: &str) {
        self.ip(&format!("link add {name} type veth peer name {name}-peer"));
        self.ip(&format!("link set {name} up"));
        self.ip(&format!("link set {name}-peer up"));
    }
}

/// The last line that both Serf and serfling print before they start serving.
const READY_BANNER: &str = "Log data will now stream in";

/// An agent that runs in a network namespace. Unlike `Agent`, it gets no default flags. The process
/// is killed on drop.
pub struct NamespacedAgent {
    kind: AgentKind,
    child: ChildGuard,
    log_path: PathBuf,
    _dir: tempfile::TempDir,
}

impl NamespacedAgent {
    /// Spawns an agent in `namespace`, without waiting until it is ready.
    pub fn spawn(namespace: &Namespace, kind: AgentKind, flags: &[&str]) -> Self {
        Self::spawn_wrapped(namespace, &[], kind, flags)
    }

    /// Like `spawn`, but runs the agent through a wrapper command that execs it.
    pub fn spawn_wrapped(
        namespace: &Namespace,
        wrapper: &[&str],
        kind: AgentKind,
        flags: &[&str],
    ) -> Self {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let log_path = dir.path().join("log");
        let log_file = File::create(&log_path).expect("failed to create the log file");
        let mut command = namespace.command(&[wrapper, &[kind.binary(), "agent"]].concat());
        command.args(flags);
        command
            .stdout(
                log_file
                    .try_clone()
                    .expect("failed to duplicate the log file descriptor"),
            )
            .stderr(log_file);
        Self {
            kind,
            child: ChildGuard(command.spawn().expect("failed to run nsenter")),
            log_path,
            _dir: dir,
        }
    }

    /// The agent's process ID.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns everything that the agent has written to standard output and standard error so far.
    pub fn log(&self) -> String {
        super::agent::read_log(self.kind, self.child.id(), &self.log_path)
    }

    /// Waits until the agent is serving or has exited. Returns whether it is serving.
    pub fn wait_until_serving(&mut self) -> bool {
        let mut is_serving = false;
        wait_for("the agent is serving or has exited", || {
            let has_exited = self
                .child
                .try_wait()
                .expect("failed to poll the process")
                .is_some();
            is_serving = self.log().contains(READY_BANNER);
            is_serving || has_exited
        });
        is_serving
    }

    pub fn signal(&self, signal: rustix::process::Signal) {
        super::agent::signal(self.child.id(), signal);
    }

    /// Whether the agent is still running.
    pub fn is_running(&mut self) -> bool {
        self.child
            .try_wait()
            .expect("failed to poll the process")
            .is_none()
    }

    /// Waits until the log contains `text`. On timeout, panics with the whole log.
    pub fn wait_for_log(&self, expected: &str) {
        let wait_result =
            std::panic::catch_unwind(|| wait_for(expected, || self.log().contains(expected)));
        assert!(
            wait_result.is_ok(),
            "{expected:?} is not in the log: {}",
            self.log()
        );
    }
}
