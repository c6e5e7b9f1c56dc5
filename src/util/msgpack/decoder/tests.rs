//! Differential tests of [`Decoder`] against `rmp_serde`.

use std::collections::BTreeMap;

use proptest::prelude::*;
use rmpv::Value;
use serde::Deserialize;

use super::*;
use crate::util::msgpack::value::{Bytes, Payload, Text};

/// The field names are single letters, so that the generated map keys often match them.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct SampleStruct {
    a: u8,
    b: Option<Vec<u8>>,
}

/// Has a unit, a newtype and a tuple variant, named to match the generated strings.
#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum SampleEnum {
    A,
    B(i32),
    C(u8, bool),
}

/// Decodes every prefix of `bytes` with both decoders, and compares the values or errors.
fn assert_matches_rmp_serde<'de, T: Deserialize<'de> + fmt::Debug>(bytes: &'de [u8]) {
    for prefix_len in 0..=bytes.len() {
        let mut decoder = Decoder::new(&bytes[..prefix_len]);
        let expected = T::deserialize(&mut decoder.rmp_deserializer());
        let actual = T::deserialize(&mut decoder);
        assert_eq!(
            format!("{:?}", actual.map_err(|error| error.to_string())),
            format!("{:?}", expected.map_err(|error| error.to_string())),
            "{} from {:x?}",
            std::any::type_name::<T>(),
            &bytes[..prefix_len]
        );
    }
}

fn encode(value: &Value) -> Vec<u8> {
    let mut bytes = Vec::new();
    rmpv::encode::write_value(&mut bytes, value).unwrap();
    bytes
}

/// Generates a scalar of any type except bin.
fn arbitrary_scalar() -> impl Strategy<Value = Value> {
    prop_oneof![
        Just(Value::Nil),
        any::<bool>().prop_map(Value::from),
        (-1..3).prop_map(Value::from),
        (any::<i64>(), 0..64).prop_map(|(number, shift)| Value::from(number >> shift)),
        any::<f32>().prop_map(Value::from),
        any::<f64>().prop_map(Value::from),
        "[abcd]|x{40}".prop_map(Value::from),
        Just(Value::Ext(1, vec![2])),
    ]
}

/// Generates a scalar or a bin. A struct cannot be compared on a bin, because only `rmp_serde` reads one from its
/// bytes.
fn arbitrary_leaf() -> impl Strategy<Value = Value> {
    let bin = "[abc]{0,2}".prop_map(|text| text.into_bytes().into());
    prop_oneof![4 => arbitrary_scalar(), 1 => bin]
}

/// Generates a leaf wrapped in nested arrays. The depth is either small or close to the limit, on either side.
fn arbitrary_nested() -> impl Strategy<Value = Value> {
    let depth = prop_oneof![4 => 0..2_usize, 1 => NESTING_DEPTH_MAX - 3..=NESTING_DEPTH_MAX];
    (arbitrary_leaf(), depth)
        .prop_map(|(leaf, depth)| (0..depth).fold(leaf, |value, _| vec![value].into()))
}

/// Generates a short array, or a short map whose keys often name a field or variant of the sample types.
fn arbitrary_container() -> impl Strategy<Value = Value> {
    let array = || proptest::collection::vec(arbitrary_nested(), 0..4).prop_map(Value::Array);
    let key = prop_oneof![arbitrary_leaf(), "[abcd]".prop_map(Value::from)];
    let value = prop_oneof![3 => arbitrary_nested(), 1 => array()];
    prop_oneof![
        array(),
        proptest::collection::vec((key, value), 0..4).prop_map(Value::Map),
    ]
}

proptest! {
    #[test]
    fn structs_match_rmp_serde(value in prop_oneof![1 => arbitrary_scalar(), 4 => arbitrary_container()]) {
        assert_matches_rmp_serde::<SampleStruct>(&encode(&value));
    }

    #[test]
    fn other_types_match_rmp_serde(value in prop_oneof![arbitrary_leaf(), arbitrary_container()]) {
        // The second element shows whether the decoder consumed exactly the first.
        let bytes = encode(&vec![value, 7.into()].into());
        assert_matches_rmp_serde::<(bool, u8)>(&bytes);
        assert_matches_rmp_serde::<(u16, u8)>(&bytes);
        assert_matches_rmp_serde::<(i32, u8)>(&bytes);
        assert_matches_rmp_serde::<(Option<u64>, u8)>(&bytes);
        assert_matches_rmp_serde::<(Vec<f64>, u8)>(&bytes);
        assert_matches_rmp_serde::<(String, u8)>(&bytes);
        assert_matches_rmp_serde::<(Bytes<'_>, u8)>(&bytes);
        assert_matches_rmp_serde::<(Payload<'_>, u8)>(&bytes);
        assert_matches_rmp_serde::<(BTreeMap<Text<'_>, Text<'_>>, u8)>(&bytes);
        assert_matches_rmp_serde::<(SampleEnum, u8)>(&bytes);
    }
}

#[test]
fn nested_containers_count_toward_depth_limit() {
    #[derive(Debug, Deserialize)]
    struct Tree {
        _children: Vec<Self>,
    }

    for depth in NESTING_DEPTH_MAX / 2 - 2..=NESTING_DEPTH_MAX / 2 {
        // Each tree is an array of one field, which is an array of one child, or of none.
        let bytes = [&b"\x91\x91".repeat(depth)[..], b"\x91\x90"].concat();
        assert_matches_rmp_serde::<Tree>(&bytes);
    }
}
