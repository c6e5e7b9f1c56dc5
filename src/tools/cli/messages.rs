//! Message helpers shared by all commands: the binary name, hints and suggestions.
//!
//! Existing scripts can run serfling through a link named `serf`. Messages that suggest a command
//! therefore contain the placeholder `{program}`, which expands to the name that the binary was
//! invoked as.

use std::ffi::OsStr;
use std::path::Path;

use crate::agent::config::similar_names;
use crate::util::printable;
use crate::util::short_list::format_first_names;

/// Maximum number of names listed in one message.
const LISTED_NAMES_MAX: usize = 16;

/// Returns the name that the binary was invoked as: `serf` or `serfling`.
pub(super) fn binary_name() -> &'static str {
    binary_name_from_argv0(&std::env::args_os().next().unwrap_or_default())
}

/// Whether the binary stands in for Serf's, and so keeps the defaults that Serf's scripts expect.
pub(super) fn is_invoked_as_serf() -> bool {
    binary_name() == "serf"
}

/// Returns `serf` if the file name in `argv0` is exactly that, and `serfling` for any other name.
fn binary_name_from_argv0(argv0: &OsStr) -> &'static str {
    if Path::new(argv0).file_name() == Some(OsStr::new("serf")) {
        "serf"
    } else {
        "serfling"
    }
}

/// Replaces `{program}` with the binary name.
pub(super) fn expand_binary_name(message: &str) -> String {
    message.replace("{program}", binary_name())
}

/// Appends the hint, if any, on a new line.
pub(super) fn with_hint(message: &str, hint: Option<&str>) -> String {
    match hint {
        Some(hint) => format!("{message}\nHint: {}", expand_binary_name(hint)),
        None => message.to_owned(),
    }
}

/// Shortens an argument that was not understood to the part that looks like the name of a flag or
/// command. The rest may be a secret, as in `-encrypt:KEY`.
pub(super) fn redact(argument: &str) -> String {
    let mut name = String::new();
    for character in argument.chars() {
        let is_capital_initial = name.is_empty() && character.is_ascii_uppercase();
        if !is_capital_initial && !matches!(character, 'a'..='z' | '0'..='9' | '-' | '_') {
            return name + "...";
        }
        name.push(character);
    }
    name
}

/// Suggests the names that are similar to `unknown_name`, or returns `fallback` if there are none.
pub(super) fn suggest_similar(unknown_name: &str, names: &[&str], fallback: &str) -> String {
    match &similar_names(unknown_name, names)[..] {
        [] => fallback.to_owned(),
        names => format!("did you mean {}?", names.join(" or ")),
    }
}

/// Joins up to `LISTED_NAMES_MAX` names with commas, and abbreviates the rest as "and N more". Node
/// names are untrusted input, so control characters are escaped.
pub(super) fn summarize_names<'a>(names: impl Iterator<Item = &'a str>) -> String {
    format_first_names(names.map(printable::escape_line), LISTED_NAMES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_name_is_serf_only_for_exact_file_name() {
        for (argv0, name) in [
            ("serf", "serf"),
            ("/usr/bin/serf", "serf"),
            ("serfling", "serfling"),
            ("./serf/serfling", "serfling"),
            ("serf.reference", "serfling"),
            ("", "serfling"),
        ] {
            assert_eq!(binary_name_from_argv0(OsStr::new(argv0)), name, "{argv0}");
        }
    }

    const KNOWN_NAMES: &[&str] = &["members", "monitor", "rpc-addr", "rpc-auth", "use", "tags"];

    #[test]
    fn suggestions_match_typos_and_prefixes_but_not_unrelated_input() {
        for (input, expected) in [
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
            assert_eq!(similar_names(input, KNOWN_NAMES), expected, "{input}");
        }
        assert_eq!(similar_names(&"members".repeat(100), KNOWN_NAMES), [""; 0]);
    }
}
