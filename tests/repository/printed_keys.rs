//! Checks that nothing that users copy from contains a valid encryption key or auth token. Anyone
//! could join a cluster with a published key, and run its handlers.

use std::sync::LazyLock;

use regex::Regex;
use serfling::internal::cluster::gossip::EncryptionKey;
use serfling::internal::tools::cli;

use crate::common::agent::AgentKind;
use crate::common::process::new_command;
use crate::documentation::{read_markdown_pages, read_rust_files};

static BASE64_WORD: LazyLock<Regex> = LazyLock::new(|| Regex::new("[A-Za-z0-9+/]+=*").unwrap());

/// Asserts that the agent would accept no word of `text` as a key. `source` names the text.
fn assert_has_no_key(source: &str, text: &str) {
    for word in BASE64_WORD.find_iter(text) {
        let word = word.as_str();
        // A path of 32 characters is valid base64 too.
        let is_path = word.contains('/') && word == word.to_lowercase();
        let is_key = !is_path && word.parse::<EncryptionKey>().is_ok();
        assert!(!is_key, "{source} prints the valid key {word}");
    }
}

#[test]
fn guides_print_no_valid_key() {
    let transcript = Regex::new(r"(?s)```rpc( extended)?\n.*?```").unwrap();
    for (file, mut markdown) in read_markdown_pages() {
        // A test replays these transcripts, so they need real keys.
        if file.ends_with("docs/rpc.md") {
            markdown = transcript.replace_all(&markdown, "").into_owned();
        }
        assert_has_no_key(&file.display().to_string(), &markdown);
    }
    assert_has_no_key("python/README.md", include_str!("../../python/README.md"));
}

/// Any text is a valid token, so a placeholder would work as well as a generated one.
#[test]
fn guides_set_only_generated_tokens() {
    let assignment = Regex::new(r#""rpc_(?:read_)?auth": *"([^"]+)""#).unwrap();
    let mut count = 0;
    for (file, markdown) in read_markdown_pages() {
        for captures in assignment.captures_iter(&markdown) {
            assert_eq!(&captures[1], "$(serfling keygen)", "{}", file.display());
            count += 1;
        }
    }
    assert_ne!(count, 0);
}

#[test]
fn help_prints_no_valid_key() {
    for command in cli::definition().get_subcommands() {
        let name = command.get_name();
        let output = new_command(AgentKind::Serfling.binary())
            .args(["help", name])
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        let help = String::from_utf8(output.stdout).unwrap();
        assert_has_no_key(&format!("`help {name}`"), &help);
    }
}

#[test]
fn api_examples_print_no_valid_key() {
    for (file, source) in read_rust_files("src") {
        for line in source.lines() {
            let line = line.trim_start();
            if !line.starts_with("///") && !line.starts_with("//!") {
                continue;
            }
            let comment = &line["///".len()..];
            let is_hidden_by_rustdoc = comment.trim_start().starts_with("# ");
            if !is_hidden_by_rustdoc {
                assert_has_no_key(&file.display().to_string(), comment);
            }
        }
    }
    for (file, source) in read_rust_files("examples") {
        assert_has_no_key(&file.display().to_string(), &source);
    }
}
