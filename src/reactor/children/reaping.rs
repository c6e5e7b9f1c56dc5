//! Collects the exit statuses of child processes, and as PID 1 those of orphans too.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use mio::Registry;
use rustix::process::WaitOptions;

use super::ChildProcesses;
use super::entry::{LeaderlessGroup, ProcessState};
use super::spec::ChildError;

impl ChildProcesses {
    /// Reaps exited children. Call this on `SIGCHLD`.
    pub(crate) fn reap(&mut self, registry: &Registry) {
        let exits = if self.adopts_orphans {
            self.reap_all_processes()
        } else {
            self.reap_known_children()
        };
        self.pipe_drainers
            .retain_mut(|drainer| matches!(drainer.try_wait(), Ok(None)));
        for (slot, result) in exits {
            if let Some(child) = self.children.get_mut(slot)
                && let Some(pid) = child.running_pid()
            {
                let error = result.clone().err();
                child.process = ProcessState::Exited {
                    group: LeaderlessGroup(Some(pid)),
                    unreported_result: Some(result),
                };
                child.stdin = None;
                child.pending_stdin = Vec::new();
                if let Some(error) = error {
                    child.handle_failure(&error);
                }
                self.report_exit_if_complete(registry, slot);
            }
        }
    }

    /// Reaps the children that have exited, without blocking. Returns the slot and result of each.
    fn reap_known_children(&mut self) -> Vec<(usize, Result<(), ChildError>)> {
        let mut exits = Vec::new();
        for (slot, child) in &mut self.children {
            let ProcessState::Running(process) = &mut child.process else {
                continue;
            };
            match process.try_wait() {
                Ok(None) => {}
                Ok(Some(status)) => exits.push((slot, classify_exit_status(status))),
                Err(error) => exits.push((slot, Err(ChildError::Wait(error.to_string())))),
            }
        }
        exits
    }

    /// Reaps all exited processes, including orphans, without blocking. Returns the slot and result
    /// of each that is a known child.
    fn reap_all_processes(&mut self) -> Vec<(usize, Result<(), ChildError>)> {
        while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
            let status = ExitStatus::from_raw(status.as_raw());
            self.unclaimed_exits.push((pid, status));
        }
        let mut exits = Vec::new();
        for (pid, status) in std::mem::take(&mut self.unclaimed_exits) {
            let mut children = self.children.iter();
            match children.find(|(_, child)| child.running_pid() == Some(pid)) {
                Some((slot, _)) => exits.push((slot, classify_exit_status(status))),
                None => self.unclaimed_exits.push((pid, status)),
            }
        }
        // With no spawn in progress, the unclaimed exits can only belong to processes that are not
        // tracked here.
        if !self.spawner.has_outstanding_jobs() {
            self.unclaimed_exits = Vec::new();
        }
        exits
    }
}

/// Converts an exit status to a result whose error uses Serf's wording.
fn classify_exit_status(status: ExitStatus) -> Result<(), ChildError> {
    if status.success() {
        return Ok(());
    }
    Err(match status.signal() {
        Some(signal) => ChildError::Signal(signal),
        // `wait` reports only the low eight bits of an exit status.
        None => ChildError::NonZeroExit(status.code().map_or(u8::MAX, |code| code as u8)),
    })
}
