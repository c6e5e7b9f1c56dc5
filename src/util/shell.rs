//! Formats the commands that messages suggest, so that they are safe to paste into a shell.

/// Quotes a word for a POSIX shell. Node names are untrusted, so the result is always printable
/// ASCII.
pub(crate) fn quote(word: &[u8]) -> String {
    let text = String::from_utf8_lossy(word);
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"%+,-./:=@_".contains(byte);
    if !word.is_empty() && word.iter().all(is_plain) {
        text.into_owned()
    } else if word.iter().all(|byte| matches!(byte, b' '..=b'~')) {
        format!("'{}'", text.replace('\'', r"'\''"))
    } else {
        // Octal escapes have a fixed length. No quote remains, so a shell without `$'...'` executes
        // nothing either.
        let mut escaped = String::new();
        for byte in word {
            if is_plain(byte) {
                escaped.push(char::from(*byte));
            } else {
                escaped.push_str(&format!("\\{byte:03o}"));
            }
        }
        format!("$'{escaped}'")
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
