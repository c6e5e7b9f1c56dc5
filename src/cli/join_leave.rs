//! `join`, `leave`, `force-leave` and `tags`: change what the cluster knows of its nodes.

use super::arguments::Arguments;
use super::error::{CommandError, UsageError};
use super::output::{print, print_error, wait_for};
use super::rpc::{connect, missing};
use super::texts::program;
use super::{Result, fail, wrong};
use crate::client::Client;
use crate::model::MemberStatus;
use crate::util::printable::quoted;

pub(super) fn join(arguments: &Arguments) -> Result {
    let addresses = arguments.text_words();
    if addresses.is_empty() {
        return wrong(UsageError::JoinArguments);
    }
    let mut client = connect(arguments)?;
    let pending = client.begin_join(&addresses, arguments.is_on("replay"))?;
    let what = format!("Joining {} addresses", addresses.len());
    let joined = wait_for(&mut client, &pending, &what)?;
    if let Some(message) = joined.error {
        return fail(CommandError::Join {
            message,
            responded: joined.count,
            addresses: addresses.len(),
        });
    }
    let count = joined.count;
    print(&format!(
        "Successfully joined cluster by contacting {count} nodes."
    ));
    // Serf reports success when an agent joins its own address.
    let members = client.members().unwrap_or_default();
    let alive = members.iter().filter(|it| it.status == MemberStatus::Alive);
    if alive.count() == 1 {
        print_error(
            "Warning: the agent reached only itself and has no other live members; specify the address of another node",
        );
    }
    Ok(())
}

pub(super) fn leave(arguments: &Arguments) -> Result {
    let count = connect(arguments)?.leave()?.unconfirmed_events;
    print("Graceful leave complete");
    if count > 0 {
        print_error(&format!(
            "Warning: no other member has confirmed the last {count} user events from this agent; if they matter, send them again through another node"
        ));
    }
    Ok(())
}

pub(super) fn force_leave(arguments: &Arguments) -> Result {
    let nodes = arguments.text_words();
    let [node] = &nodes[..] else {
        return wrong(UsageError::ForceLeaveArguments(nodes.len()));
    };
    let (mut client, name) = (connect(arguments)?, quoted(node));
    let before = status(&mut client, node)?;
    let is_missing = before.is_none() && missing(&mut client)?.contains(node.as_str());
    let prune = arguments.is_on("prune");
    client.force_leave(node, prune)?;
    // As with Serf, the command succeeds without waiting for the outcome. A node that has just crashed is still listed as alive, and
    // other members may know a node that this agent does not.
    let program = program();
    match before {
        Some(MemberStatus::Alive) if !prune => print_error(&format!(
            "Warning: {name} was listed as alive and stays a member if it is still running; to stop it, run `{program} leave` on its host"
        )),
        None if !is_missing => print_error(&format!(
            "Warning: there is no member named {name}; run `{program} members` to list all members"
        )),
        _ => {}
    }
    Ok(())
}

/// The status of the member with this name, if the agent knows it.
fn status(client: &mut Client, node: &str) -> Result<Option<MemberStatus>> {
    let members = client.members()?;
    let found = members.iter().find(|member| *member.name == *node);
    Ok(found.map(|member| member.status))
}

pub(super) fn change_tags(arguments: &Arguments) -> Result {
    let (set, delete) = (arguments.pairs("set")?, arguments.texts(&["delete"]));
    if set.is_empty() && delete.is_empty() {
        return wrong(UsageError::TagsArguments);
    }
    let set: Vec<_> = set.iter().map(|(key, value)| (&**key, &**value)).collect();
    let delete: Vec<&str> = delete.iter().map(String::as_str).collect();
    connect(arguments)?.update_tags(&set, &delete)?;
    print("Successfully updated agent tags");
    Ok(())
}
