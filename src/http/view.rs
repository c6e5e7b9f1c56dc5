//! JSON representations of members, coordinates, events and queries.
//!
//! Field names and numeric member statuses match Consul's agent API. As in Consul, payloads are base64-encoded. A payload that
//! is valid UTF-8 is also included as text for readability.

use std::collections::BTreeMap;
use std::time::Instant;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::ser::SerializeMap as _;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use super::response::{Response, media};
use crate::model::{self, Histogram, StatusSince};
use crate::sessions::{MetricKind, MetricValue, MetricsFormat};
use crate::util::lossless;
use crate::util::sort;

/// Serializes a losslessly encoded string, replacing invalid UTF-8 with U+FFFD.
#[derive(Debug, Clone, Copy)]
pub(super) struct Text<'a>(pub(super) &'a str);

impl Serialize for Text<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&lossless::shown(self.0))
    }
}

/// Tags as a JSON object.
pub(super) struct Object<'a>(pub(super) &'a model::Tags);

impl Serialize for Object<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        for (key, value) in self.0.iter() {
            map.serialize_entry(&Text(key), &Text(value))?;
        }
        map.end()
    }
}

/// A member in `/v1/agent/members`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Member<'a> {
    name: Text<'a>,
    addr: String,
    port: u16,
    tags: Object<'a>,
    status: u8,
    protocol_min: u8,
    protocol_max: u8,
    protocol_cur: u8,
    delegate_min: u8,
    delegate_max: u8,
    delegate_cur: u8,
    /// Seconds since this node observed the member's last status change.
    #[serde(skip_serializing_if = "Option::is_none")]
    status_seconds: Option<u64>,
    /// The member that reported the status.
    #[serde(skip_serializing_if = "Option::is_none")]
    status_from: Option<String>,
    /// A human-readable cause.
    #[serde(skip_serializing_if = "Option::is_none")]
    status_why: Option<String>,
}

impl Member<'_> {
    /// Adds the time, reporter and cause of the member's last status change.
    pub(super) fn with_status_since(mut self, now: Instant, status: Option<StatusSince>) -> Self {
        if let Some(StatusSince { since, from, why }) = status {
            self.status_seconds = Some(now.saturating_duration_since(since).as_secs());
            self.status_from = from.map(|from| lossless::shown(&from).into_owned());
            self.status_why = why.map(|why| lossless::shown(&why).into_owned());
        }
        self
    }
}

impl<'a> From<&'a model::Member> for Member<'a> {
    fn from(member: &'a model::Member) -> Self {
        Self {
            name: Text(&member.name),
            addr: member.addr.to_string(),
            port: member.port,
            tags: Object(&member.tags),
            // Serf's numeric status values, which Consul also exposes.
            status: member.status as u8,
            protocol_min: member.protocol.min,
            protocol_max: member.protocol.max,
            protocol_cur: member.protocol.cur,
            delegate_min: member.delegate.min,
            delegate_max: member.delegate.max,
            delegate_cur: member.delegate.cur,
            status_seconds: None,
            status_from: None,
            status_why: None,
        }
    }
}

/// A node's coordinate in `/v1/coordinate/nodes`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NodeCoordinate<'a> {
    pub(super) node: Text<'a>,
    pub(super) segment: &'static str,
    pub(super) coord: Option<&'a model::Coordinate>,
}

/// Adds the payload of an event, query or response to a JSON object.
pub(super) fn with_payload(mut object: Value, payload: &[u8]) -> Value {
    object["Payload"] = BASE64.encode(payload).into();
    if let Ok(text) = std::str::from_utf8(payload) {
        object["Text"] = text.into();
    }
    object
}

/// Metrics in Consul's JSON format, with one list per metric type.
#[derive(Default)]
pub(super) struct MetricsObject {
    kind: Option<MetricKind>,
    gauges: Vec<Value>,
    counters: Vec<Value>,
    samples: Vec<Value>,
}

impl MetricsFormat for MetricsObject {
    fn begin(&mut self, _: &str, kind: MetricKind, _: &str) {
        self.kind = Some(kind);
    }

    fn add_sample(&mut self, name: &str, labels: &[(&str, &str)], value: MetricValue) {
        let (list, key) = match self.kind {
            Some(MetricKind::Counter) => (&mut self.counters, "Count"),
            _ => (&mut self.gauges, "Value"),
        };
        let labels = labels.iter().map(|(label, text)| (*label, Text(text)));
        let labels: BTreeMap<_, _> = sort::collect(labels);
        list.push(json!({"Name": name, key: value.as_f64(), "Labels": labels}));
    }

    /// Adds a histogram's count, along with its sum and mean in seconds.
    fn add_times(&mut self, name: &str, times: &Histogram) {
        let (count, sum) = (times.count() as f64, times.sum().as_secs_f64());
        let mean = if count > 0.0 { sum / count } else { 0.0 };
        let sample = json!({"Name": name, "Count": count, "Sum": sum, "Mean": mean});
        self.samples.push(sample);
    }
}

impl MetricsObject {
    pub(super) fn respond(&self) -> Response {
        let (gauges, counters) = (&self.gauges, &self.counters);
        Response::json(&json!({"Gauges": gauges, "Counters": counters, "Samples": self.samples}))
    }
}

// The status page: a single file embedded in the binary, with inline script and style.

/// The status page, which loads no external resources.
const PAGE: &str = include_str!("ui.html");

/// The Content Security Policy. It allows only the page's own script and style, identified by their SHA-256 hashes, and requests
/// to this server. If the page changes, a test fails and prints the new hashes.
const POLICY: &str = concat!(
    "default-src 'none'; ",
    "style-src 'sha256-QtiLeE69MevcV3ImP20ln9bkbns907CBdoy/xJ7FpgE='; ",
    "script-src 'sha256-Rz7A4eaBCYhUD7ggltNp87bDdCJIQRTBjUnm8bUJCKQ='; ",
    "connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
);

pub(super) fn page() -> Response {
    Response::new("200 OK", media::HTML, PAGE)
        .with_header("Content-Security-Policy", POLICY)
        .with_header("Referrer-Policy", "no-referrer")
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD as BASE64;
    use sha2::{Digest as _, Sha256};

    use super::*;

    #[test]
    fn csp_hashes_match_inline_script_and_style() {
        for element in ["style", "script"] {
            let (_, rest) = PAGE.split_once(&format!("<{element}>")).unwrap();
            let (text, _) = rest.split_once(&format!("</{element}>")).unwrap();
            let hash = BASE64.encode(Sha256::digest(text));
            let expected = format!("{element}-src 'sha256-{hash}';");
            assert!(POLICY.contains(&expected), "the policy needs {expected}");
        }
    }

    #[test]
    fn status_page_is_small_and_self_contained() {
        assert!(PAGE.len() <= 60_000, "{} bytes", PAGE.len());
        for loads in ["src=", "@import", "url(", "https://"] {
            assert!(!PAGE.contains(loads), "{loads}");
        }
    }
}
