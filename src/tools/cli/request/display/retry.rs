//! The advice on how to repeat a request on the nodes where it did not succeed, or to roll it back.
//!
//! The suggested command names only nodes whose state is known: the handler has failed there, or
//! has not run. Nodes on which the handler may have run are listed separately, so that running it
//! twice takes a deliberate step. No command is suggested while a node that the rollout has updated
//! may be down, because the retry would take down another node.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use crate::model::{OutcomeStatus, Ran};
use crate::tools::cli::go_flags::CommandLine;
use crate::tools::cli::messages::{binary_name, summarize_names};
use crate::tools::cli::request::rollout::plan::Policy;
use crate::tools::cli::request::targets::row::{Row, RowStatus};
use crate::tools::cli::request::targets::{Target, Targets};
use crate::util::lossless;
use crate::util::shell::quote;

#[derive(Default)]
pub(crate) struct RetryAdvice<'a> {
    /// The original command line for the nodes that can be retried, without the auth token and
    /// `-force`.
    pub(crate) command: Option<String>,
    /// The nodes on which the handler has failed, or has not run.
    retriable: Vec<&'a str>,
    /// The nodes on which the handler may have run.
    uncertain: Vec<&'a str>,
    /// The nodes that a rollout may have taken out of service.
    possibly_down: Vec<&'a str>,
    /// The nodes whose failures have stopped a gated rollout.
    culprits: Vec<&'a str>,
    /// The nodes whose handler has succeeded, but which have missed their gate. Empty if the
    /// request has no payload.
    missed_gate: Vec<&'a str>,
}

impl<'a> RetryAdvice<'a> {
    /// All targets must have ended. `policy` is set for a rollout, and `is_aborted` says whether
    /// the command has ended it for another reason than its outcomes.
    pub(crate) fn new(
        line: &CommandLine,
        targets: &'a Targets,
        policy: Option<&Policy>,
        is_aborted: bool,
    ) -> Self {
        let mut advice = Self::default();
        let rows = || targets.all().iter().filter_map(Target::row);
        if is_name_unknown(rows()) {
            return advice;
        }
        let has_gate = policy.is_some_and(Policy::has_gate);
        // Suggest a rollback only if the request has a payload. Without one, as for a reboot, the
        // command has no previous version to send.
        let can_roll_back = has_gate && line.positionals.len() > 1;
        let is_cut_short = !is_aborted && rows().any(|row| row.status == RowStatus::NotReached);

        for target in targets.all() {
            if targets.is_acceptable(target) || target.is_unselectable() {
                continue;
            }
            let Some(row) = target.row() else {
                continue;
            };
            let node = target.name.as_str();
            let has_outcome = matches!(row.status, RowStatus::Outcome(_));
            if has_gate && is_cut_short && has_outcome && targets.has_failed(target) {
                advice.culprits.push(node);
            }
            if can_roll_back && has_outcome && row.outcome.status == OutcomeStatus::Ok {
                advice.missed_gate.push(node);
            }

            if row.outcome.ran == Ran::Maybe {
                advice.uncertain.push(node);
            } else if row.outcome.ran == Ran::No || row.has_status(OutcomeStatus::Failed) {
                advice.retriable.push(node);
                continue;
            }
            // An unfinished node without a gate does not prevent a retry, because the retry waits
            // for a handler whose request has not expired. A retry does not wait for an earlier
            // gate.
            let is_awaited = row.status == RowStatus::Unfinished && !has_gate;
            if policy.is_some() && !is_awaited {
                advice.possibly_down.push(node);
            }
        }
        if advice.possibly_down.is_empty() && !advice.retriable.is_empty() {
            advice.command = Some(format_command(line, &advice.retriable));
        }
        advice
    }

    /// The lines that follow the summary, each after a newline.
    pub(crate) fn format(&self) -> String {
        // The retry command must come last, because scripts read it from the last line.
        let mut text = self.format_rollback();
        if !self.culprits.is_empty() {
            text += &format!(
                "\nIf the fault lies with {} and not with the release, raise -max-failures to continue.",
                summarize_names(self.culprits.iter().copied())
            );
        }
        if !self.uncertain.is_empty() {
            text +=
                "\nThe handler may have run on these nodes, so check them before you retry:\n  ";
            text += &format_node_flags(&self.uncertain);
        }
        if let Some(command) = &self.command {
            text += "\nTo retry where the handler failed or did not run:\n  ";
            text += command;
        } else if !self.retriable.is_empty() {
            text += &format!(
                "\nA retry could take another node down. First check the service on {}, and then repeat the command with:\n  {}",
                summarize_names(self.possibly_down.iter().copied()),
                format_node_flags(&self.retriable)
            );
        }
        text
    }

    /// Formats the advice on a rollback. It has no command, because only the operator knows the
    /// previous version.
    fn format_rollback(&self) -> String {
        let verb = match self.missed_gate.len() {
            0 => return String::new(),
            1 => "keeps",
            _ => "keep",
        };
        // Warn against any filter on the version, because an updated member can have either tag.
        format!(
            "\nUntil a rollback, {} {verb} the release, as does any member that is ok. To roll back, run the same command with the previous version, and without any filter on the version.",
            summarize_names(self.missed_gate.iter().copied())
        )
    }
}

/// Whether no node seems to have a handler, which usually means that the name of the request is
/// mistyped.
fn is_name_unknown<'a>(mut rows: impl Iterator<Item = &'a Row> + Clone) -> bool {
    let ran_nowhere = rows.clone().all(|row| row.outcome.ran == Ran::No);
    ran_nowhere && rows.any(|row| row.has_status(OutcomeStatus::NoHandler))
}

fn format_node_flags(nodes: &[&str]) -> String {
    Vec::from_iter(nodes.iter().map(|node| node_flag(node))).join(" ")
}

fn node_flag(node: &str) -> String {
    quote(&lossless::to_bytes(&format!("-node={node}")))
}

/// Formats a command such as `serfling request -cancel -node=web-1 deploy`, which reaches the same
/// agent and concerns the same name as `line`.
pub(crate) fn format_steering_command(line: &CommandLine, flag: &str, nodes: &[String]) -> String {
    let mut words = vec![flag.to_owned()];
    let address = line.flags.iter().filter(|flag| flag.name == "rpc-addr");
    words.extend(address.map(|flag| quote(flag.to_argument("-").as_bytes())));
    words.extend(nodes.iter().map(|node| node_flag(node)));
    join_command(words, line.positionals.get(..1).unwrap_or_default())
}

fn format_command(line: &CommandLine, nodes: &[&str]) -> String {
    let mut words = Vec::new();
    for flag in &line.flags {
        if !matches!(&*flag.name, "node" | "rpc-auth" | "force") {
            words.push(quote(flag.to_argument("-").as_bytes()));
        }
    }
    words.push(format_node_flags(nodes));
    join_command(words, &line.positionals)
}

fn join_command(mut words: Vec<String>, positionals: &[OsString]) -> String {
    let positionals = Vec::from_iter(positionals.iter().map(|arg| arg.as_bytes()));
    let needs_separator = positionals
        .iter()
        .any(|arg| arg.starts_with(b"-") && *arg != b"-");
    if needs_separator {
        words.push("--".to_owned());
    }
    words.extend(positionals.into_iter().map(quote));
    // Repeat `sudo` if the operator has used it, because the agent may otherwise reject the
    // command.
    let sudo = if std::env::var_os("SUDO_USER").is_some() {
        "sudo "
    } else {
        ""
    };
    format!("{sudo}{} request {}", binary_name(), words.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{MemberStatus, QueryOutcome};
    use crate::tools::cli::request::link::roster::Roster;
    use crate::tools::cli::request::rollout::plan::tests::policy;

    fn gated_policy() -> Policy {
        Policy {
            gate_request: Some("health".to_owned()),
            ..policy("1")
        }
    }

    /// The advice after `a` has got this row, and `b` nothing. `Ok` leaves `a` at its gate, if any.
    fn advise(policy: Option<&Policy>, row: Row, is_aborted: bool) -> (bool, String) {
        advise_for(&["deploy", "v2"], policy, row, is_aborted)
    }

    fn advise_for(
        positionals: &[&str],
        policy: Option<&Policy>,
        row: Row,
        is_aborted: bool,
    ) -> (bool, String) {
        let records = ["a", "b"].map(|name| Target::new(name.into(), Some(MemberStatus::Alive)));
        let has_gate = policy.is_some_and(Policy::has_gate);
        let mut targets = Targets::new(records.into(), false, has_gate);
        targets.finish(0, row);
        targets.conclude(&Roster::default());
        let line = CommandLine {
            flags: Vec::new(),
            positionals: positionals.iter().map(Into::into).collect(),
        };
        let advice = RetryAdvice::new(&line, &targets, policy, is_aborted);
        (advice.command.is_some(), advice.format())
    }

    #[test]
    fn rollout_has_no_retry_command_while_an_updated_node_may_be_down() {
        let (plain, gated) = (policy("1"), gated_policy());
        let ok = Row::finished(QueryOutcome::response(b""), None);
        let failed = Row::finished(QueryOutcome::failed("exit status 1"), None);
        let late = Row::finished(QueryOutcome::new(OutcomeStatus::TimedOut, ""), None);
        for (policy, row, is_safe) in [
            (Some(&gated), ok.clone(), false),
            (Some(&gated), Row::unfinished(true), false),
            (Some(&gated), failed, true),
            (Some(&plain), ok, true),
            (Some(&plain), Row::unfinished(true), true),
            (Some(&plain), late.clone(), false),
            (None, late, true),
        ] {
            let (has_command, text) = advise(policy, row, true);
            assert_eq!(has_command, is_safe, "{text}");
            let check = "check the service on a, and then repeat the command with:\n  -node=b";
            assert_eq!(text.ends_with(check), !is_safe, "{text}");
        }
    }

    #[test]
    fn rollback_is_suggested_only_after_a_missed_gate() {
        let mut missed = Row::finished(QueryOutcome::response(b""), None);
        missed.status = RowStatus::Outcome(OutcomeStatus::TimedOut);
        let (_, text) = advise_for(&["reboot"], Some(&gated_policy()), missed.clone(), false);
        assert!(!text.contains("rollback"), "{text}");
        let failed = Row::finished(QueryOutcome::failed("exit status 1"), None);
        let interrupted = Row::finished(QueryOutcome::response(b""), None);
        for (row, is_suggested) in [(missed, true), (failed, false), (interrupted, false)] {
            let (_, text) = advise(Some(&gated_policy()), row, false);
            assert_eq!(text.contains("a keeps the release"), is_suggested, "{text}");
        }
    }

    #[test]
    fn only_a_gated_rollout_that_a_failure_has_stopped_names_max_failures() {
        for (policy, is_aborted, is_named) in [
            (gated_policy(), false, true),
            (gated_policy(), true, false),
            (policy("1"), false, false),
        ] {
            let row = Row::finished(QueryOutcome::failed("exit status 1"), None);
            let (_, text) = advise(Some(&policy), row, is_aborted);
            let hint = "with a and not with the release, raise -max-failures";
            assert_eq!(text.contains(hint), is_named, "{text}");
        }
    }
}
