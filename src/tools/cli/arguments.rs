//! Command-line parser that is compatible with Go's `flag` package.
//!
//! Existing scripts and unit files rely on Go's syntax: one dash or two, `-f v` or `-f=v`, boolean flags as `-f` or
//! `-f=false`, and no flags after the first positional argument. As in Serf, `-h`, `-help` or `--help` anywhere
//! before `--` requests help.
//!
//! Unlike Serf, the parser ignores nothing. A surplus argument is an error. So is anything that
//! [looks like a flag](looks_like_flag) in the place of a positional argument, unless `--` precedes it, or in the place of
//! another flag's value. Any argument may be a misplaced encryption key or auth token, so these
//! errors quote at most a [flag's name](redact).

use std::borrow::Cow;
use std::collections::HashSet;
use std::error::Error;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use super::error::{CommandError, UsageError};
use super::messages::{redact, suggest_similar};
use super::spec::{CommandSpec, FlagSpec, PositionalSpec};
use super::{CliError, Result, fail, usage_error};
use crate::agent::config::{ValueKind, parse_byte_size, parse_duration};
use crate::util::lossless;

/// The result of parsing a command line.
#[derive(Debug)]
pub(super) enum ParseOutcome {
    /// A help flag was present.
    Help,
    /// The command should run with these arguments.
    Arguments(Arguments),
}

/// Returns a function that converts an error in the value of `flag` into a usage error.
pub(super) fn invalid_flag_value_error<E: Into<Box<dyn Error>>>(
    flag: &str,
) -> impl Fn(E) -> CliError {
    move |error| {
        CliError::Usage(UsageError::InvalidValue {
            flag: flag.to_owned(),
            source: error.into(),
        })
    }
}

/// A command's parsed arguments. Parsing has already rejected unknown flags and invalid boolean and integer values.
#[derive(Debug)]
pub(super) struct Arguments {
    /// The definition of the command that was invoked.
    spec: &'static CommandSpec,
    /// The flags that the command accepts.
    flag_specs: Vec<FlagSpec>,
    /// Flag names and values, in command-line order.
    flag_values: Vec<(&'static str, String)>,
    /// The arguments that follow the flags.
    pub(super) positionals: Vec<OsString>,
    /// Whether the command line has a `--`, which is not among the positional arguments.
    pub(super) has_separator: bool,
}

/// Parses the arguments that follow the command name.
pub(super) fn parse(spec: &'static CommandSpec, args: &[OsString]) -> Result<ParseOutcome> {
    if contains_help_flag(args) {
        return Ok(ParseOutcome::Help);
    }
    let mut arguments = Arguments {
        spec,
        flag_specs: spec.all_flags().collect(),
        flag_values: Vec::new(),
        positionals: Vec::new(),
        has_separator: false,
    };
    let mut remaining_args = args.iter();
    while let Some(arg) = remaining_args.as_slice().first() {
        let flag = strip_flag_dash(arg).filter(|_| arg != "--");
        // The entry point of the container image is `agent` with a flag, and users of other images add `agent` again.
        if flag.is_none() && !(spec.is_agent() && arg == spec.name) {
            break;
        }
        remaining_args.next();
        if let Some(flag) = flag {
            arguments.parse_flag(&decode_lossless(flag), &mut remaining_args)?;
        }
    }
    arguments.has_separator = remaining_args.as_slice().iter().any(|arg| arg == "--");
    let preceding_count = args.len() - remaining_args.len();
    for arg in remaining_args.by_ref().take_while(|arg| *arg != "--") {
        if looks_like_flag(arg) {
            // Report the first error on the line.
            arguments.check_positionals(preceding_count)?;
            return usage_error(UsageError::MisplacedFlag(redact(&arg.to_string_lossy())));
        }
        arguments.positionals.push(arg.clone());
    }
    arguments.positionals.extend(remaining_args.cloned());
    arguments.check_positionals(preceding_count)?;
    Ok(ParseOutcome::Arguments(arguments))
}

/// Whether an argument starts with one or two dashes and a letter, which a negative number does not.
fn looks_like_flag(argument: &OsStr) -> bool {
    matches!(argument.as_bytes(), [b'-', b'-', first, ..] | [b'-', first, ..] if first.is_ascii_alphabetic())
}

/// Strips a flag's first dash. Returns `None` for a positional argument, which includes a lone `-`.
fn strip_flag_dash(argument: &OsStr) -> Option<&OsStr> {
    let stripped = argument.as_bytes().strip_prefix(b"-")?;
    (!stripped.is_empty()).then(|| OsStr::from_bytes(stripped))
}

/// Whether `-h`, `-help` or `--help` appears anywhere before the `--` separator.
fn contains_help_flag(args: &[OsString]) -> bool {
    let mut before_separator = args.iter().take_while(|argument| *argument != "--");
    before_separator.any(|argument| argument == "-h" || argument == "-help" || argument == "--help")
}

/// Converts an argument to a string, preserving bytes that are not valid UTF-8.
fn decode_lossless(argument: &OsStr) -> Cow<'_, str> {
    lossless::from_bytes(argument.as_bytes())
}

impl Arguments {
    /// Parses a flag whose first dash has been stripped, consuming the next argument if the flag needs a value.
    fn parse_flag(
        &mut self,
        flag: &str,
        remaining_args: &mut std::slice::Iter<'_, OsString>,
    ) -> Result {
        let undashed = flag.strip_prefix('-').unwrap_or(flag);
        if undashed.is_empty() || undashed.starts_with(['-', '=']) {
            return usage_error(UsageError::FlagSyntax(redact(flag)));
        }
        let (name, value) = match undashed.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (undashed, None),
        };
        let Some(flag_spec) = self.find_flag(name) else {
            let names: Vec<String> = self
                .flag_specs
                .iter()
                .map(|flag_spec| format!("-{}", flag_spec.name))
                .collect();
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            let fallback = format!("see `{{program}} {} -h`", self.spec.name);
            // Configuration options use underscores where flags use dashes, which is a likely mix-up.
            let suggestion =
                suggest_similar(&format!("-{}", name.replace('_', "-")), &names, &fallback);
            return usage_error(UsageError::UnknownFlag {
                name: redact(name),
                advice: suggestion,
            });
        };
        let value = match value {
            Some(value) => value,
            None if flag_spec.is_boolean() => {
                check_space_separated_boolean(flag_spec.name, remaining_args.as_slice().first())?;
                "true".to_owned()
            }
            None => match remaining_args.next() {
                // In `-node $UNSET -encrypt=KEY`, the second flag must not become the node's name.
                Some(value) if !looks_like_flag(value) => decode_lossless(value).into_owned(),
                _ => {
                    return usage_error(UsageError::MissingValue {
                        syntax: flag_spec.syntax(),
                    });
                }
            },
        };
        let value = if flag_spec.allows_non_utf8 {
            value
        } else {
            // The value may be a file path, which must reach the operating system exactly as typed. Undo the escaping
            // that `decode_lossless` applied.
            let utf8_value = lossless::to_text(&value).map(Cow::into_owned);
            utf8_value.ok_or(UsageError::NotUtf8 {
                flag: flag_spec.name,
            })?
        };
        match flag_spec.kind {
            ValueKind::Boolean if parse_bool(&value).is_none() => {
                usage_error(UsageError::NotBoolean {
                    flag: flag_spec.name,
                    value,
                })
            }
            ValueKind::Number
                if parse_int(&value).is_none() && flag_spec.placeholder == "BYTES" =>
            {
                let bytes =
                    parse_byte_size(&value).map_err(invalid_flag_value_error(flag_spec.name))?;
                self.flag_values.push((flag_spec.name, bytes.to_string()));
                Ok(())
            }
            ValueKind::Number if parse_int(&value).is_none() => {
                usage_error(UsageError::NotInteger {
                    flag: flag_spec.name,
                    value,
                })
            }
            _ => {
                self.flag_values.push((flag_spec.name, value));
                Ok(())
            }
        }
    }

    /// Rejects the positional arguments of a command that takes none. `preceding_count` arguments come before them.
    fn check_positionals(&self, preceding_count: usize) -> Result {
        let PositionalSpec::None(advice) = self.spec.positionals else {
            return Ok(());
        };
        // An empty argument is a quoted variable that is not set, so there is nothing to ignore.
        let Some((index, _)) = self
            .positionals
            .iter()
            .enumerate()
            .find(|(_, arg)| !arg.is_empty())
        else {
            return Ok(());
        };
        usage_error(UsageError::UnexpectedArgument {
            command: self.spec.name,
            position: preceding_count + index + 1,
            advice: advice.map_or_else(
                || format!("see `{{program}} {} -h`", self.spec.name),
                str::to_owned,
            ),
        })
    }

    fn find_flag(&self, name: &str) -> Option<FlagSpec> {
        self.flag_specs
            .iter()
            .find(|flag| flag.name == name)
            .cloned()
    }

    /// Returns the value of a boolean flag, or its default if the flag is absent.
    ///
    /// A flag that defaults to true is defined with the placeholder `false`, as in `-coalesce=false`.
    pub(super) fn is_enabled(&self, name: &str) -> bool {
        match self.value(name) {
            Some(value) => parse_bool(value).unwrap_or_default(),
            None => self
                .find_flag(name)
                .is_some_and(|flag| flag.placeholder == "false"),
        }
    }

    /// Returns the last value of a flag, which may be empty, or `None` if the flag is absent.
    pub(super) fn value(&self, name: &str) -> Option<&str> {
        debug_assert!(self.find_flag(name).is_some(), "{name} is defined");
        let mut values = self.flag_values.iter().filter(|(flag, _)| *flag == name);
        values.next_back().map(|(_, value)| value.as_str())
    }

    /// Returns the last value of a flag, treating an empty value as absent.
    pub(super) fn non_empty_value(&self, name: &str) -> Option<&str> {
        self.value(name).filter(|value| !value.is_empty())
    }

    /// Returns all values of the named flags, in command-line order.
    pub(super) fn all_values(&self, names: &[&str]) -> Vec<String> {
        let occurrences = self
            .flag_values
            .iter()
            .filter(|(flag, _)| names.contains(flag));
        occurrences.map(|(_, value)| value.clone()).collect()
    }

    /// Returns the name of each flag on the command line, with a spelling of that flag and its value.
    pub(super) fn flags_as_given(&self) -> impl Iterator<Item = (&'static str, String)> {
        self.flag_values.iter().map(|(name, value)| {
            let is_boolean = self.find_flag(name).is_some_and(|flag| flag.is_boolean());
            match &**value {
                "true" if is_boolean => (*name, format!("-{name}")),
                value => (*name, format!("-{name}={value}")),
            }
        })
    }

    /// Parses all values of a repeatable `KEY=VALUE` flag.
    pub(super) fn key_value_pairs(&self, name: &str) -> Result<Vec<(String, String)>> {
        let parse_pair = |pair: String| match pair.split_once('=') {
            Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
            _ => fail(CommandError::InvalidTag(pair)),
        };
        self.all_values(&[name])
            .into_iter()
            .map(parse_pair)
            .collect()
    }

    /// Parses the `-tag` filters. Serf's RPC carries one filter per tag, so a second one would replace the first.
    pub(super) fn tag_filters(&self) -> Result<Vec<(String, String)>> {
        let filters = self.key_value_pairs("tag")?;
        let mut seen_tags = HashSet::new();
        match filters.iter().find(|(tag, _)| !seen_tags.insert(tag)) {
            Some((tag, _)) => fail(CommandError::RepeatedFilter(tag.clone())),
            None => Ok(filters),
        }
    }

    /// Whether a flag is present and, if it is a boolean, enabled.
    pub(super) fn is_set(&self, name: &str) -> bool {
        let is_boolean = self.find_flag(name).is_some_and(|flag| flag.is_boolean());
        self.value(name).is_some() && (!is_boolean || self.is_enabled(name))
    }

    /// Fails if `flag` is set, but has no effect because `required_flag` is not.
    pub(super) fn require_together(
        &self,
        flag: &'static str,
        required_flag: &'static str,
    ) -> Result {
        if self.is_set(flag) && !self.is_set(required_flag) {
            return usage_error(UsageError::MissingFlag {
                flag,
                required_flag,
            });
        }
        Ok(())
    }

    /// Fails if both flags are set.
    pub(super) fn reject_together(
        &self,
        flag: &'static str,
        conflicting_flag: &'static str,
    ) -> Result {
        if self.is_set(flag) && self.is_set(conflicting_flag) {
            return usage_error(UsageError::ConflictingFlags {
                flag,
                conflicting_flag,
            });
        }
        Ok(())
    }

    /// Returns the value of an integer flag as an unsigned type, if present.
    pub(super) fn unsigned<T: TryFrom<i64>>(&self, name: &str) -> Result<Option<T>> {
        let number = self.integer(name).map(T::try_from).transpose();
        number.or_else(|_| usage_error(UsageError::NegativeNumber(name.to_owned())))
    }

    /// Returns the value of an integer flag, if present.
    pub(super) fn integer(&self, name: &str) -> Option<i64> {
        self.value(name).and_then(parse_int)
    }

    /// Parses the value of a duration flag, if present.
    pub(super) fn duration(&self, name: &str) -> Result<Option<Duration>> {
        let parsed = self.value(name).map(parse_duration).transpose();
        parsed.map_err(invalid_flag_value_error(name))
    }

    /// Returns the positional arguments as strings. Bytes that are not valid UTF-8 are preserved by the `lossless`
    /// encoding.
    pub(super) fn positional_strings(&self) -> Vec<String> {
        let positionals = self.positionals.iter();
        positionals
            .map(|arg| decode_lossless(arg).into_owned())
            .collect()
    }
}

/// Rejects `-prune false`, where the user means `-prune=false`. Go would enable the flag and treat `false` as a
/// positional argument, such as a node name.
fn check_space_separated_boolean(flag: &str, next_arg: Option<&OsString>) -> Result {
    let next_arg = next_arg.map(|next_arg| next_arg.to_string_lossy().to_ascii_lowercase());
    match next_arg.filter(|value| value == "true" || value == "false") {
        Some(value) => usage_error(UsageError::SpaceSeparatedBoolean {
            flag: flag.to_owned(),
            value,
        }),
        None => Ok(()),
    }
}

/// Parses a boolean like Go's `strconv.ParseBool`.
fn parse_bool(value: &str) -> Option<bool> {
    match value {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Parses an integer like Go's `strconv.ParseInt` with base 0: `0x1f`, `0b11`, `0o17` or `017`.
fn parse_int(literal: &str) -> Option<i64> {
    let sign_len = usize::from(literal.starts_with(['+', '-']));
    let (sign, digits) = literal.split_at_checked(sign_len)?;
    let digits = digits.to_ascii_lowercase().replace('_', "");
    let mut prefixes = [("0x", 16), ("0b", 2), ("0o", 8), ("0", 8), ("", 10)].into_iter();
    let (digits, radix) = prefixes.find_map(|(prefix, radix)| {
        let digits = digits.strip_prefix(prefix)?;
        (!digits.is_empty()).then_some((digits, radix))
    })?;
    // `from_str_radix` would accept a sign after the radix prefix.
    let starts_with_digit = digits.starts_with(|first: char| first.is_ascii_alphanumeric());
    let number = i64::from_str_radix(&format!("{sign}{digits}"), radix).ok();
    number.filter(|_| starts_with_digit)
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use super::*;

    /// Flag definitions in the format of `commands.txt`. Each `\x20` is the trailing space of an empty description.
    const TEST_FLAGS: &str = "

Flags
-node=NAME in any bytes |\x20
-file=PATH |\x20
-tag=KEY=VALUE... |\x20
-replay |\x20
-coalesce=false |\x20
-size=BYTES |\x20
-max=N |\x20";

    /// Defines a command with `TEST_FLAGS`. `usage` is its name and positionals, in the syntax of `commands.txt`.
    fn define_command(usage: &str) -> &'static CommandSpec {
        let definition = Box::leak(format!("{usage} | {TEST_FLAGS}").into_boxed_str());
        Box::leak(Box::new(CommandSpec::parse(definition).unwrap()))
    }

    static SPEC_WITH_POSITIONALS: LazyLock<&CommandSpec> =
        LazyLock::new(|| define_command("x NAME [PAYLOAD]"));

    fn split_args(line: &str) -> Vec<OsString> {
        // An empty argument is written as two quotes.
        let args = line.split_whitespace().map(|arg| arg.replace("''", ""));
        args.map(OsString::from).collect()
    }

    fn parse_line(spec: &'static CommandSpec, line: &str) -> Result<Arguments, CliError> {
        match parse(spec, &split_args(line))? {
            ParseOutcome::Help => panic!("{line} asks for help"),
            ParseOutcome::Arguments(arguments) => Ok(arguments),
        }
    }

    #[test]
    fn all_go_flag_forms_parse() {
        let arguments = parse_line(
            &SPEC_WITH_POSITIONALS,
            "-node=a --tag k=v -tag=x=y -replay -max=0x10 w -- -v",
        )
        .unwrap();
        assert_eq!(arguments.non_empty_value("node"), Some("a"));
        assert_eq!(arguments.all_values(&["tag"]), ["k=v", "x=y"]);
        assert_eq!(arguments.all_values(&["tag", "node"]), ["a", "k=v", "x=y"]);
        assert!(arguments.is_enabled("replay") && arguments.is_enabled("coalesce"));
        assert_eq!(arguments.integer("max"), Some(16));
        assert_eq!(arguments.positionals, ["w", "-v"]);

        let arguments = parse_line(
            &SPEC_WITH_POSITIONALS,
            "-replay=T -replay=F -coalesce=0 -node - -node a b -1",
        )
        .unwrap();
        assert!(!arguments.is_enabled("replay") && !arguments.is_enabled("coalesce"));
        assert_eq!(
            (
                arguments.non_empty_value("node"),
                arguments.positionals.len()
            ),
            (Some("a"), 2)
        );

        let arguments = parse_line(&SPEC_WITH_POSITIONALS, "-node='' -- -node").unwrap();
        assert_eq!(
            (arguments.value("node"), arguments.non_empty_value("node")),
            (Some(""), None)
        );
        assert_eq!(arguments.positional_strings(), ["-node"]);
    }

    #[test]
    fn argument_that_looks_like_a_flag_needs_the_separator() {
        for line in [
            "w -btach=1",
            "w --dry-run",
            "- -x",
            "w v -x",
            "w -x -- v",
            "-node -x w",
        ] {
            assert!(parse_line(&SPEC_WITH_POSITIONALS, line).is_err(), "{line}");
        }
        for (line, payload) in [
            ("w -- -x", "-x"),
            ("-- w -x", "-x"),
            ("-- w --", "--"),
            ("w -5", "-5"),
            ("-max -1 w -.5", "-.5"),
            ("w -", "-"),
            ("w -----BEGIN", "-----BEGIN"),
        ] {
            let arguments = parse_line(&SPEC_WITH_POSITIONALS, line).unwrap();
            assert_eq!(arguments.positionals, ["w", payload], "{line}");
        }
    }

    #[test]
    fn help_flag_is_recognized_anywhere_before_separator() {
        for line in ["-h", "--help", "w -help", "-node -h", "-bogus -h"] {
            assert!(
                matches!(
                    parse(&SPEC_WITH_POSITIONALS, &split_args(line)),
                    Ok(ParseOutcome::Help)
                ),
                "{line}"
            );
        }
        assert_eq!(
            parse_line(&SPEC_WITH_POSITIONALS, "-- -h")
                .unwrap()
                .positionals,
            ["-h"]
        );
    }

    #[test]
    fn malformed_flags_are_rejected() {
        for (line, expected_message) in [
            (
                "-coalesce false deploy",
                "the boolean flag -coalesce requires \"=\" before its value: use -coalesce=false, or -coalesce -- false to pass it as an argument",
            ),
            ("---node", "bad flag syntax: ---node"),
            ("--=x", "bad flag syntax: --..."),
            ("-=x", "bad flag syntax: -..."),
            ("-node -replay", "flag needs an argument: use -node=NAME"),
        ] {
            let error = parse_line(&SPEC_WITH_POSITIONALS, line)
                .map(|_| ())
                .unwrap_err()
                .to_string();
            assert!(error.starts_with(expected_message), "{line}: {error}");
        }
        assert!(parse_line(&SPEC_WITH_POSITIONALS, "--coalesce TRUE x").is_err());
    }

    #[test]
    fn boolean_word_is_positional_unless_it_directly_follows_flag() {
        for line in ["-coalesce -- false", "-coalesce deploy false"] {
            assert!(parse_line(&SPEC_WITH_POSITIONALS, line).is_ok(), "{line}");
        }
    }

    #[test]
    fn surplus_arguments_and_misplaced_flags_are_rejected() {
        for (usage, line, expected_message) in [
            (
                "x",
                "-replay w",
                "`x` takes only flags, but argument 2 is not one: see `{program} x -h`",
            ),
            (
                "x !write y",
                "'' w",
                "`x` takes only flags, but argument 2 is not one: write y",
            ),
            ("agent", "'' -node=a", "-node... follows an argument"),
            ("x WORD...", "w -bogus", "-bogus follows an argument"),
        ] {
            let error = parse_line(define_command(usage), line).unwrap_err();
            assert!(error.to_string().starts_with(expected_message), "{error}");
        }
        assert!(parse_line(define_command("x"), "-replay ''").is_ok());
        assert!(parse_line(define_command("x WORD..."), "-- w -w").is_ok());
    }

    #[test]
    fn flags_continue_after_repeated_agent_word() {
        let arguments = parse_line(define_command("agent"), "-file=a agent -node=b").unwrap();
        assert_eq!(arguments.all_values(&["file", "node"]), ["a", "b"]);
    }

    #[test]
    fn only_byte_sizes_have_units() {
        let arguments = parse_line(&SPEC_WITH_POSITIONALS, "-size=64M").unwrap();
        assert_eq!(arguments.integer("size"), Some(64 << 20));
        for line in ["-max=64M", "-size=64X"] {
            assert!(parse_line(&SPEC_WITH_POSITIONALS, line).is_err(), "{line}");
        }
    }

    #[test]
    fn non_utf8_is_accepted_only_in_positionals_and_flags_that_allow_it() {
        let non_utf8_arg = || OsString::from(OsStr::from_bytes(b"caf\xe9"));
        let Ok(ParseOutcome::Arguments(arguments)) =
            parse(&SPEC_WITH_POSITIONALS, &["name".into(), non_utf8_arg()])
        else {
            panic!("non-UTF-8 positionals should parse")
        };
        assert_eq!(arguments.positionals.len(), 2);
        assert_eq!(
            lossless::to_bytes(&arguments.positional_strings()[1]),
            &b"caf\xe9"[..]
        );
        assert!(parse(&SPEC_WITH_POSITIONALS, &["-node".into(), non_utf8_arg()]).is_ok());
        let single_arg = |bytes: &[u8]| vec![OsStr::from_bytes(bytes).to_owned()];
        assert!(parse(&SPEC_WITH_POSITIONALS, &single_arg(b"-node=\xe9")).is_ok());
        assert!(parse(&SPEC_WITH_POSITIONALS, &single_arg(b"-file=\xe9")).is_err());
        assert!(parse(&SPEC_WITH_POSITIONALS, &single_arg(b"-\xe9")).is_err());
    }

    #[test]
    fn integers_parse_as_in_go() {
        for (literal, expected) in [
            ("0", Some(0)),
            ("-1", Some(-1)),
            ("+7", Some(7)),
            ("010", Some(8)),
            ("0b11", Some(3)),
            ("0X1F", Some(31)),
            ("1_000", Some(1000)),
            ("9223372036854775807", Some(i64::MAX)),
            ("-9223372036854775808", Some(i64::MIN)),
            ("9223372036854775808", None),
            ("", None),
            ("-", None),
            ("-+1", None),
            ("08", None),
            ("0x", None),
            ("1.5", None),
        ] {
            assert_eq!(parse_int(literal), expected, "{literal:?}");
        }
    }
}
