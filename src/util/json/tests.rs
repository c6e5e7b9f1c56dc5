//! Tests of the places and causes that the reader reports.

use proptest::prelude::*;

use super::*;

fn read_map(bytes: &[u8]) -> Result<StringMap, JsonError> {
    let document = Document::decode(bytes);
    document.parse("tags")?.read_string_map("tags", 3)
}

#[test]
fn errors_have_the_place_of_their_cause() {
    let invisible = Cause::InvisibleCharacter('\u{a0}');
    for (text, cause, line, column) in [
        ("\u{feff} \r\n", Cause::Empty("tags"), 1, 1),
        ("{\"é\": “b”}", Cause::CurlyQuote, 1, 7),
        ("{\r\n  “a”: 1}", Cause::CurlyQuote, 2, 3),
        ("{\"a\": \"b”,\r\n}", Cause::CurlyQuote, 1, 9),
        ("{\"a”: \"b\"}", Cause::CurlyQuote, 1, 4),
        ("[\"a”]", Cause::CurlyQuote, 1, 4),
        ("{'a': 'b'}", Cause::SingleQuote, 1, 2),
        ("{\"a\":\u{a0}\"b\"}", invisible.clone(), 1, 6),
        ("{\"a\": \"b\"\u{a0}}", invisible.clone(), 1, 10),
        ("{}\n\u{a0}", invisible, 2, 1),
        ("{\"a\": \"b\",\n}", Cause::TrailingComma, 1, 10),
        ("[\"a\" , ]", Cause::TrailingComma, 1, 6),
        ("{\"a\": \"b\" // c\n}", Cause::Comment, 1, 11),
        ("/*\nc\n*/ {}", Cause::Comment, 1, 1),
        ("{}\n# c", Cause::Comment, 2, 1),
        ("{\0\"\0", Cause::NulByte, 1, 2),
        ("role=web", Cause::OtherFormat("tags"), 1, 1),
        ("\n []", Cause::WrongType("tags"), 2, 2),
        ("{\"a\":\n80}", Cause::NotAString("a".to_owned()), 2, 1),
        (
            r#"{"a":"","b":"","c":"","d":""}"#,
            Cause::TooManyNames(3),
            1,
            23,
        ),
    ] {
        let expected = JsonError {
            cause,
            line,
            column,
        };
        assert_eq!(read_map(text.as_bytes()).err(), Some(expected), "{text:?}");
    }
}

#[test]
fn last_of_several_values_counts() {
    let map = read_map(br#"{"a": 1, "b": "x", "b": "x", "\u0061": null}"#).unwrap();
    let entries = [
        ("a".to_owned(), None),
        ("b".to_owned(), Some("x".to_owned())),
    ];
    assert_eq!(map.entries, entries.into());
    assert_eq!(
        map.repetition.unwrap().to_string(),
        "\"a\" is set more than once (line 1, column 30)"
    );
}

#[test]
fn deep_nesting_needs_no_stack() {
    for (depth, expected) in [
        (DEPTH_MAX - 1, Cause::NotAString("a".to_owned())),
        (500_000, Cause::TooDeep(DEPTH_MAX)),
    ] {
        let nested = format!("{{\"a\": {}{}}}", "[".repeat(depth), "]".repeat(depth));
        let cause = read_map(nested.as_bytes()).err().map(|error| error.cause);
        assert_eq!(cause, Some(expected));
    }
}

proptest! {
    #[test]
    fn no_error_quotes_a_value(junk in "[{}\\[\\],:\"'#/\\\\ \n\u{a0}“é\0a1]{0,3}", position in 0..22usize) {
        let mut text = r#"{"a": "s3cret", "b": ["s3cret"]}"#.to_owned();
        text.insert_str(position, &junk);
        let document = Document::decode(text.as_bytes());
        let error = document.parse("numbers").and_then(|value| value.read::<BTreeMap<String, u8>>("numbers"));
        prop_assert!(!error.unwrap_err().to_string().contains("cret"));
    }
}

#[test]
fn limits_tell_strings_from_structure() {
    let document = Document::decode(br#"{ "a\\": [ "\" [", 12 ] }"#);
    assert_eq!(document.parse("").unwrap().string_bytes(), 7);

    let opening = "[".repeat(DEPTH_MAX);
    let closing = "]".repeat(DEPTH_MAX);
    for (innermost, cause) in [(r#""\"[""#, None), ("[]", Some(Cause::TooDeep(DEPTH_MAX)))] {
        let document = Document::decode(format!("{opening}{innermost}{closing}").as_bytes());
        assert_eq!(document.parse("").err().map(|error| error.cause), cause);
    }
}

/// Go makes two of it.
#[test]
fn truncated_character_becomes_one_replacement() {
    let document = Document::decode(b"\"\xe2\x82\"");
    assert_eq!(
        document.parse("a string").unwrap().as_written(),
        "\"\u{fffd}\""
    );
    assert!(document.encoding_error().is_some());
}
