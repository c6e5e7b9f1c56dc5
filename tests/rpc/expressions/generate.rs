//! Generates random regular expressions for the differential test against Serf.
//!
//! The building blocks favor syntax on which Go's `regexp` and Rust's `regex` disagree, such as
//! `\Q…\E`, octal escapes, set operators in classes, and Unicode case folding.

use rand::RngExt;
use rand::rngs::StdRng;

/// Fragments that are concatenated without regard to the grammar, which often gives an invalid
/// pattern.
const FRAGMENTS: &[&str] = &[
    "a",
    "b",
    "w",
    "e",
    "-",
    "1",
    "_",
    "é",
    "ſ",
    "日",
    " ",
    "&&",
    "--",
    "~~",
    "(",
    ")",
    "(",
    ")",
    "|",
    "|",
    "*",
    "+",
    "?",
    "{2}",
    "{,3}",
    "{1,2}",
    "{0}",
    "{1001}",
    "{40}",
    "{2",
    "^",
    "$",
    ".",
    "[",
    "]",
    "[^",
    "]",
    "-",
    ":",
    r"\d",
    r"\w",
    r"\s",
    r"\D",
    r"\W",
    r"\S",
    r"\b",
    r"\B",
    r"\A",
    r"\z",
    r"\Z",
    r"\Q",
    r"\E",
    r"\pL",
    r"\PL",
    r"\p{Greek}",
    r"\p{^Lu}",
    "[[:alpha:]]",
    "[:^digit:]",
    "[[:",
    ":]",
    "(?i)",
    "(?s)",
    "(?m)",
    "(?x)",
    "(?:",
    "(?P<n>",
    "(?<n>",
    "(?i:",
    "(?-i)",
    "(?U)",
    r"\x41",
    r"\x{e9}",
    r"\x{",
    r"\101",
    r"\1",
    r"\0",
    r"\_",
    r"\-",
    r"\C",
    r"\n",
    r"\t",
    r"\v",
    r"\",
    "a-z",
    "A-é",
    "z-a",
];

/// The leaves of grammar-based patterns: literals, classes, anchors and flags.
const ATOMS: &[&str] = &[
    "a",
    "b",
    "w",
    "e",
    "B",
    "-",
    "1",
    "_",
    "é",
    "É",
    "ß",
    "s",
    "k",
    "ſ",
    "日",
    " ",
    ".",
    r"\.",
    r"\d",
    r"\w",
    r"\s",
    r"\D",
    r"\W",
    r"\S",
    r"\b",
    r"\B",
    "^",
    "$",
    r"\A",
    r"\z",
    r"\pL",
    r"\PL",
    r"\p{Lu}",
    r"\p{Han}",
    r"\P{Latin}",
    "web",
    r"\Qa&&b\E",
    r"\x{65e5}",
    r"\141",
    "(?i)",
    "(?s)",
    "(?m)",
    "(?-i)",
    r"\n",
    "{",
    "}",
    "&&",
];

/// The items that can appear inside a bracketed character class.
const CLASS_ITEMS: &[&str] = &[
    "a",
    "b-w",
    "0-4",
    "-",
    "&&",
    "~~",
    "[",
    "^",
    "é",
    "à-ÿ",
    "日-本",
    r"\d",
    r"\W",
    r"\s",
    r"\pL",
    r"\P{Greek}",
    "[:alpha:]",
    "[:^space:]",
    r"\]",
    r"\n",
    "s",
    "K",
    r"\x{212a}",
    "!--",
];

const QUANTIFIERS: &[&str] = &[
    "*", "+", "?", "{2}", "{1,2}", "{0}", "{2,}", "{0,3}", "*?", "{,2}", "{33}",
];

/// Generates a pattern: one time in three from random fragments, and otherwise from the grammar.
pub(crate) fn random_pattern(rng: &mut StdRng) -> String {
    let mut pattern = String::new();
    if rng.random_ratio(1, 3) {
        for _ in 0..rng.random_range(1..9) {
            pattern += pick(rng, FRAGMENTS);
        }
    } else {
        push_alternation(rng, 3, &mut pattern);
    }
    pattern
}

fn pick<'a>(rng: &mut StdRng, choices: &[&'a str]) -> &'a str {
    choices[rng.random_range(0..choices.len())]
}

/// Appends one to three branches separated by `|`. Groups nest at most `remaining_depth` levels
/// deep.
fn push_alternation(rng: &mut StdRng, remaining_depth: u32, pattern: &mut String) {
    for branch_index in 0..rng.random_range(1..4) {
        if branch_index > 0 {
            pattern.push('|');
        }
        for _ in 0..rng.random_range(0..5) {
            push_term(rng, remaining_depth, pattern);
        }
    }
}

/// Appends a group, a character class or an atom, sometimes followed by a quantifier.
fn push_term(rng: &mut StdRng, remaining_depth: u32, pattern: &mut String) {
    // Groups and classes each make up a fifth of the terms.
    match rng.random_range(0..10) {
        0 | 1 if remaining_depth > 0 => {
            *pattern += pick(rng, &["(", "(?:", "(?i:", "(?P<n>", "(?s-i:"]);
            push_alternation(rng, remaining_depth - 1, pattern);
            pattern.push(')');
        }
        2 | 3 => {
            *pattern += pick(rng, &["[", "[^"]);
            for _ in 0..rng.random_range(1..5) {
                *pattern += pick(rng, CLASS_ITEMS);
            }
            pattern.push(']');
        }
        _ => *pattern += pick(rng, ATOMS),
    }
    if rng.random_ratio(1, 3) {
        *pattern += pick(rng, QUANTIFIERS);
    }
}
