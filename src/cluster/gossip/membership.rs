//! Membership: one record per member, and the rules that change it.
//!
//! | module | responsibility |
//! |---|---|
//! | [`record`] | what this node knows about one member, and the status that follows from it |
//! | [`transition`] | the pure function that computes a member's next state |
//! | [`table`] | stores the records, limits their number, and derives member events from their changes |
//! | [`list`] | the table as clients see it |
//! | [`state`] | decodes updates into inputs of the transition function, and refutes updates about the local node |
//! | [`updates`] | passes each change on to the other components |
//! | [`validation`] | challenges a member before an update about it is believed |

pub(crate) mod list;
pub(crate) mod record;
pub(crate) mod state;
pub(crate) mod table;
pub(crate) mod transition;
pub(crate) mod updates;
pub(crate) mod validation;
