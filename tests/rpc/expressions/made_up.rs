//! Generates random regular expressions.

use rand::RngExt;
use rand::rngs::StdRng;

/// Fragments for unstructured, often invalid expressions.
const PIECES: &[&str] = &[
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

/// Atoms for well-formed expressions.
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

/// Items of a character class.
const MEMBERS: &[&str] = &[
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

const COUNTS: &[&str] = &[
    "*", "+", "?", "{2}", "{1,2}", "{0}", "{2,}", "{0,3}", "*?", "{,2}", "{33}",
];

/// Generates an unstructured or a well-formed expression.
pub(crate) fn expression(rng: &mut StdRng) -> String {
    let mut out = String::new();
    if rng.random_ratio(1, 3) {
        for _ in 0..rng.random_range(1..9) {
            out += pick(rng, PIECES);
        }
    } else {
        alternatives(rng, 3, &mut out);
    }
    out
}

fn pick<'a>(rng: &mut StdRng, of: &[&'a str]) -> &'a str {
    of[rng.random_range(0..of.len())]
}

fn alternatives(rng: &mut StdRng, depth: u32, out: &mut String) {
    for at in 0..rng.random_range(1..4) {
        if at > 0 {
            out.push('|');
        }
        for _ in 0..rng.random_range(0..5) {
            part(rng, depth, out);
        }
    }
}

fn part(rng: &mut StdRng, depth: u32, out: &mut String) {
    match rng.random_range(0..10) {
        0 | 1 if depth > 0 => {
            *out += pick(rng, &["(", "(?:", "(?i:", "(?P<n>", "(?s-i:"]);
            alternatives(rng, depth - 1, out);
            out.push(')');
        }
        2 | 3 => {
            *out += pick(rng, &["[", "[^"]);
            for _ in 0..rng.random_range(1..5) {
                *out += pick(rng, MEMBERS);
            }
            out.push(']');
        }
        _ => *out += pick(rng, ATOMS),
    }
    if rng.random_ratio(1, 3) {
        *out += pick(rng, COUNTS);
    }
}
