//! Scenarios in which a single node waits for a child process or the disk: event handlers, tags files and keyring
//! files.

use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serfling::client::Client;
use serfling::model::KeyOperation;

use super::{Scenario, WAIT_TIMEOUT, connect};
use crate::common::agent::{Agent, AgentKind};
use crate::common::fifo::Fifo;

/// Returns a 16-byte encryption key that repeats `byte`, in base64.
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
        let started_at = Instant::now();
        self.client.user_event("x", b"", false).unwrap();
        let completed_at = self.fifo.wait_for_line("done", WAIT_TIMEOUT);
        vec![completed_at.expect("the handler runs") - started_at]
    }
}

/// Measures the response time of a tag update that the agent persists to its tags file.
pub(super) struct TagsFileScenario {
    client: Client,
    /// Number of updates so far. It is also the tag's value, so that every update changes the file.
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
        let tag_value = self.change_count.to_string();
        let started_at = Instant::now();
        self.client
            .update_tags(&[("change", &tag_value)], &[])
            .unwrap();
        vec![started_at.elapsed()]
    }
}

/// Measures the response time of an `install-key` request, which the agent persists to its keyring file.
pub(super) struct InstallKeyScenario {
    client: Client,
    /// Number of keys installed so far, from which the next key is derived so that it is new.
    installed_count: u8,
    _dir: tempfile::TempDir,
    _agent: Agent,
}

impl InstallKeyScenario {
    pub(super) fn new(kind: AgentKind) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let keyring_path = dir.path().join("keys");
        std::fs::write(&keyring_path, format!(r#"["{}"]"#, base64_key(0))).unwrap();
        let file_flag = format!("-keyring-file={}", keyring_path.display());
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
        let started_at = Instant::now();
        let response = self
            .client
            .keys(&KeyOperation::Install(key.clone()))
            .unwrap();
        let response_time = started_at.elapsed();
        assert!(response.error.is_none(), "{response:?}");
        vec![response_time]
    }
}
