//! Loads and validates the agent's configuration from files and flags.
//!
//! Each source produces [`Settings`]. [`Config::load`] merges the files in order, then the flags, and parses the result into
//! values that the rest of the agent need not validate again. Errors identify the file and line, or the option. Settings
//! that are unusual but work produce warnings, which the caller prints.
//!
//! Loading does not use the network: hostnames are resolved later ([`AddrParts::resolve`]). Network interfaces and files are
//! checked when they are used, except that no two [owned] paths may refer to the same file.
//!
//! The behavior follows hashicorp/serf (`cmd/serf/command/agent/config.go`, `command.go` and
//! `docs/agent/options.html.markdown`) and the output of a running Serf agent.

mod derived;
mod error;
mod files;
mod folder;
mod memory;
mod owned;
mod profile;
mod table;
#[cfg(test)]
mod tests;

use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::time::Duration;

use jiff::fmt::friendly::{Designator, Spacing, SpanParser, SpanPrinter};
use zeroize::Zeroizing;

pub use self::error::{FileError, OptionError, ValueError};
pub use self::files::Pipes;
pub(crate) use self::files::similar;
pub(super) use self::files::text_of;
pub use self::profile::{Profile, UnknownProfile};
pub(crate) use self::table::keys;
pub use self::table::{Config, KEY_GROUPS, Key, KeyGroup, Settings, ValueKind};
use super::StartError;
pub use super::handlers::EventScript;
use super::syslog::Facility;
use crate::gossip::Timing;
use crate::gossip::codec::keyring::{self, decode_base64};
use crate::gossip::codec::packet::PACKET_BYTES_MAX;
use crate::gossip::timing::{TIME_MAX, TIME_MIN};
use crate::model::{JoinAddress, MemoryBudget, Tags};
use crate::util::address::{AddrError, AddrParts, DEFAULT_GOSSIP_PORT, RpcAddr};
use crate::util::log_ring::{Level, level_of};

/// Environment variable for the RPC auth token. It is not passed on to event handlers.
pub const RPC_AUTH_VARIABLE: &str = "SERFLING_RPC_AUTH";
/// Environment variable from which the CLI reads the auth token. The agent uses it as a fallback, because a user who sets it
/// expects authentication. It is passed on to event handlers, so that they can run CLI commands.
pub const CLIENT_AUTH_VARIABLE: &str = "SERF_RPC_AUTH";
/// The longest node name that [`Config::validate_node_names`] allows, in bytes.
const NODE_NAME_BYTES_MAX: usize = 128;
/// Lower bound for the retry interval and the broadcast timeout. Faster retries only add traffic, and a leave needs this
/// long to reach other nodes.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Replaces a negative duration, which Serf accepts.
const DURATION_MIN: Duration = Duration::from_nanos(1);

/// The protocol of a metrics sink.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// statsd lines over UDP.
    Statsd,
    /// statsd lines over TCP.
    Statsite,
}

impl Protocol {
    /// The option that sets the sink's address.
    pub(super) const fn key(self) -> &'static str {
        match self {
            Self::Statsd => "statsd_addr",
            Self::Statsite => "statsite_addr",
        }
    }
}

/// The errors and warnings found in a configuration.
#[derive(Debug, Default)]
pub struct Report {
    /// Errors that prevent startup, in the order of files and options.
    pub problems: Vec<StartError>,
    /// Options that can never work, but that do not prevent Serf from starting. The agent logs them as warnings and starts
    /// too; `-check` reports them as errors.
    pub tolerated: Vec<StartError>,
    /// Settings that are unusual but work.
    pub warnings: Vec<String>,
}

impl Report {
    /// Returns the value, or records the error.
    pub(super) fn take<T>(&mut self, tried: Result<T, impl Into<StartError>>) -> Option<T> {
        tried.map_err(|error| self.problems.push(error.into())).ok()
    }

    /// Records an error in the value of an option.
    fn refuse(&mut self, option: &str, error: impl Into<OptionError>) {
        let (option, error) = (option.to_owned(), error.into());
        self.problems
            .push(StartError::InvalidOption { option, error });
    }

    /// Adds an error that does not prevent startup.
    fn tolerate(&mut self, option: &str, error: impl Into<OptionError>) {
        let (option, error) = (option.to_owned(), error.into());
        self.tolerated
            .push(StartError::InvalidOption { option, error });
    }

    fn warn(&mut self, text: impl Into<String>) {
        self.warnings.push(text.into());
    }
}

impl Config {
    /// Loads the configuration like [`examine`](Self::examine), but fails on the first error. Returns it with any warnings.
    ///
    /// # Errors
    /// A file is unreadable or invalid, or options conflict.
    pub fn load(
        command_line: Settings,
        files: &[PathBuf],
        pipes: Pipes,
    ) -> Result<(Self, Vec<String>), StartError> {
        let (config, report) = Self::examine(command_line, files, pipes);
        let count = report.problems.len();
        match report.problems.into_iter().next() {
            Some(problem) if count > 1 => Err(StartError::Multiple {
                first: Box::new(problem),
                more: count - 1,
            }),
            Some(problem) => Err(problem),
            None => {
                let tolerated = report.tolerated.iter().map(ToString::to_string);
                Ok((config, tolerated.chain(report.warnings).collect()))
            }
        }
    }

    /// Reads `files` in order (for a directory, its `*.json` files in alphabetical order), then applies the flags. A file
    /// can be a pipe, such as a shell's `<(command)`, which is read until the writer closes it. Collects all errors,
    /// replacing invalid values with their defaults.
    pub fn examine(command_line: Settings, files: &[PathBuf], pipes: Pipes) -> (Self, Report) {
        let mut report = Report::default();
        let mut given = files::read(files, &command_line, pipes, &mut report);
        given.merge(command_line);
        let defaults = derived::defaults_for(&given);
        let mut merged = defaults.clone();
        merged.put("node_name", host_name());
        merged.merge(given);
        correct(&mut merged, &mut report);
        let mut config = Self::of(merged, &defaults, &mut report);
        config.complete(&mut report);
        config.check(&mut report);
        config.check_timing(&mut report);
        config.check_memory(&mut report);
        (config, report)
    }

    /// The profile's timing, with the timing options applied.
    pub fn timing(&self) -> Timing {
        let profile = self.profile.timing();
        // Serf accepts any value for this option, so it is clamped instead of rejected.
        let reconnect_interval = if self.reconnect_interval.is_zero() {
            profile.reconnect_interval
        } else {
            self.reconnect_interval.clamp(TIME_MIN, TIME_MAX)
        };
        Timing {
            probe_interval: self.probe_interval,
            probe_timeout: self.probe_timeout,
            suspicion_mult: self.suspicion_mult,
            gossip_interval: self.gossip_interval,
            gossip_nodes: self.gossip_nodes,
            broadcast_rate: self.broadcast_rate,
            retransmit_mult: self.retransmit_mult,
            push_pull_interval: self.push_pull_interval,
            reconnect_interval,
            ..profile
        }
    }

    /// The configured or detected memory budget.
    pub fn memory_budget(&self) -> MemoryBudget {
        let bytes = self.memory_budget_bytes;
        bytes.map_or(MemoryBudget::UNLIMITED, MemoryBudget::new)
    }

    /// Rejects timing options that cannot work. The profile's timing replaces them, so that later checks report nothing twice.
    fn check_timing(&mut self, report: &mut Report) {
        let timing = self.timing();
        if let Err(mut error) = timing.check() {
            error.field = error.field.trim_start_matches("timing.");
            report.problems.push(error.into());
            let valid = self.profile.timing();
            (self.probe_interval, self.probe_timeout) = (valid.probe_interval, valid.probe_timeout);
            self.gossip_interval = valid.gossip_interval;
            self.push_pull_interval = valid.push_pull_interval;
        } else if timing.gossip_interval > timing.suspicion_min(1) {
            let (interval, timeout) = (timing.gossip_interval, timing.suspicion_min(1));
            report.refuse(
                "gossip_interval",
                OptionError::GossipSlowerThanSuspicion { interval, timeout },
            );
        }
    }

    fn check_memory(&self, report: &mut Report) {
        let (budget, min) = (self.memory_budget().bytes(), MemoryBudget::MIN.bytes());
        if let Some(bytes) = self.memory_budget_bytes.filter(|bytes| *bytes < min) {
            report.refuse("memory_budget_bytes", OptionError::BudgetTooSmall(bytes));
        } else if let Some(limit) = memory::cgroup_limit().filter(|limit| *limit < budget as u64) {
            report.warn(format!(
                "memory_budget_bytes of {budget} exceeds the cgroup's limit of {limit}: the agent may be killed under load"
            ));
        }
    }

    /// Sets the fields that are derived from several options.
    fn complete(&mut self, report: &mut Report) {
        if let Some(role) = &self.role {
            report.warn(format!(
                "role is deprecated; use the tag role={role} instead"
            ));
            self.tags.insert("role", role);
        }
        match Facility::parse(&self.syslog_facility) {
            Ok(facility) => self.syslog = self.enable_syslog.then_some(facility),
            Err(error) if self.enable_syslog => report.refuse("syslog_facility", error),
            Err(error) => report.warn(format!("syslog_facility: {error}")),
        }
        for (protocol, address) in [
            (Protocol::Statsd, &self.statsd_addr),
            (Protocol::Statsite, &self.statsite_addr),
        ] {
            let address = address.as_ref();
            let address = address.map(|text| AddrParts::parse(text, 8125));
            match address.transpose() {
                Ok(address) => self.collectors.extend(address.map(|to| (protocol, to))),
                Err(error) => report.tolerate(protocol.key(), error),
            }
        }
        let has_no_command = |handler: &mut EventScript| handler.script.is_empty();
        for handler in self.event_handlers.extract_if(.., has_no_command) {
            let filters = handler.filters.iter().map(ToString::to_string);
            let filters = filters.collect::<Vec<_>>().join(",");
            report.warn(format!("an event handler for {filters} has no command"));
        }
    }

    /// Drops the encryption key from memory, since the cluster may rotate it out while this configuration is in use. A hash
    /// is kept so that a reload can detect a change.
    pub(super) fn forget_key(&mut self, hasher: &RandomState) {
        self.encrypt_key = None;
        if let Some(key) = self.settings.text("encrypt_key") {
            let hash = hasher.hash_one(key).to_string();
            self.settings.put("encrypt_key", hash);
        }
    }

    /// Builds the sans-I/O DNS server.
    #[cfg(feature = "dns")]
    pub(super) fn dns(&self) -> Result<crate::dns::Dns, crate::model::InvalidField> {
        use rand::{RngExt, SeedableRng, rngs::StdRng};
        let ttl = u32::try_from(self.dns_ttl.as_secs()).unwrap_or(u32::MAX);
        let random = StdRng::from_seed(crate::reactor::system_random().random());
        crate::dns::Dns::new(&self.dns_domain, ttl, random)
    }

    /// Returns the node's tags after a reload to `to`, or `None` if they are unchanged. Only tags that differ between the
    /// two configurations are touched, so tags from a tags file or RPC are preserved.
    pub(super) fn changed_tags(&self, to: &Self, now: &Tags) -> Option<Tags> {
        if self.tags_file.is_some() || self.tags == to.tags {
            return None;
        }
        let is_over = |key, value| to.tags.get(key).is_none() && now.get(key) == Some(value);
        let before = self.tags.iter();
        let removed = before.filter_map(|(key, value)| is_over(key, value).then_some(key));
        let after = to.tags.iter();
        let set = after.filter(|(key, value)| self.tags.get(key) != Some(value));
        let tags = now.changed(removed, set);
        (tags != *now).then_some(tags)
    }

    /// Validates options that depend on each other.
    fn check(&self, report: &mut Report) {
        for (key, is_built) in [
            ("discover", cfg!(feature = "mdns")),
            ("http_addr", cfg!(feature = "http")),
            ("metrics_addr", cfg!(feature = "http")),
            ("dns_addr", cfg!(feature = "dns")),
        ] {
            if !is_built && self.settings.text(key).is_some() {
                report.refuse(key, OptionError::FeatureDisabled);
            }
        }
        if self.tags_file.is_some() && !self.tags.is_empty() {
            report.refuse("tags_file", OptionError::ConflictsWithTags);
        }
        self.settings.check_owned(report);
        #[cfg(feature = "dns")]
        if let Err(error) = self.dns() {
            report.problems.push(error.into());
        }
        if self.http_allowed_names.iter().any(String::is_empty) {
            report.refuse("http_allowed_names", OptionError::EmptyName);
        }
        if self.mdns_interface.is_some() && self.discover.is_none() {
            report.refuse("mdns.interface", OptionError::RequiresDiscover);
        }
        if self.discover.is_some() && self.mdns_disable_ipv4 && self.mdns_disable_ipv6 {
            report.refuse("mdns", OptionError::NoIpVersion);
        }
        if self.advertise.as_ref().is_some_and(|to| to.host.is_empty()) {
            report.refuse("advertise", OptionError::MissingHost);
        }
        if self.validate_node_names && !is_valid_node_name(&self.node_name) {
            report.refuse(
                "node_name",
                OptionError::InvalidNodeName(self.node_name.clone()),
            );
        }
        if self.advertise.as_ref().is_some_and(AddrParts::is_wildcard) {
            report.warn(
                "advertise: other nodes cannot reach 0.0.0.0 or ::; advertising an address of this host instead",
            );
        }
        if self.msgpack_use_new_time_format {
            report.warn("MsgpackUseNewTimeFormat has no effect");
        }
        let has_key = self.encrypt_key.is_some() || self.keyring_file.is_some();
        if has_key && !(self.encrypt_verify_incoming && self.encrypt_verify_outgoing) {
            report.warn(
                "some gossip may be unencrypted; set encrypt_verify_incoming and encrypt_verify_outgoing to true once every node has a key",
            );
        }
        for (option, addresses) in [
            ("start_join", &self.start_join),
            ("retry_join", &self.retry_join),
        ] {
            for address in addresses {
                if let Err(error) = JoinAddress::parse(address, DEFAULT_GOSSIP_PORT) {
                    report.tolerate(option, error.reason().clone());
                }
            }
        }
        if self.rpc_addr.is_none() && self.rpc_addr_file.is_some() {
            report.warn("rpc_addr_file has no effect because rpc_addr is off");
        }
        if self.rejoin_after_leave && self.snapshot_path.is_none() {
            report.warn("rejoin_after_leave has no effect without snapshot_path");
        }
        for (key, time) in [
            ("reconnect_timeout", self.reconnect_timeout),
            ("tombstone_timeout", self.tombstone_timeout),
        ] {
            if time == DURATION_MIN {
                report.warn(format!(
                    "{key} is not positive, so nodes are removed immediately"
                ));
            }
        }
    }
}

/// Clamps values that Serf accepts but that cannot work.
fn correct(settings: &mut Settings, report: &mut Report) {
    for key in [
        "query_response_size_limit",
        "query_size_limit",
        "retry_interval",
        "broadcast_timeout",
    ] {
        let text = settings.text(key).unwrap_or_default();
        let is_too_large = text.parse::<usize>().is_ok_and(|it| it > PACKET_BYTES_MAX);
        let (problem, usable) = match parse_duration(text) {
            Ok(time) if time < INTERVAL_MIN => ("is too low", format_duration(INTERVAL_MIN)),
            _ if is_too_large => (
                "bytes does not fit in a UDP packet",
                PACKET_BYTES_MAX.to_string(),
            ),
            _ => continue,
        };
        report.warn(format!("{key} of {text} {problem}: using {usable}"));
        settings.put(key, usable);
    }
}

pub(super) fn host_name() -> String {
    let system = rustix::system::uname();
    system.nodename().to_string_lossy().into_owned()
}

/// Whether a node may have this name while [`Config::validate_node_names`] is set.
fn is_valid_node_name(name: &str) -> bool {
    let valid = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.');
    (1..=NODE_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(valid)
}

/// Parses a duration such as `500ms`, `30s` or `1h30m`.
///
/// # Errors
/// The input is malformed, negative, or longer than Go's maximum of 292 years.
pub fn parse_duration(text: &str) -> Result<Duration, ValueError> {
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    // jiff accepts more formats than Go does.
    let is_short = text.chars().all(|char| "0123456789.hmsuµμn".contains(char));
    let parsed = SpanParser::new().parse_unsigned_duration(text).ok();
    parsed
        .filter(|_| is_short)
        .filter(|time| time.as_nanos() <= i64::MAX as u128)
        .ok_or_else(|| ValueError::Duration(text.to_owned()))
}

/// Formats a duration in the syntax of [`parse_duration`].
pub fn format_duration(time: Duration) -> String {
    let printer = SpanPrinter::new().designator(Designator::Compact);
    printer
        .spacing(Spacing::None)
        .unsigned_duration_to_string(&time)
}

fn gossip_addr(text: &str) -> Result<AddrParts, AddrError> {
    AddrParts::parse(text, DEFAULT_GOSSIP_PORT)
}

fn log_level(name: &str) -> Result<Option<Level>, ValueError> {
    level_of(name)
        .map(Some)
        .ok_or_else(|| ValueError::UnknownChoice {
            value: name.to_owned(),
            choices: "trace|debug|info|warn|err",
        })
}

/// Parses the RPC address. Returns `None` for `off`; a host named `off` needs an explicit port.
fn rpc_addr(text: &str) -> Result<Option<RpcAddr>, AddrError> {
    let is_on = text != "off";
    is_on.then(|| RpcAddr::parse(text)).transpose()
}

fn encrypt_key(base64: &str) -> Result<Option<keyring::Key>, ValueError> {
    let key = Zeroizing::new(decode_base64(base64).map_err(|_| ValueError::KeyEncoding)?);
    let wrong_length = |_| ValueError::KeyLength(key.len());
    keyring::Key::new(&key).map(Some).map_err(wrong_length)
}
