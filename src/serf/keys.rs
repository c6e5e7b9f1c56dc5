//! Encryption key management: cluster-wide key operations, and key queries against the local keyring.
//!
//! Each operation is an internal query whose responses [`KeyManager`] collects. Operations run one at a time, because concurrent
//! operations could leave the cluster without a common key.
//!
//! Reinstalling or removing a key can expose the cluster or lock nodes out, and an attacker can capture a key query and replay
//! it after all nodes have restarted. This node therefore changes its keyring only after the requester has answered a nonce
//! challenge.
//!
//! Source: hashicorp/serf, `serf/keymanager.go` and `serf/internal_query.go`.

use std::collections::VecDeque;
use std::net::SocketAddr;

use log::{error, info, warn};
use zeroize::Zeroizing;

use super::context::{Action, Context, QueryOrigin};
use super::files::Files;
use super::member_list::MemberList;
use super::members::some_names;
use super::message::{
    DecodeError, NodeKeyRequest, NodeKeyResponse, QueryMessage, QueryResponseMessage,
};
use super::presence::Presence;
use super::queries::INTERNAL_PREFIX;
use crate::gossip::KeyringError;
use crate::gossip::codec::keyring::{Key, Keyring, decode_base64};
use crate::model::agent_error::{NO_KEYRING_TO_LIST, NO_KEYRING_TO_MODIFY};
use crate::model::{
    ClusterError, KeyOperation, KeyReport, MemberStatus, NodeName, OperationId, Outcome, QueryId,
    QueryRequest,
};

/// Maximum number of unresponsive nodes that a report lists by name.
const SILENT_MAX: usize = 1024;
/// Maximum length of a node's message in a report, in bytes.
const MESSAGE_BYTES_MAX: usize = 1024;
/// Maximum number of distinct keys in a report.
const KEYS_SEEN_MAX: usize = 1024;
/// Encoded size of a key request, excluding the key (upper bound, in bytes).
const REQUEST_BYTES: usize = 32;
/// Length of the longest key, 32 bytes, in base64.
const KEY_TEXT_MAX: usize = 44;
const NO_ANSWER: &str = "no response before the timeout";
/// Maximum number of remote operations that await a challenge response.
const UNCONFIRMED_MAX: usize = 64;
/// Challenge attempts per operation. The requester may be receiving challenges from many nodes concurrently.
const TRIES_MAX: u32 = 3;

/// Counts a node that has this key. Strings of an impossible length are ignored.
fn count_key(counts: &mut Vec<(String, u64)>, key: String) {
    if !(1..=KEY_TEXT_MAX).contains(&key.len()) {
        return;
    }
    match counts.binary_search_by(|(known, _)| known.cmp(&key)) {
        Ok(at) => counts[at].1 += 1,
        Err(at) if counts.len() < KEYS_SEEN_MAX => counts.insert(at, (key, 1)),
        Err(_) => {}
    }
}

/// Changes and lists the encryption keys of all nodes.
#[derive(Debug, Default)]
pub(super) struct KeyManager {
    /// The running operation and the responses so far.
    running: Option<(OperationId, KeyReport)>,
    /// The query of the running operation.
    query: Option<QueryId>,
    waiting: VecDeque<(OperationId, KeyOperation)>,
    /// Remote operations that await a challenge response, oldest first.
    doubted: VecDeque<UnconfirmedKeyOp>,
}

/// A remote key operation whose requester has not answered the nonce challenge yet.
#[derive(Debug)]
pub(super) struct UnconfirmedKeyOp {
    pub(super) query: QueryId,
    pub(super) name: String,
    pub(super) payload: Zeroizing<Vec<u8>>,
    pub(super) takes_remarks: bool,
    asker: (String, SocketAddr),
    /// Number of challenges sent.
    tries: u32,
}

/// Adds a node's response to a report.
fn add_answer(report: &mut KeyReport, from: &str, payload: &[u8]) {
    let (failed, kept, mut message) = match NodeKeyResponse::decode(payload) {
        Ok(response) => {
            if let Some(keys) = &mut report.keys {
                for key in response.keys {
                    count_key(keys, key);
                }
                count_key(&mut report.primary_keys, response.primary_key);
            }
            (!response.result, response.kept, response.message)
        }
        Err(DecodeError::Type(kind)) => (
            true,
            None,
            format!("Invalid key query response type: {kind}"),
        ),
        Err(error) => (
            true,
            None,
            format!("Failed to decode key query response: {error}"),
        ),
    };
    message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
    report.responses += 1;
    report.errors += u64::from(failed);
    match kept.filter(|_| !failed) {
        Some(true) => report.persisted += 1,
        Some(false) => report.not_persisted.push(from.to_owned()),
        None => {}
    }
    if failed || !message.is_empty() {
        if !failed {
            warn!("serf: {message}");
        }
        report.messages.push((from.to_owned(), message));
    }
}

/// Why a key query failed on this node. The messages match Serf's log.
#[derive(Debug, thiserror::Error)]
enum KeyQueryError {
    #[error("Failed to decode key request: {0}")]
    Decode(#[from] DecodeError),
    #[error("{NO_KEYRING_TO_LIST}")]
    NothingToList,
    #[error("{NO_KEYRING_TO_MODIFY}")]
    NothingToModify,
    #[error("Failed to {operation}: {source}")]
    Keyring {
        operation: &'static str,
        source: KeyringError,
    },
}

/// Applies a key query to `ring`, which is `None` if encryption is disabled. `name` excludes the internal prefix. Returns the
/// new keyring if it changed.
fn apply_key_query(
    ring: Option<&Keyring>,
    name: &str,
    payload: &[u8],
    response: &mut NodeKeyResponse,
) -> Result<Option<Keyring>, KeyQueryError> {
    let request = NodeKeyRequest::decode(payload)?;
    let list = name == "list-keys";
    let Some(ring) = ring else {
        let error = if list {
            KeyQueryError::NothingToList
        } else {
            KeyQueryError::NothingToModify
        };
        response.message = error.to_string();
        return Err(error);
    };
    response.result = true;
    if list {
        response.keys = ring.keys().iter().map(Key::to_base64).collect();
        response.primary_key = response.keys.first().cloned().unwrap_or_default();
        return Ok(None);
    }
    let mut changed = ring.clone();
    let (operation, result) = match name {
        "install-key" => {
            let key = Key::new(request.key);
            ("install key", key.and_then(|key| changed.install(key)))
        }
        "use-key" => ("change primary key", changed.make_primary(request.key)),
        _ => ("remove key", changed.remove(request.key)),
    };
    if let Err(source) = result {
        (response.result, response.message) = (false, source.to_string());
        return Err(KeyQueryError::Keyring { operation, source });
    }
    Ok((changed != *ring).then_some(changed))
}

impl KeyManager {
    /// Number of operations.
    pub(super) fn len(&self) -> usize {
        usize::from(self.running.is_some()) + self.waiting.len() + self.doubted.len()
    }

    /// Queues an operation, and starts it if no operation is running.
    pub(super) fn start(
        &mut self,
        cx: &mut Context,
        operation_id: OperationId,
        operation: KeyOperation,
    ) {
        self.waiting.push_back((operation_id, operation));
        self.start_next(cx);
    }

    /// Cancels an operation that has not started.
    pub(super) fn cancel(&mut self, operation_id: OperationId) {
        self.waiting.retain(|(waiting, _)| *waiting != operation_id);
    }

    /// Starts the next operation unless an operation is running.
    fn start_next(&mut self, cx: &mut Context) {
        while self.running.is_none()
            && let Some((operation_id, operation)) = self.waiting.pop_front()
        {
            let report = KeyReport {
                nodes: cx.gossip.present() as u64,
                // Only this operation reports keys.
                keys: (operation == KeyOperation::List).then(Vec::new),
                ..KeyReport::default()
            };
            match request(operation) {
                Ok(request) => {
                    self.running = Some((operation_id, report));
                    cx.act(Action::Ask(request, QueryOrigin::KeyManager));
                }
                Err(error) => fail(cx, operation_id, error),
            }
        }
    }

    /// Records the query that was sent for the running operation.
    pub(super) const fn handle_asked(&mut self, query: QueryId) {
        self.query = Some(query);
    }

    /// The query ID of the running operation.
    pub(super) fn query(&self) -> Option<u32> {
        let query = self.running.as_ref().and(self.query)?;
        Some(query.id)
    }

    /// Defers a remote operation and sends a nonce challenge to the requester.
    pub(super) fn doubt(
        &mut self,
        cx: &mut Context,
        query: &QueryMessage<'_>,
        name: &str,
        takes_remarks: bool,
    ) {
        if self.doubted.len() >= UNCONFIRMED_MAX {
            self.doubted.pop_front();
        }
        let asker = query.source_node.clone().into_owned();
        let at = SocketAddr::new(query.addr, query.port);
        cx.gossip.prove(cx.now, &asker, at, query.id);
        self.doubted.push_back(UnconfirmedKeyOp {
            query: query.query(),
            name: name.to_owned(),
            payload: Zeroizing::new(query.payload.to_vec()),
            takes_remarks,
            asker: (asker, at),
            tries: 1,
        });
    }

    /// Handles the result of a nonce challenge. Returns the deferred operation if the requester confirmed it.
    pub(super) fn handle_proved(
        &mut self,
        cx: &mut Context,
        number: u32,
        speaks: bool,
        presence: Option<&Presence<'_>>,
    ) -> Option<UnconfirmedKeyOp> {
        let is_its = |doubted: &UnconfirmedKeyOp| doubted.query.id == number;
        let mut doubted = self.doubted.remove(self.doubted.iter().position(is_its)?)?;
        let (asker, at) = &doubted.asker;
        if !speaks && doubted.tries < TRIES_MAX {
            doubted.tries += 1;
            cx.gossip.prove(cx.now, asker, *at, number);
            self.doubted.push_back(doubted);
            return None;
        }
        let asks = match presence {
            Some(presence) => presence.key_query == Some(number),
            // Serf agents do not report their running operation. Accept that only for queries without extensions.
            None => speaks && !doubted.takes_remarks,
        };
        if !asks {
            let name = &doubted.name;
            warn!(
                "serf: Ignoring a {name} query that {asker} {at} did not confirm; it may have been replayed"
            );
            cx.act(Action::Drop(doubted.query));
        }
        asks.then_some(doubted)
    }

    /// Fails the running operation because its query could not be sent.
    pub(super) fn handle_error(&mut self, cx: &mut Context, error: ClusterError) {
        if let Some((operation_id, _)) = self.running.take() {
            fail(cx, operation_id, error);
        }
        self.start_next(cx);
    }

    /// Handles a response to the running operation. Returns whether all nodes have responded.
    pub(super) fn handle_answer(&mut self, from: &str, payload: &[u8]) -> bool {
        let Some((_, report)) = &mut self.running else {
            return false;
        };
        add_answer(report, from, payload);
        report.responses == report.nodes
    }

    /// Handles the end of the running operation's query.
    pub(super) fn handle_end(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        has_answered: impl Fn(&str) -> bool,
    ) {
        let silent = members.iter().filter(|member| {
            matches!(member.status, MemberStatus::Alive | MemberStatus::Leaving)
                && !has_answered(&member.name)
        });
        let names = silent.map(|member| member.name.clone());
        let silent: Vec<_> = names.take(SILENT_MAX).collect();
        if !silent.is_empty() {
            let names = some_names(silent.iter().map(|name| &**name));
            warn!(
                "serf: No response to a key query from {names}; they may be missing a key that other members use"
            );
        }
        self.end(cx, silent);
    }

    /// Completes the running operation and starts the next. `silent` lists the nodes that did not respond in time.
    pub(super) fn end(&mut self, cx: &mut Context, silent: Vec<NodeName>) {
        if let Some((operation_id, mut report)) = self.running.take() {
            let no_answer = |name: NodeName| (name.to_string(), NO_ANSWER.to_owned());
            report.messages.extend(silent.into_iter().map(no_answer));
            let (nodes, responses, failed) = (report.nodes, report.responses, report.errors);
            let error = if failed > 0 {
                Some(ClusterError::KeyFailures { failed, nodes })
            } else {
                (responses != nodes).then_some(ClusterError::KeyUnanswered { responses, nodes })
            };
            let outcome = Outcome::Keys { report, error };
            cx.outputs.complete(operation_id, outcome);
        }
        self.start_next(cx);
    }
}

fn fail(cx: &mut Context, operation_id: OperationId, error: ClusterError) {
    let report = KeyReport::default();
    let error = Some(error);
    let outcome = Outcome::Keys { report, error };
    cx.outputs.complete(operation_id, outcome);
}

/// Builds the query for an operation.
fn request(operation: KeyOperation) -> Result<QueryRequest, ClusterError> {
    let (name, key) = match operation {
        KeyOperation::Install(key) => ("install-key", key),
        KeyOperation::Use(key) => ("use-key", key),
        KeyOperation::Remove(key) => ("remove-key", key),
        KeyOperation::List => ("list-keys", String::new()),
    };
    let key = decode_base64(&Zeroizing::new(key)).map(Zeroizing::new);
    let key = key.map_err(|error| ClusterError::InvalidBase64(error.0))?;
    let mut payload = Vec::with_capacity(REQUEST_BYTES + key.len());
    NodeKeyRequest { key: &key }.encode(&mut payload);
    Ok(QueryRequest {
        name: format!("{INTERNAL_PREFIX}{name}"),
        payload: Some(payload),
        ..QueryRequest::default()
    })
}

/// Executes a local or remote key query. The response is sent immediately, or after the keyring file has been written.
pub(super) fn act_on_key_query(
    cx: &mut Context,
    files: &mut Files,
    (query, name): (QueryId, &str),
    payload: &[u8],
    takes_remarks: bool,
) {
    let ring = cx.gossip.keyring();
    if ring.is_some() {
        info!("serf: Received {name} query");
    }
    let mut response = NodeKeyResponse::default();
    let changed = apply_key_query(ring, name, payload, &mut response);
    let changed = changed.unwrap_or_else(|error| {
        error!("serf: {error}");
        None
    });
    let kept = cx.config.keyring_file.is_some();
    response.kept = (response.result && takes_remarks).then_some(kept);
    // If the last write failed, repeating the query writes the file again.
    let is_new = changed.is_some() || files.lacks_keys();
    let writes = response.result && name != "list-keys" && kept && is_new;
    if writes && let Some(failure) = files.keyring_refusal() {
        error!("serf: {failure}");
        response.result = false;
        response.message = failure;
    } else {
        if let Some(ring) = changed {
            cx.gossip.set_keyring(ring);
        }
        if writes {
            return files.write_keyring(query, response);
        }
    }
    answer_key_query(cx, query, response);
}

/// Responds to a key query. An oversized key list is truncated, and the response says so.
pub(super) fn answer_key_query(cx: &mut Context, query: QueryId, mut response: NodeKeyResponse) {
    let count = response.keys.len();
    loop {
        let mut payload = Zeroizing::new(Vec::new());
        response.encode(&mut payload);
        let answer = QueryResponseMessage::new(&cx.config.name, query, 0, &payload);
        let length = answer.encoded_bytes();
        if length > cx.config.query_response_bytes_max && response.keys.pop().is_some() {
            response.message = format!(
                "truncated key list response, showing first {} of {count} keys",
                response.keys.len()
            );
            continue;
        }
        return cx.act(Action::Respond(query, payload));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Applied = (NodeKeyResponse, Result<Option<Keyring>, KeyQueryError>);

    fn apply(ring: Option<&Keyring>, name: &str, key: &[u8]) -> Applied {
        let mut payload = Vec::new();
        NodeKeyRequest { key }.encode(&mut payload);
        let mut response = NodeKeyResponse::default();
        let changed = apply_key_query(ring, name, &payload, &mut response);
        (response, changed)
    }

    #[test]
    fn errors_name_the_failed_operation() {
        let ring = Keyring::new(Key::new(&[1; 16]).unwrap());
        for (name, key, shown) in [
            ("install-key", &[2; 5][..], "Failed to install key: "),
            ("use-key", &[2; 16], "Failed to change primary key: "),
            ("remove-key", &[1; 16], "Failed to remove key: "),
        ] {
            let error = apply(Some(&ring), name, key).1.unwrap_err();
            assert!(error.to_string().starts_with(shown), "{name}");
        }
    }

    #[test]
    fn key_queries_fail_without_keyring() {
        assert_eq!(apply(None, "list-keys", b"").0.message, NO_KEYRING_TO_LIST);
        let (installed, _) = apply(None, "install-key", &[1; 16]);
        assert_eq!(installed.message, NO_KEYRING_TO_MODIFY);
        let mut response = NodeKeyResponse::default();
        assert!(apply_key_query(None, "list-keys", b"\x07\xc1", &mut response).is_err());
        assert_eq!(response, NodeKeyResponse::default());
    }
}
