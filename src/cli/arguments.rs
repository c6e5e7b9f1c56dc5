//! Reads a command's arguments in the syntax of Go's `flag` package.
//!
//! Scripts and unit files use that syntax: one dash or two, `-f v` or `-f=v`, switches as `-f` or `-f=false`, and no
//! flags after the first argument that is not one. As with Serf, `-h`, `-help` or `--help` anywhere before
//! `--` asks for help.
//!
//! Odd arguments that Serf accepts cause a warning: arguments that the command does not use, and flags in a
//! place where they count as arguments.

use std::borrow::Cow;
use std::error::Error;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use super::error::{CommandError, UsageError};
use super::spec::{CommandSpec, FlagSpec, Words};
use super::texts::similar_to;
use super::{CliError, Result, fail, wrong};
use crate::agent::config::{ValueKind, parse_duration};
use crate::util::lossless;

/// The result of reading a command's arguments.
#[derive(Debug)]
pub(super) enum Parsed {
    /// The user asks for help.
    Help,
    /// Run the command with these.
    Arguments(Arguments),
}

/// Turns the error of a flag's value into one of the command.
pub(super) fn invalid<E: Into<Box<dyn Error>>>(flag: &str) -> impl Fn(E) -> CliError {
    move |error| {
        CliError::Usage(UsageError::InvalidValue {
            flag: flag.to_owned(),
            source: error.into(),
        })
    }
}

/// The arguments of a command. All flags are known to the command, and all values have the right type.
#[derive(Debug)]
pub(super) struct Arguments {
    spec: &'static CommandSpec,
    known: Vec<FlagSpec>,
    /// Names and values, in the order they were given.
    flags: Vec<(&'static str, String)>,
    /// The arguments after the flags.
    pub(super) words: Vec<OsString>,
    /// Whether `--` ended the flags, so that the arguments are meant literally.
    pub(super) has_separator: bool,
    /// What is odd about them, in words for the user.
    pub(super) warnings: Vec<String>,
}

/// Reads the arguments after the command's name.
pub(super) fn parse(spec: &'static CommandSpec, given: &[OsString]) -> Result<Parsed> {
    if asks_for_help(given) {
        return Ok(Parsed::Help);
    }
    let mut arguments = Arguments {
        spec,
        known: spec.all_flags().collect(),
        flags: Vec::new(),
        words: Vec::new(),
        has_separator: false,
        warnings: Vec::new(),
    };
    let mut rest = given.iter();
    if spec.words != Words::Unchecked {
        while let Some(flag) = rest.as_slice().first().and_then(|word| flag_of(word)) {
            rest.next();
            if flag == "-" {
                arguments.has_separator = true;
                break;
            }
            arguments.take_flag(&text_of(flag), &mut rest)?;
        }
    }
    arguments.take_words(rest.as_slice())?;
    Ok(Parsed::Arguments(arguments))
}

/// The part of a flag after its first dash. A single dash is an argument, not a flag.
fn flag_of(argument: &OsStr) -> Option<&OsStr> {
    let rest = argument.as_bytes().strip_prefix(b"-")?;
    (!rest.is_empty()).then(|| OsStr::from_bytes(rest))
}

fn asks_for_help(given: &[OsString]) -> bool {
    let mut before = given.iter().take_while(|argument| *argument != "--");
    before.any(|argument| argument == "-h" || argument == "-help" || argument == "--help")
}

/// An argument as text, also if it is not UTF-8.
fn text_of(argument: &OsStr) -> Cow<'_, str> {
    lossless::from_bytes(argument.as_bytes())
}

impl Arguments {
    /// Reads other arguments of the same command.
    pub(super) fn others(&self, given: &[OsString]) -> Result<Parsed> {
        parse(self.spec, given)
    }

    /// Reads a flag, given without its first dash, and its value if that is the next argument.
    fn take_flag(&mut self, flag: &str, rest: &mut std::slice::Iter<'_, OsString>) -> Result {
        let bare = flag.strip_prefix('-').unwrap_or(flag);
        if bare.is_empty() || bare.starts_with(['-', '=']) {
            return wrong(UsageError::FlagSyntax(flag.to_owned()));
        }
        let (name, value) = match bare.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (bare, None),
        };
        let Some(spec) = self.flag(name) else {
            let names: Vec<String> = self
                .known
                .iter()
                .map(|it| format!("-{}", it.name))
                .collect();
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            let otherwise = format!("see `{{program}} {} -h`", self.spec.name);
            let advice = similar_to(&format!("-{}", name.replace('_', "-")), &names, &otherwise);
            return wrong(UsageError::UnknownFlag {
                name: name.to_owned(),
                advice,
            });
        };
        let value = match value {
            Some(value) => value,
            None if spec.is_switch() => {
                self.look_behind_switch(spec.name, rest.as_slice().first())?;
                "true".to_owned()
            }
            None => match rest.next() {
                Some(value) => text_of(value).into_owned(),
                None => {
                    return wrong(UsageError::MissingValue {
                        syntax: spec.syntax(),
                    });
                }
            },
        };
        let value = if spec.takes_any_bytes {
            value
        } else {
            // The value is shown as it was typed: it may be a path.
            let text = lossless::to_text(&value).map(Cow::into_owned);
            text.ok_or(UsageError::NotUtf8 { flag: spec.name })?
        };
        match spec.kind {
            ValueKind::Switch if boolean(&value).is_none() => wrong(UsageError::NotBoolean {
                flag: spec.name,
                value,
            }),
            ValueKind::Number if number(&value).is_none() => wrong(UsageError::NotInteger {
                flag: spec.name,
                value,
            }),
            _ => {
                self.flags.push((spec.name, value));
                Ok(())
            }
        }
    }

    /// A user who writes `-prune false` means `-prune=false`. Go's syntax would switch the flag on and treat `false` as
    /// an argument, such as a node's name.
    fn look_behind_switch(&mut self, name: &str, next: Option<&OsString>) -> Result {
        let value = next.map(|next| next.to_ascii_lowercase());
        let Some(value) = value.filter(|value| value == "true" || value == "false") else {
            return Ok(());
        };
        let value = value.to_string_lossy();
        if !self.spec.is_service() {
            return wrong(UsageError::DetachedBoolean {
                flag: name.to_owned(),
                value: value.into_owned(),
            });
        }
        self.warnings.push(format!(
            "the boolean flag -{name} requires \"=\" before its value, so it is enabled here: use -{name}={value}"
        ));
        Ok(())
    }

    /// Keeps the remaining arguments. Warns of those that are not used or look like flags, and refuses those without
    /// which the command would do something else than they say.
    fn take_words(&mut self, words: &[OsString]) -> Result {
        self.words = words.to_vec();
        let quoted = |words: &[OsString]| {
            let words: Vec<String> = words.iter().map(|word| format!("{word:?}")).collect();
            words.join(" ")
        };
        let late = words.iter().skip(1).filter(|word| self.is_known_flag(word));
        let late: Vec<OsString> = late.cloned().collect();
        let refused = match self.spec.words {
            Words::Refused(advice) => {
                let mut words = words.iter();
                words.find(|word| !word.is_empty()).map(|it| (it, advice))
            }
            Words::None if !self.spec.is_service() => late
                .first()
                .map(|it| (it, "flags must come before arguments")),
            _ => None,
        };
        let name = self.spec.name;
        if let Some((word, advice)) = refused {
            return wrong(UsageError::UnexpectedArgument {
                command: name,
                argument: word.clone(),
                advice,
            });
        }
        if let Words::Named(_) = self.spec.words {
            let text = "is treated as an argument, because flags must come before arguments";
            let is_literal = self.has_separator || words.iter().any(|word| word == "--");
            let warning =
                (!late.is_empty() && !is_literal).then(|| format!("{} {text}", quoted(&late)));
            self.warnings.extend(warning);
        } else if !words.is_empty() {
            let has_flags = words.iter().skip(1).any(|word| flag_of(word).is_some());
            let advice = if has_flags {
                "; flags must come before arguments"
            } else {
                ""
            };
            let words = quoted(words);
            self.warnings.push(format!(
                "`{name}` takes no arguments; ignored {words}{advice}"
            ));
        }
        Ok(())
    }

    fn is_known_flag(&self, word: &OsStr) -> bool {
        let flag = flag_of(word).and_then(OsStr::to_str).unwrap_or_default();
        let flag = flag.strip_prefix('-').unwrap_or(flag);
        let name = flag.split('=').next().unwrap_or_default();
        self.flag(name).is_some()
    }

    fn flag(&self, name: &str) -> Option<FlagSpec> {
        self.known.iter().find(|flag| flag.name == name).cloned()
    }

    /// Whether a switch is on.
    pub(super) fn is_on(&self, name: &str) -> bool {
        match self.given(name) {
            Some(value) => boolean(value).unwrap_or_default(),
            None => self.flag(name).is_some_and(|flag| flag.value == "false"),
        }
    }

    /// The last value of a flag, which may be empty; `None` if the flag was not given.
    pub(super) fn given(&self, name: &str) -> Option<&str> {
        debug_assert!(self.flag(name).is_some(), "{name} is defined");
        let mut values = self.flags.iter().filter(|(flag, _)| *flag == name);
        values.next_back().map(|(_, value)| value.as_str())
    }

    /// The last value of a flag, unless it is empty or the flag was not given.
    pub(super) fn text(&self, name: &str) -> Option<&str> {
        self.given(name).filter(|text| !text.is_empty())
    }

    /// All values of these flags, in the order they were given.
    pub(super) fn texts(&self, names: &[&str]) -> Vec<String> {
        let given = self.flags.iter().filter(|(flag, _)| names.contains(flag));
        given.map(|(_, value)| value.clone()).collect()
    }

    /// All values of a flag for tags, `key=value`.
    pub(super) fn pairs(&self, name: &str) -> Result<Vec<(String, String)>> {
        let pair = |text: String| match text.split_once('=') {
            Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
            _ => fail(CommandError::InvalidTag(text)),
        };
        self.texts(&[name]).into_iter().map(pair).collect()
    }

    /// A number, if it was given.
    pub(super) fn number(&self, name: &str) -> Option<i64> {
        self.given(name).and_then(number)
    }

    /// A duration, if it was given.
    pub(super) fn duration(&self, name: &str) -> Result<Option<Duration>> {
        let parsed = self.given(name).map(parse_duration).transpose();
        parsed.map_err(invalid(name))
    }

    /// The arguments after the flags, as text.
    pub(super) fn text_words(&self) -> Vec<String> {
        let words = self.words.iter();
        words.map(|word| text_of(word).into_owned()).collect()
    }
}

/// Reads a boolean like Go's `strconv.ParseBool`.
fn boolean(value: &str) -> Option<bool> {
    match value {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Reads a number like Go's `strconv.ParseInt` with base 0: `0x1f`, `0b11`, `0o17` or `017`.
fn number(text: &str) -> Option<i64> {
    let (sign, digits) = text.split_at_checked(text.starts_with(['+', '-']).into())?;
    let digits = digits.to_ascii_lowercase().replace('_', "");
    let mut prefixes = [("0x", 16), ("0b", 2), ("0o", 8), ("0", 8), ("", 10)].into_iter();
    let (digits, radix) = prefixes.find_map(|(prefix, radix)| {
        let digits = digits.strip_prefix(prefix)?;
        (!digits.is_empty()).then_some((digits, radix))
    })?;
    // Rust would accept a second sign.
    let has_digits = digits.starts_with(|first: char| first.is_ascii_alphanumeric());
    let number = i64::from_str_radix(&format!("{sign}{digits}"), radix).ok();
    number.filter(|_| has_digits)
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use super::*;

    const FLAGS: &str = "

Flags
-node=NAME in any bytes |\x20
-file=PATH |\x20
-tag=KEY=VALUE... |\x20
-replay |\x20
-coalesce=false |\x20
-max=N |\x20";

    fn spec(usage: &str) -> &'static CommandSpec {
        let text = Box::leak(format!("{usage} | {FLAGS}").into_boxed_str());
        Box::leak(Box::new(CommandSpec::parse(text).unwrap()))
    }

    static NAMED: LazyLock<&CommandSpec> = LazyLock::new(|| spec("x WORD..."));

    fn split(line: &str) -> Vec<OsString> {
        // An empty argument is written as two quotes.
        let words = line.split_whitespace().map(|word| word.replace("''", ""));
        words.map(OsString::from).collect()
    }

    fn run(spec: &'static CommandSpec, line: &str) -> Result<Arguments, CliError> {
        match parse(spec, &split(line))? {
            Parsed::Help => panic!("{line} asks for help"),
            Parsed::Arguments(arguments) => Ok(arguments),
        }
    }

    #[test]
    fn every_form_of_a_flag_is_read() {
        let got = run(&NAMED, "-node=a --tag k=v -tag=x=y -replay -max=0x10 w -v").unwrap();
        assert_eq!(got.text("node"), Some("a"));
        assert_eq!(got.texts(&["tag"]), ["k=v", "x=y"]);
        assert_eq!(got.texts(&["tag", "node"]), ["a", "k=v", "x=y"]);
        assert!(got.is_on("replay") && got.is_on("coalesce"));
        assert_eq!(got.number("max"), Some(16));
        assert_eq!(got.words, ["w", "-v"]);

        let got = run(
            &NAMED,
            "-replay=T -replay=F -coalesce=0 -node - -node a b -c",
        )
        .unwrap();
        assert!(!got.is_on("replay") && !got.is_on("coalesce"));
        assert_eq!((got.text("node"), got.words.len()), (Some("a"), 2));

        let got = run(&NAMED, "-node='' -- -node").unwrap();
        assert_eq!((got.given("node"), got.text("node")), (Some(""), None));
        assert_eq!(got.text_words(), ["-node"]);
        assert_eq!(run(&NAMED, "- -node").unwrap().words, ["-", "-node"]);
    }

    #[test]
    fn help_is_asked_for_anywhere_before_two_dashes() {
        for line in ["-h", "--help", "w -help", "-node -h", "-bogus -h"] {
            assert!(
                matches!(parse(&NAMED, &split(line)), Ok(Parsed::Help)),
                "{line}"
            );
        }
        assert_eq!(run(&NAMED, "-- -h").unwrap().words, ["-h"]);
    }

    #[test]
    fn wrong_flags_are_named_and_what_is_right() {
        for (line, text) in [
            (
                "-coalesce false deploy",
                "the boolean flag -coalesce requires \"=\" before its value: use -coalesce=false, or -coalesce -- false to pass it as an argument",
            ),
            ("---node", "bad flag syntax: ---node"),
            ("--=x", "bad flag syntax: --=x"),
            ("-=x", "bad flag syntax: -=x"),
        ] {
            let error = run(&NAMED, line).map(|_| ()).unwrap_err().to_string();
            assert!(error.starts_with(text), "{line}: {error}");
        }
        assert!(run(&NAMED, "--coalesce TRUE x").is_err());
        assert!(
            run(&NAMED, "-coalesce -- false")
                .unwrap()
                .warnings
                .is_empty()
        );
        assert!(
            run(&NAMED, "-coalesce deploy false")
                .unwrap()
                .warnings
                .is_empty()
        );
    }

    #[test]
    fn meaningless_arguments_are_ignored_if_they_are_harmless() {
        for (spec, line, warning) in [
            (
                spec("x"),
                "-replay x",
                "`x` takes no arguments; ignored \"x\"",
            ),
            (
                spec("agent"),
                "'' -node=a",
                "`agent` takes no arguments; ignored \"\" \"-node=a\"; flags must come before arguments",
            ),
            (
                spec("x *"),
                "-bogus",
                "`x` takes no arguments; ignored \"-bogus\"",
            ),
            (
                *NAMED,
                "w -replay --max=3 -other",
                "\"-replay\" \"--max=3\" is treated as an argument, because flags must come before arguments",
            ),
        ] {
            let got = run(spec, line).unwrap();
            assert_eq!(got.warnings, [warning], "{line}");
        }
        for (spec, line, error) in [
            (
                spec("x !write y"),
                "-replay x",
                "`x` does not accept the argument \"x\": write y",
            ),
            (
                spec("x"),
                "x -node=a",
                "`x` does not accept the argument \"-node=a\": flags must come before arguments",
            ),
        ] {
            let refused = run(spec, line).map(|_| ()).unwrap_err();
            assert_eq!(refused.to_string(), error);
        }
        assert!(run(spec("x !write y"), "-replay ''").is_ok());
        let got = run(spec("agent"), "-replay false -node=a").unwrap();
        assert!(got.is_on("replay") && got.text("node").is_none());
        assert_eq!(got.warnings.len(), 2);
        assert!(got.warnings[0].contains("use -replay=false"), "{got:?}");
        assert!(got.warnings[1].contains("\"-node=a\""), "{got:?}");
    }

    #[test]
    fn names_may_contain_any_bytes() {
        let bytes = || OsString::from(OsStr::from_bytes(b"caf\xe9"));
        let Ok(Parsed::Arguments(got)) = parse(&NAMED, &["name".into(), bytes()]) else {
            panic!("it is taken")
        };
        assert_eq!(got.words.len(), 2);
        assert_eq!(lossless::to_bytes(&got.text_words()[1]), &b"caf\xe9"[..]);
        assert!(parse(&NAMED, &["-node".into(), bytes()]).is_ok());
        let flag = |flag: &[u8]| vec![OsStr::from_bytes(flag).to_owned()];
        assert!(parse(&NAMED, &flag(b"-node=\xe9")).is_ok());
        assert!(parse(&NAMED, &flag(b"-file=\xe9")).is_err());
        assert!(parse(&NAMED, &flag(b"-\xe9")).is_err());
    }

    #[test]
    fn numbers_are_gos() {
        for (text, value) in [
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
            assert_eq!(number(text), value, "{text:?}");
        }
    }
}
