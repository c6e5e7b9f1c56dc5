//! What all commands that talk to an agent share: flags, connection, queries, and hints after errors, which say what to do next
//! on a line below Serf's text.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::ops::ControlFlow;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use signal_hook::consts::SIGINT;

use super::arguments::Arguments;
use super::error::{CommandError, UsageError};
use super::{Result, fail, wrong};
use crate::client::{Client, ClientError, Options, QueryReply};
use crate::model::{QueryOutcome, QueryRequest};
use crate::util::lossless;
use crate::util::secret::Secret;
use crate::util::sort;

/// Address and auth key of the agent, from the flags or the environment.
pub(super) fn options(arguments: &Arguments) -> Result<Options> {
    let variable = |name: &str| std::env::var(name).ok().filter(|text| !text.is_empty());
    let given = |name: &str| arguments.given(name).map(str::to_owned);
    let address = given("rpc-addr").or_else(|| variable("SERF_RPC_ADDR"));
    let address = address.as_deref().unwrap_or("127.0.0.1:7373");
    let key = given("rpc-auth").or_else(|| variable("SERF_RPC_AUTH"));
    let key = Secret::from(key.unwrap_or_default());
    match address.parse() {
        Ok(address) => Ok(Options::new(address).auth_key(key.as_str())),
        Err(error) => fail(CommandError::RpcAddress(error)),
    }
}

/// Connects to the agent that the flags or the environment select.
pub(super) fn connect(arguments: &Arguments) -> Result<Client> {
    let client = Client::connect(&options(arguments)?);
    Ok(client.map_err(call_failed("Error connecting to Serf agent"))?)
}

/// The nodes that were here before the agent started, and have not come back.
pub(super) fn missing(client: &mut Client) -> Result<BTreeSet<String>> {
    let mut stats = client
        .stats()
        .map_err(call_failed("Error querying agent"))?;
    let missing = stats.remove("missing").into_iter().flatten();
    // The others are suspected by somebody.
    let missing = missing.filter(|(_, from)| from == "from=");
    Ok(missing.map(|(name, _)| name).collect())
}

/// The name of the agent's node.
pub(super) fn own_name(client: &mut Client) -> Result<String> {
    let stats = client
        .stats()
        .map_err(call_failed("Error querying agent"))?;
    let name = stats.get("agent").and_then(|agent| agent.get("name"));
    Ok(name.cloned().ok_or(CommandError::MissingNodeName)?)
}

/// The name, and the payload if there is one. Both may contain any bytes.
///
/// Flag parsing stops at the name, so a filter after it would become the payload and every node would receive the message.
/// That is rejected, unless `--` marks the payload as intended.
pub(super) fn name_and_payload(
    arguments: &Arguments,
    what: &'static str,
) -> Result<(String, Option<Vec<u8>>)> {
    let (name, payload) = match &arguments.words[..] {
        [] => return wrong(UsageError::MissingName(what)),
        [name] => (name, None),
        [name, separator, payload] if separator == "--" => (name, Some(payload)),
        [_, flag, ..] | [_, _, flag, ..] if !arguments.has_separator && is_targeting_flag(flag) => {
            return wrong(UsageError::FlagAfterName(flag.clone()));
        }
        [name, payload] => (name, Some(payload)),
        _ => {
            return wrong(UsageError::SeveralPayloads);
        }
    };
    let name = lossless::from_bytes(name.as_bytes()).into_owned();
    Ok((name, payload.cloned().map(OsString::into_vec)))
}

/// Whether an argument looks like `-node`, `-tag` or `-outcomes`, in the singular or the plural.
fn is_targeting_flag(word: &OsStr) -> bool {
    let word = word.to_string_lossy().to_ascii_lowercase();
    let name = word.split('=').next().unwrap_or_default();
    let bare = name.trim_start_matches('-').trim_end_matches('s');
    name.starts_with('-') && matches!(bare, "node" | "tag" | "outcome")
}

/// Largest amount of answers that one command keeps, in bytes.
const BYTES_MAX: usize = 64 * 1024 * 1024;
/// Memory for an answer in addition to its bytes.
const OVERHEAD: usize = 96;
/// How often a command that waits looks for a change, or for an interrupt by the user.
pub(super) const LOOK_UP: Duration = Duration::from_millis(100);

/// A flag that an interrupt by the user sets.
pub(super) fn watch_interrupt() -> Result<Arc<AtomicBool>> {
    watch_signals(&[SIGINT])
}

/// A flag that these signals set. `timeout` sends each twice, so a second one means nothing else.
pub(super) fn watch_signals(signals: &[i32]) -> Result<Arc<AtomicBool>> {
    let arrived = Arc::new(AtomicBool::new(false));
    for signal in signals {
        signal_hook::flag::register(*signal, Arc::clone(&arrived))
            .map_err(CommandError::Signals)?;
    }
    Ok(arrived)
}

/// The answers to a query. They are bounded, so that an agent can't fill the memory.
#[derive(Debug, Default)]
pub(super) struct QueryReplies {
    /// Nodes that have received the query, and how many times they said so.
    pub(super) acks: BTreeMap<String, usize>,
    /// Nodes that have answered, with their answers.
    pub(super) responses: BTreeMap<String, Vec<u8>>,
    /// The targeted nodes, if outcomes were requested.
    pub(super) targets: Vec<String>,
    /// The outcomes by node. For a plain query, these are only failures.
    pub(super) outcomes: BTreeMap<String, QueryOutcome>,
    /// Memory of all of them, in bytes.
    bytes: usize,
}

impl QueryReplies {
    /// The acks and responses in Serf's JSON format.
    pub(super) fn to_json(&self) -> serde_json::Value {
        let responses = self.responses.iter();
        let responses = responses
            .map(|(from, payload)| (from.clone(), String::from_utf8_lossy(payload).into_owned()));
        let responses: BTreeMap<String, String> = sort::collect(responses);
        serde_json::json!({
            "Acks": (!self.acks.is_empty()).then(|| self.acks.keys().collect::<Vec<_>>()),
            "Responses": responses,
        })
    }

    fn add(&mut self, reply: &QueryReply) -> Result {
        let bytes = match reply {
            QueryReply::Done => return Ok(()),
            QueryReply::Targets { nodes } => {
                self.targets.clone_from(nodes);
                nodes.iter().map(String::len).sum()
            }
            QueryReply::Outcome { from, outcome } => {
                self.outcomes.insert(from.clone(), outcome.clone());
                from.len() + outcome.reason.len() + outcome.output.len()
            }
            QueryReply::Ack { from } => {
                *self.acks.entry(from.clone()).or_default() += 1;
                from.len()
            }
            QueryReply::Response { from, payload } => {
                self.responses.insert(from.clone(), payload.clone());
                from.len() + payload.len()
            }
        };
        self.bytes += bytes + OVERHEAD;
        if self.bytes <= BYTES_MAX {
            return Ok(());
        }
        fail(CommandError::RepliesTooLarge { limit: BYTES_MAX })
    }
}

/// Sends a query, and collects the answers until it is over, or `handle` has enough. That gets each reply, and `None` when the
/// query was sent and while there is no reply.
pub(super) fn ask(
    client: &mut Client,
    request: &QueryRequest,
    mut handle: impl FnMut(Option<&QueryReply>, &QueryReplies) -> ControlFlow<()>,
) -> Result<QueryReplies> {
    let interrupted = watch_interrupt()?;
    let replies = client.query(request)?;
    let (mut answers, mut reply) = (QueryReplies::default(), None);
    while !interrupted.load(Ordering::Relaxed) {
        reply.as_ref().map_or(Ok(()), |reply| answers.add(reply))?;
        if reply == Some(QueryReply::Done) || handle(reply.as_ref(), &answers).is_break() {
            return Ok(answers);
        }
        reply = client.next(&replies, Some(LOOK_UP))?;
    }
    fail(CommandError::Interrupted)
}

/// Turns an error of a call to the agent into one of the command: `what` failed, with a hint.
pub(super) fn call_failed(what: &str) -> impl Fn(ClientError) -> CommandError {
    move |source| CommandError::Rpc {
        context: what.to_owned(),
        source,
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn every_error_of_the_client_says_what_to_do() {
        let connect = |address: &str, errno: Errno| ClientError::Connect {
            address: address.parse().unwrap(),
            source: errno.into(),
        };
        for (error, part) in [
            (
                connect("127.0.0.1:1", Errno::CONNREFUSED),
                "`serfling agent`",
            ),
            (connect("unix:/nowhere", Errno::NOENT), "`serfling agent`"),
            (connect("unix:/x", Errno::ACCESS), "agent's user"),
            (connect("10.0.0.1:1", Errno::TIMEDOUT), "firewall"),
            (connect("zz:1", Errno::INVAL), "host:port"),
            (ClientError::Timeout, "check its log"),
            (ClientError::Closed, "RPC address"),
            (ClientError::Protocol("x".to_owned()), "RPC address"),
            (
                ClientError::Agent("Authentication required".to_owned()),
                "SERF_RPC_AUTH",
            ),
            (
                ClientError::Agent("Invalid authentication token".to_owned()),
                "-rpc-auth",
            ),
        ] {
            let text = call_failed("Error")(error).render();
            let (first, hint) = text.split_once("\nHint: ").unwrap();
            assert!(first.starts_with("Error: "), "{text}");
            assert!(hint.contains(part), "{text}");
        }
    }

    #[test]
    fn unknown_words_of_an_agent_stand_alone() {
        // The second is about a file of the agent, and says nothing about the connection.
        for said in ["so", "/etc/tags: No such file or directory"] {
            let error = ClientError::Agent(said.to_owned());
            let text = call_failed("Error")(error).render();
            assert_eq!(text, format!("Error: {said}"));
        }
    }
}
