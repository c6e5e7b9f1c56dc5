//! What `request` prints while it runs, and when it ends.
//!
//! [`printer`] prints the rows and the summary, and [`retry`] formats the advice on a retry or a
//! rollback. [`waiting`] shows which nodes the command is waiting for. [`follow`] polls the members
//! for the output of their running handlers, and prints that output.

pub(super) mod follow;
pub(super) mod printer;
pub(super) mod retry;
pub(super) mod waiting;
