//! The agent's half of the journal.

mod backlog;
mod claim;
mod write_ahead;

pub(in crate::agent) use self::backlog::Backlog;
pub(super) use self::claim::Claim;
pub(in crate::agent) use self::write_ahead::WriteAhead;
