//! A four-node cluster in network namespaces, and the faults that the tests of `serfling why`
//! inject into it.

use rustix::process::Signal;
use serde_json::Value;

use crate::common::agent::AgentKind::{self, Serfling};
use crate::testbed::{Host, Network, Node, TEST_TIMEOUT, wait_for_cluster, wait_until};

/// The index of `n1`, the healthy member on which most tests run `serfling why`.
pub(crate) const N1: usize = 0;
pub(crate) const N2: usize = 1;
/// The index of `db`, the member that most faults affect.
pub(crate) const DB: usize = 3;
pub(crate) const JOIN_FLAGS: &str = "-retry-join=10.0.0.1 -retry-interval=1s";
pub(crate) const CLUSTER_KEY_FLAG: &str = "-encrypt=AQEBAQEBAQEBAQEBAQEBAQ==";
pub(crate) const WRONG_KEY_FLAG: &str = "-encrypt=AgICAgICAgICAgICAgICAg==";

/// The members n1, n2, n3 and db, on the hosts 10.0.0.1 to 10.0.0.4. `N1` to `DB` index both
/// `hosts` and `nodes`.
pub(crate) struct Cluster<'a> {
    pub(crate) net: &'a Network,
    pub(crate) hosts: &'a [Host; 4],
    pub(crate) nodes: Vec<Node<'a>>,
}

/// Runs `test` on a converged cluster. `db_kind` selects the implementation of db, and all agents
/// get `flags`.
pub(crate) fn with_cluster<T>(
    db_kind: AgentKind,
    flags: &str,
    test: impl FnOnce(&mut Cluster<'_>) -> T,
) -> T {
    let net = Network::new();
    let hosts: [_; 4] = net.hosts();
    let members = [
        ("n1", Serfling),
        ("n2", Serfling),
        ("n3", Serfling),
        ("db", db_kind),
    ];
    let mut nodes = Vec::new();
    for (host, (name, kind)) in hosts.iter().zip(members) {
        let snapshot = net.snapshot_path(name);
        let node_flags = format!("{JOIN_FLAGS} {flags} -snapshot={snapshot}");
        nodes.push(host.start(kind, name, &node_flags));
    }

    let mut cluster = Cluster {
        net: &net,
        hosts: &hosts,
        nodes,
    };
    wait_for_cluster(TEST_TIMEOUT, &cluster.all_nodes());
    test(&mut cluster)
}

impl Cluster<'_> {
    pub(crate) fn all_nodes(&self) -> Vec<&Node<'_>> {
        self.nodes.iter().collect()
    }

    pub(crate) fn db(&self) -> &Node<'_> {
        &self.nodes[DB]
    }

    pub(crate) const fn db_host(&self) -> &Host {
        &self.hosts[DB]
    }

    /// Sends db a terminating signal, and waits for the process to exit.
    pub(crate) fn stop_db(&self, signal: Signal) {
        self.db().agent.signal(signal);
        wait_until("db has exited", TEST_TIMEOUT, &[], || {
            !self.db().is_running()
        });
    }

    /// Starts an agent on db's host, in place of the one that has exited.
    pub(crate) fn replace_db(&mut self, name: &str, flags: &str) {
        self.nodes[DB] = self.hosts[DB].start(Serfling, name, flags);
    }

    /// Starts db again from its snapshot.
    pub(crate) fn restart_db(&mut self, flags: &str) {
        let snapshot = self.net.snapshot_path("db");
        self.replace_db("db", &format!("{JOIN_FLAGS} {flags} -snapshot={snapshot}"));
    }

    pub(crate) fn disconnect_db(&self) {
        self.net.partition(&[self.db_host()]);
    }

    /// Waits until all other members have declared db failed.
    pub(crate) fn wait_for_db_failure(&self) {
        for node in &self.nodes[..DB] {
            node.wait_for_log("EventMemberFailed: db");
        }
    }

    /// Waits until all other members list db as alive.
    pub(crate) fn wait_for_db_recovery(&self) {
        wait_until("db has recovered", TEST_TIMEOUT, &self.all_nodes(), || {
            self.nodes[..DB]
                .iter()
                .all(|node| node.alive_members().contains("db"))
        });
    }
}

/// Changes a host's address from `old_ip` to 10.0.0.9.
pub(crate) fn renumber(host: &Host, old_ip: &str) {
    host.namespace
        .ip(&format!("address del {old_ip}/24 dev eth0"));
    host.namespace.ip("address add 10.0.0.9/24 dev eth0");
}

/// Appends an nftables rule for the `input` or `output` hook of a host. Loopback traffic is
/// unaffected.
fn add_firewall_rule(host: &Host, hook: &str, rule: &str) {
    let interface_selector = if hook == "input" {
        "iifname"
    } else {
        "oifname"
    };
    let script = format!(
        "add table inet fault; add chain inet fault {hook} {{ type filter hook {hook} priority 0; }}; \
         add rule inet fault {hook} {interface_selector} eth0 {rule}"
    );
    host.namespace.run(&["nft", &script]);
}

/// Drops the packets that match an nftables `filter` at one hook, `input` or `output`.
pub(crate) fn drop_at_hook(host: &Host, hook: &str, filter: &str) {
    add_firewall_rule(host, hook, &format!("{filter} drop"));
}

/// Drops matching packets in both directions.
pub(crate) fn drop_both_ways(host: &Host, filter: &str) {
    for hook in ["input", "output"] {
        drop_at_hook(host, hook, filter);
    }
}

/// Runs `serfling why` on a host, and returns its standard output and standard error.
pub(crate) fn run_why(host: &Host, args: &[&str]) -> String {
    let command = [&[Serfling.binary(), "why"], args].concat();
    let output = host.namespace.command(&command).output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

/// The evidence about `subject` as JSON, or `null` if the command failed.
pub(crate) fn run_why_json(host: &Host, subject: &str) -> Value {
    serde_json::from_str(&run_why(host, &["-format=json", subject])).unwrap_or_default()
}
