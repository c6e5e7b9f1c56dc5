//! Watches cluster membership and reconnects when the agent restarts: `cargo run --example watch_members 127.0.0.1:7373`.

use std::error::Error;
use std::io::Write;

use serfling::client::{Client, ClientOptions, ReconnectingStream, StreamEvent, StreamUpdate};

/// Selects every kind of membership change, but no user events or queries.
const MEMBER_EVENT_FILTER: &str =
    "member-join,member-leave,member-failed,member-update,member-reap";

fn main() -> Result<(), Box<dyn Error>> {
    let rpc_address = std::env::args().nth(1);
    let rpc_address = rpc_address.as_deref().unwrap_or("127.0.0.1:7373");
    watch(
        &ClientOptions::new(rpc_address.parse()?),
        &mut std::io::stdout(),
    )
}

/// Prints the member list after each (re)connection, followed by every membership change.
pub(crate) fn watch(options: &ClientOptions, out: &mut dyn Write) -> Result<(), Box<dyn Error>> {
    let mut stream = ReconnectingStream::new(options, MEMBER_EVENT_FILTER);
    while let Some(update) = stream.next_update(None)? {
        match update {
            StreamUpdate::Connected => {
                // The agent may have restarted, so list the members. An error can be ignored here, because the next
                // update reports a broken connection.
                let members = stream.client().map(Client::members).and_then(Result::ok);
                for member in members.into_iter().flatten() {
                    writeln!(out, "{} is {}", member.name(), member.status())?;
                }
            }
            StreamUpdate::Event(StreamEvent::Member(event)) => {
                for member in event.members {
                    writeln!(out, "{} {}", event.kind, member.name())?;
                }
            }
            StreamUpdate::Disconnected(error) => writeln!(out, "waiting for the agent: {error}")?,
            _ => {}
        }
    }
    Ok(())
}
