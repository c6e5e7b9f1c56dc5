//! Parses the command definitions in `commands.txt` and renders help.

use std::sync::LazyLock;

use super::texts::fill;
use crate::agent::config::{KEY_GROUPS, Key, ValueKind};
use crate::util::sort;

/// Maximum width of a help line, in characters. A single long word can exceed it.
const WIDTH: usize = 80;
/// The column at which flag descriptions start.
const FLAG_TEXT_AT: usize = 28;
/// The connection flags, shared by all commands except [`WITHOUT_AGENT`].
const RPC_FLAGS: &str = "Connection flags
-rpc-addr=ADDRESS | RPC address of the agent: host:port or unix:/path. The default is $SERF_RPC_ADDR or 127.0.0.1:7373
-rpc-auth=TOKEN | RPC auth token. Prefer $SERF_RPC_AUTH, because command lines are visible to other users";
/// The most commonly used agent flags, which help lists first.
const MOST_USED: [&str; 10] = [
    "config-dir",
    "node",
    "bind",
    "retry-join",
    "encrypt",
    "tag",
    "event-handler",
    "http-addr",
    "log-level",
    "check",
];
/// The title of the list of examples.
pub(super) const EXAMPLES: &str = "Examples";
/// Commands that do not connect to an agent.
const WITHOUT_AGENT: [&str; 5] = ["agent", "completions", "keygen", "serfling", "version"];

/// The commands in this build, sorted by name.
pub(super) static COMMANDS: LazyLock<Vec<CommandSpec>> = LazyLock::new(|| {
    let commands = DEFINITIONS.iter().skip(1);
    let built = commands.filter(|command| super::function_of(command.name).is_some());
    built.copied().collect()
});

/// All definitions. The first one describes the binary itself.
pub(super) static DEFINITIONS: LazyLock<Vec<CommandSpec>> = LazyLock::new(|| {
    let commands = include_str!("commands.txt").split("\n# ").skip(1);
    commands.filter_map(CommandSpec::parse).collect()
});

/// The items of a list, as pairs of term and description.
pub(super) type Items = Vec<(&'static str, &'static str)>;

/// The definition of a command.
#[derive(Debug, Clone, Copy)]
pub struct CommandSpec {
    /// The command name.
    pub name: &'static str,
    /// The arguments after the flags.
    pub words: Words,
    /// A one-line summary without a final period.
    pub summary: &'static str,
    /// Paragraphs and lists, separated by blank lines.
    text: &'static str,
}

/// The positional arguments that a command accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Words {
    /// None. Extra arguments are ignored, as in Serf, but cause a warning.
    None,
    /// None. Extra arguments are rejected because the command changes state. Holds advice on the correct usage.
    Refused(&'static str),
    /// The command ignores all arguments, even flags.
    Unchecked,
    /// The arguments as shown in the usage line.
    Named(&'static str),
}

/// A help heading and its flags.
type FlagGroup = (&'static str, Vec<FlagSpec>);

/// The definition of a flag.
#[derive(Debug, Clone)]
pub struct FlagSpec {
    /// The flag name, without dashes.
    pub name: &'static str,
    /// The value placeholder shown in help. For a boolean flag it is empty, or `false` if the flag defaults to true.
    pub value: &'static str,
    /// The value type. If the flag is repeated, lists and maps accumulate; otherwise the last value wins.
    pub kind: ValueKind,
    /// Whether the value may be invalid UTF-8, encoded with [`lossless`](crate::util::lossless). This applies to node names,
    /// tags and regular expressions for them, which the agent validates.
    pub(super) takes_any_bytes: bool,
    /// Describes the effect of the form that [`syntax`](Self::syntax) returns.
    pub help: String,
}

impl CommandSpec {
    /// Parses a definition, without its leading `# `.
    pub(super) fn parse(definition: &'static str) -> Option<Self> {
        let (head, text) = definition.split_once('\n')?;
        let (usage, summary) = head.split_once(" | ")?;
        let (name, words) = usage.split_once(' ').unwrap_or((usage, ""));
        let words = match words.strip_prefix('!') {
            Some(advice) => Words::Refused(advice),
            None if words.is_empty() => Words::None,
            None if words == "*" => Words::Unchecked,
            None => Words::Named(words),
        };
        Some(Self {
            name,
            words,
            summary,
            text,
        })
    }

    /// Whether the command is the long-running agent. The agent has a flag for most configuration options, and it starts
    /// with any arguments that Serf accepts, warning about suspicious ones. Other commands reject such arguments.
    pub fn is_service(&self) -> bool {
        self.name == "agent"
    }

    fn blocks(&self) -> impl Iterator<Item = &'static str> {
        self.text
            .split("\n\n")
            .map(|block| block.trim_matches('\n'))
    }

    /// Returns the paragraphs of the description.
    pub fn paragraphs(&self) -> impl Iterator<Item = &'static str> {
        self.blocks().filter(|block| list_of(block).is_none())
    }

    /// Returns the titled lists other than flags.
    pub fn lists(&self) -> impl Iterator<Item = (&'static str, Items)> {
        let lists = self.blocks().filter_map(list_of);
        lists.filter(|list| !is_of_flags(list))
    }

    /// Returns the flags, grouped and ordered as in help.
    pub fn groups(&self) -> Vec<FlagGroup> {
        let keys = if self.is_service() { KEY_GROUPS } else { &[] };
        let of_keys = keys.iter().map(|group| {
            let keys = group.keys.iter().filter(|key| !key.flag.is_empty());
            (group.title, keys.map(FlagSpec::of_key).collect())
        });
        let shared = (!WITHOUT_AGENT.contains(&self.name)).then_some(RPC_FLAGS);
        let own = self.blocks().chain(shared).filter_map(list_of);
        let own = own.filter(is_of_flags).map(|(title, flags)| {
            let flags = flags.into_iter().filter_map(FlagSpec::parse);
            (title, flags.collect())
        });
        let mut groups: Vec<FlagGroup> = of_keys.chain(own).collect();
        if self.is_service() {
            let place = |flag: &FlagSpec| MOST_USED.iter().position(|name| *name == flag.name);
            let flags = groups.iter_mut().flat_map(|(_, flags)| {
                let is_used = |flag: &mut FlagSpec| place(flag).is_some();
                flags.extract_if(.., is_used).collect::<Vec<_>>()
            });
            let mut most_used: Vec<_> = flags.collect();
            sort::by_key(&mut most_used, place);
            groups.insert(0, ("Common flags", most_used));
        }
        groups.retain(|(_, flags)| !flags.is_empty());
        groups
    }

    /// Returns all flags.
    pub fn all_flags(&self) -> impl Iterator<Item = FlagSpec> {
        self.groups().into_iter().flat_map(|(_, flags)| flags)
    }

    /// Returns example command lines, without the binary name, and their descriptions.
    pub fn examples(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        let examples = self.lists().filter(|(title, _)| *title == EXAMPLES);
        examples.flat_map(|(_, examples)| examples)
    }

    /// Returns the usage line without the binary name, such as `event [flags] NAME [PAYLOAD]`.
    pub fn usage(&self) -> String {
        let has_flags = !self.groups().is_empty();
        let flags = if has_flags { " [flags]" } else { "" };
        match self.words {
            Words::Named(words) => format!("{}{flags} {words}", self.name),
            _ => format!("{}{flags}", self.name),
        }
    }
}

/// Parses a block as a title followed by one `TERM | DESCRIPTION` item per line. Returns `None` for a paragraph.
fn list_of(block: &'static str) -> Option<(&'static str, Items)> {
    let (title, items) = block.split_once('\n')?;
    let items = items.lines().map(|item| item.split_once(" | "));
    Some((title, items.collect::<Option<_>>()?))
}

fn is_of_flags((_, items): &(&str, Items)) -> bool {
    items.iter().all(|(term, _)| term.starts_with('-'))
}

/// Returns an option's description and default. Boolean flags omit the default, which their name implies.
pub(super) fn meaning(key: &Key) -> String {
    let default = match key.default {
        "" => key.unset,
        _ if !key.flag.is_empty() && key.value.is_empty() => "",
        default => default,
    };
    match default {
        "" => key.meaning.to_owned(),
        default => format!("{}. Default: {default}", key.meaning),
    }
}

impl FlagSpec {
    /// Builds the flag for an option. If the option defaults to true, the flag disables it.
    fn of_key(key: &Key) -> Self {
        let help = match meaning(key).split_at_checked(1) {
            Some((first, rest)) if key.default == "true" => {
                format!("Do not {}{rest}", first.to_lowercase())
            }
            _ => meaning(key),
        };
        Self {
            name: key.flag,
            value: key.value,
            kind: key.kind,
            takes_any_bytes: key.takes_any_bytes,
            help,
        }
    }

    /// Parses a list item.
    fn parse((syntax, help): (&'static str, &'static str)) -> Option<Self> {
        let syntax = syntax.strip_prefix('-')?;
        let in_any_bytes = syntax.strip_suffix(" in any bytes");
        let syntax = in_any_bytes.unwrap_or(syntax);
        let (name, value) = syntax.split_once('=').unwrap_or((syntax, ""));
        // The placeholder determines the type; see the top of `commands.txt`.
        let kind = match value {
            "" | "false" => ValueKind::Switch,
            "N" | "BYTES" => ValueKind::Number,
            "DURATION" => ValueKind::Duration,
            "KEY=VALUE..." => ValueKind::Map,
            list if list.ends_with("...") => ValueKind::List,
            _ => ValueKind::Text,
        };
        Some(Self {
            name,
            value,
            kind,
            takes_any_bytes: in_any_bytes.is_some(),
            help: help.to_owned(),
        })
    }

    /// Returns the flag as a user writes it to change the default.
    pub fn syntax(&self) -> String {
        match self.value.trim_end_matches("...") {
            "" => format!("-{}", self.name),
            value => format!("-{}={value}", self.name),
        }
    }

    /// Returns the full description, including whether the flag can be repeated.
    pub fn description(&self) -> String {
        let is_repeated = self.value.ends_with("...");
        let more = is_repeated.then_some(" Can be specified multiple times.");
        format!("{}.{}", self.help, more.unwrap_or_default())
    }

    /// Whether this is a boolean flag, which never consumes the next argument.
    pub fn is_switch(&self) -> bool {
        self.kind == ValueKind::Switch
    }
}

/// Renders the list of commands.
pub(super) fn overview() -> String {
    let mut text =
        "Usage: {program} [--version] [--help] <command> [<args>]\n\nAvailable commands are:"
            .to_owned();
    for spec in COMMANDS.iter() {
        text.push_str(&format!("\n    {:<14}  {}", spec.name, spec.summary));
    }
    text.push_str("\n\nRun `{program} help COMMAND` for details and examples.");
    fill(&text)
}

/// Renders a command's usage line.
pub(super) fn usage(spec: &CommandSpec) -> String {
    fill(&format!("Usage: {{program}} {}", spec.usage()))
}

/// Renders a command's full help.
pub(super) fn page(spec: &CommandSpec) -> String {
    let mut text = usage(spec);
    for paragraph in spec.paragraphs() {
        text.push_str("\n\n");
        text.push_str(&paragraph_of(paragraph, 2));
    }
    for (title, flags) in spec.groups() {
        text.push_str(&format!("\n\n{title}:\n"));
        for flag in &flags {
            text.push('\n');
            text.push_str(&flag_entry(flag));
        }
    }
    text.push_str("\n\nExamples:");
    for (line, what) in spec.examples() {
        text.push_str(&format!("\n\n  {{program}} {line}\n"));
        text.push_str(&paragraph_of(what, 6));
    }
    fill(&text)
}

/// Wraps a paragraph, but keeps indented lines as they are.
fn paragraph_of(text: &str, indent: usize) -> String {
    if text.starts_with(' ') {
        let lines = text.lines().map(|line| format!("{:indent$}{line}", ""));
        return lines.collect::<Vec<_>>().join("\n");
    }
    let margin = format!("\n{:indent$}", "");
    let lines = wrapped(text, WIDTH - indent);
    format!("{:indent$}{}", "", lines.join(&margin))
}

fn flag_entry(flag: &FlagSpec) -> String {
    let syntax = format!("  {}", flag.syntax());
    let margin = format!("\n{:FLAG_TEXT_AT$}", "");
    let lines = wrapped(&flag.description(), WIDTH - FLAG_TEXT_AT).join(&margin);
    if syntax.chars().count() + 2 > FLAG_TEXT_AT {
        format!("{syntax}{margin}{lines}")
    } else {
        format!("{syntax:<FLAG_TEXT_AT$}{lines}")
    }
}

/// Wraps text to `width` characters.
fn wrapped(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + 1 + word.chars().count() <= width => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::super::arguments::{Parsed, parse};
    use super::*;

    #[test]
    fn every_page_fits_and_is_complete() {
        for spec in COMMANDS.iter() {
            let page = page(spec);
            for line in page.lines() {
                let fits = line.chars().count() <= WIDTH || line.starts_with("  serfling ");
                assert!(fits, "{}: {line}", spec.name);
                assert_eq!(line.trim_end(), line, "{}", spec.name);
            }
            assert!(!page.contains("{program}"));
            assert!(!spec.summary.is_empty() && !spec.summary.ends_with('.'));
            assert!(spec.paragraphs().count() > 0, "{}", spec.name);
            for flag in spec.all_flags() {
                assert!(
                    page.contains(&flag.syntax()),
                    "{} -{}",
                    spec.name,
                    flag.name
                );
                assert!(
                    !flag.help.is_empty() && !flag.help.ends_with('.'),
                    "-{}",
                    flag.name
                );
            }
            assert!(spec.examples().count() > 0, "{}", spec.name);
            assert!(spec.examples().all(|(_, what)| what.ends_with(['.', '?'])));
        }
    }

    /// Every flag and example shown in help must parse.
    #[test]
    fn the_syntax_that_is_shown_is_taken() {
        let check = |spec, line: Vec<OsString>| match parse(spec, &line) {
            Ok(Parsed::Arguments(arguments)) => {
                assert_eq!(arguments.warnings, [""; 0], "{line:?}");
                arguments
            }
            other => panic!("{line:?}: {other:?}"),
        };
        for spec in COMMANDS.iter() {
            for flag in spec.all_flags() {
                let syntax = match flag.kind {
                    ValueKind::Number => format!("-{}=3", flag.name),
                    _ => flag.syntax(),
                };
                let arguments = check(spec, vec![syntax.into()]);
                if flag.is_switch() {
                    let is_on = flag.value.is_empty();
                    assert_eq!(arguments.is_on(flag.name), is_on, "-{}", flag.name);
                }
            }
            for (example, _) in spec.examples() {
                // Examples use the shell's quotes only around whole words.
                let words = example.split_whitespace();
                let mut words = words.map(|word| word.replace('\'', ""));
                assert_eq!(words.next().as_deref(), Some(spec.name));
                let line: Vec<OsString> = words.map(OsString::from).collect();
                let arguments = check(spec, line);
                let takes_words = matches!(spec.words, Words::Named(_));
                assert!(takes_words || arguments.words.is_empty(), "{example}");
            }
        }
    }

    #[test]
    fn paragraphs_are_wrapped_and_indented_ones_are_not() {
        assert_eq!(paragraph_of("a b c", 2), "  a b c");
        assert_eq!(paragraph_of("  a\n    b", 2), "    a\n      b");
        let long = "word ".repeat(30);
        let lines = paragraph_of(&long, 6);
        assert!(lines.lines().count() > 1);
        assert!(
            lines
                .lines()
                .all(|line| line.starts_with("      word") && line.len() <= WIDTH)
        );
    }
}
