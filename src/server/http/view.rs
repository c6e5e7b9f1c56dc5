//! JSON representations of members, coordinates, payloads, timestamps and metrics.
//!
//! Field names and numeric member statuses match Consul's agent API. As in Consul, payloads are
//! base64-encoded. A payload that is valid UTF-8 is also included as text for readability.

use std::time::Instant;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::ser::SerializeMap as _;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use super::failure_cause::ReportedCauses;
use crate::cluster::serf::Serf;
use crate::model::{self, DurationHistogram, MemberStatus, StatusChange};
use crate::server::sessions::{MetricKind, MetricValue, MetricsFormat};
use crate::util::lossless;

/// Serializes a name or tag, which may carry arbitrary bytes (see `util::lossless`), replacing
/// invalid UTF-8 with U+FFFD.
#[derive(Debug, Clone, Copy)]
pub(super) struct LossyStr<'a>(pub(super) &'a str);

impl Serialize for LossyStr<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&lossless::to_display(self.0))
    }
}

/// Tags as a JSON object.
pub(super) struct TagsView<'a>(pub(super) &'a model::Tags);

impl Serialize for TagsView<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        for (name, value) in self.0.iter() {
            map.serialize_entry(&LossyStr(name), &LossyStr(value))?;
        }
        map.end()
    }
}

/// A member in `/v1/agent/members`. The fields up to `delegate_cur` are Consul's, and the rest are
/// serfling's additions.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct MemberView<'a> {
    name: LossyStr<'a>,
    addr: String,
    port: u16,
    tags: TagsView<'a>,
    status: u8,
    // The supported and current versions of the memberlist protocol, and of the Serf ("delegate")
    // protocol on top of it.
    protocol_min: u8,
    protocol_max: u8,
    protocol_cur: u8,
    delegate_min: u8,
    delegate_max: u8,
    delegate_cur: u8,
    /// Seconds since this node observed the member's last status change.
    #[serde(skip_serializing_if = "Option::is_none")]
    status_seconds: Option<u64>,
    /// Whether the change may be older than that, because this run has not seen it. A snapshot does
    /// not count the time for which its agent was down.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    status_may_be_older: bool,
    /// The member that reported the status.
    #[serde(skip_serializing_if = "Option::is_none")]
    status_from: Option<String>,
    /// A human-readable cause of the status change.
    #[serde(skip_serializing_if = "Option::is_none")]
    status_why: Option<String>,
    /// Whether this is a live member that is not known to run serfling.
    #[serde(skip_serializing_if = "Option::is_none")]
    runs_serf: Option<bool>,
    /// The member's version of serfling, or `unknown`.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<String>,
}

impl MemberView<'_> {
    /// Adds the time, reporter and cause of the member's last status change, and which agent the
    /// member runs.
    pub(super) fn with_details(
        mut self,
        now: Instant,
        cluster: &Serf,
        causes: &ReportedCauses,
    ) -> Self {
        self.runs_serf = Some(cluster.gossip().members().may_be_serf_agent(self.name.0));
        self.version = Some(match cluster.gossip().members().release(self.name.0) {
            Some(release) => release.to_string(),
            None => "unknown".to_owned(),
        });
        if let Some(StatusChange {
            at: changed_at,
            reported_by,
            reason,
        }) = cluster.last_status_change(self.name.0)
        {
            self.status_seconds = Some(now.saturating_duration_since(changed_at).as_secs());
            self.status_may_be_older = !cluster.gossip().members().is_observed(self.name.0);
            self.status_from =
                reported_by.map(|reporter| lossless::to_display(&reporter).into_owned());
            let mut reason = reason.as_deref();
            if reason.is_none() && self.status == MemberStatus::Failed as u8 {
                reason = causes.get(self.name.0, changed_at);
            }
            self.status_why = reason.map(|reason| lossless::to_display(reason).into_owned());
        }
        self
    }
}

impl<'a> From<&'a model::Member> for MemberView<'a> {
    fn from(member: &'a model::Member) -> Self {
        Self {
            name: LossyStr(&member.info.name),
            addr: member.info.addr.to_string(),
            port: member.info.port,
            tags: TagsView(&member.info.tags),
            // Serf's numeric status values, which Consul also exposes.
            status: member.status as u8,
            protocol_min: member.info.protocol.min,
            protocol_max: member.info.protocol.max,
            protocol_cur: member.info.protocol.current,
            delegate_min: member.info.delegate.min,
            delegate_max: member.info.delegate.max,
            delegate_cur: member.info.delegate.current,
            status_seconds: None,
            status_may_be_older: false,
            status_from: None,
            status_why: None,
            runs_serf: None,
            version: None,
        }
    }
}

/// A node's coordinate in `/v1/coordinate/nodes`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NodeCoordinate<'a> {
    pub(super) node: LossyStr<'a>,
    /// Consul's network segment, which is always empty here.
    pub(super) segment: &'static str,
    pub(super) coord: Option<&'a model::Coordinate>,
}

/// Adds the payload of an event, query or response to a JSON object: as base64 in `Payload`, and
/// also in `Text` if it is valid UTF-8.
pub(super) fn with_payload(mut object: Value, payload: &[u8]) -> Value {
    object["Payload"] = BASE64.encode(payload).into();
    if let Ok(text) = std::str::from_utf8(payload) {
        object["Text"] = text.into();
    }
    object
}

/// Returns the seconds from `start` to `end`, with millisecond precision.
pub(super) fn secs_between(start: Instant, end: Instant) -> f64 {
    end.saturating_duration_since(start).as_millis() as f64 / 1000.0
}

/// Metrics in Consul's JSON format, with one list per metric type.
#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct JsonMetrics {
    /// The kind of the metric being written, which selects the list that its values are added to.
    #[serde(skip)]
    current_kind: Option<MetricKind>,
    counters: Vec<Value>,
    gauges: Vec<Value>,
    /// Histogram summaries, which Consul calls samples.
    samples: Vec<Value>,
}

fn labels_to_json(labels: &[(&str, &str)]) -> Value {
    let labels = labels.iter();
    labels
        .map(|(label, value)| (*label, json!(lossless::to_label(value))))
        .collect()
}

impl MetricsFormat for JsonMetrics {
    fn begin_metric(&mut self, _: &str, kind: MetricKind, _: &str) {
        self.current_kind = Some(kind);
    }

    fn add_sample(&mut self, name: &str, labels: &[(&str, &str)], value: MetricValue) {
        let labels = labels_to_json(labels);
        let value = value.as_f64();
        if self.current_kind == Some(MetricKind::Counter) {
            // Consul's Go client requires an integer in `Count`, so `Sum` has any fraction.
            let count = value as u64;
            let counter = json!({"Name": name, "Count": count, "Sum": value, "Labels": labels});
            self.counters.push(counter);
        } else {
            let gauge = json!({"Name": name, "Value": value, "Labels": labels});
            self.gauges.push(gauge);
        }
    }

    /// Adds a histogram's count, along with its sum and mean in seconds.
    fn add_histogram(
        &mut self,
        name: &str,
        labels: &[(&str, &str)],
        histogram: &DurationHistogram,
    ) {
        let count = histogram.count();
        let sum_secs = histogram.sum().as_secs_f64();
        let mean_secs = sum_secs / count.max(1) as f64;
        let sample = json!({"Name": name, "Count": count, "Sum": sum_secs, "Mean": mean_secs, "Labels": labels_to_json(labels)});
        self.samples.push(sample);
    }
}
