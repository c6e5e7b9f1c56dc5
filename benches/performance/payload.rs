//! Payloads that do not compress. Gossip compresses its packets, so repeated bytes would make a
//! message cheaper for serfling and Serf than for the other systems.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Returns `count` different payloads of `len` random bytes, which are the same in every run.
pub(crate) fn random_payloads(count: usize, len: usize) -> Vec<Vec<u8>> {
    let mut random = StdRng::seed_from_u64(0);
    let mut payloads = vec![vec![0_u8; len]; count];
    for payload in &mut payloads {
        random.fill(&mut payload[..]);
    }
    payloads
}
