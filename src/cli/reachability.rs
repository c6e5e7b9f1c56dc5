//! `reachability`: checks whether every live member receives a query and can acknowledge it.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::time::Instant;

use super::arguments::Arguments;
use super::output::{Progress, print};
use super::printable::line;
use super::rpc::{ask, call_failed, connect};
use super::{CliError, Result};
use crate::client::QueryReply;
use crate::model::{MemberStatus, QueryRequest};
use crate::why::PING_QUERY;

const WHAT_TO_CHECK: &str = "
Check that:
* every node can reach every other node at its gossip address and port
* addresses set with -advertise are routed to the right node
* no node is behind NAT
* firewalls allow both TCP and UDP on the gossip port";

pub(super) fn run(arguments: &Arguments) -> Result {
    let verbose = arguments.is_on("verbose");
    let mut client = connect(arguments)?;
    let members = client
        .members()
        .map_err(call_failed("Error getting members"))?;
    let live = members
        .iter()
        .filter(|member| member.status == MemberStatus::Alive);
    let live: BTreeSet<&str> = live.map(|member| &*member.name).collect();
    let (total, alive) = (members.len(), live.len());
    print(&format!("Total members: {total}, live members: {alive}"));
    print("Starting reachability test...");
    let request = QueryRequest {
        name: PING_QUERY.to_owned(),
        request_ack: true,
        ..QueryRequest::default()
    };
    let start = Instant::now();
    let mut last = start;
    let progress = Progress::new();
    let answers = ask(&mut client, &request, |reply, answers| {
        if let Some(QueryReply::Ack { from }) = reply {
            progress.clear();
            last = Instant::now();
            if verbose {
                print(&format!("\tAck from '{}'", line(from)));
            }
            if answers.acks.get(from).is_some_and(|acks| *acks > 1) {
                print(&format!("Duplicate response from '{}'", line(from)));
            }
        }
        let heard = answers.acks.len();
        progress.show(&format!("{heard} of {alive} live members have responded"));
        ControlFlow::Continue(())
    })?;
    drop(progress);
    if verbose {
        let (total, to_last) = (start.elapsed().as_secs_f64(), (last - start).as_secs_f64());
        print(&format!(
            "Query time: {total:.2} sec, time to last response: {to_last:.2} sec"
        ));
    }
    let acks: usize = answers.acks.values().sum();
    let has_duplicates = acks > answers.acks.len();
    if has_duplicates {
        print("Several nodes have the same name. Give each node a unique name (-node).");
    }
    let from_whom: BTreeSet<&str> = answers.acks.keys().map(String::as_str).collect();
    let list = |names: &BTreeSet<&str>, than: &BTreeSet<&str>| {
        names
            .difference(than)
            .for_each(|name| print(&format!("\t{}", line(name))));
    };
    if acks > alive {
        print("Received more acks than live nodes! Acks from non-live nodes:");
        list(&from_whom, &live);
        print(&format!(
            "Some members responded even though they are marked as failed. This can be caused by misconfiguration or packet loss.\n{WHAT_TO_CHECK}"
        ));
    } else if acks < alive {
        print("Received less acks than live nodes! Missing acks from:");
        list(&live, &from_whom);
        print(&format!(
            "Either the query did not reach these members, or their acks were lost.\n{WHAT_TO_CHECK}"
        ));
    } else {
        print("Successfully contacted all live nodes");
    }
    if !answers.responses.is_empty() {
        print(
            "Some nodes can communicate over only UDP or only TCP. Check firewalls and routers on these paths:",
        );
    }
    for (from, paths) in &answers.responses {
        let paths = String::from_utf8_lossy(paths);
        print(&format!("\t{}", line(&format!("{from}: {paths}"))));
    }
    if acks == alive && !has_duplicates && answers.responses.is_empty() {
        Ok(())
    } else {
        Err(CliError::Said)
    }
}
