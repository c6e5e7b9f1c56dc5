//! What `request` prints while it runs, and when it ends. Nothing here decides what is sent.
//!
//! [`printer`] prints the rows and the summary, and [`retry`] the commands that finish or undo a
//! failed run. [`waiting`] shows whom the command waits for, and [`follow`] shows the output of
//! running handlers.

pub(super) mod follow;
pub(super) mod printer;
pub(super) mod retry;
pub(super) mod waiting;
