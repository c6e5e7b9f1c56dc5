//! Scenarios with a single node.

use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serfling::client::Client;
use serfling::model::KeyOperation;

use super::{Scenario, WAIT_TIMEOUT, connect};
use crate::common::agent::{Agent, AgentKind};
use crate::common::fifo::Fifo;

/// Returns a 16-byte encryption key that repeats `byte`.
fn base64_key(byte: u8) -> String {
    STANDARD.encode([byte; 16])
}

/// Measures the time from publishing a user event until its handler reports completion through a named pipe.
pub(super) struct EventHandlerScenario {
    client: Client,
    fifo: Fifo,
    _agent: Agent,
}

impl EventHandlerScenario {
    pub(super) fn new(kind: AgentKind) -> Self {
        let fifo = Fifo::new();
        let agent = Agent::start(kind, &[&fifo.handler_flag("user:x", "done")]);
        Self {
            client: connect(&agent),
            fifo,
            _agent: agent,
        }
    }
}

impl Scenario for EventHandlerScenario {
    fn measure(&mut self) -> Vec<Duration> {
        let start = Instant::now();
        self.client.user_event("x", b"", false).unwrap();
        let completed_at = self.fifo.wait_for_line("done", WAIT_TIMEOUT);
        vec![completed_at.expect("the handler runs") - start]
    }
}

/// Measures the response time of a tag update that the agent persists to its tags file.
pub(super) struct TagsFileScenario {
    client: Client,
    change_count: u32,
    _dir: tempfile::TempDir,
    _agent: Agent,
}

impl TagsFileScenario {
    pub(super) fn new(kind: AgentKind) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let file_flag = format!("-tags-file={}", dir.path().join("tags").display());
        let agent = Agent::start(kind, &[&file_flag]);
        Self {
            client: connect(&agent),
            change_count: 0,
            _dir: dir,
            _agent: agent,
        }
    }
}

impl Scenario for TagsFileScenario {
    fn measure(&mut self) -> Vec<Duration> {
        self.change_count += 1;
        let value = self.change_count.to_string();
        let start = Instant::now();
        self.client.update_tags(&[("change", &value)], &[]).unwrap();
        vec![start.elapsed()]
    }
}

/// Measures the response time of an `install-key` request, which the agent persists to its keyring file.
pub(super) struct InstallKeyScenario {
    client: Client,
    installed_count: u8,
    _dir: tempfile::TempDir,
    _agent: Agent,
}

impl InstallKeyScenario {
    pub(super) fn new(kind: AgentKind) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keys");
        std::fs::write(&path, format!(r#"["{}"]"#, base64_key(0))).unwrap();
        let file_flag = format!("-keyring-file={}", path.display());
        let agent = Agent::start(kind, &[&file_flag]);
        Self {
            client: connect(&agent),
            installed_count: 0,
            _dir: dir,
            _agent: agent,
        }
    }
}

impl Scenario for InstallKeyScenario {
    fn measure(&mut self) -> Vec<Duration> {
        self.installed_count += 1;
        let key = base64_key(self.installed_count);
        let start = Instant::now();
        let response = self
            .client
            .keys(&KeyOperation::Install(key.clone()))
            .unwrap();
        let elapsed = start.elapsed();
        assert!(response.error.is_none(), "{response:?}");
        vec![elapsed]
    }
}
