//! An in-memory disk for a simulated node. It can fill up, respond slowly, and lose unsynced data
//! in a power failure.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::cluster::gossip::Keyring;
use crate::cluster::serf::{FileCommand, RejoinPolicy, SerfConfig, Snapshot, SnapshotCommand};
use crate::model::Tags;
use rand::RngExt;
use rand::rngs::StdRng;

/// One node's snapshot, keyring and tags files. The disk outlives the node's processes, so a
/// restart reads what the previous process wrote.
#[derive(Debug, Default, Clone)]
pub struct Disk {
    /// The contents of the snapshot file, including data that has not been synced.
    pub snapshot: Vec<u8>,
    /// Number of snapshot bytes that are guaranteed to survive a power failure.
    synced_len: usize,
    /// Number of appends to the snapshot, and of its replacements, that have succeeded.
    pub snapshot_write_count: u64,
    /// Whether the latest of those operations has failed.
    pub is_snapshot_stale: bool,
    /// The contents of the keyring file, if there is one.
    pub keyring_json: Option<String>,
    pub tags: Option<Tags>,
    /// Whether the disk is full, so that every write fails.
    pub is_full: bool,
    /// Upper bound of the random latency of a write. Zero makes writes complete immediately.
    pub latency_max: Duration,
}

impl Disk {
    /// Applies a node's file command. Fails if the disk is full.
    pub fn execute(&mut self, command: FileCommand) -> std::io::Result<()> {
        if matches!(&command, FileCommand::Snapshot(command) if *command != SnapshotCommand::Fsync)
        {
            self.is_snapshot_stale = self.is_full;
            self.snapshot_write_count += u64::from(!self.is_full);
        }
        if self.is_full {
            return Err(std::io::Error::other("no space left on device"));
        }
        match command {
            FileCommand::Snapshot(command) => self.apply_snapshot_command(command),
            FileCommand::Keyring(keyring) => self.keyring_json = Some(keyring.to_json()),
            FileCommand::Tags(tags) => self.tags = Some(tags),
        }
        Ok(())
    }

    fn apply_snapshot_command(&mut self, command: SnapshotCommand) {
        match command {
            SnapshotCommand::Append(lines) => self.snapshot.extend(lines.to_vec()),
            SnapshotCommand::Replace(lines) => {
                self.snapshot = lines.to_vec();
                self.synced_len = self.snapshot.len();
            }
            SnapshotCommand::Fsync => self.synced_len = self.snapshot.len(),
        }
    }

    /// Simulates a torn write after a power failure: unsynced data is truncated and may be replaced
    /// by zeros.
    pub fn tear_snapshot(&mut self, rng: &mut StdRng) {
        let kept_len = rng.random_range(self.synced_len..=self.snapshot.len());
        let lost_len = self.snapshot.len() - kept_len;
        self.snapshot.truncate(kept_len);
        if rng.random::<bool>() {
            self.snapshot.resize(kept_len + lost_len, 0);
        }
        self.synced_len = self.snapshot.len();
    }

    /// Returns the addresses of all nodes in the snapshot except `local_name`.
    #[allow(
        clippy::disallowed_methods,
        reason = "the addresses do not depend on the time"
    )]
    pub fn peer_addrs(&self, local_name: &str) -> Vec<SocketAddr> {
        let snapshot = Snapshot::new(Instant::now(), &self.snapshot, RejoinPolicy::DoNotRejoin);
        let recovered = snapshot.state();
        let members = recovered.members();
        members
            .filter(|member| *member.info.name != *local_name)
            .map(|member| member.addr())
            .collect()
    }

    /// Heap memory held by the snapshot, which the soak test excludes from the nodes' memory use.
    pub fn snapshot_memory_bytes(&self) -> usize {
        self.snapshot.capacity()
    }

    /// Simulates replacing the disk: all files are lost except the keyring, which an operator would
    /// restore.
    pub fn wipe(&mut self) {
        let keyring_json = self.keyring_json.take();
        *self = Self {
            keyring_json,
            ..Self::default()
        };
    }

    /// Simulates a disk that was created from an image of another node: like [`wipe`](Self::wipe),
    /// but with that node's snapshot.
    pub fn restore_image(&mut self, image: &Self) {
        self.wipe();
        self.apply_snapshot_command(SnapshotCommand::Replace(image.snapshot.clone().into()));
    }

    /// Loads the snapshot, keyring and tags into `config`, as the agent does at startup.
    pub fn load_into_config(&self, now: Instant, config: &mut SerfConfig) {
        self.load_with_policy(now, config, RejoinPolicy::DoNotRejoin);
    }

    /// Like `load_into_config`, for a node that may rejoin after it has left.
    pub fn load_with_policy(&self, now: Instant, config: &mut SerfConfig, policy: RejoinPolicy) {
        config.snapshot = Some(Snapshot::new(now, &self.snapshot, policy));
        config.keyring_file = Some("keyring".into());
        config.tags_file = Some("tags".into());
        if let Some(json) = &self.keyring_json {
            config.gossip.envelope.keyring =
                Some(Keyring::from_json(json).expect("the keyring file is valid"));
        }
        if let Some(tags) = &self.tags {
            config.tags = tags.clone();
        }
    }
}
