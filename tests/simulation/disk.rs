//! The simulated disk of a node, and the state in which a crash leaves it.

#![allow(dead_code, reason = "each test binary uses only part of this module")]

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::StdRng;
use serfling::gossip::internals::Keyring;
use serfling::model::Tags;
use serfling::serf::internals::{AfterLeave, Snapshot, SnapshotCommand};
use serfling::serf::{FileCommand, SerfConfig};

/// The files of one node.
#[derive(Debug, Default, Clone)]
pub(crate) struct Disk {
    snapshot: Vec<u8>,
    /// Number of snapshot bytes that are guaranteed to survive a power failure.
    synced: usize,
    pub(crate) keyring: Option<String>,
    pub(crate) tags: Option<Tags>,
    /// Whether the disk is full.
    pub(crate) full: bool,
    /// Maximum write latency.
    pub(crate) slow: Duration,
}

impl Disk {
    /// Executes a file command.
    pub(crate) fn carry_out(&mut self, command: FileCommand) -> std::io::Result<()> {
        if self.full {
            return Err(std::io::Error::other("no space left on device"));
        }
        match command {
            FileCommand::Snapshot(command) => self.keep(command),
            FileCommand::Keyring(ring) => self.keyring = Some(ring.to_json()),
            FileCommand::Tags(tags) => self.tags = Some(tags),
        }
        Ok(())
    }

    fn keep(&mut self, command: SnapshotCommand) {
        match command {
            SnapshotCommand::Append(lines) => self.snapshot.extend(lines),
            SnapshotCommand::Replace(lines) => {
                self.snapshot = lines;
                self.synced = self.snapshot.len();
            }
            SnapshotCommand::Sync => self.synced = self.snapshot.len(),
        }
    }

    /// Simulates a torn write after a power failure: unsynced data is truncated and may be replaced by zeros.
    pub(crate) fn tear(&mut self, rng: &mut StdRng) {
        let cut = rng.random_range(self.synced..=self.snapshot.len());
        let lost = self.snapshot.len() - cut;
        self.snapshot.truncate(cut);
        if rng.random::<bool>() {
            self.snapshot.resize(cut + lost, 0);
        }
        self.synced = self.snapshot.len();
    }

    /// The addresses of other nodes in the snapshot.
    pub(crate) fn others(&self, name: &str) -> Vec<SocketAddr> {
        let snapshot = Snapshot::new(Instant::now(), &self.snapshot, AfterLeave::StayAway);
        let known = snapshot.recovered();
        let others = known.alive.iter().chain(&known.failed);
        others
            .filter(|(other, _)| ***other != *name)
            .map(|(_, addr)| *addr)
            .collect()
    }

    /// The memory allocated for the snapshot, in bytes.
    pub(crate) fn snapshot_bytes(&self) -> usize {
        self.snapshot.capacity()
    }

    /// Deletes all files except the keyring, which the operator restores.
    pub(crate) fn wipe(&mut self) {
        let keyring = self.keyring.take();
        *self = Self {
            keyring,
            ..Self::default()
        };
    }

    /// Configures a node to start with these files.
    pub(crate) fn configure(&self, now: Instant, config: &mut SerfConfig) {
        let snapshot = Snapshot::new(now, &self.snapshot, AfterLeave::StayAway);
        config.snapshot = Some(snapshot);
        config.keyring_file = Some("keyring".into());
        config.tags_file = Some("tags".into());
        if let Some(json) = &self.keyring {
            config.gossip.envelope.keyring = Some(Keyring::from_json(json).expect("a keyring"));
        }
        if let Some(tags) = &self.tags {
            config.tags = tags.clone();
        }
    }
}
