//! Checks one property for every workload and every way to end a run: each rate is its count over
//! a period that contains all of that work, and the intervals add up to the total.
//!
//! The `faults` module checks the same property for runs that end with a timeout.

use std::ops::ControlFlow;
use std::time::Duration;

use serde_json::Value;
use serfling::client::ClientOptions;
use serfling::internal::tools::bench::{self, BenchPlan, Workload};

use super::{WORKLOADS, read_counter, rpc_address, run_for_json_report};
use crate::common::TEST_TIMEOUT;
use crate::common::agent::{Agent, AgentKind};

/// Allows for floating-point rounding.
const TOLERANCE: f64 = 1e-6;

fn read_number(stats: &Value, name: &str) -> f64 {
    stats[name].as_f64().unwrap()
}

fn assert_rate_covers(stats: &Value, count_name: &str, period_secs: f64) {
    let rate = read_number(stats, &format!("{count_name}_per_second"));
    let difference = rate * period_secs - read_number(stats, count_name);
    assert!(
        difference.abs() < TOLERANCE,
        "{count_name} in {period_secs} s: {stats}"
    );
}

pub(super) fn assert_consistent_periods(report: &Value) {
    let until_secs = read_number(report, "until_seconds");
    let mut totals = vec![report];
    totals.extend(report["parts"].as_array().into_iter().flatten());
    for stats in totals {
        assert_rate_covers(stats, "delivered", until_secs);
        // Deliveries can outlast the commands.
        if read_counter(report, "delivered") == 0 {
            assert_rate_covers(stats, "answered", until_secs);
        }
    }
    if read_counter(report, "unanswered") == 0 {
        let slowest_secs = read_number(&report["response"], "max") / 1e6;
        assert!(slowest_secs < until_secs + TOLERANCE, "{report}");
    }

    let Some(intervals) = report["intervals"].as_array() else {
        return;
    };
    for count_name in ["answered", "delivered"] {
        let mut start_secs = 0.0;
        let mut total = 0;
        for interval in intervals {
            let end_secs = read_number(interval, "until_seconds");
            assert!(end_secs > start_secs, "{report}");
            assert_rate_covers(interval, count_name, end_secs - start_secs);
            total += read_counter(interval, count_name);
            start_secs = end_secs;
        }
        assert_eq!(total, read_counter(report, count_name), "{report}");
        assert!((start_secs - until_secs).abs() < TOLERANCE, "{report}");
    }
}

/// Runs each workload, and a mix, with the flags that end the run.
fn check_finished_runs(end_flags: &[&str]) {
    let agent = Agent::start(AgentKind::Serfling, &["-log-level=err"]);
    let mut mixes = WORKLOADS.map(|workload| workload.to_string()).to_vec();
    mixes.push("members,fan-out,query,request".to_owned());
    for mix in &mixes {
        let mut arguments = vec![
            "-clients=2",
            "-depth=4",
            "-threads=2",
            "-interval=50ms",
            "-timeout=1m",
        ];
        arguments.extend(end_flags);
        if mix.contains("query") || mix.contains("request") {
            arguments.push("-query-timeout=1m");
        }
        if mix.contains("fan-out") {
            arguments.push("-subscribers=2");
        }
        if mix == "idle" {
            arguments.push("-duration=120ms");
        }
        arguments.push(mix);
        let report = run_for_json_report(&rpc_address(&agent), &arguments);
        assert_consistent_periods(&report);
        if let Some(offered_rate) = report["plan"]["rate"].as_f64() {
            let rate = read_number(&report, "answered_per_second");
            assert!(rate < offered_rate + TOLERANCE, "{report}");
        }
    }
}

#[test]
fn rates_cover_their_work_if_the_duration_ends_the_run() {
    check_finished_runs(&["-rate=100", "-duration=120ms"]);
}

#[test]
fn rates_cover_their_work_if_the_command_limit_ends_a_closed_loop() {
    check_finished_runs(&["-commands=8"]);
}

#[test]
fn rates_cover_their_work_if_the_command_limit_ends_an_open_loop() {
    check_finished_runs(&["-commands=2", "-rate=20"]);
}

/// Runs each workload in a closed loop, and calls `cut_short` once there is something to report.
fn check_unfinished_runs(cut_short: fn(&mut Agent) -> ControlFlow<()>) {
    for workload in WORKLOADS {
        let mut agent = Agent::start(AgentKind::Serfling, &["-log-level=err"]);
        let options = ClientOptions::new(rpc_address(&agent).parse().unwrap());
        let mut plan = BenchPlan {
            client_count: 2,
            thread_count: 2,
            subscribers_per_agent: 2,
            duration: TEST_TIMEOUT,
            query_timeout: TEST_TIMEOUT,
            interval: Some(Duration::from_millis(50)),
            node: "n1".to_owned(),
            ..BenchPlan::new(options, workload)
        };
        // This workload outlives its agent, because it counts the closed connections.
        let is_idle = workload == Workload::Idle;
        if is_idle {
            plan.duration = Duration::from_millis(300);
        }
        let outcome = bench::run(&plan, &mut |progress| match progress.interval {
            Some(interval) if interval.completed > 0 || is_idle => cut_short(&mut agent),
            _ => ControlFlow::Continue(()),
        });
        let report = outcome.unwrap();
        assert!(is_idle || !report.is_finished(), "{workload}");
        assert_consistent_periods(&serde_json::to_value(report).unwrap());
    }
}

#[test]
#[ignore = "slow"]
fn rates_cover_their_work_if_the_run_is_interrupted() {
    check_unfinished_runs(|_| ControlFlow::Break(()));
}

#[test]
#[ignore = "slow"]
fn rates_cover_their_work_if_the_agent_dies() {
    check_unfinished_runs(|agent| {
        agent.child.kill().unwrap();
        ControlFlow::Continue(())
    });
}
