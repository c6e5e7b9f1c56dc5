//! The membership table and the rules that update it (SWIM, section 4.2: incarnation numbers).

pub(crate) mod state;
pub(crate) mod table;
pub(crate) mod updates;
pub(crate) mod validation;
