//! Two connected network namespaces. They need util-linux, iproute2, and root or unprivileged user namespaces.

use std::path::PathBuf;
use std::process::{Child, Output, Stdio};

use super::agent::Kind;
use super::namespace::Namespace;
use super::wait_for;

/// Two connected network namespaces with nothing else in them.
pub struct Wire {
    ends: [Namespace; 2],
    folder: tempfile::TempDir,
}

impl Wire {
    pub fn new() -> Self {
        let first = Namespace::new();
        let second = Namespace::beside(&first);
        let other = second.id();
        first.ip(&format!(
            "link add end0 type veth peer name end1 netns {other}"
        ));
        let ends = [first, second];
        for (at, end) in ends.iter().enumerate() {
            // Disable duplicate address detection, so that addresses are usable immediately.
            let probes = format!("echo 0 > /proc/sys/net/ipv6/conf/end{at}/accept_dad");
            end.run(&["sh", "-c", &probes]);
            end.ip(&format!("address add 10.77.0.{}/24 dev end{at}", at + 1));
            end.ip(&format!("link set end{at} up"));
            end.ip(&format!("route add default dev end{at}"));
        }
        for (at, end) in ends.iter().enumerate() {
            let show = format!("-6 address show dev end{at} -tentative");
            wait_for("an address of IPv6", || end.ip(&show).contains("fe80:"));
        }
        let folder = tempfile::tempdir().expect("a folder");
        Self { ends, folder }
    }

    /// Starts an agent at one end, with mDNS discovery for the cluster `test`.
    pub fn start(&self, at: usize, kind: Kind, arguments: &[&str]) -> Node<'_> {
        let log = tempfile::Builder::new().tempfile_in(self.folder.path());
        let (file, log) = log.expect("a log file").keep().expect("a log file");
        let bind = format!("-bind=10.77.0.{}", at + 1);
        let name = format!("-node=end{at}");
        let mut command = self.ends[at].command(&[
            kind.program(),
            "agent",
            &name,
            &bind,
            "-discover=test",
            "-log-level=debug",
        ]);
        command.args(arguments).stdin(Stdio::null());
        command
            .stdout(file.try_clone().expect("a second handle"))
            .stderr(file);
        let child = command.spawn().expect("nsenter runs");
        Node {
            wire: self,
            at,
            kind,
            child,
            log,
        }
    }
}

/// An agent at one end. Killed when dropped.
pub struct Node<'a> {
    wire: &'a Wire,
    at: usize,
    kind: Kind,
    child: Child,
    log: PathBuf,
}

impl Node<'_> {
    pub fn log(&self) -> String {
        super::agent::read_log(self.kind, self.child.id(), &self.log)
    }

    pub fn wait_log(&self, text: &str) {
        let found = std::panic::catch_unwind(|| wait_for(text, || self.log().contains(text)));
        assert!(found.is_ok(), "{text:?} is not in the log: {}", self.log());
    }

    pub fn wait_members(&self, count: usize) {
        let members = || -> Output {
            let program = Kind::Serfling.program();
            let words = [program, "members", "-status=alive"];
            self.wire.ends[self.at]
                .command(&words)
                .output()
                .expect("nsenter runs")
        };
        wait_for("members", || {
            String::from_utf8_lossy(&members().stdout).lines().count() == count
        });
    }
}

impl Drop for Node<'_> {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
