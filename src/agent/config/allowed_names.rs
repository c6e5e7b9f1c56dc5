//! Normalizes the entries of `http_allowed_names`, which people paste from a browser's address bar
//! or from the agent's own error message.

use super::{Config, ConfigReport, OptionError};
use crate::util::address::HostPort;

const OPTION: &str = "http_allowed_names";

impl Config {
    /// Reduces each entry to the name that a `Host` header would have, and drops those that no
    /// request can match.
    pub(super) fn normalize_allowed_names(&mut self, report: &mut ConfigReport) {
        for entry in std::mem::take(&mut self.http_allowed_names) {
            match host_name(&entry) {
                Ok(name) => self.http_allowed_names.push(name),
                Err(error @ OptionError::EmptyName) => report.reject_option(OPTION, error),
                Err(error) => report.record_tolerated_error(OPTION, error),
            }
        }
    }
}

fn host_name(entry: &str) -> Result<String, OptionError> {
    if entry.is_empty() {
        return Err(OptionError::EmptyName);
    }
    let text = entry.trim();
    let without_scheme = text.split_once("://").map_or(text, |(_, rest)| rest);
    let authority = without_scheme
        .split(['/', '?', '#'])
        .next()
        .unwrap_or_default();
    // The errors must not quote a password.
    let authority = authority.rsplit('@').next().unwrap_or_default();
    if text.contains(|ch: char| ch == ',' || ch.is_whitespace()) {
        return Err(OptionError::SeveralHostNames(authority.to_owned()));
    }
    if authority.contains('*') || authority.starts_with('.') {
        return Err(OptionError::WildcardHostName(authority.to_owned()));
    }
    if !authority.is_ascii() {
        return Err(OptionError::UnicodeHostName(authority.to_owned()));
    }
    let HostPort { host, .. } = HostPort::parse(authority, 0)?;
    match host.trim_end_matches('.') {
        "" => Err(OptionError::NoHostName(authority.to_owned())),
        name => Ok(name.to_owned()),
    }
}
