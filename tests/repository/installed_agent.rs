//! Stands in for the agent of an installed host, which a guide's test cluster must leave alone.

use crate::common::agent::AgentKind;
use crate::common::namespace::{Namespace, NamespacedAgent};
use crate::common::wait_for;

/// An agent that holds the default ports on all addresses, with the tags and the handler that the
/// guides use. The process is killed on drop.
pub(crate) struct InstalledAgent<'a> {
    namespace: &'a Namespace,
    agent: NamespacedAgent,
}

impl<'a> InstalledAgent<'a> {
    /// Starts the agent, and waits until it holds its ports.
    pub(crate) fn start(namespace: &'a Namespace) -> Self {
        let flags = [
            "-node=installed",
            "-rpc-addr=0.0.0.0:7373",
            "-tag=role=web",
            "-tag=ring=canary",
            "-event-handler=request:deploy=echo deployed",
        ];
        let mut agent = NamespacedAgent::spawn(namespace, AgentKind::Serfling, &flags);
        assert!(agent.wait_until_serving(), "{}", agent.log());
        Self { namespace, agent }
    }

    /// Asserts that the agent is still alive and alone, and has seen no event, query or request.
    /// Stops the agent, because its log is complete only then.
    pub(crate) fn assert_undisturbed(mut self) {
        assert!(self.agent.is_running(), "{}", self.agent.log());
        let binary = AgentKind::Serfling.binary();
        let info = self.namespace.run(&[binary, "info", "-format=json"]);
        let info: serde_json::Value = serde_json::from_str(&info).unwrap();
        self.namespace.run(&[binary, "leave"]);
        wait_for("the installed agent exits", || !self.agent.is_running());
        let log = self.agent.log();
        assert_eq!(info["serf"]["members"], "1", "{log}");
        assert_eq!(info["serf"]["left"], "0", "{log}");
        // Events and queries advance these Lamport clocks, but requests do not.
        assert_eq!(info["serf"]["event_time"], "1", "{log}");
        assert_eq!(info["serf"]["query_time"], "1", "{log}");
        assert!(!log.contains("Received event: request"), "{log}");
    }
}
