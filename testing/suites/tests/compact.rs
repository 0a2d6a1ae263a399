//! Holds the compact format against the named one: any reader must come to the same verdict and the
//! same value, whichever of the two the writer has used.

use little_raft_codec::{decode, decode_and_compare, decode_exactly, digest_in_any_order};
use little_raft_codec::{encode_command, encode_compact, is_storing};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Debug;

const COMPACT: u8 = 3;

macro_rules! types {
    ($($item:item)*) => {$(
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        $item
    )*};
}

types! {
    struct Old { id: u32, name: String }
    struct Reordered { name: String, id: u32 }
    struct Wider { id: i64, name: Option<String> }
    struct Narrow { id: u8, name: Vec<u8> }
    struct Added { id: u32, #[serde(default)] dry_run: bool, name: String }
    struct Skips { id: u32, #[serde(skip_serializing_if = "Option::is_none")] note: Option<u8>, name: String }
    struct Retired { id: u32 }
    struct Forgets { id: u32, #[serde(skip_serializing, default)] name: String }
    struct Aliased { id: u32, #[serde(alias = "name")] title: String }
    struct Newtype(Old);
    struct Flat { #[serde(flatten)] old: Old }
    struct Unit;
    struct Blob(Vec<u8>);
    struct Tree { id: u32, children: Vec<Tree> }
    enum One { Stop, Put(Old), Pair(u32, Old), Get { id: u32 } }
    enum Two { Get { id: u64, name: Option<String> }, Pair(u64, Skips), Put(Retired), Stop {} }
    enum Open { Stop, #[serde(other)] Unknown }
    #[serde(untagged)] enum Untagged { Short { id: u32 }, Long(Old), Small(u8), Large(u32) }
    #[serde(tag = "kind", content = "data")] enum Tagged { Put(Old), Stop }
    struct Outer<T: Ord> { all: Vec<T>, keyed: BTreeMap<T, (T, T)> }
}

impl<T: Ord> Outer<T> {
    fn of(random: &mut Random, make: impl Fn(&mut Random) -> T) -> Outer<T> {
        let all = (0..random.below(4)).map(|_| make(random)).collect();
        let entry = |random: &mut Random| (make(random), (make(random), make(random)));
        Outer { all, keyed: (0..random.below(2)).map(|_| entry(random)).collect() }
    }
}

struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6364136223846793005).wrapping_add(1);
        (self.0 >> 33) % limit
    }

    fn id(&mut self) -> u32 {
        [0, 127, 128, 300, u32::MAX][self.below(5) as usize]
    }

    fn name(&mut self) -> String {
        "é".repeat([0, 1, 70][self.below(3) as usize])
    }

    fn old(&mut self) -> Old {
        Old { id: self.id(), name: self.name() }
    }

    fn skips(&mut self) -> Skips {
        Skips { id: self.id(), note: (self.below(3) == 0).then_some(200), name: self.name() }
    }

    fn one(&mut self) -> One {
        match self.below(4) {
            0 => One::Stop,
            1 => One::Put(self.old()),
            2 => One::Pair(self.id(), self.old()),
            _ => One::Get { id: self.id() },
        }
    }
}

trait Command: Serialize + DeserializeOwned + Debug + PartialEq {}
impl<T: Serialize + DeserializeOwned + Debug + PartialEq> Command for T {}

struct Written {
    named: Vec<u8>,
    compact: Vec<u8>,
}

fn write<W: Command>(value: W) -> Option<Written> {
    let (named, compact) = (encode_command(&value), encode_compact(&value));
    assert_eq!(named.as_ref().err(), compact.as_ref().err(), "{value:?}");
    let written = Written { named: named.ok()?, compact: compact.ok()? };
    assert_eq!(decode_and_compare(&written.compact, &[]), Ok((value, true)));
    Some(written)
}

fn read<R: Command>(Written { named, compact }: &Written, random: &mut Random) {
    for unchecked in [&[][..], &["name"], &["all.name", "all.note"], &["all", "keyed.name"]] {
        let expected = decode_and_compare::<R>(named, unchecked);
        let found = decode_and_compare::<R>(compact, unchecked);
        let context = format!("{} as {}", named.escape_ascii(), std::any::type_name::<R>());
        // The compact format also notices an enum's name, which the digest does not.
        let may_stand_for_it = found.as_ref().is_ok_and(|(_, is_same)| *is_same);
        assert!(!may_stand_for_it || matches!(expected, Ok((_, true))), "{context}");
        assert_eq!(found.map(|(value, _)| value), expected.map(|(value, _)| value), "{context}");
    }
    let mut damaged = compact.clone();
    let at = random.below(damaged.len() as u64) as usize;
    match random.below(3) {
        0 => damaged.truncate(at),
        1 => damaged[at] = 0x80 + random.below(17) as u8,
        _ => damaged[at] ^= 1 << random.below(8),
    }
    _ = decode_exactly::<R>(&damaged, &[]);
}

#[test]
fn every_reader_has_the_same_verdict_on_both_formats() {
    for seed in 0..40 {
        let random = &mut Random(seed);
        let Old { id, name } = random.old();
        let leaf = Tree { id, children: Vec::new() };
        let written = [
            write(random.old()),
            write(random.skips()),
            write(random.one()),
            write(Wider { id: -i64::from(id), name: Some(name.clone()) }),
            write(Narrow { id: 1, name: name.clone().into() }),
            write(Added { id, dry_run: seed % 2 == 0, name }),
            write(Flat { old: random.old() }),
            write(Tagged::Put(random.old())),
            write(Untagged::Long(random.old())),
            write(Untagged::Large(id)),
            write(Tree { id, children: vec![leaf; seed as usize % 3] }),
            write(Outer::of(random, Random::old)),
            write(Outer::of(random, Random::skips)),
            write(Outer::of(random, Random::one)),
            write(vec![random.old(); 2]),
            write(HashMap::<_, _>::from_iter((0..seed % 4).map(|key| (key, random.old())))),
            write((Unit, u128::from(id) << 70, 0.1_f32, 'é', -1.5, ())),
            write(Some(None::<u8>)),
            write(Blob(random.name().into())),
            write(Some(id.to_le_bytes().to_vec())),
        ];
        for written in written.iter().flatten() {
            macro_rules! read_as {
                ($($type:ty),*) => {$(read::<$type>(written, random);)*};
            }
            read_as!(Old, Reordered, Wider, Narrow, Added, Skips, Retired, Forgets, Aliased);
            read_as!(Newtype, Flat, Tree, One, Two, Open, Untagged, Tagged, String, Vec<u16>);
            read_as!(Outer<Old>, Outer<Skips>, Outer<Retired>, Outer<Flat>, Outer<Two>);
            read_as!(BTreeSet<Old>, BTreeMap<u64, Retired>, Option<Vec<u8>>, Blob);
            read_as!((Unit, i128, f64, String, f64, Option<u8>));
        }
    }
}

#[test]
fn ordinary_commands_are_compact_and_name_their_fields_once() {
    let random = &mut Random(0);
    let written = [
        write(Vec::from_iter((0..9).map(|_| random.skips()))),
        write(HashMap::<_, _>::from_iter((0..9).map(|key| (key, One::Put(random.old()))))),
        write(Narrow { id: 1, name: vec![200; 1000] }),
        write((Blob(vec![200; 1000]), random.old())),
    ];
    for Written { compact, .. } in written.map(Option::unwrap) {
        assert_eq!(compact[0], COMPACT);
        assert_eq!(compact.windows(4).filter(|bytes| bytes == b"name").count(), 1);
    }
}

#[test]
fn a_field_that_is_only_there_while_storing_is_in_no_inventory() {
    fn is_hashing(_: &u8) -> bool {
        !is_storing()
    }
    types! {
        struct Marked { id: u32, #[serde(default, skip_serializing_if = "is_hashing")] mark: u8 }
    }
    let marked = Marked { id: 1, mark: 7 };
    let bytes = encode_compact(&marked).unwrap();
    assert_eq!(decode(&bytes, &[]), Ok(marked.clone()));
    assert_eq!(decode(&bytes, &[]), Ok(Retired { id: 1 }));
    let map = HashMap::from([(1, marked.clone()), (2, marked)]);
    let copy: HashMap<u8, Retired> = decode(&encode_compact(&map).unwrap(), &[]).unwrap();
    assert_ne!(digest_in_any_order(&copy), digest_in_any_order(&map));
}

#[test]
fn bytes_cannot_nest_or_allocate_without_limit() {
    const LIST: u8 = 0x89;
    let deep = [&[COMPACT][..], &[LIST, 1].repeat(100_000)].concat();
    let long = [COMPACT, LIST, 0xff, 0xff, 0xff, 0xff, 0x0f];
    types! { struct Lists(Vec<Lists>); }
    assert!(decode::<Lists>(&deep, &[]).is_err());
    assert!(decode::<Lists>(&long, &[]).is_err());
}
