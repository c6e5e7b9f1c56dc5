//! Message helpers shared by all commands: the binary name, error prefixes, hints and suggestions.
//!
//! A link named `serf` lets scripts use serfling in place of Serf. When invoked through it, messages use that name.

use std::ffi::OsStr;
use std::path::Path;

use crate::agent::config::similar;

/// Returns the name that the binary was invoked as: `serf` or `serfling`.
pub(super) fn program() -> &'static str {
    program_of(&std::env::args_os().next().unwrap_or_default())
}

fn program_of(called: &OsStr) -> &'static str {
    if Path::new(called).file_name() == Some(OsStr::new("serf")) {
        "serf"
    } else {
        "serfling"
    }
}

/// Replaces `{program}` with the binary name.
pub(super) fn fill(text: &str) -> String {
    text.replace("{program}", program())
}

/// Appends the hint, if any, on a new line.
pub(super) fn with_hint(text: &str, hint: Option<&str>) -> String {
    match hint {
        Some(hint) => format!("{text}\nHint: {}", fill(hint)),
        None => text.to_owned(),
    }
}

/// Suggests the names that are similar to `unknown`, or returns `otherwise` if there are none.
pub(super) fn similar_to(unknown: &str, names: &[&str], otherwise: &str) -> String {
    did_you_mean(&similar(unknown, names), otherwise)
}

/// Formats `names` as a suggestion, or returns `otherwise` if there are none.
pub(super) fn did_you_mean(names: &[&str], otherwise: &str) -> String {
    match names {
        [] => otherwise.to_owned(),
        names => format!("did you mean {}?", names.join(" or ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_named_serf_is_serf() {
        for (called, name) in [
            ("serf", "serf"),
            ("/usr/bin/serf", "serf"),
            ("serfling", "serfling"),
            ("./serf/serfling", "serfling"),
            ("serf.reference", "serfling"),
            ("", "serfling"),
        ] {
            assert_eq!(program_of(OsStr::new(called)), name, "{called}");
        }
    }

    const NAMES: &[&str] = &["members", "monitor", "rpc-addr", "rpc-auth", "use", "tags"];

    #[test]
    fn the_nearest_is_found() {
        for (word, found) in [
            ("member", &["members"][..]),
            ("membesr", &["members"]),
            ("MEMBERS", &["members"]),
            ("mon", &["monitor"]),
            ("rpc", &["rpc-addr", "rpc-auth"]),
            ("rpc-adr", &["rpc-addr"]),
            ("usr", &["use"]),
            ("tag", &["tags"]),
            ("m", &["members", "monitor"]),
            ("", &[]),
            ("xyz", &[]),
            ("nothing-like-it", &[]),
        ] {
            assert_eq!(similar(word, NAMES), found, "{word}");
        }
        assert_eq!(similar(&"members".repeat(100), NAMES), [""; 0]);
    }
}
