//! Data types shared by all modules: members, events, queries, operations and the network
//! interface.
//!
//! These types are plain data, and their behavior depends on neither the clock nor I/O. Two groups
//! of crate-internal helpers also live here, because several layers need them: the checks for
//! configuration structs, which report an `InvalidField`, and the responses to clients that connect
//! to the wrong port.

pub(crate) mod agent_error;
#[cfg(feature = "node")]
mod cidr;
mod cluster_error;
mod event;
mod event_filter;
#[cfg(feature = "node")]
mod join_target;
mod member;
mod memory;
mod network;
mod operation;
mod problem;
#[cfg(feature = "node")]
mod problem_report;
mod query;
mod query_outcome;
#[cfg(feature = "node")]
mod release;
#[cfg(feature = "node")]
mod request_status;
mod reserved;
mod stats;
#[cfg(feature = "node")]
mod tag_doubts;
mod tags;
mod task;
#[cfg(feature = "node")]
mod validation;
#[cfg(feature = "node")]
mod wrong_port;

pub use agent_error::AgentErrorKind;
#[cfg(feature = "node")]
pub use cidr::Cidr;
pub use cluster_error::ClusterError;
pub use event::{ClusterEvent, MemberEvent, MemberEventKind, UserEvent};
pub use event_filter::EventFilter;
#[cfg(feature = "cli")]
pub(crate) use join_target::COMMAND_PREFIX;
#[cfg(feature = "node")]
pub use join_target::{AddressSource, JoinTarget, SeedCommand};
pub use member::{
    Coordinate, Member, MemberStatus, NodeInfo, NodeName, StatusChange, VersionRange,
};
pub use memory::MemoryBudget;
#[cfg(feature = "node")]
pub(crate) use memory::SocketBufferSizes;
pub(crate) use network::SendReport;
pub use network::{
    EventNumbers, JoinAddress, NetworkCommand, NetworkEvent, ResolveError, SocketError, StreamId,
    TrafficClass,
};
pub use operation::{
    JoinFailures, KeyOperation, KeyReport, Operation, OperationId, OperationOutcome,
};
#[cfg(feature = "cli")]
pub(crate) use problem::PROBLEM_HINT_SEPARATOR;
#[cfg(feature = "node")]
pub(crate) use problem::PROBLEM_RETENTION;
pub use problem::{Problem, ProblemKind};
#[cfg(feature = "node")]
pub(crate) use problem_report::ProblemReport;
pub use query::{CancelStep, QueryEvent, QueryId, QueryKind, QueryParams, RequestEvent, Ticket};
#[cfg(feature = "internal")]
pub use query_outcome::ok_outcome;
pub use query_outcome::{OutcomeStatus, QueryOutcome, Ran};
#[cfg(feature = "node")]
pub(crate) use release::Release;
#[cfg(feature = "cli")]
pub(crate) use request_status::HandlerState;
#[cfg(feature = "node")]
pub(crate) use request_status::{HandledRequest, RequestStatus, ResponderLoad};
pub(crate) use reserved::ReservedName;
pub(crate) use stats::LISTED_MEMBERS_MAX;
#[cfg(feature = "node")]
pub(crate) use stats::SerfStats;
pub use stats::{DurationHistogram, GossipStats, HandlerStats, RpcStats, StatValue, StatVisitor};
#[cfg(feature = "node")]
pub(crate) use stats::{StatKind, StatSpec};
#[cfg(feature = "internal")]
pub use tags::round_trip_tags;
pub use tags::{TagChange, Tags};
pub use task::{ComputeOutput, ComputeTask};
#[cfg(feature = "node")]
pub(crate) use validation::check_auth_token;
#[cfg(feature = "node")]
pub use validation::{InvalidField, InvalidValue};
#[cfg(feature = "node")]
pub(crate) use validation::{
    check_advertise_addr, check_duration_or_zero, check_duration_within, check_in_range,
    check_node_name,
};
#[cfg(feature = "node")]
pub(crate) use validation::{check_capacity, check_nonzero_duration};
#[cfg(feature = "node")]
pub(crate) use wrong_port::{
    HTTP_WRONG_PORT_RESPONSE, is_gossip_packet, is_gossip_stream, is_http_request,
    rpc_wrong_port_response,
};
