//! What one version of a program can read of what another one wrote.

use crate::support::is_default;
use little_raft_cluster::store::Encode;
use little_raft_codec::{CodecError, Draft, decode, decode_exactly, encode};
use rust_decimal::Decimal;
use serde::de::DeserializeOwned;
use serde::ser::SerializeStruct;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

fn read_as<V: Serialize + DeserializeOwned>(
    value: &(impl Serialize + DeserializeOwned),
) -> Result<V, CodecError> {
    decode(&encode(value).unwrap(), &[])
}

fn read_exactly_as<V: Serialize + DeserializeOwned>(
    value: &(impl Serialize + DeserializeOwned),
) -> Result<V, CodecError> {
    decode_exactly(&encode(value).unwrap(), &[])
}

#[track_caller]
fn assert_names<V>(result: Result<V, CodecError>, name: &str) {
    let error = result.err().expect("it is refused").to_string();
    assert!(error.contains(&format!("`{name}`")), "{error}");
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
    #[serde(skip_serializing_if = "is_default")]
    note: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    speed: Speed,
    #[serde(default = "yes", skip_serializing_if = "is_true")]
    is_taxed: bool,
}

fn yes() -> bool {
    true
}

fn is_true(value: &bool) -> bool {
    *value
}

const OLD: Old = Old { from: 1, to: 2 };
const NEW: New = New { to: 2, from: Some(1), note: None, speed: Speed::Normal, is_taxed: true };

#[test]
fn fields_can_be_reordered_widened_and_added() {
    assert_eq!(read_exactly_as(&OLD), Ok(NEW));
}

#[test]
fn an_old_program_reads_a_value_until_a_new_field_is_written() {
    assert_eq!(read_as(&NEW), Ok(OLD));
    assert_names(read_as::<Old>(&New { note: Some(String::new()), ..NEW }), "note");
    assert_names(read_as::<Old>(&New { speed: Speed::Express, ..NEW }), "speed");
    assert_names(read_as::<Old>(&New { is_taxed: false, ..NEW }), "is_taxed");
}

#[test]
fn an_unknown_field_is_refused_however_empty_it_looks() {
    #[derive(Serialize, Deserialize)]
    struct Expiring {
        from: u32,
        to: u32,
        #[serde(default)]
        expires: serde_json::Value,
    }
    for text in ["null", "false", "0", "-0.0", "[]", "{}"] {
        let expires = serde_json::from_str(text).unwrap();
        assert_names(read_as::<Old>(&Expiring { from: 1, to: 2, expires }), "expires");
    }
}

#[test]
fn one_use_of_a_new_field_is_enough() {
    assert_eq!(read_as(&vec![NEW, NEW]), Ok(vec![OLD, OLD]));
    assert!(read_as::<Vec<Old>>(&vec![NEW, New { is_taxed: false, ..NEW }, NEW]).is_err());
}

#[test]
fn a_field_of_one_struct_does_not_excuse_the_same_name_in_another() {
    #[derive(Serialize, Deserialize)]
    struct Letter {
        note: Option<String>,
    }
    #[derive(Debug, Serialize, Deserialize)]
    struct Empty {}

    let letter = Letter { note: Some("fragile".into()) };
    assert!(read_as::<(New, Empty)>(&(NEW, letter)).is_err());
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
            Add { amount: u32, #[serde(default, skip_serializing_if = "is_default")] force: bool },
            Reset { to: u32 },
        }

        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        #[serde($($attribute)*)]
        enum $new {
            Add { amount: u32, #[serde(default, skip_serializing_if = "is_default")] force: bool },
            Reset { to: u32, #[serde(default = "yes", skip_serializing_if = "is_true")] force: bool },
        }
    };
}

#[test]
fn the_variants_of_a_tagged_enum_each_have_their_own_fields() {
    macro_rules! check {
        ($($attribute:tt)*) => {{
            commands!(Before, After, $($attribute)*);
            let before = vec![Before::Add { amount: 1, force: true }, Before::Reset { to: 0 }];
            let after = vec![After::Add { amount: 1, force: true }, After::Reset { to: 0, force: true }];
            assert_eq!(read_as::<Vec<After>>(&before).as_ref(), Ok(&after));
            assert_eq!(read_as(&after), Ok(before));
            assert!(read_as::<Vec<Before>>(&vec![After::Reset { to: 0, force: false }]).is_err());
        }};
    }
    check!(tag = "kind");
    check!(tag = "kind", content = "data");
}

#[test]
fn a_field_of_one_untagged_variant_does_not_excuse_the_same_name_in_another() {
    commands!(Before, After, untagged);
    for force in [false, true] {
        assert!(read_as::<Before>(&After::Add { amount: 1, force }).is_ok());
        let both = vec![After::Add { amount: 1, force }, After::Reset { to: 0, force: false }];
        assert_names(read_as::<Vec<Before>>(&both), "force");
    }
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Flat<Inner> {
    #[serde(flatten)]
    inner: Inner,
}

#[test]
fn a_flattened_variant_can_get_a_field_that_another_one_has() {
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "kind")]
    enum Job<Print> {
        Mail { retries: u32 },
        Print(Print),
    }
    #[derive(Serialize, Deserialize)]
    struct Pages {
        pages: u32,
    }
    #[derive(Serialize, Deserialize)]
    struct Retried {
        pages: u32,
        #[serde(default)]
        retries: u32,
    }
    let jobs =
        [Job::Mail { retries: 3 }, Job::Print(Pages { pages: 1 })].map(|inner| Flat { inner });
    let upgraded: [Flat<Job<Retried>>; 2] = read_exactly_as(&jobs).unwrap();
    assert_names(read_as::<[Flat<Job<Pages>>; 2]>(&upgraded), "retries");
}

#[test]
fn a_variant_can_get_its_first_field() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Explained {
        Normal,
        Express { reason: Option<String> },
    }
    let stored = BTreeMap::from([(1, Some((Speed::Express, vec![Speed::Normal])))]);
    let express = || Explained::Express { reason: None };
    let expected = BTreeMap::from([(1, Some((express(), vec![Explained::Normal])))]);
    assert_eq!(read_exactly_as(&stored), Ok(expected));
    assert!(read_as::<Speed>(&express()).is_err());
}

#[test]
fn an_existing_field_can_be_left_out_from_now_on() {
    #[derive(Serialize, Deserialize)]
    struct Verbose {
        from: u32,
        to: u32,
        note: Option<String>,
    }
    let notes = [None, Some("fragile".to_string())];
    let stored = notes.clone().map(|note| Verbose { from: 1, to: 2, note });
    assert_eq!(read_exactly_as(&stored), Ok(notes.map(|note| New { note, ..NEW })));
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
        #[serde(skip_serializing_if = "is_default")]
        c: Option<u8>,
    }
    let keys = || [Key { a: 1, b: 9 }, Key { a: 2, b: 8 }];
    let new_keys = || keys().map(|Key { a, b }| NewKey { a: a.into(), b, c: None });
    assert_eq!(read_as(&BTreeSet::from(keys())), Ok(BTreeSet::from(new_keys())));
    let map = BTreeMap::from(keys().map(|key| (key, 1)));
    assert_eq!(read_as(&map), Ok(BTreeMap::from(new_keys().map(|key| (key, 1)))));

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
fn a_struct_that_is_left_out_does_not_excuse_a_new_field_inside_it() {
    #[derive(Serialize, Deserialize)]
    #[serde(bound(serialize = "Limits: Serialize + Default + PartialEq"))]
    struct Limited<Limits> {
        #[serde(skip_serializing_if = "is_default")]
        limits: Limits,
    }
    #[derive(Default, PartialEq, Serialize, Deserialize)]
    struct Unlimited {}
    #[derive(Default, PartialEq, Serialize, Deserialize)]
    struct Burst {
        burst: u32,
    }
    let limited = Limited { limits: Burst { burst: 5 } };
    assert_names(read_as::<Limited<Unlimited>>(&limited), "limits.burst");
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
fn numbers_keep_their_value_or_fail_the_test_for_upgrades() {
    assert_eq!(read_exactly_as(&51u32), Ok(51i32));
    assert_eq!(read_exactly_as(&0.1f32), Ok(f64::from(0.1f32)));
    assert_eq!(read_exactly_as(&7u32), Ok(7.0f64));
    assert_eq!(read_exactly_as(&vec![1u8, 2]), Ok(vec![1u16, 2]));
    assert_eq!(read_exactly_as(&u64::MAX), Ok(u128::from(u64::MAX)));
    assert!(read_as::<u8>(&300u16).is_err());
    assert!(read_exactly_as::<u128>(&-5i128).is_err());
    assert!(read_exactly_as::<f32>(&0.1f64).is_err());
    assert!(read_exactly_as::<f64>(&((1u64 << 53) + 1)).is_err());
}

#[test]
fn a_catch_all_variant_is_a_guess() {
    macro_rules! check {
        ($wrap:expr, $wrapped:ty, $($attribute:tt)*) => {{
            #[derive(Serialize, Deserialize)]
            #[serde($($attribute)*)]
            enum Lenient { Normal, #[serde(other)] Unknown }

            #[derive(Serialize, Deserialize)]
            #[serde($($attribute)*)]
            enum Next { Normal, #[serde(rename = "mail.express")] Express }

            assert!(read_as::<$wrapped>(&$wrap(Next::Normal)).is_ok());
            assert_names(read_as::<$wrapped>(&$wrap(Next::Express)), "mail.express");
        }};
    }
    check!(Some, Option<Lenient>,);
    check!(Some, Option<Lenient>, tag = "kind");
    check!(Some, Option<Lenient>, tag = "kind", content = "data");
    check!(|inner| Flat { inner }, Flat<Lenient>, tag = "kind");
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
        #[serde(default, skip_serializing_if = "is_default")]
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

#[test]
fn types_that_some_formats_cannot_hold_come_back_unchanged() {
    #[derive(Debug, Serialize, Deserialize)]
    #[serde(tag = "kind")]
    enum Payment {
        Card { from: IpAddr },
    }
    #[derive(Debug, Serialize, Deserialize)]
    struct Renamed {
        #[serde(rename = "first name")]
        name: String,
    }
    #[derive(Debug, Serialize, Deserialize)]
    struct Awkward {
        by_tuple: BTreeMap<(u8, u8), Payment>,
        by_letter: BTreeMap<char, i128>,
        floats: [f64; 3],
        birth: SystemTime,
        flat: Flat<Renamed>,
        nested: Option<Option<u8>>,
    }
    // Only RON can hold `Some(None)`, so this tries both formats.
    for nested in [None, Some(None)] {
        let awkward = Awkward {
            by_tuple: [((1, 2), Payment::Card { from: [127, 0, 0, 1].into() })].into(),
            by_letter: [('ä', i128::MIN)].into(),
            floats: [f64::NAN, f64::NEG_INFINITY, -0.0],
            birth: SystemTime::UNIX_EPOCH + Duration::new(1, 700),
            flat: Flat { inner: Renamed { name: "Ada".into() } },
            nested,
        };
        let copy: Awkward = read_exactly_as(&awkward).unwrap();
        assert_eq!(format!("{copy:?}"), format!("{awkward:?}"));
    }
}

#[test]
fn a_field_can_tell_null_from_missing() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Patch {
        #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "given")]
        limit: Option<Option<u8>>,
    }
    fn given<'a, D: Deserializer<'a>>(from: D) -> Result<Option<Option<u8>>, D::Error> {
        Option::deserialize(from).map(Some)
    }
    for limit in [None, Some(None), Some(Some(1))] {
        assert_eq!(read_exactly_as(&Patch { limit }), Ok(Patch { limit }));
    }
}

#[test]
fn a_value_beside_a_nested_option_can_become_an_option() {
    let nested: Option<Option<u8>> = Some(None);
    assert_eq!(read_as(&(1u8, nested)), Ok((Some(1u8), nested)));
}

#[test]
fn a_command_that_would_be_applied_as_another_untagged_variant_is_refused() {
    #[derive(Serialize, Deserialize)]
    struct Create {
        id: u32,
    }
    #[derive(Serialize, Deserialize)]
    struct Delete {
        id: u32,
    }
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Command {
        Create(Create),
        Delete(Delete),
    }
    assert!(Command::Create(Create { id: 1 }).encode().is_ok());
    assert!(Command::Delete(Delete { id: 1 }).encode().is_err());
    assert!((-Decimal::new(0, 2)).encode().is_ok());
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
fn a_program_reads_its_own_value_even_if_names_get_lost_in_it() {
    #[derive(Serialize, Deserialize)]
    struct Forgetful {
        #[serde(skip_deserializing)]
        cache: Vec<Old>,
    }
    let forgetful = || Forgetful { cache: vec![OLD] };
    assert!(read_as::<Forgetful>(&forgetful()).is_ok());
    assert_names(read_exactly_as::<Forgetful>(&forgetful()), "cache");
    assert!(Draft::of(&forgetful()).unwrap().write(&mut Vec::new()).is_err());
}

/// serde_with 3.25.0's `StringWithSeparator` stores a `HashSet` in this way.
#[test]
fn a_program_reads_its_own_value_even_if_it_would_write_it_differently_each_time() {
    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(from = "BTreeMap<String, String>")]
    struct Grant(HashSet<String>);

    impl From<BTreeMap<String, String>> for Grant {
        fn from(fields: BTreeMap<String, String>) -> Grant {
            Grant(fields["scopes"].split(' ').map(String::from).collect())
        }
    }
    impl Serialize for Grant {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            let mut fields = serializer.serialize_struct("Grant", 1)?;
            fields.serialize_field("scopes", Vec::from_iter(self.0.clone()).join(" ").as_str())?;
            fields.end()
        }
    }

    for _ in 0..100 {
        let grant = Grant(["read", "write"].map(String::from).into());
        assert_eq!(read_as(&grant), Ok(grant));
    }
}

/// rust_decimal 1.43.0 writes a negated zero as "-0.00", and reads that as 0.00.
#[test]
fn a_harmless_change_does_not_cost_the_rest_of_a_value_its_format() {
    type Mixed = (Decimal, Option<Option<u8>>);
    let zero = -Decimal::new(0, 2);
    assert!(read_exactly_as::<Decimal>(&zero).is_err());
    assert_eq!(read_as::<Mixed>(&(zero, Some(None::<u8>))), Ok((zero, Some(None))));

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Content {
        Text(String),
        Bytes(Vec<u8>),
    }
    let mixed = (zero, Content::Bytes(b"abc".to_vec()));
    assert_eq!(read_as(&mixed), Ok(mixed));
}

#[test]
fn a_value_is_refused_if_it_is_our_formats_that_would_lose_something() {
    #[derive(Serialize, Deserialize)]
    struct Cents(u8);

    // RON cannot read a newtype in a flattened struct, and MessagePack cannot keep `Some(None)`.
    let price =
        || Flat { inner: Some(Flat { inner: BTreeMap::from([("a".to_string(), Cents(1))]) }) };
    assert!(encode(&(price(), Some(Some(1u8)))).is_ok());
    assert!(encode(&(price(), Some(None::<u8>))).is_err());
}

#[test]
fn an_unknown_variant_of_an_optional_flattened_enum_is_not_taken_for_none() {
    #[derive(Serialize, Deserialize)]
    enum Route {
        Via(u8, u8),
    }
    assert_names(read_as::<Flat<Option<Speed>>>(&Flat { inner: Some(Route::Via(1, 2)) }), "Via");
}

#[test]
fn truncated_bytes_are_an_error() {
    let mut bytes = Vec::new();
    Draft::of(&BTreeMap::from([(1, NEW)])).unwrap().write(&mut bytes).unwrap();
    assert_eq!(decode(&bytes, &[]), Ok(BTreeMap::from([(1, OLD)])));
    assert_eq!(decode(&bytes, &[]), Ok(BTreeMap::from([(1, NEW)])));
    for length in 0..bytes.len() {
        assert!(decode::<BTreeMap<u8, New>>(&bytes[..length], &[]).is_err());
    }
}

#[test]
fn edited_bytes_cause_no_panic() {
    for nested in [None, Some(None::<u8>)] {
        let intact = encode(&(nested, New { speed: Speed::Express, ..NEW })).unwrap();
        for position in 0..intact.len() {
            // In MessagePack, 0xdb and 0xdf begin a long text and a long map.
            for byte in [0, 1, b'(', 0xdb, 0xdf, 0xff, intact[position] ^ 1] {
                let mut edited = intact.clone();
                edited[position] = byte;
                let _ = decode::<(Option<Option<u8>>, Old)>(&edited, &[]);
                let _ = decode_exactly::<(Option<Option<u8>>, New)>(&edited, &[]);
            }
        }
    }
}

/// rust_decimal 1.43.0 writes a negated zero as "-0.00", and reads that as 0.00.
#[test]
fn a_payment_of_zero_does_not_end_snapshots_and_backups() {
    use crate::support::Disks;
    use little_raft_cluster::{State, backup};
    use rust_decimal::Decimal;

    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Ledger {
        bookings: Vec<Decimal>,
    }

    impl State for Ledger {
        type Command = Decimal;
        type Outcome = ();

        fn apply(&mut self, amount: Decimal) {
            self.bookings.extend([amount, -amount]);
        }
    }

    let disks = Disks::new(1, 1);
    let replica = disks.start::<Ledger>(1);
    replica.submit(Decimal::new(0, 2)).wait().unwrap();
    assert_eq!(replica.snapshot().wait(), Ok(()));
    let ledger = replica.read(Ledger::clone).wait().unwrap();
    let file = disks.dir(1).with_file_name("backup");
    backup::write(&file, &ledger).unwrap();
    assert_eq!(backup::read::<Ledger>(&file).unwrap().bookings, ledger.bookings);

    let restored = disks.host(2).start("main", disks.listing(&[2]).restoring(), ledger).unwrap();
    assert_eq!(restored.read(|ledger| ledger.bookings.len()).wait(), Ok(2));
}
