//! Past statistics for the charts on the status page.
//!
//! Statistics are kept as a fixed number of samples that span the server's entire uptime. Older
//! samples are progressively thinned out, so both the last hour and the last year are covered.
//! Samples are taken only when the event loop is awake anyway, so they never wake an idle node.

use serde_json::{Value, json};

use crate::cluster::serf::Serf;
use crate::model::StatValue;
use crate::server::sessions::Sessions;

/// Maximum number of samples. Each takes 96 bytes: a timestamp and one value for each of
/// `SAMPLED_STATS`.
const SAMPLES_MAX: usize = 128;
/// Minimum interval between samples, in seconds.
const SAMPLE_INTERVAL_SECS: f64 = 5.0;
/// Keys of the sampled values in the `gossip`, `serf` and `rpc` sections of `stats`.
const SAMPLED_STATS: [&str; 11] = [
    "packets_in",
    "packets_out",
    "probe_ack_micros",
    "probe_acks",
    "probes",
    "probes_failed",
    "failed",
    "left",
    "members",
    "events",
    "requests",
];

/// A timestamp in seconds since startup, and the values at that time. This is a tuple because it is
/// serialized as a JSON array.
type StatsSample = (f64, [u64; SAMPLED_STATS.len()]);

/// Samples of selected `stats` values, oldest first, for the charts on the status page.
#[derive(Debug, Default)]
pub(super) struct StatsHistory {
    samples: Vec<StatsSample>,
}

impl StatsHistory {
    /// Adds a sample, unless the last one is recent.
    pub(super) fn sample_if_due(&mut self, uptime_secs: f64, sessions: &Sessions, cluster: &Serf) {
        let is_due = match self.samples.last() {
            Some((last_sampled_at, _)) => uptime_secs - last_sampled_at >= SAMPLE_INTERVAL_SECS,
            None => true,
        };
        if is_due {
            self.add(read_sample(uptime_secs, sessions, cluster));
        }
    }

    /// Appends a sample. If the history is full, first evicts the sample that contributes the least
    /// detail.
    fn add(&mut self, sample: StatsSample) {
        let (now_secs, _) = sample;
        if self.samples.len() == SAMPLES_MAX {
            // Removing a sample leaves a gap between its neighbors. Evict the sample that leaves
            // the smallest gap relative to its age, so that recent history keeps the most detail.
            // The first and last samples are kept.
            let detail_lost = |index: &usize| match self.samples.get(index - 1..index + 2) {
                Some([(previous_secs, _), (sample_secs, _), (next_secs, _)]) => {
                    (next_secs - previous_secs) / (now_secs - sample_secs)
                }
                _ => f64::INFINITY,
            };
            let evicted_index = (1..SAMPLES_MAX - 1)
                .min_by(|left, right| detail_lost(left).total_cmp(&detail_lost(right)));
            self.samples.remove(evicted_index.unwrap_or_default());
        }
        self.samples.push(sample);
    }

    /// Returns all samples and the current values.
    pub(super) fn to_json(&self, uptime_secs: f64, sessions: &Sessions, cluster: &Serf) -> Value {
        json!({"Keys": SAMPLED_STATS, "Samples": self.samples, "Now": read_sample(uptime_secs, sessions, cluster)})
    }
}

/// Reads the current values of `SAMPLED_STATS`.
fn read_sample(uptime_secs: f64, sessions: &Sessions, cluster: &Serf) -> StatsSample {
    let mut values = [0; SAMPLED_STATS.len()];
    let mut record_value = |stat_name: &str, value: StatValue<'_>| {
        let mut slots = SAMPLED_STATS.iter().zip(&mut values);
        if let StatValue::Count(count) = value
            && let Some((_, slot)) = slots.find(|(sampled_name, _)| **sampled_name == stat_name)
        {
            *slot = count;
        }
    };
    for section in ["gossip", "serf", "rpc"] {
        sessions.visit_section(cluster, section, &mut record_value);
    }
    (uptime_secs, values)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_cover_last_hour_and_last_year() {
        let mut history = StatsHistory::default();
        let year_secs = 365.0 * 86_400.0;
        let mut uptime_secs = 0.0;
        while uptime_secs < year_secs {
            history.add((uptime_secs, Default::default()));
            // Sampling the whole year every five seconds would make the test too slow.
            uptime_secs += if uptime_secs < year_secs - 86_400.0 {
                300.0
            } else {
                SAMPLE_INTERVAL_SECS
            };
        }
        let count_within = |max_age: f64| {
            history
                .samples
                .iter()
                .filter(|(sampled_at, _)| uptime_secs - sampled_at <= max_age)
                .count()
        };
        assert_eq!(
            (history.samples.len(), history.samples[0].0),
            (SAMPLES_MAX, 0.0)
        );
        let [hour_count, day_count, year_count] = [3600.0, 86_400.0, year_secs].map(count_within);
        // The last hour is sampled most densely, and the rest of the day and of the year each keep
        // further samples.
        assert!(
            hour_count >= 40 && day_count >= hour_count + 15 && year_count >= day_count + 25,
            "{hour_count}, {day_count}, {year_count}"
        );
    }
}
