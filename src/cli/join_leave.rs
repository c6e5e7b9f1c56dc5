//! `join`, `leave`, `force-leave` and `tags`: change what the cluster knows of its nodes.

use std::time::{Duration, Instant};

use super::arguments::Arguments;
use super::hints::for_agent_error;
use super::output::{Progress, print, print_error, wait_for};
use super::rpc::LOOK_UP;
use super::rpc::{connect, missing, own_name};
use super::texts::{program, with_hint};
use super::{Result, fail, wrong};
use crate::client::Client;
use crate::model::MemberStatus;
use crate::util::printable::quoted;

pub(super) fn join(arguments: &Arguments) -> Result {
    let addresses = arguments.text_words();
    if addresses.is_empty() {
        return wrong("At least one address to join must be specified.");
    }
    let mut client = connect(arguments)?;
    let pending = client.begin_join(&addresses, arguments.is_on("replay"))?;
    let what = format!("Joining {} addresses", addresses.len());
    let joined = wait_for(&mut client, &pending, &what)?;
    if let Some(error) = joined.error {
        let text = format!("Error joining the cluster: {}", error.trim_end());
        let some = format!("{} of {} responded", joined.count, addresses.len());
        let hint =
            for_agent_error(&error).map_or_else(|| some.clone(), |hint| format!("{some}; {hint}"));
        return fail(with_hint(&text, Some(&hint)));
    }
    let count = joined.count;
    print(&format!(
        "Successfully joined cluster by contacting {count} nodes."
    ));
    Ok(())
}

pub(super) fn leave(arguments: &Arguments) -> Result {
    connect(arguments)?.leave()?;
    print("Graceful leave complete");
    Ok(())
}

pub(super) fn force_leave(arguments: &Arguments) -> Result {
    let nodes = arguments.text_words();
    let [node] = &nodes[..] else {
        let count = nodes.len();
        return wrong(format!(
            "A node name must be specified to force leave. Expected one name, got {count}."
        ));
    };
    let (mut client, name) = (connect(arguments)?, quoted(node));
    let before = status(&mut client, node)?;
    let is_missing = before.is_none() && missing(&mut client)?.contains(node.as_str());
    if before.is_some() && own_name(&mut client)? == **node {
        let text = format!("Error force leaving: {name} is the local node");
        return fail(with_hint(
            &text,
            Some("run `{program} leave` to leave the cluster and stop the agent"),
        ));
    }
    client.force_leave(node, arguments.is_on("prune"))?;
    match before {
        Some(MemberStatus::Alive) if is_back(&mut client, node)? => fail(with_hint(
            &format!("Error force leaving: {name} is alive and remains a member"),
            Some(
                "to stop the node, run `{program} leave` on its host; to remove it while it is running, use -prune",
            ),
        )),
        Some(_) => Ok(()),
        None if is_missing => Ok(()),
        // Others may know the node, so this is no failure.
        None => {
            let program = program();
            print_error(&format!(
                "Warning: there is no member named {name}; run `{program} members` to list all members"
            ));
            Ok(())
        }
    }
}

/// The status of the member with this name, if the agent knows it.
fn status(client: &mut Client, node: &str) -> Result<Option<MemberStatus>> {
    let members = client.members()?;
    let found = members.iter().find(|member| *member.name == *node);
    Ok(found.map(|member| member.status))
}

/// Time for a member to say that it is alive after all.
const REFUTE_TIME: Duration = Duration::from_secs(5);

/// Whether a member that was made to leave says that it is alive. One that has failed unnoticed stays leaving, and then is left.
fn is_back(client: &mut Client, node: &str) -> Result<bool> {
    let progress = Progress::new();
    let start = Instant::now();
    loop {
        match status(client, node)? {
            Some(MemberStatus::Alive) => return Ok(true),
            Some(MemberStatus::Leaving) if start.elapsed() < REFUTE_TIME => {}
            _ => return Ok(false),
        }
        progress.show("Waiting for the member");
        std::thread::sleep(LOOK_UP);
    }
}

pub(super) fn change_tags(arguments: &Arguments) -> Result {
    let (set, delete) = (arguments.pairs("set")?, arguments.texts(&["delete"]));
    if set.is_empty() && delete.is_empty() {
        return wrong("At least one of -set=KEY=VALUE and -delete=KEY must be given.");
    }
    let set: Vec<_> = set.iter().map(|(key, value)| (&**key, &**value)).collect();
    let delete: Vec<&str> = delete.iter().map(String::as_str).collect();
    connect(arguments)?.update_tags(&set, &delete)?;
    print("Successfully updated agent tags");
    Ok(())
}
