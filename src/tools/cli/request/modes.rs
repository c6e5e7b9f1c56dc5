//! The flags that act on a request that is already running: [`-status`](status), [`-stop`](stop)
//! and [`-cancel`](cancel).

pub(super) mod cancel;
pub(super) mod status;
pub(super) mod stop;
