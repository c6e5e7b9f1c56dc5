//! Plans a rollout: its options, the order of its targets, and their batches.

use std::collections::HashMap;
use std::time::Duration;

use serde_json::{Value, json};

use crate::model::Member;
use crate::tools::cli::Result;
use crate::tools::cli::commands::RequestArgs;
use crate::tools::cli::error::invalid_flag_value_error;
use crate::tools::cli::output::{OutputFormat, format_columns, print_line, to_json};
use crate::tools::cli::request::targets::Target;
use crate::tools::cli::request::targets::row::count_nodes;
use crate::tools::cli::values::{Amount, InvalidAmount};

/// The default of `-min-healthy`. It is longer than most services take to drain, or to crash after
/// a start.
const DEFAULT_MIN_HEALTHY: Duration = Duration::from_secs(10);

impl Amount {
    /// The number of nodes. A percentage is of the live targets, and rounded down.
    pub(super) fn of(self, targets: &[Target]) -> usize {
        self.of_count(targets.iter().filter(|target| target.was_live()).count())
    }

    pub(crate) const fn of_count(self, live_count: usize) -> usize {
        match self {
            Self::Nodes(count) => count,
            Self::Percent(percent) => live_count * percent / 100,
        }
    }
}

/// The flags of a rollout.
#[derive(Debug, Clone)]
pub(crate) struct Policy {
    pub(crate) batch_size: Amount,
    /// The tag of `-by`.
    pub(crate) group_tag: Option<String>,
    /// The highest number of failures that still lets the rollout continue.
    pub(crate) failures_max: Amount,
    /// The pause between a batch and the check of the updated nodes, if `-batch-wait` is set.
    pub(crate) pause: Option<Duration>,
    /// The limit on each wait: for outcomes, for updated nodes, and for the agent.
    pub(crate) timeout: Duration,
    /// The values of `-wait-tag`.
    pub(crate) required_tags: Vec<(String, String)>,
    pub(crate) awaits_restart: bool,
    /// The name of `-wait-request`.
    pub(crate) gate_request: Option<String>,
    /// The value of `-min-healthy`.
    pub(crate) min_healthy: Option<Duration>,
    /// Whether the members that already have the release must be healthy.
    pub(crate) checks_release: bool,
}

impl Policy {
    /// Returns `None` unless the request is a rollout. With a gate or `-by`, but without `-batch`,
    /// the rollout updates all live targets of a group at once.
    pub(crate) fn from_arguments(
        arguments: &RequestArgs,
        timeout: Duration,
    ) -> Result<Option<Self>> {
        if matches!(arguments.batch, Some(Amount::Nodes(0) | Amount::Percent(0))) {
            return Err(invalid_flag_value_error("batch")(InvalidAmount::EmptyBatch));
        }
        let policy = Self {
            batch_size: arguments.batch.unwrap_or(Amount::Percent(100)),
            group_tag: arguments.by.clone(),
            failures_max: arguments.max_failures.unwrap_or(Amount::Nodes(0)),
            pause: arguments.batch_wait,
            timeout,
            required_tags: arguments.wait_tag.clone(),
            awaits_restart: arguments.wait_restart,
            gate_request: arguments.wait_request.clone(),
            min_healthy: arguments.min_healthy,
            checks_release: arguments.wait_request.is_some() && !arguments.force,
        };
        let is_rollout = arguments.batch.is_some() || arguments.by.is_some() || policy.has_gate();
        Ok(is_rollout.then_some(policy))
    }

    pub(crate) const fn has_gate(&self) -> bool {
        self.awaits_restart || !self.required_tags.is_empty() || self.gate_request.is_some()
    }

    /// How long a watched member must answer the gate's request with `ok`. This is zero if there is
    /// no such request.
    pub(crate) fn watch_duration(&self) -> Duration {
        match self.gate_request {
            Some(_) => self.min_healthy.unwrap_or(DEFAULT_MIN_HEALTHY),
            None => Duration::ZERO,
        }
    }

    /// The first value of `-wait-tag` that the member lacks, if any.
    pub(crate) fn missing_tag(&self, member: &Member) -> Option<&(String, String)> {
        let mut tags = self.required_tags.iter();
        tags.find(|(tag, value)| member.tag(tag) != Some(value))
    }
}

/// Sorts the targets, which must be sorted by name, and assigns their batches.
///
/// Groups run in the order of their tag values, and the targets without the tag run last. Within a
/// group, the targets keep the order of `named`. If `named` is empty, the unhealthy targets come
/// first, so that no healthy node is taken out of service while they are out too. The targets that
/// are down come last, which gives them time to return.
pub(crate) fn arrange(targets: &mut [Target], named: &[String], policy: Option<&Policy>) {
    let mut positions = HashMap::new();
    for (position, name) in named.iter().enumerate() {
        positions.entry(name).or_insert(position);
    }
    targets.sort_by_cached_key(|target| {
        let group = (target.group.is_none(), target.group.clone());
        let position = positions.get(&target.name).copied();
        (group, position, !target.was_unhealthy, !target.was_live())
    });

    let Some(policy) = policy else {
        return;
    };
    let mut number = 0;
    for group in targets.chunk_by_mut(|a, b| a.group == b.group) {
        // With `-node`, 100% is the whole group, not only its live targets. A named node that is
        // down keeps its place, and would otherwise push a live node into a second batch.
        let batch_len = match policy.batch_size {
            Amount::Percent(100) if !named.is_empty() => group.len(),
            amount => amount.of(group).max(1),
        };
        for batch in group.chunks_mut(batch_len) {
            for target in batch {
                target.batch = number;
            }
            number += 1;
        }
    }
}

/// Prints the targets of `-dry-run`, with their status, the number of their batch and their group.
pub(crate) fn print_plan(
    targets: &[Target],
    policy: Option<&Policy>,
    format: OutputFormat,
) -> Result {
    let group_tag = policy.and_then(|policy| policy.group_tag.as_deref());
    if format == OutputFormat::Json {
        let rows = targets.iter().map(|target| {
            let mut row = json!({
                "Node": target.name,
                "Status": target.status_name(),
                "Batch": target.batch + 1,
            });
            if group_tag.is_some() {
                row["Group"] = json!(target.group);
            }
            row
        });
        print_line(&to_json(&json!({"Targets": Value::from_iter(rows)}))?);
        return Ok(());
    }

    let rows = targets.iter().map(|target| {
        let mut cells = vec![target.name.clone(), target.status_name().to_owned()];
        if policy.is_some() {
            cells.push(format!("batch {}", target.batch + 1));
        }
        cells.extend(group_tag.map(|tag| match &target.group {
            Some(value) => format!("{tag}={value}"),
            None => format!("no {tag}"),
        }));
        cells
    });
    let table = format_columns(&Vec::from_iter(rows));
    let total = count_nodes(targets.len());
    let plan = format!("{table}\n\nTotal: {total}; the request was not sent");
    print_line(plan.trim_start_matches('\n'));
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::model::MemberStatus;

    pub(in crate::tools::cli::request) fn policy(batch_size: &str) -> Policy {
        Policy {
            batch_size: batch_size.parse().unwrap(),
            group_tag: None,
            failures_max: Amount::Nodes(0),
            pause: None,
            timeout: Duration::from_secs(10),
            required_tags: Vec::new(),
            awaits_restart: false,
            gate_request: None,
            min_healthy: None,
            checks_release: false,
        }
    }

    /// Arranges targets of the form `NAME` or `NAME/GROUP`. Those in uppercase are down.
    fn batches(specs: &str, named: &str, batch_size: &str) -> Vec<String> {
        let mut targets = Vec::from_iter(specs.split(' ').map(|spec| {
            let status = if spec.starts_with(char::is_uppercase) {
                MemberStatus::Failed
            } else {
                MemberStatus::Alive
            };
            let mut target = Target::new(spec[..1].to_owned(), Some(status));
            target.group = spec.get(2..).map(str::to_owned);
            target
        }));
        let named = Vec::from_iter(named.chars().map(String::from));
        arrange(&mut targets, &named, Some(&policy(batch_size)));
        let batches = targets.chunk_by(|a, b| a.batch == b.batch);
        Vec::from_iter(batches.map(|batch| batch.iter().map(|target| &*target.name).collect()))
    }

    #[test]
    fn groups_are_sorted_and_no_batch_spans_two() {
        let specs = "A/east b c/west d/east e/east f/east g/east h/west";
        assert_eq!(batches(specs, "", "3"), ["def", "gA", "ch", "b"]);
        assert_eq!(batches(specs, "", "50%"), ["de", "fg", "A", "c", "h", "b"]);
    }

    #[test]
    fn named_targets_keep_their_order_even_if_they_are_down() {
        assert_eq!(batches("B a c", "cBac", "1"), ["c", "B", "a"]);
        assert_eq!(batches("B a c", "Bac", "100%"), ["Bac"]);
        assert_eq!(batches("a/1 b/2 c/1", "bca", "1"), ["c", "a", "b"]);
    }

    #[test]
    fn amount_is_a_count_or_a_percentage_of_the_live_targets() {
        let statuses = [[MemberStatus::Alive; 10], [MemberStatus::Left; 10]].concat();
        let new_target = |status| Target::new(String::new(), Some(status));
        let targets = Vec::from_iter(statuses.into_iter().map(new_target));
        let node_count = |text: &str| Some(text.parse::<Amount>().ok()?.of(&targets));
        for (text, expected) in [("3", 3), ("25%", 2), ("1%", 0), ("100%", 10)] {
            assert_eq!(node_count(text), Some(expected), "{text}");
        }
        for text in ["", "-1", "101%", "%", "half"] {
            assert_eq!(node_count(text), None, "{text}");
        }
    }
}
