//! The scenario for discovery by multicast DNS. It runs on a private virtual Ethernet link, so that no other host
//! can respond.

use std::time::{Duration, Instant};

use super::{Scenario, WAIT_TIMEOUT};
use crate::common::agent::AgentKind;
use crate::common::fifo::Fifo;
use crate::common::veth::VethPair;

/// Measures the time from starting a node until its only peer runs the `member-join` handler for it.
pub(super) struct MdnsDiscoveryScenario {
    kind: AgentKind,
}

impl MdnsDiscoveryScenario {
    pub(super) fn new(kind: AgentKind) -> Self {
        Self { kind }
    }
}

impl Scenario for MdnsDiscoveryScenario {
    fn measure(&mut self) -> Vec<Duration> {
        let link = VethPair::new();
        let fifo = Fifo::new();
        // The handler writes each joining node's name to the pipe. The nodes at the two ends of the link are named
        // `end0` and `end1`.
        let handler_flag = format!(
            "-event-handler=member-join=cut -f1 > {}",
            fifo.path().display()
        );
        let _existing_node = link.start_agent(0, self.kind, &[&handler_flag]);
        fifo.wait_for_line("end0", WAIT_TIMEOUT)
            .expect("the first node did not start");
        // Let the first node go idle. It started in this call, so the benchmark's own idle period did not cover it.
        crate::sleep_random_idle_time();
        let started_at = Instant::now();
        let _new_node = link.start_agent(1, self.kind, &[]);
        let discovered_at = fifo.wait_for_line("end1", WAIT_TIMEOUT);
        vec![discovered_at.expect("the new node was not discovered") - started_at]
    }
}
