//! Converts the flags of `bench` into a load test plan for each agent.

use serde::Deserialize as _;
use serde::de::IntoDeserializer as _;

use super::sweep;
use super::threshold::Threshold;
use crate::client::{ClientOptions, RpcClient};
use crate::tools::bench::{BenchPlan, MemberFilter, Workload};
use crate::tools::cli::commands::BenchArgs;
use crate::tools::cli::error::UsageError;
use crate::tools::cli::error::bench::BenchUsageError;
use crate::tools::cli::rpc::{client_options, fetch_local_name};
use crate::tools::cli::tag_filters::tag_filters;
use crate::tools::cli::values::non_empty;
use crate::tools::cli::{Result, usage_error};
use crate::util::address::RpcAddr;

/// The default `-depth` (commands in flight per client) with `-sweep` or `-listen`. It is high so
/// that waiting for responses does not limit the command rate.
const DEFAULT_PIPELINED_DEPTH: usize = 256;

/// Returns the plan of the main agent, followed by one for each agent in `-compare`.
pub(super) fn build_plans(arguments: &BenchArgs) -> Result<Vec<BenchPlan>> {
    check_flag_conflicts(arguments)?;
    let agent = client_options(&arguments.rpc)?;
    let mut plans = vec![build_plan(
        arguments,
        &agent,
        &arguments.send,
        &arguments.listen,
    )?];
    for baseline in agents_at(&arguments.compare, &agent) {
        plans.push(build_plan(
            arguments,
            &baseline,
            &arguments.compare_send,
            &arguments.compare_listen,
        )?);
    }
    Ok(plans)
}

/// Builds the load test plan for `agent`, whose cluster the two given flags describe. Listeners and
/// `-sweep` change some defaults, and explicit flags override them.
fn build_plan(
    arguments: &BenchArgs,
    agent: &ClientOptions,
    senders: &[RpcAddr],
    listeners: &[RpcAddr],
) -> Result<BenchPlan> {
    let mut plan = BenchPlan::new(agent.clone(), Workload::Members);
    plan.senders = agents_at(senders, agent);
    plan.listeners = agents_at(listeners, agent);
    if !plan.listeners.is_empty() {
        // Measure event delivery: send only events, with one client for the main agent and one for
        // each sender.
        plan.mix = vec![(Workload::Event, 1)];
        plan.client_count = plan.senders.len() + 1;
        plan.subscribers_per_agent = 1;
        plan.pipeline_depth = DEFAULT_PIPELINED_DEPTH;
    }
    if arguments.sweep.is_some() {
        plan.duration = sweep::DEFAULT_STEP_DURATION;
        plan.drain_timeout = sweep::DEFAULT_STEP_DURATION;
        plan.rate = Some(sweep::DEFAULT_START_RATE);
        plan.pipeline_depth = DEFAULT_PIPELINED_DEPTH;
    }
    if let Some(mix) = &arguments.workload {
        plan.mix = mix
            .split(',')
            .map(parse_mix_entry)
            .collect::<Result<_, _>>()?;
    }
    check_workload_flags(arguments, &plan)?;
    plan.client_count = arguments.clients.unwrap_or(plan.client_count);
    plan.pipeline_depth = arguments.depth.unwrap_or(plan.pipeline_depth);
    plan.payload_bytes = arguments.payload.unwrap_or(plan.payload_bytes);
    plan.idle_count = arguments.idle.unwrap_or(plan.idle_count);
    plan.idle_stream_count = arguments.idle_streams.unwrap_or(plan.idle_stream_count);
    plan.monitor_count = arguments.monitors.unwrap_or(plan.monitor_count);
    plan.subscribers_per_agent = arguments.subscribers.unwrap_or(plan.subscribers_per_agent);
    plan.thread_count = arguments.threads.unwrap_or(plan.thread_count);
    plan.duration = arguments.duration.unwrap_or(plan.duration);
    plan.drain_timeout = arguments.timeout.unwrap_or(plan.drain_timeout);
    plan.query_timeout = arguments.query_timeout.unwrap_or(plan.query_timeout);
    plan.command_limit = arguments.commands;
    plan.rate = arguments.rate.or(plan.rate);
    plan.is_poisson = arguments.poisson;
    plan.interval = arguments.interval;
    plan.member_filter = MemberFilter {
        name: arguments.name.clone().unwrap_or_default(),
        status: arguments.status.as_deref().unwrap_or("alive").to_owned(),
        tags: tag_filters(&arguments.tag)?,
    };
    plan.join_address = non_empty(&arguments.join).map(str::to_owned);
    plan.request_name = non_empty(&arguments.request_name).map(str::to_owned);
    plan.node = arguments.node.clone().unwrap_or_default();
    let needs_node =
        plan.has_workload(Workload::GetCoordinate) || plan.has_workload(Workload::Request);
    if plan.node.is_empty() && needs_node {
        plan.node = fetch_local_name(&RpcClient::connect(&plan.listening_agents()[0]).wait()?)?;
    }
    Ok(plan)
}

/// Returns connection options for `addresses`. All other options, including the auth token, are
/// copied from `main_agent`.
fn agents_at(addresses: &[RpcAddr], main_agent: &ClientOptions) -> Vec<ClientOptions> {
    let options = |address| ClientOptions {
        address,
        ..main_agent.clone()
    };
    addresses.iter().cloned().map(options).collect()
}

/// Parses one part of a mix: a workload with an optional weight, as in `members:3`.
fn parse_mix_entry(mix_entry: &str) -> Result<(Workload, u32)> {
    let (name, weight) = mix_entry.split_once(':').unwrap_or((mix_entry, "1"));
    let workload = Workload::deserialize(name.into_deserializer());
    let workload =
        workload.map_err(|error| UsageError::Bench(BenchUsageError::UnknownWorkload(error)))?;
    match weight.parse() {
        Ok(weight) if weight > 0 => Ok((workload, weight)),
        _ => usage_error(BenchUsageError::InvalidWeight(weight.to_owned())),
    }
}

/// A relative threshold needs a comparison, and both sides of that must get the same kind of load.
fn check_flag_conflicts(arguments: &BenchArgs) -> Result {
    let has_baseline = non_empty(&arguments.baseline).is_some() || !arguments.compare.is_empty();
    let mut thresholds = arguments.threshold.iter();
    if thresholds.any(Threshold::is_relative) && (!has_baseline || arguments.sweep.is_some()) {
        return usage_error(BenchUsageError::RelativeThresholdWithoutBaseline);
    }
    if arguments.compare.is_empty() {
        return Ok(());
    }
    if !arguments.listen.is_empty() && arguments.compare_listen.is_empty() {
        return usage_error(UsageError::MissingFlag {
            flag: "listen",
            required_flag: "compare-listen",
        });
    }
    if !arguments.send.is_empty() && arguments.compare_send.is_empty() {
        return usage_error(UsageError::MissingFlag {
            flag: "send",
            required_flag: "compare-send",
        });
    }
    Ok(())
}

/// Rejects flags that configure a workload that the plan does not have.
fn check_workload_flags(arguments: &BenchArgs, plan: &BenchPlan) -> Result {
    use Workload::{Event, FanOut, GetCoordinate, Join, MembersFiltered, Query, Request};
    let workloads_by_flag: [(_, _, &[Workload]); 9] = [
        ("name", arguments.name.is_some(), &[MembersFiltered]),
        ("status", arguments.status.is_some(), &[MembersFiltered]),
        ("tag", !arguments.tag.is_empty(), &[MembersFiltered]),
        ("node", arguments.node.is_some(), &[GetCoordinate, Request]),
        ("request-name", arguments.request_name.is_some(), &[Request]),
        ("join", arguments.join.is_some(), &[Join]),
        (
            "query-timeout",
            arguments.query_timeout.is_some(),
            &[Query, Request],
        ),
        (
            "payload",
            arguments.payload.is_some(),
            &[Event, FanOut, Query, Request],
        ),
        (
            "subscribers",
            arguments.subscribers.is_some(),
            if plan.listeners.is_empty() {
                &[FanOut]
            } else {
                &[Event, FanOut]
            },
        ),
    ];
    for (flag, is_set, workloads) in workloads_by_flag {
        let is_used = workloads
            .iter()
            .any(|workload| plan.has_workload(*workload));
        if is_set && !is_used {
            return usage_error(BenchUsageError::UnusedFlag(flag));
        }
    }
    Ok(())
}
