//! Exposes the `stats` values in the Prometheus text format, following its naming conventions.
//!
//! Per-member series additionally report liveness and estimated round-trip time. Because every node
//! can report on every other node, their cardinality is limited by
//! [`Config::metrics_members_max`](crate::server::Config), with failed members taking priority.

use std::fmt::{self, Write as _};

use super::Sessions;
use crate::cluster::serf::{RequestStats, Serf};
use crate::model::{
    DurationHistogram, Member, MemberStatus, Problem, ProblemKind, StatKind, StatSpec, StatValue,
};
use crate::util::lossless;

/// The type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MetricKind {
    Counter,
    Gauge,
    /// A distribution of durations, in seconds.
    Histogram,
}

/// The value of one sample. Integers are kept apart from floats so that they print exactly.
#[derive(Debug, Clone, Copy)]
pub(crate) enum MetricValue {
    Count(u64),
    Seconds(f64),
    /// Milliseconds, displayed as seconds.
    Millis(u64),
}

impl MetricValue {
    /// Returns the value as a float, with durations in seconds.
    pub(crate) fn as_f64(self) -> f64 {
        match self {
            Self::Count(count) => count as f64,
            Self::Seconds(secs) => secs,
            Self::Millis(millis) => millis as f64 / 1000.0,
        }
    }
}

impl fmt::Display for MetricValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Count(count) => count.fmt(f),
            Self::Seconds(secs) => secs.fmt(f),
            Self::Millis(millis) => write!(f, "{}.{:03}", millis / 1000, millis % 1000),
        }
    }
}

/// An output format for metrics, such as Prometheus text. Callers begin a metric and then add its
/// samples.
pub(crate) trait MetricsFormat {
    /// Starts a metric, to be followed by its samples or histogram.
    fn begin_metric(&mut self, name: &str, kind: MetricKind, help: &str);

    /// Adds a sample with its labels.
    fn add_sample(&mut self, name: &str, labels: &[(&str, &str)], value: MetricValue);

    /// Adds the buckets, sum and count of a histogram.
    fn add_histogram(&mut self, name: &str, labels: &[(&str, &str)], histogram: &DurationHistogram);
}

/// A page in the Prometheus text format.
#[derive(Default)]
struct PrometheusText {
    page: String,
}

// The results of `write!` are ignored, because writing to a `String` cannot fail.
impl MetricsFormat for PrometheusText {
    fn begin_metric(&mut self, name: &str, kind: MetricKind, help: &str) {
        if !help.is_empty() {
            let _ = writeln!(self.page, "# HELP {name} {help}");
        }
        let kind = match kind {
            MetricKind::Counter => "counter",
            MetricKind::Gauge => "gauge",
            MetricKind::Histogram => "histogram",
        };
        let _ = writeln!(self.page, "# TYPE {name} {kind}");
    }

    fn add_sample(&mut self, name: &str, labels: &[(&str, &str)], value: MetricValue) {
        self.page.push_str(name);
        for (index, (label, label_value)) in labels.iter().enumerate() {
            let separator = if index == 0 { '{' } else { ',' };
            let _ = write!(
                self.page,
                "{separator}{label}=\"{}\"",
                EscapedLabel(label_value)
            );
        }
        let closing_brace = if labels.is_empty() { "" } else { "}" };
        let _ = writeln!(self.page, "{closing_brace} {value}");
    }

    fn add_histogram(
        &mut self,
        name: &str,
        labels: &[(&str, &str)],
        histogram: &DurationHistogram,
    ) {
        let bucket_name = format!("{name}_bucket");
        let buckets = histogram.cumulative_buckets();
        let buckets = buckets.map(|(upper_bound, count)| (upper_bound.to_string(), count));
        for (upper_bound, count) in buckets.chain([("+Inf".to_owned(), histogram.count())]) {
            let labels = [labels, &[("le", &upper_bound)]].concat();
            self.add_sample(&bucket_name, &labels, MetricValue::Count(count));
        }
        let sum = MetricValue::Seconds(histogram.sum().as_secs_f64());
        self.add_sample(&format!("{name}_sum"), labels, sum);
        let count = MetricValue::Count(histogram.count());
        self.add_sample(&format!("{name}_count"), labels, count);
    }
}

/// Writes this node's metrics to an output format.
struct MetricsWriter<'a, F> {
    format: &'a mut F,
}

impl<F: MetricsFormat> MetricsWriter<'_, F> {
    fn begin_metric(&mut self, name: &str, kind: MetricKind, help: &str) {
        self.format.begin_metric(name, kind, help);
    }

    /// Adds a metric with one sample.
    fn add_scalar(&mut self, name: &str, kind: MetricKind, help: &str, value: MetricValue) {
        self.begin_metric(name, kind, help);
        self.format.add_sample(name, &[], value);
    }

    /// Adds a histogram of durations. Its name should end with `_seconds`.
    fn add_histogram(&mut self, name: &str, help: &str, histogram: &DurationHistogram) {
        self.begin_metric(name, MetricKind::Histogram, help);
        self.format.add_histogram(name, &[], histogram);
    }

    /// Adds the counter and the histogram of the requests that this node has `sent` or `received`.
    fn add_requests(&mut self, direction: &str, helps: [&str; 2], stats: &RequestStats) {
        let [count_help, duration_help] = helps;
        let name = format!("serfling_requests_{direction}_total");
        self.begin_metric(&name, MetricKind::Counter, count_help);
        for series in stats.series() {
            for (status, count) in &series.counts {
                let labels = [("name", &*series.name), ("outcome", status.as_str())];
                self.format
                    .add_sample(&name, &labels, MetricValue::Count(*count));
            }
        }

        let name = format!("serfling_requests_{direction}_duration_seconds");
        self.begin_metric(&name, MetricKind::Histogram, duration_help);
        for series in stats.series() {
            let labels = [("name", &*series.name)];
            self.format.add_histogram(&name, &labels, &series.durations);
        }
    }

    /// Adds a `stats` value, unless it is a string.
    fn add_stat(&mut self, section: &str, key: &str, value: StatValue<'_>) {
        let value = match value {
            StatValue::Count(count) => count,
            StatValue::Flag(flag) => flag.into(),
            StatValue::Text(_) => return,
        };
        let spec = StatSpec::find(section, key);
        let (kind, suffix) = match spec.map(|spec| spec.kind) {
            Some(StatKind::Gauge) => (MetricKind::Gauge, ""),
            // Unknown values come from the embedding application, and most of them are counters.
            Some(StatKind::Counter) | None => (MetricKind::Counter, "_total"),
        };
        let (name, help) = spec.map_or((key, ""), |spec| (spec.metric_name, spec.help));
        self.add_scalar(
            &format!("serfling_{section}_{name}{suffix}"),
            kind,
            help,
            MetricValue::Count(value),
        );
    }

    /// Adds a value from the `process` section.
    fn add_process_stat(&mut self, key: &str, value: StatValue<'_>) {
        // Use Prometheus's conventional names where they exist, so that standard dashboards work.
        match (key, value) {
            ("cpu_millis", StatValue::Count(millis)) => {
                let name = "process_cpu_seconds_total";
                let help = "Total user and system CPU time, in seconds.";
                self.add_scalar(name, MetricKind::Counter, help, MetricValue::Millis(millis));
            }
            ("start_time", StatValue::Count(secs)) => {
                let help = "Start time of the process since the Unix epoch, in seconds.";
                let name = "process_start_time_seconds";
                let value = MetricValue::Count(secs);
                self.add_scalar(name, MetricKind::Gauge, help, value);
            }
            ("descriptor_limit", StatValue::Count(limit)) => {
                let help = "Maximum number of open file descriptors.";
                let value = MetricValue::Count(limit);
                self.add_scalar("process_max_fds", MetricKind::Gauge, help, value);
            }
            ("resident_bytes", StatValue::Count(bytes)) => {
                let name = "process_resident_memory_bytes";
                let help = "Resident memory size, in bytes.";
                self.add_scalar(name, MetricKind::Gauge, help, MetricValue::Count(bytes));
            }
            ("version", StatValue::Text(version)) => {
                let name = "serfling_build_info";
                self.begin_metric(
                    name,
                    MetricKind::Gauge,
                    "Always 1. The version label contains the serfling version.",
                );
                let labels = [("version", version)];
                self.format.add_sample(name, &labels, MetricValue::Count(1));
            }
            (key, value) => self.add_stat("process", key, value),
        }
    }

    /// Adds one sample for each kind of problem, so that the series also exist while the agent is
    /// healthy.
    fn add_problems(&mut self, problems: &[Problem]) {
        let name = "serfling_problems";
        let help = "Current problems by kind: the number of members, addresses, files, handlers or options affected.";
        self.begin_metric(name, MetricKind::Gauge, help);
        for kind in ProblemKind::ALL {
            let problem = problems.iter().find(|problem| problem.kind == kind);
            let count = MetricValue::Count(problem.map_or(0, |problem| problem.count as u64));
            self.format
                .add_sample(name, &[("kind", kind.as_str())], count);
        }
    }

    /// Adds the counts of rejected gossip packets and connections.
    fn add_rejections(&mut self, cluster: &Serf) {
        let name = "serfling_refused_total";
        let help = "Gossip packets and connections rejected, by source, transport and reason.";
        self.begin_metric(name, MetricKind::Counter, help);
        cluster.visit_rejections(&mut |source, transport, reason, count| {
            let labels = [
                ("source", source),
                ("transport", transport),
                ("reason", reason),
            ];
            self.format
                .add_sample(name, &labels, MetricValue::Count(count));
        });
    }

    /// Adds member counts by status, and per-member series for up to `members_max` members.
    fn add_members(&mut self, cluster: &Serf, members_max: usize) {
        let mut counts_by_status = MemberStatus::ALL.map(|status| (status, 0));
        let mut failed_members = Vec::new();
        let mut live_members = Vec::new();
        cluster.visit_members(&mut |member| {
            for (status, count) in &mut counts_by_status {
                if *status == member.status {
                    *count += 1;
                }
            }
            let group = match member.status {
                MemberStatus::Left => return,
                MemberStatus::Failed => &mut failed_members,
                MemberStatus::Alive | MemberStatus::Leaving => &mut live_members,
            };
            if group.len() < members_max {
                group.push(member.clone());
            }
        });

        let name = "serfling_members";
        self.begin_metric(name, MetricKind::Gauge, "Number of members, by status.");
        for (status, count) in counts_by_status {
            let labels = [("status", status.as_str())];
            let count = MetricValue::Count(count);
            self.format.add_sample(name, &labels, count);
        }

        // Failed members go first, so that truncation drops live members.
        let mut members = failed_members;
        members.append(&mut live_members);
        members.truncate(members_max);
        self.add_member_series(cluster, &members);
    }

    /// Adds a liveness sample for each of `members`, and a round-trip time estimate for each remote
    /// member whose coordinate is known.
    fn add_member_series(&mut self, cluster: &Serf, members: &[Member]) {
        let name = "serfling_member_up";
        let help = "1 if the member is alive or leaving, 0 if it has failed.";
        self.begin_metric(name, MetricKind::Gauge, help);
        for member in members {
            let is_up = match member.status {
                MemberStatus::Failed => MetricValue::Count(0),
                _ => MetricValue::Count(1),
            };
            self.format
                .add_sample(name, &[("member", &member.info.name)], is_up);
        }

        let name = "serfling_member_round_trip_seconds";
        let help = "Estimated round-trip time from this node to the member.";
        self.begin_metric(name, MetricKind::Gauge, help);
        let local_member = cluster.local_member();
        let Some(local_coordinate) = cluster.coordinate(&local_member.info.name) else {
            return;
        };
        for member in members {
            if member.info.name != local_member.info.name
                && let Some(coordinate) = cluster.coordinate(&member.info.name)
                && let Some(rtt) = local_coordinate.distance_to(coordinate)
            {
                let secs = MetricValue::Seconds(rtt.as_secs_f64());
                self.format
                    .add_sample(name, &[("member", &member.info.name)], secs);
            }
        }
    }
}

/// Displays a label value with backslashes, quotes and newlines escaped, as the Prometheus text
/// format requires.
struct EscapedLabel<'a>(&'a str);

impl fmt::Display for EscapedLabel<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for character in lossless::to_label(self.0).chars() {
            match character {
                '\\' => f.write_str("\\\\")?,
                '"' => f.write_str("\\\"")?,
                '\n' => f.write_str("\\n")?,
                plain => f.write_char(plain)?,
            }
        }
        Ok(())
    }
}

impl Sessions {
    /// Renders all metrics in the Prometheus text format.
    pub fn render_prometheus_metrics(&self, cluster: &Serf) -> String {
        let mut output = PrometheusText::default();
        self.write_metrics(cluster, &mut output);
        output.page
    }

    /// Writes all metrics to the given output format.
    pub(crate) fn write_metrics(&self, cluster: &Serf, format: &mut impl MetricsFormat) {
        let mut writer = MetricsWriter { format };
        writer.add_members(cluster, self.config.metrics_members_max);
        writer.add_problems(&self.problems(cluster));
        for section in ["serf", "gossip", "rpc", "handlers"] {
            self.visit_section(cluster, section, &mut |key, value| {
                // Skip `probe_ack_micros`, because the cluster also reports ack latency as a
                // histogram.
                if key != "probe_ack_micros" {
                    writer.add_stat(section, key, value);
                }
            });
        }

        cluster.visit_histograms(&mut |name, help, histogram| {
            writer.add_histogram(name, help, histogram)
        });
        let help = "Run time of event handlers.";
        let name = "serfling_handlers_duration_seconds";
        writer.add_histogram(name, help, &self.app_stats.handler_durations);

        let helps = [
            "Requests that this node has sent, one for each target, by outcome. One whose caller has stopped waiting counts as lost.",
            "Time from sending a request until its outcome.",
        ];
        writer.add_requests("sent", helps, cluster.sent_requests());
        let helps = [
            "Requests that this node has accepted, by outcome.",
            "Time from accepting a request until its outcome, including the wait for a responder.",
        ];
        writer.add_requests("received", helps, cluster.received_requests());

        self.visit_section(cluster, "process", &mut |key, value| {
            writer.add_process_stat(key, value)
        });
        writer.add_rejections(cluster);

        let help = "Duration of event loop iterations, excluding time spent waiting for I/O.";
        let name = "serfling_loop_turn_seconds";
        writer.add_histogram(name, help, &self.app_stats.iteration_durations);
        let longest_iteration_secs = self.app_stats.longest_iteration.as_secs_f64();
        let name = "serfling_loop_longest_turn_seconds";
        let help = "Duration of the longest event loop iteration since startup.";
        writer.add_scalar(
            name,
            MetricKind::Gauge,
            help,
            MetricValue::Seconds(longest_iteration_secs),
        );
    }
}
