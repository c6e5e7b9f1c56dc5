//! The result of a diagnosis: an observed symptom with its candidate causes. The log, `top` and the status page show a
//! [`Finding`] on one line, through its `Display` implementation.

use std::fmt;

use super::catalog::{Cause, Symptom};
use super::evidence::Span;
use super::report::Report;

/// Maximum number of names listed in a sentence.
const LISTED_NAMES_MAX: usize = 8;
/// Names are untrusted input, so they are truncated to this many characters.
const NAME_CHARS_MAX: usize = 64;

/// A symptom, when it was observed, and what may have caused it.
#[derive(Debug)]
pub(crate) struct Finding {
    pub symptom: Symptom,
    /// The causes that fit the evidence, most likely first. Empty if the symptom needs no further explanation.
    pub candidates: Vec<Cause>,
    /// The period in which the symptom was observed.
    pub span: Span,
    /// Whether there is too little evidence to tell the symptom from ordinary noise, such as a single lost packet.
    pub is_tentative: bool,
    /// Continues the symptom's clause, for example with an address.
    pub(super) detail: String,
    /// Replaces `{members}` in the text of the symptom and of the candidates.
    members: String,
}

impl Finding {
    pub(crate) fn new(symptom: Symptom, span: Span, candidates: &[Cause]) -> Self {
        Self {
            symptom,
            candidates: candidates.to_vec(),
            span,
            is_tentative: false,
            detail: String::new(),
            members: String::new(),
        }
    }

    /// Appends the causes that are paired with `true` to the candidates, in order.
    pub(super) fn with_candidates(mut self, causes: &[(Cause, bool)]) -> Self {
        let fitting = causes.iter().filter(|(_, fits)| *fits);
        self.candidates.extend(fitting.map(|(cause, _)| cause));
        self
    }

    pub(super) fn with_detail(self, detail: String) -> Self {
        Self { detail, ..self }
    }

    /// Uses the senders of `reports` as the names that replace `{members}`.
    pub(super) fn with_members(mut self, reports: &[&Report]) -> Self {
        let names: Vec<&str> = reports.iter().map(|report| &*report.reporter).collect();
        self.members = format_names(&names);
        self
    }

    /// The symptom's clause with the member names filled in, followed by the detail.
    pub(crate) fn symptom_text(&self) -> String {
        self.symptom.text().replace("{members}", &self.members) + &self.detail
    }

    /// The clause of `cause` with the member names filled in.
    pub(crate) fn cause_text(&self, cause: Cause) -> String {
        cause.text().replace("{members}", &self.members)
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.symptom_text())?;
        for (index, cause) in self.candidates.iter().enumerate() {
            let separator = if index == 0 { ": " } else { ", or " };
            write!(f, "{separator}{}", self.cause_text(*cause))?;
        }
        Ok(())
    }
}

/// Formats names as "a, b and c", or as "a, b, … and 5 more".
pub(crate) fn format_names(names: &[&str]) -> String {
    let mut listed = Vec::new();
    for name in names.iter().take(LISTED_NAMES_MAX) {
        let ellipsis = name.chars().nth(NAME_CHARS_MAX).map_or("", |_| "…");
        listed.push(format!("{name:.NAME_CHARS_MAX$}{ellipsis}"));
    }
    if names.len() > LISTED_NAMES_MAX {
        listed.push(format!("{} more", names.len() - LISTED_NAMES_MAX));
    }
    match listed.pop() {
        None => "some members".to_owned(),
        Some(only) if listed.is_empty() => only,
        Some(last) => format!("{} and {last}", listed.join(", ")),
    }
}
