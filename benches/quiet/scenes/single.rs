//! Scenarios with a single node.

use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serfling::client::Client;
use serfling::model::KeyOperation;

use super::{PATIENCE, Scene, connect};
use crate::common::agent::{Agent, Kind};
use crate::common::fifo::Fifo;

/// A key of 16 equal bytes.
fn key(number: u8) -> String {
    STANDARD.encode([number; 16])
}

/// An event handler that reports its completion through a pipe.
pub(super) struct EventHandler {
    client: Client,
    fifo: Fifo,
    _agent: Agent,
}

impl EventHandler {
    pub(super) fn new(kind: Kind) -> Self {
        let fifo = Fifo::new();
        let agent = Agent::start(kind, &[&fifo.handler("user:x", "done")]);
        Self {
            client: connect(&agent),
            fifo,
            _agent: agent,
        }
    }
}

impl Scene for EventHandler {
    fn measure(&mut self) -> Vec<Duration> {
        let begin = Instant::now();
        self.client.user_event("x", b"", false).unwrap();
        let end = self.fifo.wait("done", PATIENCE);
        vec![end.expect("the handler runs") - begin]
    }
}

/// Tags with a tags file.
pub(super) struct TagsFile {
    client: Client,
    changes: u32,
    _folder: tempfile::TempDir,
    _agent: Agent,
}

impl TagsFile {
    pub(super) fn new(kind: Kind) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let file = format!("-tags-file={}", folder.path().join("tags").display());
        let agent = Agent::start(kind, &[&file]);
        Self {
            client: connect(&agent),
            changes: 0,
            _folder: folder,
            _agent: agent,
        }
    }
}

impl Scene for TagsFile {
    fn measure(&mut self) -> Vec<Duration> {
        self.changes += 1;
        let value = self.changes.to_string();
        let begin = Instant::now();
        self.client.update_tags(&[("change", &value)], &[]).unwrap();
        vec![begin.elapsed()]
    }
}

/// Encryption keys with a keyring file.
pub(super) struct InstallKey {
    client: Client,
    installed: u8,
    _folder: tempfile::TempDir,
    _agent: Agent,
}

impl InstallKey {
    pub(super) fn new(kind: Kind) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("keys");
        std::fs::write(&path, format!(r#"["{}"]"#, key(0))).unwrap();
        let file = format!("-keyring-file={}", path.display());
        let agent = Agent::start(kind, &[&file]);
        Self {
            client: connect(&agent),
            installed: 0,
            _folder: folder,
            _agent: agent,
        }
    }
}

impl Scene for InstallKey {
    fn measure(&mut self) -> Vec<Duration> {
        self.installed += 1;
        let key = key(self.installed);
        let begin = Instant::now();
        let (report, error) = self
            .client
            .keys(&KeyOperation::Install(key.clone()))
            .unwrap();
        let took = begin.elapsed();
        assert!(error.is_none(), "{error:?}: {report:?}");
        vec![took]
    }
}
