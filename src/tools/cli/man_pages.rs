//! Generates man pages from the command definitions: one page for the binary and one for each command.
//!
//! The output uses the `man` macros of roff: `.TH` for the title, `.SH` for a section, `.PP` for a paragraph, `.TP`
//! for a list item, and `.nf` and `.fi` around preformatted text.

use super::spec::{COMMANDS, CommandSpec, DEFINITIONS, EXAMPLES_TITLE, describe_option};
use crate::agent::config::OPTION_GROUPS;

/// A rendered man page.
pub(super) struct ManPage {
    /// The name to install the page under, such as `serfling-join.1`.
    pub(super) file_name: String,
    pub(super) roff: String,
}

/// Renders the main page, followed by the page of each command in this build.
pub(super) fn render_all() -> Vec<ManPage> {
    let main_page = DEFINITIONS.first().map(|main_spec| {
        let commands = COMMANDS.iter();
        let commands =
            commands.map(|command| (format!("serfling-{}(1)", command.name), command.summary));
        let page = render_page("serfling", main_spec) + &render_section("Commands", commands);
        ManPage {
            file_name: "serfling.1".to_owned(),
            roff: page,
        }
    });
    let command_pages = COMMANDS.iter().map(|command| {
        let title = format!("serfling-{}", command.name);
        let mut page = render_page(&title, command);
        // Every command's page except the agent's repeats the "Exit status" and "Environment" sections of the main
        // page.
        let main_spec = DEFINITIONS.first().into_iter();
        let main_spec = main_spec.filter(|_| !command.is_agent());
        for (section_title, items) in main_spec.flat_map(CommandSpec::titled_lists) {
            if ["Exit status", "Environment"].contains(&section_title) {
                page.push_str(&render_section(section_title, items.into_iter()));
            }
        }
        page.push_str(".SH SEE ALSO\n.BR serfling (1)\n");
        ManPage {
            file_name: format!("{title}.1"),
            roff: page,
        }
    });
    main_page.into_iter().chain(command_pages).collect()
}

/// Renders the sections that come from a command's definition: synopsis, description, flags and titled lists.
fn render_page(title: &str, command: &CommandSpec) -> String {
    let (name, uppercase_title) = (escape_roff(title), escape_roff(title).to_ascii_uppercase());
    let (summary, usage) = (
        escape_roff(command.summary),
        escape_roff(&command.synopsis()),
    );
    let version = env!("CARGO_PKG_VERSION");
    // The synopsis prints the binary name separately, so strip it from the main page's usage line.
    let usage = usage
        .strip_prefix("serfling")
        .unwrap_or(&usage)
        .trim_start();
    let mut page = format!(
        ".TH {uppercase_title} 1 \"\" \"serfling {version}\" \"Serf\"\n.SH NAME\n{name} \\- {summary}\n\
         .SH SYNOPSIS\n.B serfling\n{usage}\n.SH DESCRIPTION\n"
    );
    for paragraph in command.paragraphs() {
        // An indented paragraph is preformatted.
        page.push_str(&if paragraph.starts_with(' ') {
            format!(".PP\n.nf\n{}\n.fi\n", escape_roff(paragraph))
        } else {
            format!(".PP\n{}\n", escape_roff(paragraph))
        });
    }
    for (title, flags) in command.flag_groups() {
        let flags = flags.iter();
        let flags = flags.map(|flag| (flag.syntax(), flag.description()));
        page.push_str(&render_section(title, flags));
    }
    if command.is_agent() {
        let options = OPTION_GROUPS.iter().flat_map(|group| group.options);
        let options = options.map(|option| match option.flag {
            "" => (option.path, format!("{}.", describe_option(option))),
            // The option's flag is already described on this page, so only refer to it.
            flag => (option.path, format!("See -{flag}.")),
        });
        page.push_str(&render_section("Configuration file options", options));
    }
    for (title, items) in command.titled_lists() {
        let prefix = if title == EXAMPLES_TITLE {
            "serfling "
        } else {
            ""
        };
        let items = items.into_iter();
        let items = items.map(|(term, description)| (format!("{prefix}{term}"), description));
        page.push_str(&render_section(title, items));
    }
    page
}

/// Renders a section that lists pairs of term and description.
fn render_section<T: AsRef<str>, D: AsRef<str>>(
    title: &str,
    items: impl Iterator<Item = (T, D)>,
) -> String {
    let mut section = format!(".SH {}\n", escape_roff(title).to_ascii_uppercase());
    for (term, description) in items {
        let (term, description) = (
            escape_roff(term.as_ref()),
            escape_roff(description.as_ref()),
        );
        section.push_str(&format!(".TP\n.B {term}\n{description}\n"));
    }
    section
}

/// Escapes text for roff, so that no line is interpreted as a roff command, and dashes and quotes are rendered as
/// ASCII that can be pasted into a shell.
fn escape_roff(text: &str) -> String {
    let escaped = text
        .replace("{program}", "serfling")
        .replace('\\', "\\e")
        .replace('-', "\\-")
        .replace('\'', "\\(aq")
        .replace('`', "\\(ga")
        .replace('"', "\\(dq");
    let lines = escaped.lines().map(|line| {
        // The zero-width `\&` keeps roff from reading the line as a command.
        if line.starts_with(['.', '\'']) {
            format!("\\&{line}")
        } else {
            line.to_owned()
        }
    });
    lines.collect::<Vec<_>>().join("\n")
}
