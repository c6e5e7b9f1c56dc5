//! Command and flag definitions, and the help text that is rendered from them.
//!
//! The definitions are parsed on first use from `commands.txt`, whose header describes the format. They are the
//! single source for argument parsing, help, man pages and shell completion. Most flags of the `agent` command are
//! derived from the configuration option table instead.

use std::sync::LazyLock;

use super::messages::expand_binary_name;
use crate::agent::config::{OPTION_GROUPS, OptionSpec, ValueKind};

/// Maximum width of a help line, in characters. A single long word can exceed it.
const HELP_WIDTH: usize = 80;
/// The column at which flag descriptions start.
const DESCRIPTION_COLUMN: usize = 28;
const PARAGRAPH_INDENT: usize = 2;
const EXAMPLE_DESCRIPTION_INDENT: usize = 6;
/// The connection flags, shared by all commands except [`OFFLINE_COMMANDS`].
const RPC_FLAGS: &str = "Connection flags
-rpc-addr=ADDRESS | RPC address of the agent: host:port or unix:/path. The default is $SERF_RPC_ADDR or 127.0.0.1:7373
-rpc-auth=TOKEN | RPC auth token. Prefer $SERF_RPC_AUTH, because command lines are visible to other users";
/// The most commonly used agent flags, which are the only ones that help describes.
const COMMON_AGENT_FLAGS: [&str; 10] = [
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
/// The title of the list that holds a command's examples in `commands.txt`.
pub(super) const EXAMPLES_TITLE: &str = "Examples";
/// Commands that do not connect to an agent.
const OFFLINE_COMMANDS: [&str; 5] = ["agent", "completions", "keygen", "serfling", "version"];

/// The commands in this build, sorted by name.
pub(super) static COMMANDS: LazyLock<Vec<CommandSpec>> = LazyLock::new(|| {
    let commands = DEFINITIONS.iter().skip(1);
    let available = commands.filter(|command| super::command_entry_point(command.name).is_some());
    available.copied().collect()
});

/// All definitions in `commands.txt`, including commands that are not in this build. The first definition describes
/// the binary itself.
pub(super) static DEFINITIONS: LazyLock<Vec<CommandSpec>> = LazyLock::new(|| {
    let commands = include_str!("commands.txt").split("\n# ").skip(1);
    commands.filter_map(CommandSpec::parse).collect()
});

/// The items of a list, as pairs of term and description.
pub(super) type DefinitionList = Vec<(&'static str, &'static str)>;

/// The definition of a command in `commands.txt`, from which its parser, help, man page and completions are derived.
#[derive(Debug, Clone, Copy)]
pub struct CommandSpec {
    /// The command name.
    pub name: &'static str,
    /// The positional arguments that the command accepts.
    pub positionals: PositionalSpec,
    /// A one-line summary without a final period.
    pub summary: &'static str,
    /// The unparsed rest of the definition: paragraphs and titled lists, separated by blank lines.
    body: &'static str,
}

/// The positional arguments that a command accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PositionalSpec {
    /// The command rejects positional arguments. The string is advice on what the user probably meant.
    None(Option<&'static str>),
    /// The command takes positional arguments. The string is their synopsis in the usage line, such as `NAME
    /// [PAYLOAD]`.
    Named(&'static str),
}

/// A help heading and its flags.
type FlagGroup = (&'static str, Vec<FlagSpec>);

/// The definition of a flag, which comes from `commands.txt` or from one of the agent's configuration options.
#[derive(Debug, Clone)]
pub struct FlagSpec {
    /// The flag name, without dashes.
    pub name: &'static str,
    /// The value placeholder shown in help. For a boolean flag it is empty, or `false` if the flag defaults to true.
    pub placeholder: &'static str,
    /// The value type. If the flag is repeated, lists and maps accumulate; otherwise the last value wins.
    pub kind: ValueKind,
    /// Whether the value may contain invalid UTF-8, which the [`lossless`](crate::util::lossless) encoding preserves.
    /// This is set for node names and tags, which Serf treats as arbitrary bytes, and for the regular expressions
    /// that match them.
    pub(super) allows_non_utf8: bool,
    /// The help text, without a final period. It describes the flag as [`syntax`](Self::syntax) shows it, so for
    /// `-coalesce=false` it describes turning coalescing off.
    pub help: String,
}

impl CommandSpec {
    /// Parses one definition from `commands.txt`, without its leading `# `.
    ///
    /// The header line has the form `NAME [POSITIONALS] | SUMMARY`. In place of the positionals, `!ADVICE` says what
    /// to write instead of an argument.
    pub(super) fn parse(definition: &'static str) -> Option<Self> {
        let (header, body) = definition.split_once('\n')?;
        let (usage, summary) = header.split_once(" | ")?;
        let (name, positionals) = usage.split_once(' ').unwrap_or((usage, ""));
        let positionals = match positionals.strip_prefix('!') {
            Some(advice) => PositionalSpec::None(Some(advice)),
            None if positionals.is_empty() => PositionalSpec::None(None),
            None => PositionalSpec::Named(positionals),
        };
        Some(Self {
            name,
            positionals,
            summary,
            body,
        })
    }

    /// Whether this is the `agent` command, most of whose flags are derived from the configuration options.
    pub fn is_agent(&self) -> bool {
        self.name == "agent"
    }

    /// Splits the body at blank lines. Each block is a paragraph or a titled list.
    fn blocks(&self) -> impl Iterator<Item = &'static str> {
        self.body
            .split("\n\n")
            .map(|block| block.trim_matches('\n'))
    }

    /// Returns the paragraphs of the description.
    pub fn paragraphs(&self) -> impl Iterator<Item = &'static str> {
        self.blocks().filter(|block| parse_list(block).is_none())
    }

    /// Returns the titled lists that do not define flags, such as the examples.
    pub fn titled_lists(&self) -> impl Iterator<Item = (&'static str, DefinitionList)> {
        let lists = self.blocks().filter_map(parse_list);
        lists.filter(|list| !is_flag_list(list))
    }

    /// Returns the flags, grouped and ordered as in help.
    pub fn flag_groups(&self) -> Vec<FlagGroup> {
        let option_groups = if self.is_agent() { OPTION_GROUPS } else { &[] };
        let option_groups = option_groups.iter().map(|group| {
            let options = group
                .options
                .iter()
                .filter(|option| !option.flag.is_empty());
            (group.title, options.map(FlagSpec::from_option).collect())
        });
        let rpc_flags = (!OFFLINE_COMMANDS.contains(&self.name)).then_some(RPC_FLAGS);
        let command_groups = self.blocks().chain(rpc_flags).filter_map(parse_list);
        let command_groups = command_groups.filter(is_flag_list).map(|(title, flags)| {
            let flags = flags.into_iter().filter_map(FlagSpec::parse);
            (title, flags.collect())
        });
        let mut groups: Vec<FlagGroup> = option_groups.chain(command_groups).collect();
        if self.is_agent() {
            // Move the most commonly used flags out of their groups and into a group of their own at the top.
            let common_flag_index = |flag: &FlagSpec| {
                COMMON_AGENT_FLAGS
                    .iter()
                    .position(|name| *name == flag.name)
            };
            let flags = groups.iter_mut().flat_map(|(_, flags)| {
                let is_common = |flag: &mut FlagSpec| common_flag_index(flag).is_some();
                flags.extract_if(.., is_common).collect::<Vec<_>>()
            });
            let mut common_flags: Vec<_> = flags.collect();
            common_flags.sort_by_key(common_flag_index);
            groups.insert(0, ("Common flags", common_flags));
        }
        groups.retain(|(_, flags)| !flags.is_empty());
        groups
    }

    /// Returns the flags of all groups, including the connection flags.
    pub fn all_flags(&self) -> impl Iterator<Item = FlagSpec> {
        self.flag_groups().into_iter().flat_map(|(_, flags)| flags)
    }

    /// Returns example command lines, without the binary name, and their descriptions.
    pub fn examples(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        let examples = self
            .titled_lists()
            .filter(|(title, _)| *title == EXAMPLES_TITLE);
        examples.flat_map(|(_, examples)| examples)
    }

    /// Returns the usage line without the binary name, such as `event [flags] NAME [PAYLOAD]`.
    pub fn synopsis(&self) -> String {
        let has_flags = !self.flag_groups().is_empty();
        let flags = if has_flags { " [flags]" } else { "" };
        match self.positionals {
            PositionalSpec::Named(positionals) => format!("{}{flags} {positionals}", self.name),
            PositionalSpec::None(_) => format!("{}{flags}", self.name),
        }
    }
}

/// Parses a block as a title followed by one `TERM | DESCRIPTION` item per line. Returns `None` for a paragraph.
fn parse_list(block: &'static str) -> Option<(&'static str, DefinitionList)> {
    let (title, items) = block.split_once('\n')?;
    let items = items.lines().map(|item| item.split_once(" | "));
    Some((title, items.collect::<Option<_>>()?))
}

/// Whether a titled list defines flags, which is the case if every term starts with a dash.
fn is_flag_list((_, items): &(&str, DefinitionList)) -> bool {
    items.iter().all(|(term, _)| term.starts_with('-'))
}

/// Returns an option's description and default. Boolean flags omit the default, which their name implies.
pub(super) fn describe_option(option: &OptionSpec) -> String {
    let default = match option.default {
        "" => option.unset_behavior,
        _ if !option.flag.is_empty() && option.placeholder.is_empty() => "",
        default => default,
    };
    match default {
        "" => option.description.to_owned(),
        default => format!("{}. Default: {default}", option.description),
    }
}

impl FlagSpec {
    /// Builds the agent flag for a configuration option. If the option defaults to true, the flag disables it, so
    /// the help text is negated.
    fn from_option(option: &OptionSpec) -> Self {
        let help = match describe_option(option).split_at_checked(1) {
            Some((initial, rest)) if option.default == "true" => {
                format!("Do not {}{rest}", initial.to_ascii_lowercase())
            }
            _ => describe_option(option),
        };
        Self {
            name: option.flag,
            placeholder: option.placeholder,
            kind: option.kind,
            allows_non_utf8: option.allows_non_utf8,
            help,
        }
    }

    /// Parses a list item of the form `-NAME[=PLACEHOLDER] | HELP`. The suffix `in any bytes` marks a flag whose
    /// value need not be valid UTF-8.
    fn parse((syntax, help): (&'static str, &'static str)) -> Option<Self> {
        let syntax = syntax.strip_prefix('-')?;
        let non_utf8_syntax = syntax.strip_suffix(" in any bytes");
        let syntax = non_utf8_syntax.unwrap_or(syntax);
        let (name, placeholder) = syntax.split_once('=').unwrap_or((syntax, ""));
        // The placeholder determines the type; see the top of `commands.txt`.
        let kind = match placeholder {
            "" | "false" => ValueKind::Boolean,
            "N" | "BYTES" => ValueKind::Number,
            "DURATION" => ValueKind::Duration,
            "KEY=VALUE..." => ValueKind::Map,
            list if list.ends_with("...") => ValueKind::List,
            _ => ValueKind::Text,
        };
        Some(Self {
            name,
            placeholder,
            kind,
            allows_non_utf8: non_utf8_syntax.is_some(),
            help: help.to_owned(),
        })
    }

    /// Returns the flag as a user writes it to change the default.
    pub fn syntax(&self) -> String {
        match self.placeholder.trim_end_matches("...") {
            "" => format!("-{}", self.name),
            placeholder => format!("-{}={placeholder}", self.name),
        }
    }

    /// Returns the full description, including whether the flag can be repeated.
    pub fn description(&self) -> String {
        let is_repeated = self.placeholder.ends_with("...");
        let repeat_note = is_repeated.then_some(" Can be specified multiple times.");
        format!("{}.{}", self.help, repeat_note.unwrap_or_default())
    }

    /// Whether this is a boolean flag, which never consumes the next argument.
    pub fn is_boolean(&self) -> bool {
        self.kind == ValueKind::Boolean
    }
}

/// Renders the list of commands.
pub(super) fn render_overview() -> String {
    let mut overview =
        "Usage: {program} [--version] [--help] <command> [<args>]\n\nAvailable commands are:"
            .to_owned();
    for spec in COMMANDS.iter() {
        overview.push_str(&format!("\n    {:<14}  {}", spec.name, spec.summary));
    }
    overview.push_str("\n\nRun `{program} help COMMAND` for details and examples.");
    expand_binary_name(&overview)
}

/// Renders a command's usage line.
pub(super) fn render_usage(spec: &CommandSpec) -> String {
    expand_binary_name(&format!("Usage: {{program}} {}", spec.synopsis()))
}

/// Renders a command's full help.
pub(super) fn render_help(spec: &CommandSpec) -> String {
    let mut help = render_usage(spec);
    for paragraph in spec.paragraphs() {
        help.push_str("\n\n");
        help.push_str(&render_paragraph(paragraph, PARAGRAPH_INDENT));
    }
    let mut groups = spec.flag_groups();
    // The agent has so many flags that only the common ones are described.
    let other_groups = groups.split_off(if spec.is_agent() { 1 } else { groups.len() });
    for (title, flags) in groups {
        help.push_str(&format!("\n\n{title}:\n"));
        for flag in &flags {
            help.push('\n');
            help.push_str(&render_flag(flag));
        }
    }
    if !other_groups.is_empty() {
        let flags = other_groups.iter().flat_map(|(_, flags)| flags);
        let syntaxes = Vec::from_iter(flags.map(FlagSpec::syntax)).join(" ");
        help.push_str("\n\nOther flags, described in serfling-agent(1) and docs/cli.md:\n\n");
        help.push_str(&render_paragraph(&syntaxes, PARAGRAPH_INDENT));
    }
    help.push_str("\n\nExamples:");
    for (example, description) in spec.examples() {
        help.push_str(&format!("\n\n  {{program}} {example}\n"));
        help.push_str(&render_paragraph(description, EXAMPLE_DESCRIPTION_INDENT));
    }
    expand_binary_name(&help)
}

/// Wraps a paragraph, but keeps indented lines as they are.
fn render_paragraph(paragraph: &str, indent: usize) -> String {
    if paragraph.starts_with(' ') {
        let lines = paragraph
            .lines()
            .map(|line| format!("{:indent$}{line}", ""));
        return lines.collect::<Vec<_>>().join("\n");
    }
    let margin = format!("\n{:indent$}", "");
    let lines = wrap_text(paragraph, HELP_WIDTH - indent);
    format!("{:indent$}{}", "", lines.join(&margin))
}

/// Renders a flag's syntax, with its wrapped description starting at `DESCRIPTION_COLUMN`.
fn render_flag(flag: &FlagSpec) -> String {
    let syntax = format!("  {}", flag.syntax());
    let margin = format!("\n{:DESCRIPTION_COLUMN$}", "");
    let description = wrap_text(&flag.description(), HELP_WIDTH - DESCRIPTION_COLUMN).join(&margin);
    // Start the description on the next line if fewer than two spaces would separate it from the flag.
    if syntax.chars().count() + 2 > DESCRIPTION_COLUMN {
        format!("{syntax}{margin}{description}")
    } else {
        format!("{syntax:<DESCRIPTION_COLUMN$}{description}")
    }
}

/// Wraps text greedily to `width` characters. A longer word gets a line of its own.
pub(super) fn wrap_text(text: &str, width: usize) -> Vec<String> {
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

    use super::super::arguments::{ParseOutcome, parse};
    use super::*;

    #[test]
    fn help_is_complete_and_well_formatted() {
        for spec in COMMANDS.iter() {
            let help = render_help(spec);
            for line in help.lines() {
                let fits = line.chars().count() <= HELP_WIDTH || line.starts_with("  serfling ");
                assert!(fits, "{}: {line}", spec.name);
                assert_eq!(line.trim_end(), line, "{}", spec.name);
            }
            assert!(!help.contains("{program}"));
            assert!(!spec.summary.is_empty() && !spec.summary.ends_with('.'));
            assert!(spec.paragraphs().count() > 0, "{}", spec.name);
            for flag in spec.all_flags() {
                assert!(
                    help.contains(&flag.syntax()),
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
            assert!(
                spec.examples()
                    .all(|(_, description)| description.ends_with(['.', '?']))
            );
        }
    }

    /// Guards against help that shows a flag or an example that the parser rejects.
    #[test]
    fn documented_flags_and_examples_parse() {
        let parse_arguments = |spec, line: Vec<OsString>| match parse(spec, &line) {
            Ok(ParseOutcome::Arguments(arguments)) => arguments,
            unexpected => panic!("{line:?}: {unexpected:?}"),
        };
        for spec in COMMANDS.iter() {
            for flag in spec.all_flags() {
                let syntax = match flag.kind {
                    ValueKind::Number => format!("-{}=3", flag.name),
                    _ => flag.syntax(),
                };
                let arguments = parse_arguments(spec, vec![syntax.into()]);
                if flag.is_boolean() {
                    let expected = flag.placeholder.is_empty();
                    assert_eq!(arguments.is_enabled(flag.name), expected, "-{}", flag.name);
                }
            }
            for (example, _) in spec.examples() {
                // Examples quote only single words, so stripping the quotes is enough to imitate a shell.
                let args = example.split_whitespace();
                let mut args = args.map(|word| word.replace('\'', ""));
                assert_eq!(args.next().as_deref(), Some(spec.name));
                let line: Vec<OsString> = args.map(OsString::from).collect();
                parse_arguments(spec, line);
            }
        }
    }

    #[test]
    fn only_unindented_paragraphs_are_wrapped() {
        assert_eq!(render_paragraph("a b c", 2), "  a b c");
        assert_eq!(render_paragraph("  a\n    b", 2), "    a\n      b");
        let long_paragraph = "word ".repeat(30);
        let rendered = render_paragraph(&long_paragraph, 6);
        assert!(rendered.lines().count() > 1);
        assert!(
            rendered
                .lines()
                .all(|line| line.starts_with("      word") && line.len() <= HELP_WIDTH)
        );
    }
}
