//! Two network namespaces connected by a veth pair, for mDNS tests. Requires util-linux, iproute2,
//! and either root or unprivileged user namespaces.

use std::path::PathBuf;
use std::process::{Child, Output};

use super::agent::AgentKind;
use super::namespace::Namespace;
use super::wait_for;

/// Two otherwise empty network namespaces, connected by a virtual Ethernet cable.
///
/// Each namespace is a *side* of the cable. Side 0 has the interface `end0` with the address
/// 10.77.0.1, and side 1 has `end1` with 10.77.0.2. An agent is named after its interface.
pub struct VethPair {
    namespaces: [Namespace; 2],
    /// Holds the agents' log files.
    dir: tempfile::TempDir,
}

impl VethPair {
    /// Creates and connects the namespaces, and waits until both interfaces have a link-local IPv6
    /// address.
    pub fn new() -> Self {
        let first = Namespace::new();
        let second = Namespace::sibling_of(&first);
        let second_pid = second.holder_pid();
        first.ip(&format!(
            "link add end0 type veth peer name end1 netns {second_pid}"
        ));
        let namespaces = [first, second];
        for (side, namespace) in namespaces.iter().enumerate() {
            // Disable duplicate address detection, so that addresses are usable immediately.
            let disable_dad = format!("echo 0 > /proc/sys/net/ipv6/conf/end{side}/accept_dad");
            namespace.run(&["sh", "-c", &disable_dad]);
            namespace.ip(&format!(
                "address add 10.77.0.{}/24 dev end{side}",
                side + 1
            ));
            namespace.ip(&format!("link set end{side} up"));
            namespace.ip(&format!("route add default dev end{side}"));
        }
        for (side, namespace) in namespaces.iter().enumerate() {
            let show_addresses = format!("-6 address show dev end{side} -tentative");
            wait_for("a link-local IPv6 address", || {
                namespace.ip(&show_addresses).contains("fe80:")
            });
        }
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        Self { namespaces, dir }
    }

    /// Starts an agent on one `side` (0 or 1), with mDNS discovery for the cluster `test`.
    pub fn start_agent(&self, side: usize, kind: AgentKind, args: &[&str]) -> VethAgent<'_> {
        let temp_log = tempfile::Builder::new().tempfile_in(self.dir.path());
        let (log_file, log_path) = temp_log
            .expect("failed to create the log file")
            .keep()
            .expect("failed to keep the log file");
        let bind_flag = format!("-bind=10.77.0.{}", side + 1);
        let node_flag = format!("-node=end{side}");
        let mut command = self.namespaces[side].command(&[
            kind.binary(),
            "agent",
            &node_flag,
            &bind_flag,
            "-discover=test",
            "-log-level=debug",
        ]);
        command.args(args);
        command
            .stdout(
                log_file
                    .try_clone()
                    .expect("failed to duplicate the log file descriptor"),
            )
            .stderr(log_file);
        let child = command.spawn().expect("failed to run nsenter");
        VethAgent {
            pair: self,
            side,
            kind,
            child,
            log_path,
        }
    }
}

/// An agent on one side of a veth pair. Killed when dropped.
pub struct VethAgent<'a> {
    pair: &'a VethPair,
    side: usize,
    kind: AgentKind,
    child: Child,
    log_path: PathBuf,
}

impl VethAgent<'_> {
    /// Returns everything that the agent has logged so far.
    pub fn log(&self) -> String {
        super::agent::read_log(self.kind, self.child.id(), &self.log_path)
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

    /// Waits until the agent lists exactly `count` alive members, including itself.
    pub fn wait_for_member_count(&self, count: usize) {
        let list_members = || -> Output {
            let binary = AgentKind::Serfling.binary();
            let argv = [binary, "members", "-status=alive"];
            self.pair.namespaces[self.side]
                .command(&argv)
                .output()
                .expect("failed to run nsenter")
        };
        wait_for("the expected number of alive members", || {
            let output = list_members();
            let listed_count = String::from_utf8_lossy(&output.stdout).lines().count();
            listed_count == count
        });
    }
}

impl Drop for VethAgent<'_> {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
