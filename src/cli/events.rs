//! `event` sends a user event; `query` asks the cluster and prints the answers; `monitor` prints the agent's log and events as
//! they arrive.

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::arguments::Arguments;
use super::error::{CommandError, FilterProblem};
use super::output::{Format, is_read, print, print_after, print_error, some_names, to_json};
use super::printable::{line, quoted};
use super::rpc::{
    LOOK_UP, QueryReplies, ask, call_failed, connect, name_and_payload, watch_interrupt,
};
use super::{CliError, Result, fail, outcomes, printable};
use crate::client::{Client, ClientError, QueryReply, StreamEvent, Subscription};
use crate::model::{Member, QueryRequest, VersionRange};

pub(super) fn send_event(arguments: &Arguments) -> Result {
    let (name, payload) = name_and_payload(arguments, "An event")?;
    let coalesce = arguments.is_on("coalesce");
    connect(arguments)?.user_event(&name, &payload.unwrap_or_default(), coalesce)?;
    let name = line(&name);
    print(&format!(
        "Event '{name}' dispatched! Coalescing enabled: {coalesce}"
    ));
    Ok(())
}

pub(super) fn query(arguments: &Arguments) -> Result {
    let Ok(format) = Format::of(arguments) else {
        let format = arguments.given("format").unwrap_or_default();
        return fail(CommandError::QueryFormat(format.to_owned()));
    };
    let request = request(arguments)?;
    let mut client = connect(arguments)?;
    if request.request_outcomes {
        return outcomes::run(&mut client, &request, format);
    }
    let asked_nobody = asks_nobody(&mut client, &request)?;
    let show = |line: String| {
        if format == Format::Text {
            print(&line);
        }
    };
    let mut is_first = true;
    let answers = ask(&mut client, &request, |reply, _| {
        match reply {
            None if std::mem::take(&mut is_first) => {
                show(format!("Query '{}' dispatched", line(&request.name)));
            }
            None | Some(QueryReply::Targets { .. } | QueryReply::Done) => {}
            Some(QueryReply::Ack { from }) => show(format!("Ack from '{}'", line(from))),
            Some(QueryReply::Response { from, payload }) => {
                let shown = printable::bytes(payload.strip_suffix(b"\n").unwrap_or(payload));
                show(format!("Response from '{}': {shown}", line(from)));
            }
            Some(QueryReply::Outcome { from, outcome }) => {
                let (from, details) = (line(from), outcomes::details(outcome));
                print_error(&format!("No response from '{from}': {}", line(&details)));
            }
        }
        ControlFlow::Continue(())
    })?;
    let (acks, responses) = (&answers.acks, &answers.responses);
    if format == Format::Json {
        print(&to_json(&answers.to_json())?);
        return check_reached(&request, &answers, asked_nobody);
    }
    // If no node answers, none has a handler for the query. If some do, name the others.
    let is_silent =
        |name: &&String| !responses.contains_key(*name) && !answers.outcomes.contains_key(*name);
    let silent = acks.keys().filter(is_silent).map(String::as_str);
    let silent: Vec<&str> = silent.collect();
    if !responses.is_empty() && !silent.is_empty() && std::io::stderr().is_terminal() {
        let names = some_names(silent.into_iter());
        print_error(&format!("Acknowledged without a response: {names}"));
    }
    if request.request_ack {
        print(&format!("Total Acks: {}", acks.values().sum::<usize>()));
    }
    print(&format!("Total Responses: {}", responses.len()));
    check_reached(&request, &answers, asked_nobody)
}

/// Whether the agent knows none of the members that `-node` names.
fn asks_nobody(client: &mut Client, request: &QueryRequest) -> Result<bool> {
    let asked = &request.filter_nodes;
    if asked.is_empty() {
        return Ok(false);
    }
    let members = client.members()?;
    let is_unknown = |name: &String| members.iter().all(|member| *member.name != **name);
    Ok(asked.iter().all(is_unknown))
}

/// Fails if only members were asked that do not exist. For people it also says that none was reached.
fn check_reached(request: &QueryRequest, answers: &QueryReplies, asked_nobody: bool) -> Result {
    if !answers.acks.is_empty() || !answers.responses.is_empty() {
        return Ok(());
    }
    if asked_nobody {
        return fail(CommandError::UnknownNodes(request.filter_nodes.clone()));
    }
    if request.request_ack && std::io::stderr().is_terminal() {
        print_error("No member received the query: check that the filters match a live member");
    }
    Ok(())
}

/// The query that the arguments describe.
fn request(arguments: &Arguments) -> Result<QueryRequest> {
    let filter_tags = arguments.pairs("tag")?;
    let timeout = arguments.duration("timeout")?;
    let (name, payload) = name_and_payload(arguments, "A query")?;
    let relay_factor = arguments.number("relay-factor").unwrap_or_default();
    let Ok(relay_factor) = u8::try_from(relay_factor) else {
        return fail(CommandError::RelayFactor(relay_factor));
    };
    let request_outcomes = arguments.is_on("outcomes");
    if let Some(problem) = widening_filter(&filter_tags) {
        // Serf accepts such filters, and existing scripts must keep working.
        if request_outcomes {
            return fail(problem);
        }
        print_error(&format!("Warning: {problem}"));
    }
    Ok(QueryRequest {
        name,
        payload,
        filter_nodes: arguments.texts(&["node"]),
        filter_tags,
        request_ack: !arguments.is_on("no-ack"),
        request_outcomes,
        relay_factor,
        timeout: timeout.filter(|timeout| !timeout.is_zero()),
    })
}

/// Describes the first tag filter that does not narrow the query as its author probably expects.
fn widening_filter(filters: &[(String, String)]) -> Option<FilterProblem> {
    let mut seen = BTreeSet::new();
    filters.iter().find_map(|(tag, regex)| {
        if regex.is_empty() {
            Some(FilterProblem::Empty(tag.clone()))
        } else if !seen.insert(tag) {
            Some(FilterProblem::Repeated(tag.clone()))
        } else {
            None
        }
    })
}

pub(super) fn monitor(arguments: &Arguments) -> Result {
    let mut client = connect(arguments)?;
    let events = client
        .stream("*")
        .map_err(call_failed("Error starting stream"))?;
    let log = client
        .monitor(arguments.text("log-level").unwrap_or("INFO"))
        .map_err(call_failed("Error starting monitor"))?;
    let interrupted = watch_interrupt()?;
    match follow(&mut client, &events, &log, &interrupted) {
        Err(ClientError::Closed) => {
            print(
                "\nRemote side ended the monitor! This usually means that the\nremote side has exited or crashed.",
            );
            Err(CliError::Said)
        }
        ended => Ok(ended?),
    }
}

/// Prints lines and events as they come, until the user interrupts or the output is closed.
fn follow(
    client: &mut Client,
    events: &Subscription<StreamEvent>,
    log: &Subscription<String>,
    interrupted: &AtomicBool,
) -> Result<(), ClientError> {
    let mut is_written = true;
    while is_written && is_read() && !interrupted.load(Ordering::Relaxed) {
        client.wait(Some(LOOK_UP))?;
        while let Some(line) = client.next(log, Some(Duration::ZERO))? {
            is_written &= print_after("", &line);
        }
        while let Some(event) = client.next(events, Some(Duration::ZERO))? {
            let text = format!("Event Info:{}", describe(&event));
            is_written &= print_after("", &text);
        }
    }
    Ok(())
}

/// The fields of a record in Go's syntax, as Serf prints them.
fn describe(event: &StreamEvent) -> String {
    let payload = |payload: &[u8]| match payload {
        [] => "<nil>".to_owned(),
        _ => format!("[]byte{{{}}}", go_bytes(payload)),
    };
    match event {
        StreamEvent::Member(event) => {
            let members: Vec<String> = event.members.iter().map(go_member).collect();
            let (kind, members) = (event.kind.as_str(), members.join(", "));
            format!("\n\tEvent: \"{kind}\"\n\tMembers: []interface {{}}{{{members}}}")
        }
        StreamEvent::User(event) => format!(
            "\n\tCoalesce: {}\n\tEvent: \"user\"\n\tLTime: {}\n\tName: {}\n\tPayload: {}",
            event.coalesce,
            go_number(event.ltime),
            quoted(&event.name),
            payload(&event.payload)
        ),
        StreamEvent::Query {
            id,
            ltime,
            name,
            payload: bytes,
        } => format!(
            "\n\tEvent: \"query\"\n\tID: {}\n\tLTime: {}\n\tName: {}\n\tPayload: {}",
            go_number(*id),
            go_number(*ltime),
            quoted(name),
            payload(bytes)
        ),
        StreamEvent::Lost { sender, count } => {
            format!(
                "\n\tCount: {count}\n\tEvent: \"events-lost\"\n\tSender: {}",
                quoted(sender)
            )
        }
        StreamEvent::Dropped { count } => {
            format!("\n\tCount: {count}\n\tEvent: \"events-dropped\"")
        }
    }
}

/// Go decodes a number of one byte as signed, and prints unsigned ones in hexadecimal.
fn go_number(number: impl Into<u64>) -> String {
    match number.into() {
        small @ ..128 => small.to_string(),
        number => format!("{number:#x}"),
    }
}

fn go_bytes(bytes: &[u8]) -> String {
    let bytes = bytes.iter().map(|byte| format!("{byte:#x}"));
    bytes.collect::<Vec<_>>().join(", ")
}

fn go_member(member: &Member) -> String {
    let addr = match member.addr {
        IpAddr::V4(addr) => go_bytes(&addr.octets()),
        IpAddr::V6(addr) => go_bytes(&addr.octets()),
    };
    let tags = member.tags.iter();
    let tags = tags.map(|(key, value)| format!("{}:{}", quoted(key), quoted(value)));
    let versions = |name: &str, versions: &VersionRange| {
        let [cur, max, min] = [versions.cur, versions.max, versions.min].map(go_number);
        format!("\"{name}Cur\":{cur}, \"{name}Max\":{max}, \"{name}Min\":{min}")
    };
    format!(
        "map[interface {{}}]interface {{}}{{\"Addr\":[]uint8{{{addr}}}, {}, \"Name\":{}, \"Port\":{}, {}, \
         \"Status\":{}, \"Tags\":map[interface {{}}]interface {{}}{{{}}}}}",
        versions("Delegate", &member.delegate),
        quoted(&member.name),
        go_number(member.port),
        versions("Protocol", &member.protocol),
        quoted(member.status.as_str()),
        tags.collect::<Vec<_>>().join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{MemberEvent, MemberEventKind, UserEvent};

    #[test]
    fn events_read_as_the_reference_shows_them() {
        let event = UserEvent {
            ltime: 200,
            name: "x".into(),
            payload: b"hi".to_vec(),
            coalesce: false,
        };
        assert_eq!(
            describe(&StreamEvent::User(event)),
            "\n\tCoalesce: false\n\tEvent: \"user\"\n\tLTime: 0xc8\n\tName: \"x\"\n\tPayload: []byte{0x68, 0x69}"
        );
        let member = Member::alive("n1", std::net::Ipv4Addr::LOCALHOST.into(), 17946)
            .with_tags([("role", "web")].into_iter().collect());
        let event = MemberEvent {
            kind: MemberEventKind::Join,
            members: vec![member],
        };
        assert_eq!(
            describe(&StreamEvent::Member(event)),
            "\n\tEvent: \"member-join\"\n\tMembers: []interface {}{map[interface {}]interface {}{\
             \"Addr\":[]uint8{0x7f, 0x0, 0x0, 0x1}, \"DelegateCur\":5, \"DelegateMax\":5, \"DelegateMin\":2, \
             \"Name\":\"n1\", \"Port\":0x461a, \"ProtocolCur\":2, \"ProtocolMax\":5, \"ProtocolMin\":1, \
             \"Status\":\"alive\", \"Tags\":map[interface {}]interface {}{\"role\":\"web\"}}}"
        );
    }
}
