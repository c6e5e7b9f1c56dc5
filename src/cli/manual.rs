//! Generates man pages: one for the binary and one for each command.
//!
//! The input is plain text, which [`escaped`] converts to roff.

use super::spec::{COMMANDS, CommandSpec, DEFINITIONS, EXAMPLES, meaning};
use crate::agent::config::KEY_GROUPS;

/// Returns the file name and content of each page.
pub(super) fn pages() -> Vec<(String, String)> {
    let program = DEFINITIONS.first().map(|program| {
        let commands = COMMANDS.iter();
        let commands = commands.map(|it| (format!("serfling-{}(1)", it.name), it.summary));
        let text = page("serfling", program) + &list("Commands", commands);
        ("serfling.1".to_owned(), text)
    });
    let of_commands = COMMANDS.iter().map(|command| {
        let title = format!("serfling-{}", command.name);
        let mut text = page(&title, command);
        let shared = DEFINITIONS.first().into_iter();
        let shared = shared.filter(|_| !command.is_service());
        for (title, items) in shared.flat_map(CommandSpec::lists) {
            if ["Exit status", "Environment"].contains(&title) {
                text.push_str(&list(title, items.into_iter()));
            }
        }
        text.push_str(".SH SEE ALSO\n.BR serfling (1)\n");
        (format!("{title}.1"), text)
    });
    program.into_iter().chain(of_commands).collect()
}

fn page(title: &str, command: &CommandSpec) -> String {
    let (name, capitals) = (escaped(title), escaped(title).to_uppercase());
    let (summary, usage) = (escaped(command.summary), escaped(&command.usage()));
    let version = env!("CARGO_PKG_VERSION");
    // The usage line of the binary itself starts with its name.
    let usage = usage
        .strip_prefix("serfling")
        .unwrap_or(&usage)
        .trim_start();
    let mut text = format!(
        ".TH {capitals} 1 \"\" \"serfling {version}\" \"Serf\"\n.SH NAME\n{name} \\- {summary}\n\
         .SH SYNOPSIS\n.B serfling\n{usage}\n.SH DESCRIPTION\n"
    );
    for paragraph in command.paragraphs() {
        text.push_str(&if paragraph.starts_with(' ') {
            format!(".PP\n.nf\n{}\n.fi\n", escaped(paragraph))
        } else {
            format!(".PP\n{}\n", escaped(paragraph))
        });
    }
    for (title, flags) in command.groups() {
        let flags = flags.iter();
        let flags = flags.map(|flag| (flag.syntax(), flag.description()));
        text.push_str(&list(title, flags));
    }
    if command.is_service() {
        let keys = KEY_GROUPS.iter().flat_map(|group| group.keys);
        let keys = keys.map(|key| match key.flag {
            "" => (key.path, format!("{}.", meaning(key))),
            // The option is described under its flag.
            flag => (key.path, format!("See -{flag}.")),
        });
        text.push_str(&list("Configuration file options", keys));
    }
    for (title, items) in command.lists() {
        let program = if title == EXAMPLES { "serfling " } else { "" };
        let items = items.into_iter();
        let items = items.map(|(term, text)| (format!("{program}{term}"), text));
        text.push_str(&list(title, items));
    }
    text
}

fn list<T: AsRef<str>, E: AsRef<str>>(title: &str, items: impl Iterator<Item = (T, E)>) -> String {
    let mut list = format!(".SH {}\n", escaped(title).to_uppercase());
    for (term, text) in items {
        let (term, text) = (escaped(term.as_ref()), escaped(text.as_ref()));
        list.push_str(&format!(".TP\n.B {term}\n{text}\n"));
    }
    list
}

/// Escapes text for roff, so that no line is taken for a request and dashes can be pasted into a shell.
fn escaped(text: &str) -> String {
    let text = text
        .replace("{program}", "serfling")
        .replace('\\', "\\e")
        .replace('-', "\\-")
        .replace('\'', "\\(aq")
        .replace('`', "\\(ga")
        .replace('"', "\\(dq");
    let lines = text.lines().map(|line| {
        if line.starts_with(['.', '\'']) {
            format!("\\&{line}")
        } else {
            line.to_owned()
        }
    });
    lines.collect::<Vec<_>>().join("\n")
}
