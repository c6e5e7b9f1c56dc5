//! Discovery by multicast DNS, on a separate network.

use std::time::{Duration, Instant};

use super::{PATIENCE, Scene};
use crate::common::agent::Kind;
use crate::common::fifo::Fifo;
use crate::common::wire::Wire;

/// A node starts and discovers its only peer by mDNS.
pub(super) struct Discovery {
    kind: Kind,
}

impl Discovery {
    pub(super) fn new(kind: Kind) -> Self {
        Self { kind }
    }
}

impl Scene for Discovery {
    fn measure(&mut self) -> Vec<Duration> {
        let wire = Wire::new();
        let fifo = Fifo::new();
        let handler = format!(
            "-event-handler=member-join=cut -f1 > {}",
            fifo.path().display()
        );
        let _there = wire.start(0, self.kind, &[&handler]);
        fifo.wait("end0", PATIENCE).expect("it runs");
        crate::rest();
        let begin = Instant::now();
        let _starts = wire.start(1, self.kind, &[]);
        let end = fifo.wait("end1", PATIENCE);
        vec![end.expect("it is found") - begin]
    }
}
