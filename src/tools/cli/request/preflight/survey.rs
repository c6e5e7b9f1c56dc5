//! Sends the request of `-wait-request` before the first batch, because a member that is already
//! out of service counts too, as under Kubernetes' `maxUnavailable`.
//!
//! The members that already have the release must be healthy, apart from `-max-failures`.
//! Otherwise, a repeated job would take down one more member in each run. Unhealthy targets only
//! move to the front, so that a rollback stays possible when the whole fleet is unhealthy.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::{Member, MemberStatus, OutcomeStatus, QueryOutcome};
use crate::tools::cli::error::CommandError;
use crate::tools::cli::messages::summarize_names;
use crate::tools::cli::output::{OutputFormat, print_error};
use crate::tools::cli::request::Command;
use crate::tools::cli::request::display::printer::Printer;
use crate::tools::cli::request::driver::Driver;
use crate::tools::cli::request::link::AgentLink;
use crate::tools::cli::request::link::roster::Roster;
use crate::tools::cli::request::rollout::plan::{Policy, arrange};
use crate::tools::cli::request::selection::Selection;
use crate::tools::cli::request::targets::row::Row;
use crate::tools::cli::request::targets::{Target, Targets, is_live};
use crate::tools::cli::tag_filters::Exclusions;
use crate::tools::cli::values::Amount;
use crate::tools::cli::{Result, fail};

/// A target that has not answered the gate's request with `ok` within this time counts as
/// unhealthy, and moves to the front.
const TARGET_TIMEOUT: Duration = Duration::from_secs(2);

/// Fails if too many of the members that have the release are unhealthy. Otherwise records them in
/// `selection`, moves the unhealthy targets to the front, and returns `policy` with the failures
/// that it still tolerates.
pub(crate) fn survey(
    command: &Command<'_>,
    policy: &Policy,
    link: &mut AgentLink,
    selection: &mut Selection,
) -> Result<Policy> {
    if policy.gate_request.is_none() {
        return Ok(policy.clone());
    }
    let mut gate = Policy {
        pause: Some(Duration::ZERO),
        required_tags: Vec::new(),
        awaits_restart: false,
        ..policy.clone()
    };
    let live = selection.targets.iter().filter(|target| target.was_live());
    let live = Vec::from_iter(live.map(|target| target.name.clone()));
    if live.is_empty() {
        // No target is live, so accept the first `ok`. A job with nothing to do must not hold the
        // lock for long.
        gate.min_healthy = Some(Duration::ZERO);
    }
    let mut unhealthy = find_unhealthy(command, &gate, link, &selection.released)?;
    // Take a percentage of the members with the release too, so that a resumed rollout tolerates as
    // many failures as it would have without the interruption.
    let member_count = live.len() + selection.released.len();
    let failures_max = policy.failures_max.of_count(member_count);
    if live.is_empty() && unhealthy.len() <= failures_max && has_live_target(link, selection)? {
        // A target has returned meanwhile and will be updated, so repeat the check with the full
        // `-min-healthy`.
        gate.min_healthy = policy.min_healthy;
        let mut healthy = selection.released.clone();
        healthy.retain(|name| !unhealthy.contains_key(name));
        unhealthy.extend(find_unhealthy(command, &gate, link, &healthy)?);
    }
    let Some(failures_left) = failures_max.checked_sub(unhealthy.len()) else {
        let names = unhealthy.into_keys().collect();
        return fail(CommandError::ReleaseUnhealthy(names));
    };
    if !unhealthy.is_empty() {
        print_error(&format!(
            "Warning: these members already have the release, but are unhealthy, and count toward -max-failures: {}",
            summarize_names(unhealthy.keys().map(String::as_str))
        ));
    }
    selection.unhealthy_released = unhealthy.into_keys().collect();

    let targets = &mut selection.targets;
    let has_several_batches = targets.last().is_some_and(|last| last.batch > 0);
    if has_several_batches {
        gate.timeout = TARGET_TIMEOUT;
        gate.min_healthy = Some(Duration::ZERO);
        let unhealthy = find_unhealthy(command, &gate, link, &live)?;
        for target in &mut *targets {
            // A target whose agent does not respond keeps its place. It may be gone, and at the
            // front its failure would stop the rollout before any other target is updated.
            let row = unhealthy.get(&target.name);
            target.was_unhealthy = row.is_some_and(|row| !row.has_status(OutcomeStatus::Down));
        }
        arrange(targets, &command.request.filter_nodes, Some(policy));
    }
    Ok(Policy {
        failures_max: Amount::Nodes(failures_left),
        ..policy.clone()
    })
}

/// Whether the agent lists any target as live now.
fn has_live_target(link: &AgentLink, selection: &Selection) -> Result<bool> {
    let mut roster = Roster::default();
    roster.refresh(&link.client)?;
    let status_of = |target: &Target| roster.get(&target.name).map(Member::status);
    Ok(selection.targets.iter().map(status_of).any(is_live))
}

/// Returns the rows of the nodes that fail the gate. To reuse the check that follows a batch, this
/// runs a rollout of one batch whose handlers are recorded as successful in advance, so no update
/// is sent. A node that leaves meanwhile is not unhealthy.
fn find_unhealthy(
    command: &Command<'_>,
    policy: &Policy,
    link: &mut AgentLink,
    nodes: &[String],
) -> Result<BTreeMap<String, Row>> {
    let new_target = |node: &String| Target::new(node.clone(), Some(MemberStatus::Alive));
    let allows_left = true;
    let has_gate = true;
    let mut targets = Targets::new(
        nodes.iter().map(new_target).collect(),
        allows_left,
        has_gate,
    );
    for index in 0..nodes.len() {
        targets.finish(index, Row::finished(QueryOutcome::response(b""), None));
    }
    // Choose JSON to suppress the rows: that format prints them only in the conclusion.
    let printer = Printer::new(OutputFormat::Json, &targets, link.interrupt.clone());
    let mut driver = Driver::new(link, &command.request, targets, Roster::default(), printer);
    driver.roll_out(policy, &Exclusions::default())?;
    let checked = driver.targets.all().iter();
    let unhealthy = checked.filter(|target| !target.is_updated());
    let named_row = |target: &Target| Some((target.name.clone(), target.row()?.clone()));
    Ok(unhealthy.filter_map(named_row).collect())
}
