//! Builds the shell command that repeats a rollout on the nodes where it did not succeed.

use std::os::unix::ffi::OsStrExt;

use super::plan::requests_for;
use crate::model::QueryRequest;
use crate::tools::cli::arguments::{Arguments, looks_like_flag};
use crate::tools::cli::messages::binary_name;
use crate::util::lossless;

/// Returns the original command line with `nodes` as its node filter, and without the auth token.
pub(super) fn format_command(arguments: &Arguments, nodes: &[&String]) -> String {
    let flags = arguments.flags_as_given();
    let flags = flags.filter(|(name, _)| !matches!(*name, "node" | "rpc-auth"));
    let mut flags = Vec::from_iter(flags.map(|(_, text)| text));
    // Only batches can address more nodes than fit into one query.
    let query_count = requests_for(&QueryRequest::default(), nodes.iter().copied()).len();
    if query_count > 1 && !arguments.is_set("batch") {
        flags.push(format!("-batch={}", nodes.len()));
    }
    flags.extend(nodes.iter().map(|node| format!("-node={node}")));
    if arguments.has_separator && arguments.positionals.iter().any(|arg| looks_like_flag(arg)) {
        flags.push("--".to_owned());
    }
    let flags = flags.iter().map(|flag| quote(&lossless::to_bytes(flag)));
    let positionals = arguments
        .positionals
        .iter()
        .map(|arg| quote(arg.as_bytes()));
    let words = Vec::from_iter(flags.chain(positionals));
    format!("{} query {}", binary_name(), words.join(" "))
}

/// Quotes a word for a POSIX shell. Node names are untrusted, so the result is always printable ASCII.
fn quote(word: &[u8]) -> String {
    let text = String::from_utf8_lossy(word);
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"%+,-./:=@_".contains(byte);
    if !word.is_empty() && word.iter().all(is_plain) {
        text.into_owned()
    } else if word.iter().all(|byte| matches!(byte, b' '..=b'~')) {
        format!("'{}'", text.replace('\'', r"'\''"))
    } else {
        // Octal escapes have a fixed length. No quote remains, so a shell without `$'...'` executes nothing either.
        let escape = |byte: &u8| match is_plain(byte) {
            true => char::from(*byte).to_string(),
            false => format!("\\{byte:03o}"),
        };
        format!("$'{}'", String::from_iter(word.iter().map(escape)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_word_cannot_run_a_command_or_break_the_line() {
        for (word, expected) in [
            (&b"-node=web-1"[..], "-node=web-1"),
            (b"", "''"),
            (b"a'; $(b)", r"'a'\''; $(b)'"),
            (b"a'\n\xff1", r"$'a\047\012\3771'"),
        ] {
            assert_eq!(quote(word), expected);
        }
    }
}
