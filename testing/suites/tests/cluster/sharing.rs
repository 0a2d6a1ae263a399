//! States whose clones share mutable data, in all the ways in which serde can reach it.

use little_raft_cluster::store::{Encoder, Scan};
use little_raft_cluster::{State, Store};
use rand::rngs::Xoshiro256PlusPlus as Random;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize, Serializer};
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, RwLock};

#[derive(Clone, Serialize, Deserialize)]
enum Part {
    Number(u64),
    Atomic(Arc<AtomicU64>),
    /// A command only changes its order.
    Queue(Arc<Mutex<VecDeque<u64>>>),
    Lock(Arc<RwLock<Part>>),
    Transparent(Transparent),
    Flattened(Flattened),
    Untagged(Untagged),
    Tagged(Tagged),
    Handwritten(#[serde(serialize_with = "write_unlocked")] Shared),
    Optional(Option<Box<Part>>),
    List(Vec<Part>),
    Map(BTreeMap<String, Part>),
}

type Shared = Arc<Mutex<Inner>>;

#[derive(Clone, Serialize, Deserialize)]
struct Inner {
    part: Part,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(transparent)]
struct Transparent(Shared);

#[derive(Clone, Serialize, Deserialize)]
struct Flattened {
    #[serde(flatten)]
    inner: Shared,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Only(Shared),
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Tagged {
    Only(Shared),
}

fn write_unlocked<S: Serializer>(shared: &Shared, to: S) -> Result<S::Ok, S::Error> {
    shared.lock().unwrap().serialize(to)
}

fn any_part(random: &mut Random, levels: u32) -> Part {
    let kind = random.random_range(if levels == 0 { 0..3 } else { 3..12 });
    let mut part = || any_part(random, levels - 1);
    let mut shared = || Arc::new(Mutex::new(Inner { part: part() }));
    // Only the last of 20 entries may have a lock.
    let numbers = (0..19).map(Part::Number);
    match kind {
        0 => Part::Number(1),
        1 => Part::Atomic(Arc::default()),
        2 => Part::Queue(Arc::new(Mutex::new([1, 2, 3].into()))),
        3 => Part::Transparent(Transparent(shared())),
        4 => Part::Flattened(Flattened { inner: shared() }),
        5 => Part::Untagged(Untagged::Only(shared())),
        6 => Part::Tagged(Tagged::Only(shared())),
        7 => Part::Handwritten(shared()),
        8 => Part::Lock(Arc::new(RwLock::new(part()))),
        9 => Part::Optional(Some(Box::new(part()))),
        10 => Part::List(numbers.chain([part()]).collect()),
        _ => Part::Map(('a'..).map(String::from).zip(numbers.chain([part()])).collect()),
    }
}

impl State for Part {
    type Command = ();
    type Outcome = ();

    fn apply(&mut self, (): ()) {
        let change = |part: &mut Part| State::apply(part, ());
        match self {
            Part::Number(number) => *number += 1,
            Part::Atomic(number) => _ = number.fetch_add(1, SeqCst),
            Part::Queue(queue) => queue.lock().unwrap().rotate_left(1),
            Part::Lock(part) => change(&mut part.write().unwrap()),
            Part::Transparent(Transparent(shared))
            | Part::Flattened(Flattened { inner: shared })
            | Part::Untagged(Untagged::Only(shared))
            | Part::Tagged(Tagged::Only(shared))
            | Part::Handwritten(shared) => change(&mut shared.lock().unwrap().part),
            Part::Optional(part) => part.iter_mut().for_each(|part| change(part)),
            Part::List(parts) => parts.iter_mut().for_each(change),
            Part::Map(parts) => parts.values_mut().for_each(change),
        }
    }
}

#[test]
fn no_snapshot_or_scan_sees_a_later_command_however_a_lock_is_hidden() {
    let digest = |scan: Option<Scan>| scan.unwrap().run_with_order().unwrap();
    for seed in 0..300 {
        let twin = || any_part(&mut Random::seed_from_u64(seed), seed as u32 % 4);
        let mut state = twin();
        let expected = twin();
        let snapshots = [Encoder::Streaming, Encoder::Buffered].map(|it| state.snapshot_with(it));
        let scan = state.scan().unwrap();
        State::apply(&mut state, ());

        assert!(digest(scan).matches_in_order(digest(expected.scan().unwrap())), "seed {seed}");
        for snapshot in snapshots {
            let mut bytes = Vec::new();
            snapshot.unwrap().write(&mut bytes).unwrap();
            state.restore(&mut &bytes[..]).unwrap();
            assert_eq!(state.digest_of_value(true), expected.digest_of_value(true), "seed {seed}");
        }
    }
}
