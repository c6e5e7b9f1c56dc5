//! What a member reports about the requests of one name, in response to
//! [`ReservedName::Status`](super::ReservedName::Status).
//!
//! A request without a payload asks for a summary, which has the last line of the handlers' output.
//! With an offset as its payload, it asks for the output from there on, as much as fits into one
//! response. The reader thus sets the pace, and the member keeps no state for it.
//!
//! The response is a MessagePack map whose fields are all optional, so that versions can add some.
//! Clocks are not synchronized, so times are ages in milliseconds.

use serde::{Deserialize, Serialize};

/// A member's report about the requests of one name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct RequestStatus {
    /// Identifies the node's run, within which tickets are unique.
    pub(crate) run: u64,
    pub(crate) uptime: u64,
    /// The ticket of the latest request of any name that the node has accepted.
    pub(crate) last_ticket: u64,
    /// The request whose event handlers are running, or else the last that has started one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) request: Option<HandledRequest>,
    /// Set if responders serve the name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) responders: Option<ResponderLoad>,
}

/// How far the event handlers of a request are.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum HandlerState {
    Running,
    /// Running, although the request has timed out.
    Overdue,
    /// Running, although the agent has terminated the handler.
    Canceled,
    Ok,
    Failed,
    /// A state of a later version.
    #[default]
    #[serde(other)]
    Unknown,
}

impl HandlerState {
    #[cfg(feature = "cli")]
    pub(crate) const fn is_running(self) -> bool {
        matches!(self, Self::Running | Self::Overdue | Self::Canceled)
    }
}

/// A request for which an event handler has started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct HandledRequest {
    pub(crate) ticket: u64,
    pub(crate) sender: String,
    pub(crate) state: HandlerState,
    /// Why a handler has failed.
    pub(crate) reason: String,
    /// The time since the first handler started.
    pub(crate) age: u64,
    /// How long the handlers have run.
    pub(crate) took: u64,
    /// Whether the payload and the output are left out, because the asker may not see them.
    pub(crate) withheld: bool,
    /// Up to [`PAYLOAD_BYTES_MAX`](Self::PAYLOAD_BYTES_MAX) at the start of the payload.
    #[serde(with = "binary")]
    pub(crate) payload: Vec<u8>,
    pub(crate) payload_len: usize,
    /// The position of `output`. It exceeds the requested offset if the output there is discarded.
    pub(crate) offset: u64,
    #[serde(with = "binary")]
    pub(crate) output: Vec<u8>,
    /// The size of all output so far.
    pub(crate) output_len: u64,
}

impl HandledRequest {
    #[cfg(feature = "cli")]
    pub(crate) const PAYLOAD_BYTES_MAX: usize = 64;

    /// Leaves out the payload and the output, and their sizes.
    #[cfg(feature = "cli")]
    pub(crate) fn withhold(self) -> Self {
        Self {
            ticket: self.ticket,
            sender: self.sender,
            state: self.state,
            reason: self.reason,
            age: self.age,
            took: self.took,
            withheld: true,
            ..Self::default()
        }
    }
}

/// The requests that a member's responders hold.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ResponderLoad {
    pub(crate) held: usize,
    /// The oldest ticket among those that an operator has sent, and not canceled. The calls of
    /// applications are left out.
    pub(crate) operator_ticket: Option<u64>,
    /// How many of them an operator has sent, and then canceled.
    pub(crate) canceled: usize,
}

impl RequestStatus {
    #[cfg(feature = "cli")]
    pub(crate) fn encode_offset(offset: u64) -> Vec<u8> {
        offset.to_string().into_bytes()
    }

    #[cfg(feature = "cli")]
    pub(crate) fn decode_offset(payload: &[u8]) -> Option<u64> {
        str::from_utf8(payload).ok()?.parse().ok()
    }

    /// Encodes the status without the end of the output that would exceed `bytes_max`.
    pub(crate) fn encode(mut self, bytes_max: usize) -> Vec<u8> {
        let excess_len = self.to_msgpack().len().saturating_sub(bytes_max);
        if let Some(HandledRequest { output, .. }) = &mut self.request {
            output.truncate(output.len().saturating_sub(excess_len));
        }
        self.to_msgpack()
    }

    fn to_msgpack(&self) -> Vec<u8> {
        // Serializing plain data into a vector cannot fail.
        rmp_serde::to_vec_named(self).unwrap_or_default()
    }

    #[cfg(feature = "cli")]
    pub(crate) fn decode(response: &[u8]) -> Option<Self> {
        // The end of a truncated response could pass for an array of defaults.
        rmp::decode::read_map_len(&mut &*response).ok()?;
        crate::util::msgpack::decode(response).ok()
    }
}

/// Encodes bytes as MessagePack's `bin`, instead of as an array.
mod binary {
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(bytes)
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(input: D) -> Result<Vec<u8>, D::Error> {
        <&[u8]>::deserialize(input).map(<[u8]>::to_vec)
    }
}

#[cfg(all(test, feature = "cli"))]
mod tests {
    use super::*;

    fn status() -> RequestStatus {
        RequestStatus {
            run: 1,
            uptime: 2,
            last_ticket: 11,
            request: Some(HandledRequest {
                ticket: 3,
                sender: "n1".to_owned(),
                state: HandlerState::Failed,
                reason: "r".to_owned(),
                age: 4,
                took: 5,
                withheld: false,
                payload: b"v2".to_vec(),
                payload_len: 2,
                offset: 6,
                output: b"\xffout".to_vec(),
                output_len: 10,
            }),
            responders: Some(ResponderLoad {
                held: 7,
                operator_ticket: Some(8),
                canceled: 9,
            }),
        }
    }

    #[test]
    fn status_matches_released_format() {
        let encoded = b"\x85\xa3Run\x01\xa6Uptime\x02\xaaLastTicket\x0b\
            \xa7Request\x8c\xa6Ticket\x03\xa6Sender\xa2n1\
            \xa5State\xa6failed\xa6Reason\xa1r\xa3Age\x04\xa4Took\x05\xa8Withheld\xc2\
            \xa7Payload\xc4\x02v2\xaaPayloadLen\x02\xa6Offset\x06\xa6Output\xc4\x04\xffout\
            \xa9OutputLen\x0a\xaaResponders\x83\xa4Held\x07\xaeOperatorTicket\x08\xa8Canceled\x09";
        assert_eq!(status().encode(usize::MAX), encoded);
        assert_eq!(RequestStatus::decode(encoded), Some(status()));
        assert_eq!(RequestStatus::encode_offset(1200), b"1200");
    }

    #[test]
    fn fields_and_states_of_later_versions_are_tolerated() {
        let encoded = b"\x82\xa3New\x01\xa7Request\x81\xa5State\xa6paused";
        let request = RequestStatus::decode(encoded).unwrap().request.unwrap();
        assert_eq!(request.state, HandlerState::Unknown);
    }

    #[test]
    fn output_is_cut_at_its_end_to_fit() {
        let bytes_max = status().encode(usize::MAX).len() - 2;
        let encoded = status().encode(bytes_max);
        assert_eq!(encoded.len(), bytes_max);
        let request = RequestStatus::decode(&encoded).unwrap().request.unwrap();
        assert_eq!(request.output, b"\xffo");
    }
}
