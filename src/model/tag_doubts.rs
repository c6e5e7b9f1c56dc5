//! Recognizes tags that are valid, but probably not what their author meant.
//!
//! Such a tag looks right in `members`, and yet no filter selects its node. It is kept as it is, as
//! in Serf, so every place that sets a tag only shows the message.

use super::Tags;
use crate::util::printable::format_go_string;

/// What people put between the tags of a list.
const SEPARATORS: [char; 7] = [',', '，', ';', ' ', '\t', '\r', '\n'];
const QUOTES: [char; 4] = ['"', '\'', '“', '‘'];

/// A tag that is probably a mistake.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the tag {} with the value {} {reason}", format_go_string(.name), format_go_string(.value))]
pub(crate) struct DoubtfulTag<'a> {
    pub(crate) name: &'a str,
    pub(crate) value: &'a str,
    reason: Reason,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Reason {
    #[error("looks like several tags, but is one; set each tag separately")]
    SeveralTags,
    #[error("has white space or an invisible character at an end, which filters must match too")]
    OuterSpace,
    #[error("includes quotes, which filters must match too")]
    Quotes,
}

impl Tags {
    /// The tags that are probably mistakes.
    pub(crate) fn doubtful(&self) -> impl Iterator<Item = DoubtfulTag<'_>> {
        self.iter().filter_map(|(name, value)| {
            let reason = if name.trim().contains([',', '，', ';']) || holds_further_tag(value) {
                Reason::SeveralTags
            } else if has_outer_space(name) || has_outer_space(value) {
                Reason::OuterSpace
            } else if name.starts_with(QUOTES) || is_quoted(value) {
                Reason::Quotes
            } else {
                return None;
            };
            Some(DoubtfulTag {
                name,
                value,
                reason,
            })
        })
    }
}

/// Whether a value goes on like `web,zone=east`. One that also begins with a pair, such as
/// `cn=web,dc=example`, is a list in its own right.
fn holds_further_tag(value: &str) -> bool {
    let value = value.replace(" = ", "=");
    let mut items = value.split(SEPARATORS);
    !items.next().is_some_and(is_pair) && items.any(is_pair)
}

/// Whether `item` is `NAME=VALUE`, as opposed to a URL or padded base64.
fn is_pair(item: &str) -> bool {
    let Some((name, value)) = item.split_once('=') else {
        return false;
    };
    let is_name_char = |ch: char| ch.is_alphanumeric() || "_-./".contains(ch);
    let is_padding = value.chars().all(|ch| ch == '=');
    name.starts_with(char::is_alphanumeric) && name.chars().all(is_name_char) && !is_padding
}

fn has_outer_space(text: &str) -> bool {
    let is_blank = |ch: char| ch.is_whitespace() || matches!(ch, '\u{200b}' | '\u{feff}');
    text.starts_with(is_blank) || text.ends_with(is_blank)
}

fn is_quoted(value: &str) -> bool {
    value.starts_with(QUOTES) && value.ends_with(['"', '\'', '”', '’'])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason(tag: &str) -> Option<Reason> {
        let tags = Tags::from([tag.split_once('=').unwrap()]);
        tags.doubtful().next().map(|tag| tag.reason)
    }

    #[test]
    fn typing_mistakes_are_doubtful() {
        for tag in [
            "role=web,zone=east",
            "role=web, zone=east",
            "role=web zone=east",
            "role=web, zone = east",
            "role=web，zone=east",
            "role:web,zone=east",
            "role=web;app.example/zone=east",
            "roles=web,db,zone=east",
            "pad=QQ==,zone=east",
            "role=web\r\nzone=east",
        ] {
            assert_eq!(reason(tag), Some(Reason::SeveralTags), "{tag:?}");
        }
        for tag in [
            "role =web",
            "role= web",
            "role=web\r",
            "role=web\u{a0}",
            "\u{feff}role=web",
        ] {
            assert_eq!(reason(tag), Some(Reason::OuterSpace), "{tag:?}");
        }
        for tag in ["\"role=web\"", "role='web'", "role=“web”"] {
            assert_eq!(reason(tag), Some(Reason::Quotes), "{tag:?}");
        }
    }

    #[test]
    fn ordinary_values_are_not() {
        for tag in [
            "roles=web,db",
            "role=",
            "site=New York",
            "url=http://h/?a=1&b=2",
            "urls=http://a/?x=1,http://b/?x=2",
            "keys=QQ==,QUI=",
            "dn=cn=web,dc=example",
            "args=-v --level=3",
            r#"json={"a": "b"}"#,
        ] {
            assert_eq!(reason(tag), None, "{tag:?}");
        }
    }
}
