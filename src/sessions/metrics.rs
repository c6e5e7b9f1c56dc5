//! Exposes the `stats` values in the Prometheus text format, following its naming conventions.
//!
//! Per-member series additionally report liveness and estimated round-trip time. Because every node can report on every other
//! node, their cardinality is limited by [`Config::metrics_members_max`](super::Config), with failed members taking priority.

use std::fmt::{self, Write as _};

use super::Sessions;
use crate::cluster::Cluster;
use crate::model::{Figure, Histogram, Kind, Member, MemberStatus, StatValue};
use crate::util::lossless;

/// The type of a metric. Histograms measure durations in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MetricKind {
    Counter,
    Gauge,
    Histogram,
}

/// The value of a sample.
#[derive(Debug, Clone, Copy)]
pub(crate) enum MetricValue {
    Count(u64),
    Seconds(f64),
    /// Milliseconds, displayed as seconds.
    Millis(u64),
}

impl MetricValue {
    /// The value as a number.
    #[cfg(feature = "http")]
    pub(crate) fn as_f64(self) -> f64 {
        match self {
            Self::Count(count) => count as f64,
            Self::Seconds(seconds) => seconds,
            Self::Millis(millis) => millis as f64 / 1000.0,
        }
    }
}

impl fmt::Display for MetricValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Count(count) => count.fmt(f),
            Self::Seconds(seconds) => seconds.fmt(f),
            Self::Millis(millis) => write!(f, "{}.{:03}", millis / 1000, millis % 1000),
        }
    }
}

/// An output format for metrics.
pub(crate) trait MetricsFormat {
    /// Starts a metric, to be followed by its samples or histogram.
    fn begin(&mut self, name: &str, kind: MetricKind, help: &str);

    /// Adds a sample with its labels.
    fn add_sample(&mut self, name: &str, labels: &[(&str, &str)], value: MetricValue);

    /// Adds the buckets, sum and count of a histogram.
    fn add_times(&mut self, name: &str, times: &Histogram);
}

/// A page in the Prometheus text format.
#[derive(Default)]
struct MetricsPage(String);

// Writing to a `String` cannot fail.
impl MetricsFormat for MetricsPage {
    fn begin(&mut self, name: &str, kind: MetricKind, help: &str) {
        if !help.is_empty() {
            let _ = writeln!(self.0, "# HELP {name} {help}");
        }
        let kind = match kind {
            MetricKind::Counter => "counter",
            MetricKind::Gauge => "gauge",
            MetricKind::Histogram => "histogram",
        };
        let _ = writeln!(self.0, "# TYPE {name} {kind}");
    }

    fn add_sample(&mut self, name: &str, labels: &[(&str, &str)], value: MetricValue) {
        self.0.push_str(name);
        for (at, (label, text)) in labels.iter().enumerate() {
            let before = if at == 0 { '{' } else { ',' };
            let _ = write!(self.0, "{before}{label}=\"{}\"", Label(text));
        }
        let after = if labels.is_empty() { "" } else { "}" };
        let _ = writeln!(self.0, "{after} {value}");
    }

    fn add_times(&mut self, name: &str, times: &Histogram) {
        for (bound, count) in times.cumulative() {
            let _ = writeln!(self.0, "{name}_bucket{{le=\"{bound}\"}} {count}");
        }
        let (count, sum) = (times.count(), times.sum().as_secs_f64());
        let _ = writeln!(
            self.0,
            "{name}_bucket{{le=\"+Inf\"}} {count}\n{name}_sum {sum}\n{name}_count {count}"
        );
    }
}

/// Writes this node's metrics to an output format.
struct Metrics<'a, F>(&'a mut F);

impl<F: MetricsFormat> Metrics<'_, F> {
    fn begin(&mut self, name: &str, kind: MetricKind, help: &str) {
        self.0.begin(name, kind, help);
    }

    /// Adds a metric with one sample.
    fn add(&mut self, name: &str, kind: MetricKind, help: &str, value: MetricValue) {
        self.begin(name, kind, help);
        self.0.add_sample(name, &[], value);
    }

    /// Adds a histogram of durations. Its name should end with `_seconds`.
    fn add_histogram(&mut self, name: &str, help: &str, times: &Histogram) {
        self.begin(name, MetricKind::Histogram, help);
        self.0.add_times(name, times);
    }

    /// Adds a `stats` value, unless it is a string.
    fn add_figure(&mut self, section: &str, key: &str, value: StatValue<'_>) {
        let value = match value {
            StatValue::Count(count) => count,
            StatValue::Flag(flag) => flag.into(),
            StatValue::Text(_) => return,
        };
        let figure = Figure::find(section, key);
        let (kind, suffix) = match figure.map(|figure| figure.kind) {
            Some(Kind::Gauge) => (MetricKind::Gauge, ""),
            // Unknown values come from the embedding application, and most of them are counters.
            Some(Kind::Counter) | None => (MetricKind::Counter, "_total"),
        };
        let (name, help) = figure.map_or((key, ""), |figure| (figure.name, figure.help));
        self.add(
            &format!("serfling_{section}_{name}{suffix}"),
            kind,
            help,
            MetricValue::Count(value),
        );
    }

    /// Adds a value from the `process` section.
    fn add_process(&mut self, key: &str, value: StatValue<'_>) {
        // Prometheus has standard names for these.
        match (key, value) {
            ("cpu_millis", StatValue::Count(millis)) => {
                let (name, help) = (
                    "process_cpu_seconds_total",
                    "Total user and system CPU time, in seconds.",
                );
                self.add(name, MetricKind::Counter, help, MetricValue::Millis(millis));
            }
            ("start_time", StatValue::Count(seconds)) => {
                let help = "Start time of the process since the Unix epoch, in seconds.";
                let (name, value) = ("process_start_time_seconds", MetricValue::Count(seconds));
                self.add(name, MetricKind::Gauge, help, value);
            }
            ("descriptor_limit", StatValue::Count(limit)) => {
                let help = "Maximum number of open file descriptors.";
                let value = MetricValue::Count(limit);
                self.add("process_max_fds", MetricKind::Gauge, help, value);
            }
            ("version", StatValue::Text(version)) => {
                let name = "serfling_build_info";
                self.begin(
                    name,
                    MetricKind::Gauge,
                    "Always 1. The version label contains the serfling version.",
                );
                let labels = [("version", version)];
                self.0.add_sample(name, &labels, MetricValue::Count(1));
            }
            (key, value) => self.add_figure("process", key, value),
        }
    }

    fn add_refusals<C: Cluster>(&mut self, cluster: &C) {
        let name = "serfling_refused_total";
        let help = "Gossip packets and connections rejected, by source, transport and reason.";
        self.begin(name, MetricKind::Counter, help);
        cluster.visit_refusals(&mut |source, transport, reason, count| {
            let labels = [
                ("source", source),
                ("transport", transport),
                ("reason", reason),
            ];
            self.0.add_sample(name, &labels, MetricValue::Count(count));
        });
    }

    /// Adds member counts by status, and per-member series for up to `most` members.
    fn add_members<C: Cluster>(&mut self, cluster: &C, most: usize) {
        let mut counts = MemberStatus::ALL.map(|_| 0);
        let (mut failed, mut others) = (Vec::new(), Vec::new());
        cluster.visit_members(&mut |member| {
            if let Some(count) = counts.get_mut(member.status as usize) {
                *count += 1;
            }
            let series = match member.status {
                MemberStatus::None | MemberStatus::Left => return,
                MemberStatus::Failed => &mut failed,
                MemberStatus::Alive | MemberStatus::Leaving => &mut others,
            };
            if series.len() < most {
                series.push(member.clone());
            }
        });
        let name = "serfling_members";
        self.begin(name, MetricKind::Gauge, "Number of members, by status.");
        // Skip the first status, `None`, which no member has.
        for (status, count) in MemberStatus::ALL.into_iter().zip(counts).skip(1) {
            let labels = [("status", status.as_str())];
            let count = MetricValue::Count(count);
            self.0.add_sample(name, &labels, count);
        }
        let mut members = failed;
        members.append(&mut others);
        members.truncate(most);
        self.add_member_series(cluster, &members);
    }

    fn add_member_series<C: Cluster>(&mut self, cluster: &C, members: &[Member]) {
        let name = "serfling_member_up";
        let help = "1 if the member is alive or leaving, 0 if it has failed.";
        self.begin(name, MetricKind::Gauge, help);
        for member in members {
            let up = MetricValue::Count((member.status != MemberStatus::Failed).into());
            self.0.add_sample(name, &[("member", &member.name)], up);
        }
        let name = "serfling_member_round_trip_seconds";
        let help = "Estimated round-trip time from this node to the member.";
        self.begin(name, MetricKind::Gauge, help);
        let local = cluster.local();
        let here = cluster.coordinate(&local.name);
        for member in members.iter().filter(|member| member.name != local.name) {
            let there = cluster.coordinate(&member.name);
            let distance = here
                .zip(there)
                .and_then(|(here, there)| here.distance_to(there));
            if let Some(distance) = distance {
                let seconds = MetricValue::Seconds(distance.as_secs_f64());
                self.0
                    .add_sample(name, &[("member", &member.name)], seconds);
            }
        }
    }
}

/// Escapes the value of a label.
struct Label<'a>(&'a str);

impl fmt::Display for Label<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for character in lossless::shown(self.0).chars() {
            match character {
                '\\' => f.write_str("\\\\")?,
                '"' => f.write_str("\\\"")?,
                '\n' => f.write_str("\\n")?,
                other => f.write_char(other)?,
            }
        }
        Ok(())
    }
}

impl Sessions {
    /// Renders all metrics in the Prometheus text format.
    pub fn metrics<C: Cluster>(&self, cluster: &C) -> String {
        let mut page = MetricsPage::default();
        self.write_metrics(cluster, &mut page);
        page.0
    }

    /// Writes all metrics to the given output format.
    pub(crate) fn write_metrics<C: Cluster>(&self, cluster: &C, form: &mut impl MetricsFormat) {
        let mut page = Metrics(form);
        page.add_members(cluster, self.config.metrics_members_max);
        for section in ["serf", "gossip", "rpc", "handlers"] {
            self.show_section(cluster, section, &mut |key, value| {
                // A histogram already covers this value.
                if key != "probe_ack_micros" {
                    page.add_figure(section, key, value);
                }
            });
        }
        cluster.visit_histograms(&mut |name, help, times| page.add_histogram(name, help, times));
        let help = "Run time of event handlers.";
        let name = "serfling_handlers_duration_seconds";
        page.add_histogram(name, help, &self.owner.handler_times);
        self.show_section(cluster, "process", &mut |key, value| {
            page.add_process(key, value)
        });
        page.add_refusals(cluster);
        let help = "Duration of event loop iterations, excluding time spent waiting for I/O.";
        let name = "serfling_loop_turn_seconds";
        page.add_histogram(name, help, &self.owner.turn_times);
        let longest = self.owner.longest_turn.as_secs_f64();
        let (name, help) = (
            "serfling_loop_longest_turn_seconds",
            "Duration of the longest event loop iteration since startup.",
        );
        page.add(name, MetricKind::Gauge, help, MetricValue::Seconds(longest));
        if let Some(bytes) = self.owner.resident_bytes.and_then(|resident| resident()) {
            let help = "Resident memory size, in bytes.";
            let value = MetricValue::Count(bytes as u64);
            let name = "process_resident_memory_bytes";
            page.add(name, MetricKind::Gauge, help, value);
        }
    }
}
