//! TCP streams to other nodes, and the user messages that are sent over them.

mod crypto_tasks;
mod deadline;
mod delegate_requests;
pub(crate) mod reliable;
pub(crate) mod streams;
