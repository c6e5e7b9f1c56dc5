//! The types that an embedded `Node` and an RPC `Client` share: calls, receivers, requests,
//! queries, events and errors.
//!
//! Application code that takes these types runs on either *backend*. The types implement what must
//! not differ, such as blocking, the wording of errors, and the rule of one answer per request. A
//! backend supplies the rest as a boxed future, stream or closure, so this layer knows neither the
//! protocol cores nor the RPC protocol.

mod call;
mod cancellation;
#[cfg(feature = "client")]
mod client_error;
mod error;
mod events;
mod incoming;
mod keys;
mod members;
mod query;
mod receiver;
mod request;
mod serve;

pub use call::Call;
pub(crate) use call::{block_on, park_until_ready};
pub(crate) use cancellation::Cancellation;
#[cfg(feature = "client")]
pub use client_error::ClientError;
pub use error::{Error, Result};
pub(crate) use error::{check_join_addresses, check_removable};
pub(crate) use events::LossCause;
pub use events::{Event, Events, Lost};
pub(crate) use incoming::{Answer, ReplyPath};
pub use incoming::{Query, Request};
pub use keys::InstalledKey;
pub(crate) use keys::key_change_error;
pub use members::{MemberChange, MemberWatch, Members};
pub use query::{QueryBuilder, QueryReply, Response, Responses};
pub(crate) use receiver::{BoxStream, impl_receiver};
pub use receiver::{Next, TryNextError};
pub use request::{RequestBuilder, RequestError};
pub(crate) use serve::{RequestSource, UNREAD_REASON};
pub use serve::{Requests, ServeBuilder};
