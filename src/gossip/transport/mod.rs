//! TCP streams to other nodes, and the user messages that are sent over them.

mod crypto_tasks;
mod deadline;
pub(crate) mod reliable;
mod requests;
pub(crate) mod streams;
