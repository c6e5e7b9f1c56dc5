//! Command-line parser that is compatible with Go's `flag` package.
//!
//! Existing scripts and unit files rely on Go's syntax: one dash or two, `-f v` or `-f=v`, boolean flags as `-f` or
//! `-f=false`, and no flags after the first positional argument. As in Serf, `-h`, `-help` or `--help` anywhere
//! before `--` requests help.
//!
//! Suspicious input that Serf accepts produces a warning: unused positional arguments, and flags that follow a
//! positional argument.

use std::borrow::Cow;
use std::error::Error;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use super::error::{CommandError, UsageError};
use super::messages::suggest_similar;
use super::spec::{CommandSpec, FlagSpec, PositionalSpec};
use super::{CliError, Result, fail, usage_error};
use crate::agent::config::{ValueKind, parse_duration};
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
    /// Whether the flags were terminated by `--`, which means that positional arguments starting with a dash are
    /// intentional.
    pub(super) has_separator: bool,
    /// Messages about suspicious arguments, to be shown to the user.
    pub(super) warnings: Vec<String>,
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
        warnings: Vec::new(),
    };
    let mut remaining_args = args.iter();
    if spec.positionals != PositionalSpec::Ignored {
        while let Some(flag) = remaining_args
            .as_slice()
            .first()
            .and_then(|arg| strip_flag_dash(arg))
        {
            remaining_args.next();
            // The first dash has been stripped, so this is the `--` separator.
            if flag == "-" {
                arguments.has_separator = true;
                break;
            }
            arguments.parse_flag(&decode_lossless(flag), &mut remaining_args)?;
        }
    }
    arguments.set_positionals(remaining_args.as_slice())?;
    Ok(ParseOutcome::Arguments(arguments))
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
    /// Parses another command line for the same command.
    pub(super) fn reparse(&self, args: &[OsString]) -> Result<ParseOutcome> {
        parse(self.spec, args)
    }

    /// Parses a flag whose first dash has been stripped, consuming the next argument if the flag needs a value.
    fn parse_flag(
        &mut self,
        flag: &str,
        remaining_args: &mut std::slice::Iter<'_, OsString>,
    ) -> Result {
        let undashed = flag.strip_prefix('-').unwrap_or(flag);
        if undashed.is_empty() || undashed.starts_with(['-', '=']) {
            return usage_error(UsageError::FlagSyntax(flag.to_owned()));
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
                name: name.to_owned(),
                advice: suggestion,
            });
        };
        let value = match value {
            Some(value) => value,
            None if flag_spec.is_boolean() => {
                self.check_space_separated_boolean(
                    flag_spec.name,
                    remaining_args.as_slice().first(),
                )?;
                "true".to_owned()
            }
            None => match remaining_args.next() {
                Some(value) => decode_lossless(value).into_owned(),
                None => {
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

    /// Detects `-prune false`, where the user means `-prune=false`.
    ///
    /// Go would enable the flag and treat `false` as a positional argument, such as a node name. This is an error
    /// for every command except `agent`, which only warns so that existing unit files keep working.
    fn check_space_separated_boolean(&mut self, name: &str, next_arg: Option<&OsString>) -> Result {
        let value = next_arg.map(|next_arg| next_arg.to_ascii_lowercase());
        let Some(value) = value.filter(|value| value == "true" || value == "false") else {
            return Ok(());
        };
        let value = value.to_string_lossy();
        if !self.spec.is_agent() {
            return usage_error(UsageError::SpaceSeparatedBoolean {
                flag: name.to_owned(),
                value: value.into_owned(),
            });
        }
        self.warnings.push(format!(
            "the boolean flag -{name} requires \"=\" before its value, so it is enabled here: use -{name}={value}"
        ));
        Ok(())
    }

    /// Stores the positional arguments. Warns about arguments that are unused or look like flags, and rejects them
    /// if ignoring them would change what the command does.
    fn set_positionals(&mut self, positionals: &[OsString]) -> Result {
        self.positionals = positionals.to_vec();
        let quote_all = |positionals: &[OsString]| {
            let quoted: Vec<String> = positionals.iter().map(|arg| format!("{arg:?}")).collect();
            quoted.join(" ")
        };
        // Flag parsing stopped at the first positional argument, so a misplaced flag can only come after that
        // argument.
        let misplaced_flags = positionals
            .iter()
            .skip(1)
            .filter(|arg| self.is_known_flag(arg));
        let misplaced_flags: Vec<OsString> = misplaced_flags.cloned().collect();
        // The first argument that makes the command fail, with advice for the user.
        let rejection = match self.spec.positionals {
            PositionalSpec::Rejected(advice) => {
                let mut positionals = positionals.iter();
                positionals
                    .find(|arg| !arg.is_empty())
                    .map(|arg| (arg, advice))
            }
            PositionalSpec::None if !self.spec.is_agent() => misplaced_flags
                .first()
                .map(|arg| (arg, "flags must come before arguments")),
            _ => None,
        };
        let command_name = self.spec.name;
        if let Some((arg, advice)) = rejection {
            return usage_error(UsageError::UnexpectedArgument {
                command: command_name,
                argument: arg.clone(),
                advice,
            });
        }
        if let PositionalSpec::Named(_) = self.spec.positionals {
            let message = "is treated as an argument, because flags must come before arguments";
            let is_intentional = self.has_separator || positionals.iter().any(|arg| arg == "--");
            let warning = (!misplaced_flags.is_empty() && !is_intentional)
                .then(|| format!("{} {message}", quote_all(&misplaced_flags)));
            self.warnings.extend(warning);
        } else if !positionals.is_empty() {
            let has_flags = positionals
                .iter()
                .skip(1)
                .any(|arg| strip_flag_dash(arg).is_some());
            let advice = if has_flags {
                "; flags must come before arguments"
            } else {
                ""
            };
            let ignored = quote_all(positionals);
            self.warnings.push(format!(
                "`{command_name}` takes no arguments; ignored {ignored}{advice}"
            ));
        }
        Ok(())
    }

    /// Whether `arg` names one of the command's flags, with one or two dashes and with or without a value.
    fn is_known_flag(&self, arg: &OsStr) -> bool {
        let flag = strip_flag_dash(arg)
            .and_then(OsStr::to_str)
            .unwrap_or_default();
        let flag = flag.strip_prefix('-').unwrap_or(flag);
        let name = flag.split('=').next().unwrap_or_default();
        self.find_flag(name).is_some()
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
-max=N |\x20";

    /// Defines a command with `TEST_FLAGS`. `usage` is its name and positionals, in the syntax of `commands.txt`.
    fn define_command(usage: &str) -> &'static CommandSpec {
        let definition = Box::leak(format!("{usage} | {TEST_FLAGS}").into_boxed_str());
        Box::leak(Box::new(CommandSpec::parse(definition).unwrap()))
    }

    static SPEC_WITH_POSITIONALS: LazyLock<&CommandSpec> =
        LazyLock::new(|| define_command("x WORD..."));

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
            "-node=a --tag k=v -tag=x=y -replay -max=0x10 w -v",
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
            "-replay=T -replay=F -coalesce=0 -node - -node a b -c",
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
        assert_eq!(
            parse_line(&SPEC_WITH_POSITIONALS, "- -node")
                .unwrap()
                .positionals,
            ["-", "-node"]
        );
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
            ("--=x", "bad flag syntax: --=x"),
            ("-=x", "bad flag syntax: -=x"),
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
        assert!(
            parse_line(&SPEC_WITH_POSITIONALS, "-coalesce -- false")
                .unwrap()
                .warnings
                .is_empty()
        );
        assert!(
            parse_line(&SPEC_WITH_POSITIONALS, "-coalesce deploy false")
                .unwrap()
                .warnings
                .is_empty()
        );
    }

    #[test]
    fn extra_positionals_warn_if_harmless_and_fail_otherwise() {
        for (spec, line, warning) in [
            (
                define_command("x"),
                "-replay x",
                "`x` takes no arguments; ignored \"x\"",
            ),
            (
                define_command("agent"),
                "'' -node=a",
                "`agent` takes no arguments; ignored \"\" \"-node=a\"; flags must come before arguments",
            ),
            (
                define_command("x *"),
                "-bogus",
                "`x` takes no arguments; ignored \"-bogus\"",
            ),
            (
                *SPEC_WITH_POSITIONALS,
                "w -replay --max=3 -other",
                "\"-replay\" \"--max=3\" is treated as an argument, because flags must come before arguments",
            ),
        ] {
            let arguments = parse_line(spec, line).unwrap();
            assert_eq!(arguments.warnings, [warning], "{line}");
        }
        for (spec, line, expected_message) in [
            (
                define_command("x !write y"),
                "-replay x",
                "`x` does not accept the argument \"x\": write y",
            ),
            (
                define_command("x"),
                "x -node=a",
                "`x` does not accept the argument \"-node=a\": flags must come before arguments",
            ),
        ] {
            let error = parse_line(spec, line).map(|_| ()).unwrap_err();
            assert_eq!(error.to_string(), expected_message);
        }
        assert!(parse_line(define_command("x !write y"), "-replay ''").is_ok());
    }

    #[test]
    fn agent_only_warns_about_space_separated_boolean() {
        let arguments = parse_line(define_command("agent"), "-replay false -node=a").unwrap();
        assert!(arguments.is_enabled("replay") && arguments.non_empty_value("node").is_none());
        assert_eq!(arguments.warnings.len(), 2);
        assert!(
            arguments.warnings[0].contains("use -replay=false"),
            "{arguments:?}"
        );
        assert!(
            arguments.warnings[1].contains("\"-node=a\""),
            "{arguments:?}"
        );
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
