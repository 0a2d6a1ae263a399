//! Which values survive a snapshot, and whether we detect those that do not.

use little_raft_node::macros::{read_back, try_argument};
use little_raft_node::service::{InMemory, decode};
use little_raft_node_logic::simulation::arguments;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::thread;

/// Serializes a state and loads it again.
fn reload<S: InMemory>(state: &S, as_ron: bool) -> S {
    let mut serialized = Vec::new();
    let capture = if as_ron { state.capture_as_ron() } else { state.capture() };
    capture(&mut serialized).unwrap();
    S::try_load(&mut serialized.as_slice()).unwrap();
    S::load(&mut serialized.as_slice()).unwrap()
}

#[test]
fn keys_of_maps_may_be_tuples_structs_and_letters() {
    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
    struct Halls {
        by_tuple: BTreeMap<(u32, u32), String>,
        by_struct: BTreeMap<Seat, String>,
        by_letter: BTreeMap<char, u128>,
    }
    #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    struct Seat {
        row: u32,
    }
    let halls = Halls {
        by_tuple: BTreeMap::from([((1, 2), "a".to_string())]),
        by_struct: BTreeMap::from([(Seat { row: 1 }, "b".to_string())]),
        by_letter: BTreeMap::from([('c', u128::MAX)]),
    };
    for as_ron in [false, true] {
        assert_eq!(reload(&halls, as_ron), halls);
    }
}

#[test]
fn options_in_options_stay_apart() {
    let options = vec![None, Some(None), Some(Some(1))];
    assert_eq!(reload(&options, false), options);
}

/// Whether a value comes back the same: in a state, and as an argument.
fn round_trips<V: InMemory + Serialize + DeserializeOwned>(value: V) -> [bool; 2] {
    let mut serialized = Vec::new();
    value.capture()(&mut serialized).unwrap();
    let argument = try_argument(&value, |bytes| read_back::<V>(bytes));
    [V::try_load(&mut serialized.as_slice()).is_ok(), argument.is_ok()]
}

#[test]
fn a_field_may_tell_null_from_missing_as_in_json() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Patch {
        #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "given")]
        note: Option<Note>,
    }
    type Note = Option<String>;
    fn given<'a, D: serde::Deserializer<'a>>(from: D) -> Result<Option<Note>, D::Error> {
        Note::deserialize(from).map(Some)
    }
    for note in [None, Some(None), Some(Some("a".into()))] {
        assert_eq!(round_trips(Patch { note }), [true; 2]);
    }
}

#[test]
fn an_untagged_enum_that_comes_back_as_another_variant_is_noticed() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Created {
        id: u32,
    }
    #[derive(Clone, Serialize, Deserialize)]
    struct Deleted {
        id: u32,
    }
    #[derive(Clone, Serialize, Deserialize)]
    struct Cents(u32);
    #[derive(Clone, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Event {
        Created(Created),
        Deleted(Deleted),
        Small(u32),
        Large(u64),
        Price(Cents),
    }
    let same = vec![Event::Created(Created { id: 1 }), Event::Small(5), Event::Large(1 << 40)];
    assert_eq!(round_trips(same), [true; 2]);
    for changed in [Event::Deleted(Deleted { id: 1 }), Event::Large(5), Event::Price(Cents(5))] {
        assert_eq!(round_trips(vec![changed]), [false; 2]);
    }
}

#[test]
fn a_value_that_was_written_as_ron_may_become_an_option() {
    type Old = (u32, Option<Option<u8>>);
    type New = (Option<u32>, Option<Option<u8>>);
    let old: Old = (1, Some(None));
    let mut serialized = Vec::new();
    old.capture()(&mut serialized).unwrap();
    assert_eq!(New::load(&mut serialized.as_slice()).unwrap(), (Some(1), Some(None)));
    let argument = arguments(&old);
    assert_eq!(decode::<New>(&argument), Ok((Some(1), Some(None))));
}

#[test]
fn a_struct_with_a_new_name_has_lost_no_field() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Job {
        owner: u32,
    }
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Task {
        owner: u32,
        #[serde(default)]
        is_done: bool,
    }
    let mut serialized = Vec::new();
    Job::default().capture()(&mut serialized).unwrap();
    let error = Task::try_load(&mut serialized.as_slice()).unwrap_err();
    assert_eq!(error.to_string(), "it comes back changed");
}

#[test]
fn a_deeply_nested_state_is_serialized_and_loaded() {
    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
    struct Chain {
        next: Option<Box<Chain>>,
    }
    let length = |mut chain: &Chain| {
        let mut length = 0;
        while let Some(next) = &chain.next {
            chain = next;
            length += 1;
        }
        length
    };
    let run = move || {
        let mut chain = Chain::default();
        for _ in 0..4_000 {
            chain = Chain { next: Some(Box::new(chain)) };
        }
        for as_ron in [false, true] {
            assert_eq!(length(&reload(&chain, as_ron)), 4_000);
        }
        for _ in 0..4_000 {
            chain = Chain { next: Some(Box::new(chain)) };
        }
        let error = chain.capture()(&mut Vec::new()).unwrap_err();
        assert!(error.to_string().contains("nested too deeply"), "{error}");
    };
    thread::Builder::new().stack_size(64 << 20).spawn(run).unwrap().join().unwrap();
}

/// No format can load this again, because the field has no `#[serde(default)]`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Labels {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    labels: Vec<String>,
}

#[test]
fn a_state_that_cannot_be_loaded_is_noticed() {
    let mut serialized = Vec::new();
    Labels::default().capture()(&mut serialized).unwrap();
    let error = Labels::try_load(&mut serialized.as_slice()).unwrap_err();
    assert!(error.to_string().contains("missing field `labels`"), "{error}");
}

#[test]
fn a_state_that_comes_back_changed_is_noticed() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Price(#[serde(serialize_with = "in_cents")] u32);
    #[allow(clippy::trivially_copy_pass_by_ref)]
    fn in_cents<S: serde::Serializer>(euros: &u32, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u32(100 * euros)
    }
    for capture in [Price::capture, Price::capture_as_ron] {
        let mut serialized = Vec::new();
        capture(&Price(1))(&mut serialized).unwrap();
        let error = Price::try_load(&mut serialized.as_slice()).unwrap_err();
        assert!(error.to_string().contains("comes back changed"), "{error}");
    }
}
