//! What one version of a program can read of what another one wrote.

use little_raft_codec::{Error, decode, encode, encode_and_drop};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io::Cursor;

fn read_as<V: Serialize + DeserializeOwned>(
    value: &(impl Serialize + DeserializeOwned),
) -> Result<V, Error> {
    decode(&encode(value).unwrap(), &[])
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Old {
    from: u32,
    to: u32,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
enum Speed {
    #[default]
    Normal,
    Express,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct New {
    to: u64,
    from: Option<i64>,
    note: Option<String>,
    #[serde(default)]
    speed: Speed,
    #[serde(default = "yes")]
    is_taxed: bool,
}

fn yes() -> bool {
    true
}

const OLD: Old = Old { from: 1, to: 2 };
const NEW: New = New { to: 2, from: Some(1), note: None, speed: Speed::Normal, is_taxed: true };

#[test]
fn fields_can_be_reordered_widened_and_added() {
    assert_eq!(read_as(&OLD), Ok(NEW));
}

#[test]
fn an_old_program_may_only_skip_fields_that_have_their_default() {
    assert_eq!(read_as(&NEW), Ok(OLD));
    assert!(read_as::<Old>(&New { note: Some(String::new()), ..NEW }).is_err());
    assert!(read_as::<Old>(&New { speed: Speed::Express, ..NEW }).is_err());
    // `false` looks empty, but the default is `true`.
    assert!(read_as::<Old>(&New { is_taxed: false, ..NEW }).is_err());
}

#[test]
fn a_field_must_have_its_default_everywhere() {
    assert_eq!(read_as(&vec![NEW, NEW]), Ok(vec![OLD, OLD]));
    assert!(read_as::<Vec<Old>>(&vec![NEW, New { is_taxed: false, ..NEW }, NEW]).is_err());
}

#[test]
fn a_default_in_one_struct_does_not_excuse_the_same_name_in_another() {
    #[derive(Serialize, Deserialize)]
    struct Letter {
        note: Option<String>,
    }
    #[derive(Debug, Serialize, Deserialize)]
    struct Empty {}

    let letter = Letter { note: Some("fragile".into()) };
    assert!(read_as::<(Old, Empty)>(&(NEW, letter)).is_err());
    assert!(read_as::<(Old, Letter)>(&(NEW, Letter { note: Some("fragile".into()) })).is_ok());
}

#[test]
fn a_field_that_is_in_use_is_only_dropped_on_request() {
    let bytes = encode(&New { speed: Speed::Express, ..NEW }).unwrap();
    assert!(decode::<Old>(&bytes, &["note"]).unwrap_err().to_string().contains("`speed`"));
    assert_eq!(decode(&bytes, &["speed"]), Ok(OLD));
}

/// Defines the same enum with and without its new fields.
macro_rules! commands {
    ($old:ident, $new:ident, $($attribute:tt)*) => {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        #[serde($($attribute)*)]
        enum $old {
            Add { amount: u32, force: bool },
            Reset { to: u32 },
        }

        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        #[serde($($attribute)*)]
        enum $new {
            Add { amount: u32, #[serde(default)] force: bool },
            Reset { to: u32, #[serde(default = "yes")] force: bool },
        }
    };
}

#[test]
fn the_variants_of_a_tagged_enum_each_have_their_own_defaults() {
    macro_rules! check {
        ($($attribute:tt)*) => {{
            commands!(Before, After, $($attribute)*);
            let before = vec![Before::Add { amount: 1, force: false }, Before::Reset { to: 0 }];
            let after = vec![After::Add { amount: 1, force: false }, After::Reset { to: 0, force: true }];
            assert_eq!(read_as::<Vec<After>>(&before).as_ref(), Ok(&after));
            assert_eq!(read_as(&after), Ok(before));
            assert!(read_as::<Vec<Before>>(&vec![After::Reset { to: 0, force: false }]).is_err());
        }};
    }
    check!(tag = "kind");
    check!(tag = "kind", content = "data");
}

#[test]
fn a_default_that_we_remember_from_another_variant_is_not_trusted() {
    commands!(Before, After, untagged);
    assert!(read_as::<Before>(&After::Add { amount: 1, force: false }).is_ok());
    assert!(read_as::<Before>(&After::Reset { to: 0, force: false }).is_err());
}

#[test]
fn map_keys_set_elements_and_flattened_structs_can_change_too() {
    #[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    struct Key {
        a: u8,
        b: u8,
    }
    #[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    struct NewKey {
        b: u8,
        a: u128,
        c: Option<u8>,
    }
    let keys = || [Key { a: 1, b: 9 }, Key { a: 2, b: 8 }];
    let new_keys = || keys().map(|Key { a, b }| NewKey { a: a.into(), b, c: None });
    assert_eq!(read_as(&BTreeSet::from(keys())), Ok(BTreeSet::from(new_keys())));
    let map = BTreeMap::from(keys().map(|key| (key, 1)));
    assert_eq!(read_as(&map), Ok(BTreeMap::from(new_keys().map(|key| (key, 1)))));

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Flat<Inner> {
        #[serde(flatten)]
        inner: Inner,
    }
    assert_eq!(read_as(&Flat { inner: OLD }), Ok(Flat { inner: NEW }));
    assert_eq!(read_as(&Flat { inner: NEW }), Ok(Flat { inner: OLD }));
    assert!(read_as::<Flat<Old>>(&Flat { inner: New { is_taxed: false, ..NEW } }).is_err());
}

#[test]
fn a_new_field_is_noticed_at_the_bottom_of_a_tree() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Tree<Leaf> {
        Leaf(Leaf),
        Fork { left: Box<Tree<Leaf>>, right: Box<Tree<Leaf>> },
    }
    let tree = |bottom| {
        let fork = |left, _| Tree::Fork { left: Box::new(left), right: Box::new(Tree::Leaf(NEW)) };
        (0..40).fold(Tree::Leaf(bottom), fork)
    };
    assert!(read_as::<Tree<Old>>(&tree(NEW)).is_ok());
    assert!(read_as::<Tree<Old>>(&tree(New { is_taxed: false, ..NEW })).is_err());
}

#[test]
fn a_field_of_a_new_struct_is_skipped_along_with_it() {
    #[derive(Default, Serialize, Deserialize)]
    struct Limits {
        max: u32,
    }
    #[derive(Serialize, Deserialize)]
    struct Limited {
        from: u32,
        to: u32,
        #[serde(default)]
        limits: Limits,
    }
    assert_eq!(read_as(&Limited { from: 1, to: 2, limits: Limits { max: 0 } }), Ok(OLD));
    assert!(read_as::<Old>(&Limited { from: 1, to: 2, limits: Limits { max: 1 } }).is_err());
}

#[test]
fn a_default_in_another_order_or_inside_some_is_not_the_default() {
    fn regions() -> Vec<String> {
        vec!["eu".into(), "us".into()]
    }
    #[derive(Serialize, Deserialize)]
    struct Before {
        limit: Option<Option<u8>>,
    }
    #[derive(Serialize, Deserialize)]
    struct After {
        limit: Option<Option<u8>>,
        #[serde(default = "regions")]
        regions: Vec<String>,
    }
    assert!(read_as::<Before>(&After { limit: None, regions: regions() }).is_ok());
    assert!(read_as::<Before>(&After { limit: Some(None), regions: regions() }).is_ok());
    let reversed = regions().into_iter().rev().collect();
    assert!(read_as::<Before>(&After { limit: None, regions: reversed }).is_err());
}

#[test]
fn two_types_of_the_same_name_are_not_taken_for_a_recursive_one() {
    #[derive(Serialize, Deserialize)]
    #[serde(rename = "Old")]
    struct Outer<Inner> {
        note: Option<String>,
        inner: Inner,
    }
    #[derive(Serialize, Deserialize)]
    #[serde(rename = "Old")]
    struct Noted {
        from: u32,
        to: u32,
        note: Option<String>,
    }
    assert!(read_as::<Outer<Noted>>(&Outer { note: None, inner: OLD }).is_ok());
}

#[test]
fn an_unchecked_field_is_named_with_its_whole_path() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Order<Payment> {
        payment: Payment,
    }
    let bytes = encode(&Order { payment: New { speed: Speed::Express, ..NEW } }).unwrap();
    assert!(decode::<Order<Old>>(&bytes, &["speed", "pay"]).is_err());
    assert_eq!(decode(&bytes, &["payment.speed"]), Ok(Order { payment: OLD }));
    assert_eq!(decode(&bytes, &["payment"]), Ok(Order { payment: OLD }));
}

#[test]
fn numbers_keep_their_value_or_are_refused() {
    assert_eq!(read_as(&51u32), Ok(51i32));
    assert_eq!(read_as(&0.1f32), Ok(f64::from(0.1f32)));
    assert_eq!(read_as(&7u32), Ok(7.0f64));
    assert_eq!(read_as(&vec![1u8, 2]), Ok(vec![1u16, 2]));
    assert_eq!(read_as(&u64::MAX), Ok(u128::from(u64::MAX)));
    assert!(read_as::<u128>(&-5i128).is_err());
    assert!(read_as::<u8>(&300u16).is_err());
    assert!(read_as::<f32>(&0.1f64).is_err());
    assert!(read_as::<f64>(&((1u64 << 53) + 1)).is_err());
}

#[test]
fn a_catch_all_variant_is_a_guess() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Lenient {
        Normal,
        #[serde(other)]
        Unknown,
    }

    assert_eq!(read_as(&Speed::Normal), Ok(Lenient::Normal));
    assert!(read_as::<Lenient>(&Speed::Express).is_err());
}

#[test]
fn hash_sets_and_nested_options_survive_a_new_field_beside_them() {
    let set = HashSet::<u32>::from_iter(0..100);
    assert_eq!(read_as(&(set.clone(), OLD)), Ok((set, NEW)));

    // Only RON can hold `Some(None)`.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Wider {
        from: u64,
        to: u64,
        #[serde(default)]
        fee: u64,
    }
    let nested: Option<Option<u8>> = Some(None);
    assert_eq!(read_as(&(nested, OLD)), Ok((nested, Wider { from: 1, to: 2, fee: 0 })));
    assert_eq!(read_as(&(nested, Wider { from: 1, to: 2, fee: 0 })), Ok((nested, OLD)));
    assert!(
        read_as::<(Option<Option<u8>>, Old)>(&(nested, Wider { from: 1, to: 2, fee: 3 })).is_err()
    );
}

#[test]
fn types_that_were_designed_for_json_work() {
    let json = serde_json::json!({ "seats": [1, null, "aisle"] });
    assert_eq!(read_as(&json), Ok(json));
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Chain {
    End,
    Link(Box<Chain>),
}

#[test]
fn deep_values_are_refused_by_the_writer_and_by_the_reader() {
    let chain = |links| (0..links).fold(Chain::End, |chain, _| Chain::Link(Box::new(chain)));
    assert_eq!(read_as(&chain(128)), Ok(chain(128)));
    assert!(encode(&chain(129)).is_err());

    let end = encode(&Chain::End).unwrap();
    let too_deep = [&end[..1], &b"\x81\xa4Link".repeat(1_000), &end[1..]].concat();
    let error = decode::<Chain>(&too_deep, &[]).unwrap_err();
    assert!(error.to_string().contains("depth limit"), "{error}");
}

#[test]
fn a_value_that_would_come_back_changed_is_refused() {
    #[derive(Serialize, Deserialize)]
    struct Forgetful {
        #[serde(skip_deserializing)]
        count: u32,
    }

    assert!(encode(&Forgetful { count: 1 }).is_err());
    assert!(encode_and_drop(Forgetful { count: 1 }, &mut Cursor::new(Vec::new())).is_err());
}

#[test]
fn truncated_bytes_are_an_error() {
    let mut bytes = Vec::new();
    encode_and_drop(BTreeMap::from([(1, NEW)]), &mut Cursor::new(&mut bytes)).unwrap();
    assert_eq!(decode(&bytes, &[]), Ok(BTreeMap::from([(1, OLD)])));
    assert_eq!(decode(&bytes, &[]), Ok(BTreeMap::from([(1, NEW)])));
    for length in 0..bytes.len() {
        assert!(decode::<BTreeMap<u8, New>>(&bytes[..length], &[]).is_err());
    }
}
