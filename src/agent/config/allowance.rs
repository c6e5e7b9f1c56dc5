//! Bounds the memory that a reload spends on the content of configuration files.
//!
//! A running agent must survive any file that somebody leaves in its directory, but a failed
//! allocation aborts the process, and a cgroup kills it. The size of a file says little, because
//! white space and unknown options cost nothing once they have been skipped. Each value is
//! therefore charged an estimate of its cost before it is copied out of the file.
//!
//! The allowance follows from the limits that the system enforces, not from `memory_budget_bytes`,
//! so a configuration is refused only if it could end the agent.

use super::error::ConfigFileError;
use super::{OptionSpec, memory};
use crate::util::json::Value;

/// What the agent and the reload's thread take before any file is read, in bytes.
const AGENT_BYTES: usize = 4 * 1024 * 1024;
/// How many copies of a string exist during a reload: raw and parsed, in the new configuration and
/// in the one in effect, and in messages. Like the sizes below, this is a measured value.
const COPIES_PER_STRING: usize = 8;
/// The same for a tag, which is also encoded for the node.
const COPIES_PER_TAG: usize = 16;
/// The cost of an item in a list or a map, however short it is, in bytes.
const ITEM_BYTES_MIN: usize = 127;
/// The cost of an event handler beyond its text, in bytes. Its filters are parsed and indexed.
const HANDLER_BYTES: usize = 640;

/// The memory that remains for the files of one load.
#[derive(Debug)]
pub(super) struct MemoryAllowance {
    /// `None` if there is no limit.
    remaining_bytes: Option<usize>,
}

impl MemoryAllowance {
    /// For an agent that has not started, and so has nothing to lose.
    pub(super) const UNLIMITED: Self = Self {
        remaining_bytes: None,
    };

    pub(super) fn for_reload() -> Self {
        let (budget, _) = memory::default_budget();
        Self {
            remaining_bytes: Some(budget.bytes() - AGENT_BYTES),
        }
    }

    pub(super) fn remaining_bytes(&self) -> usize {
        self.remaining_bytes.unwrap_or(usize::MAX)
    }

    /// Charges the strings in the value of an option.
    pub(super) fn charge_strings(
        &mut self,
        option: &OptionSpec,
        value: Value<'_>,
    ) -> Result<(), ConfigFileError> {
        let copies = match option.path {
            "tags" | "role" => COPIES_PER_TAG,
            _ => COPIES_PER_STRING,
        };
        self.charge(option, || value.string_bytes() * copies)
    }

    /// Charges what the `count` items in `value` cost beyond their strings.
    pub(super) fn charge_items(
        &mut self,
        option: &OptionSpec,
        value: Value<'_>,
        count: usize,
    ) -> Result<(), ConfigFileError> {
        self.charge(option, || {
            if option.path == "event_handlers" {
                return count * HANDLER_BYTES;
            }
            (count * ITEM_BYTES_MIN).saturating_sub(value.string_bytes() * COPIES_PER_STRING)
        })
    }

    fn charge(
        &mut self,
        option: &OptionSpec,
        cost: impl FnOnce() -> usize,
    ) -> Result<(), ConfigFileError> {
        if let Some(remaining_bytes) = &mut self.remaining_bytes {
            let rest = remaining_bytes.checked_sub(cost());
            *remaining_bytes = rest.ok_or(ConfigFileError::ExceedsMemory(option.path))?;
        }
        Ok(())
    }
}
