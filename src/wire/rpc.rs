//! Requests, responses and records of the RPC protocol, used by the server and the client.
//!
//! Fields are in wire order, which is alphabetical. Decoding borrows from the frame, accepts keys in any order, skips
//! unknown ones and reads nil as zero. See [`Text`] and [`Bytes`] for the other encodings that are accepted.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::model::{self, MemberStatus, VersionRange};
use crate::util::lossless;
use crate::util::msgpack::value::or_zero;
pub use crate::util::msgpack::value::{Bytes, Payload, Text};

/// Values by text.
pub type Pairs<'a, V = Text<'a>> = BTreeMap<Text<'a>, V>;

/// The only version of the protocol.
pub const PROTOCOL_VERSION: i32 = 1;

macro_rules! commands {
    ($($(#[$doc:meta])* $variant:ident = $name:literal, $request:literal, $response:literal;)*) => {
        /// A command of the protocol.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum Command { $($(#[$doc])* $variant,)* }

        impl Command {
            /// Every command.
            pub const ALL: &'static [Self] = &[$(Self::$variant,)*];

            /// The command's name on the wire.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// The command with this name.
            pub fn from_name(name: &str) -> Option<Self> {
                match name { $($name => Some(Self::$variant),)* _ => None }
            }

            /// Whether a request has a body after its header.
            #[must_use]
            pub const fn request_has_body(self) -> bool {
                match self { $(Self::$variant => $request,)* }
            }

            /// Whether a response has a body after its header.
            #[must_use]
            pub const fn response_has_body(self) -> bool {
                match self { $(Self::$variant => $response,)* }
            }
        }
    };
}

// Each with its name, whether a request has a body, and whether a response has one.
commands! {
    /// Negotiates the protocol version. Must be the first request.
    Handshake = "handshake", true, false;
    /// Authenticates with the auth key.
    Auth = "auth", true, false;
    /// Broadcasts a user event.
    Event = "event", true, false;
    /// Changes a failed member's status to left.
    ForceLeave = "force-leave", true, false;
    /// Joins a cluster through the given addresses.
    Join = "join", true, true;
    /// Lists all members.
    Members = "members", false, true;
    /// Lists the members that match.
    MembersFiltered = "members-filtered", true, true;
    /// Subscribes to events.
    Stream = "stream", true, false;
    /// Ends a stream or monitor.
    Stop = "stop", true, false;
    /// Subscribes to log lines.
    Monitor = "monitor", true, false;
    /// Makes the node leave the cluster, and the agent exit.
    Leave = "leave", false, false;
    /// Installs an encryption key on all nodes.
    InstallKey = "install-key", true, true;
    /// Changes the primary encryption key on all nodes.
    UseKey = "use-key", true, true;
    /// Removes an encryption key from all nodes.
    RemoveKey = "remove-key", true, true;
    /// Lists the encryption keys of all nodes.
    ListKeys = "list-keys", false, true;
    /// Changes this node's tags.
    Tags = "tags", true, false;
    /// Sends a query to the cluster.
    Query = "query", true, false;
    /// Answers a query.
    Respond = "respond", true, false;
    /// Returns counters of the agent.
    Stats = "stats", false, true;
    /// Returns the network coordinate of a node.
    GetCoordinate = "get-coordinate", true, true;
}

/// Declares messages: maps with the fields' names in PascalCase as keys. A field that is missing or nil is zero.
macro_rules! messages {
    ($(
        $(#[$message:meta])*
        $name:ident $(<$lifetime:lifetime>)? { $(
            $(#[$attribute:meta])*
            $field:ident: $type:ty,
        )* }
    )*) => { $(
        $(#[$message])*
        #[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        pub struct $name $(<$lifetime>)? { $(
            $(#[$attribute])*
            #[serde(deserialize_with = "or_zero")]
            pub $field: $type,
        )* }
    )* };
}

impl<'a> RequestHeader<'a> {
    /// Reads a header in the form in which nearly all clients send it, with a tenth of the instructions. Also returns its
    /// length. `None` for all other forms.
    pub(crate) fn read_usual(bytes: &'a [u8]) -> Option<(Self, usize)> {
        let (&marker, rest) = bytes.strip_prefix(b"\x82\xa7Command")?.split_first()?;
        let length = (0xa0..=0xbf).contains(&marker).then_some(marker & 0x1f)?;
        let (command, rest) = rest.split_at_checked(length.into())?;
        let mut rest = rest.strip_prefix(b"\xa3Seq")?;
        let seq = rmp::decode::read_int(&mut rest).ok()?;
        let command = Text(lossless::from_bytes(command));
        Some((Self { command, seq }, bytes.len() - rest.len()))
    }
}

/// Appends a request.
pub fn push_request(
    out: &mut Vec<u8>,
    command: Command,
    seq: u64,
    body: Option<&(impl Serialize + ?Sized)>,
) {
    let command = Text::new(command.name());
    push(out, &RequestHeader { command, seq });
    if let Some(body) = body {
        push(out, body);
    }
}

/// Appends a part of a message.
pub(crate) fn push(out: &mut Vec<u8>, part: &(impl Serialize + ?Sized)) {
    // The types here have named fields and known lengths, so encoding them into memory can't fail.
    let encoded = crate::util::msgpack::write(out, part);
    debug_assert!(encoded.is_ok(), "{encoded:?}");
}

messages! {
    /// The header of each request.
    RequestHeader<'a> {
        /// Name of the command.
        #[serde(borrow)]
        command: Text<'a>,
        /// Chosen by the client, and repeated in the response and in all records of a subscription.
        seq: u64,
    }

    /// Body of [`Command::Handshake`].
    HandshakeRequest {
        /// Whether the client understands what Serf's agents do not send: query outcomes, and more about keys. They ignore
        /// this field.
        extended: bool,
        /// [`PROTOCOL_VERSION`].
        version: i32,
    }

    /// Body of [`Command::Event`].
    EventRequest<'a> {
        /// Whether newer events with this name may replace it.
        coalesce: bool,
        /// Name of the event.
        #[serde(borrow)]
        name: Text<'a>,
        /// Payload of the event.
        payload: Payload<'a>,
    }

    /// Body of [`Command::ForceLeave`].
    ForceLeaveRequest<'a> {
        /// Name of the node.
        #[serde(borrow)]
        node: Text<'a>,
        /// Whether to remove the member from the member list as well.
        prune: bool,
    }

    /// Body of [`Command::Join`].
    JoinRequest<'a> {
        /// Addresses of nodes in the cluster.
        #[serde(borrow)]
        existing: Vec<Text<'a>>,
        /// Whether to emit user events from before the join.
        replay: bool,
    }

    /// Body of [`Command::MembersFiltered`]. Empty expressions match everything.
    MembersFilteredRequest<'a> {
        /// Regular expression for the name.
        #[serde(borrow)]
        name: Text<'a>,
        /// Regular expression for the status.
        status: Text<'a>,
        /// Regular expressions for tags.
        tags: Pairs<'a>,
    }

    /// Body of [`Command::Stream`].
    StreamRequest<'a> {
        /// Event filters, separated by commas; empty for all events.
        #[serde(borrow)]
        r#type: Text<'a>,
    }

    /// Body of [`Command::Stop`].
    StopRequest {
        /// Seq of the stream or monitor to end.
        stop: u64,
    }

    /// Body of [`Command::Monitor`].
    MonitorRequest<'a> {
        /// The lowest log level to send.
        #[serde(borrow)]
        log_level: Text<'a>,
    }

    /// Body of [`Command::Tags`]. A tag that is both set and deleted is set.
    TagsRequest<'a> {
        /// Tags to remove.
        #[serde(borrow)]
        delete_tags: Vec<Text<'a>>,
        /// Tags to set.
        tags: Pairs<'a>,
    }

    /// Body of [`Command::Query`].
    QueryRequest<'a> {
        /// Names of the nodes that are to answer; empty for all.
        #[serde(borrow)]
        filter_nodes: Vec<Text<'a>>,
        /// Regular expressions for the tags of the nodes that are to answer.
        filter_tags: Pairs<'a>,
        /// Name of the query.
        name: Text<'a>,
        /// Whether to report an outcome for every targeted node. Only extended clients may set it.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        outcomes: bool,
        /// Payload of the query.
        payload: Payload<'a>,
        /// Number of other nodes that relay each answer.
        relay_factor: u8,
        /// Whether nodes are to acknowledge the query.
        request_ack: bool,
        /// Timeout in nanoseconds; 0 for the cluster's default.
        timeout: i64,
    }

    /// Body of [`Command::Respond`].
    RespondRequest<'a> {
        /// ID from the [`QueryEventRecord`].
        #[serde(rename = "ID")]
        id: u64,
        /// The answer.
        #[serde(borrow)]
        payload: Payload<'a>,
    }

    /// Body of [`Command::GetCoordinate`].
    CoordinateRequest<'a> {
        /// Name of the node.
        #[serde(borrow)]
        node: Text<'a>,
    }

    /// The header of each response and record.
    ResponseHeader<'a> {
        /// The error text; empty on success.
        #[serde(borrow)]
        error: Text<'a>,
        /// Seq of the request.
        seq: u64,
    }

    /// Body of the response to [`Command::Join`].
    JoinResponse {
        /// Number of nodes that answered.
        num: i32,
    }

    /// Body of the response to the key commands.
    KeyResponse<'a> {
        /// Number of nodes that have each key; nil unless keys were listed.
        #[serde(borrow)]
        keys: Option<Pairs<'a, u64>>,
        /// Messages of nodes, by name.
        messages: Pairs<'a>,
        /// Number of nodes that reported an error.
        num_err: u64,
        /// Number of nodes in the cluster.
        num_nodes: u64,
        /// Number of nodes that answered.
        num_resp: u64,
        /// For extended clients.
        #[serde(skip_serializing_if = "Option::is_none")]
        rings: Option<KeyringsInfo<'a>>,
    }

    /// Keyring details, sent to extended clients.
    KeyringsInfo<'a> {
        /// Number of nodes that encrypt with each key.
        #[serde(borrow)]
        primary: Pairs<'a, u64>,
        /// Number of nodes that save their keyring to a file.
        persisted: u64,
        /// Names of nodes that do not.
        not_persisted: Vec<Text<'a>>,
    }

    /// Body of the response to [`Command::GetCoordinate`].
    CoordinateResponse<'a> {
        /// The coordinate; zeros if the node has none.
        coord: Cow<'a, model::Coordinate>,
        /// Whether the node has a coordinate.
        ok: bool,
    }

    /// Record of a stream: a user event.
    UserEventRecord<'a> {
        /// Whether newer events with this name may replace it.
        coalesce: bool,
        /// `user`.
        #[serde(borrow)]
        event: Text<'a>,
        /// Lamport time of the event.
        #[serde(rename = "LTime")]
        ltime: u64,
        /// Name of the event.
        name: Text<'a>,
        /// Payload of the event.
        payload: Bytes<'a>,
    }

    /// Record of a stream, for extended clients only: events are missing.
    MissingEventsRecord<'a> {
        /// Number of events. For `events-lost` it is an upper bound.
        count: u64,
        /// `events-lost` if the agent never got the events, `events-dropped` if this client read too slowly.
        #[serde(borrow)]
        event: Text<'a>,
        /// For `events-lost`, the node that sent the events, if it is known.
        sender: Text<'a>,
    }

    /// Record of a stream: a query that the client can answer.
    QueryEventRecord<'a> {
        /// `query`.
        #[serde(borrow)]
        event: Text<'a>,
        /// Identifies the query in [`Command::Respond`]. Valid for this client only.
        #[serde(rename = "ID")]
        id: u64,
        /// Lamport time of the query.
        #[serde(rename = "LTime")]
        ltime: u64,
        /// Name of the query.
        name: Text<'a>,
        /// Payload of the query.
        payload: Bytes<'a>,
    }

    /// Record of a monitor: one line of the log.
    LogRecord<'a> {
        /// The line, without a line break.
        #[serde(borrow)]
        log: Text<'a>,
    }

    /// Record of a query: an acknowledgement, an answer, or its end.
    QueryRecord<'a> {
        /// Name of the node; empty at the end of the query.
        #[serde(borrow)]
        from: Text<'a>,
        /// The details of an `outcome` record.
        #[serde(skip_serializing_if = "Option::is_none")]
        outcome: Option<OutcomeInfo<'a>>,
        /// The response, or in an `outcome` record the end of the handler's output.
        payload: Bytes<'a>,
        /// The node names of a `targets` record.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        targets: Vec<Text<'a>>,
        /// `ack`, `response` or `done`; for extended clients also `targets` and `outcome`.
        r#type: Text<'a>,
    }

    /// A [`model::QueryOutcome`] without its output.
    OutcomeInfo<'a> {
        /// The exit status of the handler, or nil.
        exit_code: Option<u8>,
        /// A human-readable explanation.
        #[serde(borrow)]
        reason: Text<'a>,
        /// A [`model::OutcomeStatus`] as text.
        status: Text<'a>,
        /// Whether the beginning of the output is missing.
        truncated: bool,
    }
}

// Without `Debug`, as they contain keys.

/// Body of [`Command::Auth`].
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct AuthRequest<'a> {
    /// The key.
    #[serde(borrow)]
    pub auth_key: Bytes<'a>,
}

/// Body of [`Command::InstallKey`], [`Command::UseKey`] and [`Command::RemoveKey`].
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct KeyRequest<'a> {
    /// The key in base64.
    #[serde(borrow)]
    pub key: Text<'a>,
}

/// Body of the response to [`Command::Members`] and [`Command::MembersFiltered`].
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct MembersResponse<'a> {
    /// The members.
    #[serde(borrow, deserialize_with = "or_zero")]
    pub members: Vec<Member<'a>>,
}

/// A member in responses and records, for reading. [`push_member`](super::encode::push_member) writes it. No field may be
/// missing: then a decoded member is not much larger than its bytes, whatever a hostile agent sends.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Member<'a> {
    /// 4 or 16 bytes.
    #[serde(borrow)]
    pub addr: Bytes<'a>,
    /// Serf protocol in use.
    pub delegate_cur: u8,
    /// Highest Serf protocol.
    pub delegate_max: u8,
    /// Lowest Serf protocol.
    pub delegate_min: u8,
    /// Name of the member.
    pub name: Text<'a>,
    /// Gossip port.
    pub port: u16,
    /// memberlist protocol in use.
    pub protocol_cur: u8,
    /// Highest memberlist protocol.
    pub protocol_max: u8,
    /// Lowest memberlist protocol.
    pub protocol_min: u8,
    /// A [`MemberStatus`] as text.
    pub status: Text<'a>,
    /// Tags of the member.
    #[serde(deserialize_with = "or_zero")]
    pub tags: Pairs<'a>,
}

impl Member<'_> {
    /// Converts to a member; `None` if the address is invalid. An unknown status becomes [`MemberStatus::None`].
    #[must_use]
    pub fn into_member(self) -> Option<model::Member> {
        let addr = match self.addr.0.len() {
            4 => IpAddr::from(<[u8; 4]>::try_from(self.addr.0).ok()?),
            // IPv4 addresses may come in IPv6 form; Go prints them as IPv4.
            _ => IpAddr::from(<[u8; 16]>::try_from(self.addr.0).ok()?).to_canonical(),
        };
        let tags = self.tags.into_iter();
        let protocol = VersionRange {
            min: self.protocol_min,
            max: self.protocol_max,
            cur: self.protocol_cur,
        };
        let delegate = VersionRange {
            min: self.delegate_min,
            max: self.delegate_max,
            cur: self.delegate_cur,
        };
        let mut member = model::Member::alive(&*self.name, addr, self.port)
            .with_tags(tags.map(|(key, value)| (key.0, value.0)).collect())
            .with_versions(protocol, delegate);
        member.status = MemberStatus::ALL
            .into_iter()
            .find(|status| status.as_str() == &*self.status)
            .unwrap_or(MemberStatus::None);
        Some(member)
    }
}

impl<'a> From<Option<&'a model::Coordinate>> for CoordinateResponse<'a> {
    fn from(known: Option<&'a model::Coordinate>) -> Self {
        let none = model::Coordinate {
            adjustment: 0.0,
            error: 0.0,
            height: 0.0,
            vec: Vec::new(),
        };
        Self {
            ok: known.is_some(),
            coord: known.map_or(Cow::Owned(none), Cow::Borrowed),
        }
    }
}

/// Body of the response to [`Command::Stats`]: values by section and key.
pub type StatsResponse<'a> = Pairs<'a, Pairs<'a>>;

/// Record of a stream: a member event.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct MemberEventRecord<'a> {
    /// Type of the event, such as `member-join`.
    #[serde(borrow)]
    pub event: Text<'a>,
    /// The members that it applies to.
    #[serde(deserialize_with = "or_zero")]
    pub members: Vec<Member<'a>>,
}

#[cfg(test)]
mod tests;
