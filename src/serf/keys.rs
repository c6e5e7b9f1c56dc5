//! Encryption keys: operations on those of all nodes, and key queries on this node's keyring.
//!
//! One operation runs at a time, because two at once could leave the cluster without a common key. Each is an internal
//! query, whose answers [`KeyManager`] collects.
//!
//! A key that is gone, or back, can open the cluster or lock nodes out, and anybody can record a query and send it again after all
//! nodes have restarted. So this node changes a key for another one only after that has proved that it asks now. Source: hashicorp/serf, `serf/keymanager.go` and
//! `serf/internal_query.go`.

use std::collections::VecDeque;
use std::net::SocketAddr;

use log::{error, info, warn};
use zeroize::Zeroizing;

use super::context::{Action, Asker, Context};
use super::files::Files;
use super::member_list::MemberList;
use super::members::some_names;
use super::message::{
    DecodeError, NodeKeyRequest, NodeKeyResponse, QueryMessage, QueryResponseMessage,
};
use super::presence::Presence;
use super::queries::INTERNAL_PREFIX;
use crate::gossip::codec::keyring::{Key, Keyring, decode_base64};
use crate::model::{
    ClusterError, KeyOperation, KeyReport, MemberStatus, NodeName, OperationId, Outcome, QueryId,
    QueryRequest,
};

/// Most nodes that are listed by name as not having answered a key query.
const SILENT_MAX: usize = 1024;
/// Longest message of a node in a result, in bytes.
const MESSAGE_BYTES_MAX: usize = 1024;
/// Most different keys in a result.
const KEYS_SEEN_MAX: usize = 1024;
/// Room for a key request without its key, in bytes.
const REQUEST_BYTES: usize = 32;
/// Longest key as text: 32 bytes in base64.
const KEY_TEXT_MAX: usize = 44;
const NO_ANSWER: &str = "no response before the timeout";
/// Most operations of other nodes that wait for a proof.
const DOUBTED_MAX: usize = 64;
/// How often a node is asked for a proof: many others may ask it at the same time.
const TRIES_MAX: u32 = 3;

/// Counts a node that has this key. Texts that can't be keys are ignored.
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
    /// What the nodes have answered so far.
    running: Option<(OperationId, KeyReport)>,
    /// Its query.
    query: Option<QueryId>,
    waiting: VecDeque<(OperationId, KeyOperation)>,
    /// Operations of other nodes, the oldest first.
    doubted: VecDeque<Doubted>,
}

/// A key operation of another node, which has not proved yet that it asks for it now.
#[derive(Debug)]
pub(super) struct Doubted {
    pub(super) query: QueryId,
    pub(super) name: String,
    pub(super) payload: Zeroizing<Vec<u8>>,
    pub(super) takes_remarks: bool,
    asker: (String, SocketAddr),
    /// How often it was asked for a proof.
    tries: u32,
}

/// Adds a node's answer to a report.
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

const NO_KEYRING_TO_MODIFY: &str = "No keyring to modify (encryption not enabled)";
const NO_KEYRING_TO_LIST: &str = "Keyring is empty (encryption not enabled)";

/// Applies a key query to the keyring; `None` if the node has none. `name` is without the internal prefix. Returns the new
/// keyring if it changes, or an error for the log.
fn apply_key_query(
    ring: Option<&Keyring>,
    name: &str,
    payload: &[u8],
    response: &mut NodeKeyResponse,
) -> Result<Option<Keyring>, String> {
    let request = NodeKeyRequest::decode(payload)
        .map_err(|error| format!("Failed to decode key request: {error}"))?;
    let list = name == "list-keys";
    let Some(ring) = ring else {
        let message = if list {
            NO_KEYRING_TO_LIST
        } else {
            NO_KEYRING_TO_MODIFY
        };
        message.clone_into(&mut response.message);
        return Err(message.to_owned());
    };
    response.result = true;
    if list {
        response.keys = ring.keys().iter().map(Key::to_base64).collect();
        response.primary_key = response.keys.first().cloned().unwrap_or_default();
        return Ok(None);
    }
    let mut changed = ring.clone();
    // In the words of Serf's log.
    let (deed, done) = match name {
        "install-key" => {
            let key = Key::new(request.key);
            ("install key", key.and_then(|key| changed.install(key)))
        }
        "use-key" => ("change primary key", changed.make_primary(request.key)),
        _ => ("remove key", changed.remove(request.key)),
    };
    if let Err(error) = done {
        (response.result, response.message) = (false, error.to_string());
        return Err(format!("Failed to {deed}: {error}"));
    }
    Ok((changed != *ring).then_some(changed))
}

impl KeyManager {
    /// Number of operations.
    pub(super) fn len(&self) -> usize {
        usize::from(self.running.is_some()) + self.waiting.len() + self.doubted.len()
    }

    /// Starts an operation, after those that wait.
    pub(super) fn start(
        &mut self,
        cx: &mut Context,
        operation_id: OperationId,
        operation: KeyOperation,
    ) {
        self.waiting.push_back((operation_id, operation));
        self.start_next(cx);
    }

    /// Forgets an operation that has not begun.
    pub(super) fn cancel(&mut self, operation_id: OperationId) {
        self.waiting.retain(|(waiting, _)| *waiting != operation_id);
    }

    /// Begins the next operation, if none runs.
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
                    cx.act(Action::Ask(request, Asker::KeyManager));
                }
                Err(error) => fail(cx, operation_id, error),
            }
        }
    }

    /// Handles that the nodes are asked for the current operation.
    pub(super) const fn handle_asked(&mut self, query: QueryId) {
        self.query = Some(query);
    }

    /// The number of the query for the current operation.
    pub(super) fn query(&self) -> Option<u32> {
        let query = self.running.as_ref().and(self.query)?;
        Some(query.id)
    }

    /// Has another node prove that it asks for this operation now.
    pub(super) fn doubt(
        &mut self,
        cx: &mut Context,
        query: &QueryMessage<'_>,
        name: &str,
        takes_remarks: bool,
    ) {
        if self.doubted.len() >= DOUBTED_MAX {
            self.doubted.pop_front();
        }
        let asker = query.source_node.clone().into_owned();
        let at = SocketAddr::new(query.addr, query.port);
        cx.gossip.prove(cx.now, &asker, at, query.id);
        self.doubted.push_back(Doubted {
            query: query.query(),
            name: name.to_owned(),
            payload: Zeroizing::new(query.payload.to_vec()),
            takes_remarks,
            asker: (asker, at),
            tries: 1,
        });
    }

    /// Handles whether a node has proved that it speaks now, and what it says. Returns its operation if that is to be carried out.
    pub(super) fn handle_proved(
        &mut self,
        cx: &mut Context,
        number: u32,
        speaks: bool,
        presence: Option<&Presence<'_>>,
    ) -> Option<Doubted> {
        let is_its = |doubted: &Doubted| doubted.query.id == number;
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
            // Serf's agents don't say what they ask, nor do they want remarks.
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

    /// Handles that the nodes could not be asked for the current operation.
    pub(super) fn handle_error(&mut self, cx: &mut Context, error: ClusterError) {
        if let Some((operation_id, _)) = self.running.take() {
            fail(cx, operation_id, error);
        }
        self.start_next(cx);
    }

    /// Handles a node's answer to the current operation. Returns whether it was the last one.
    pub(super) fn handle_answer(&mut self, from: &str, payload: &[u8]) -> bool {
        let Some((_, report)) = &mut self.running else {
            return false;
        };
        add_answer(report, from, payload);
        report.responses == report.nodes
    }

    /// Handles the end of the query of the current operation.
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

    /// Ends the current operation, for which `silent` nodes have not answered in time, and begins the next one.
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

/// The query of an operation.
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

/// Carries out a key query of another node or of this one. It is answered at once, or after the keyring file was written.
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

/// Answers a key query. A list of keys that is too long is truncated, with a note.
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
        return cx.act(Action::Answer(query, payload));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Applied = (NodeKeyResponse, Result<Option<Keyring>, String>);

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
            assert!(error.starts_with(shown), "{name}");
        }
    }

    #[test]
    fn without_a_keyring_there_is_nothing_to_work_on() {
        assert_eq!(apply(None, "list-keys", b"").0.message, NO_KEYRING_TO_LIST);
        let (installed, _) = apply(None, "install-key", &[1; 16]);
        assert_eq!(installed.message, NO_KEYRING_TO_MODIFY);
        let mut response = NodeKeyResponse::default();
        assert!(apply_key_query(None, "list-keys", b"\x07\xc1", &mut response).is_err());
        assert_eq!(response, NodeKeyResponse::default());
    }
}
