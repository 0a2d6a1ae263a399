//! A short test with a `TestCluster` finds the traps of both traits, and names their causes.

use crate::consistency::{JobCommand, Jobs};
use little_raft_cluster::testing::TestCluster;
use little_raft_cluster::{Batch, Config, Position, SnapshotWriter, State, Store, StoreResult};
use parking_lot::Mutex;
use petgraph::stable_graph::StableGraph;
use serde::{Deserialize, Serialize};
use slotmap::SlotMap;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt::Debug;
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

/// The test from the guide.
pub(crate) fn short_test<S: Store, V: PartialEq + Debug + 'static>(
    mut cluster: TestCluster<S>, commands: impl IntoIterator<Item = S::Command>, view: fn(&S) -> V,
) {
    for command in commands {
        cluster.submit(command).unwrap();
    }
    cluster.restart_all();
    cluster.wait_until_converged(view).unwrap();
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Edit {
    Add(u8),
    Remove(u8),
}

pub(crate) const EDITS: [Edit; 5] =
    [Edit::Add(1), Edit::Add(2), Edit::Add(3), Edit::Remove(1), Edit::Remove(2)];

/// Defines a state whose `apply` is `$add` or `$remove`.
macro_rules! state {
    ($name:ident { $($fields:tt)* }, |$state:ident, $key:ident| $add:expr, $remove:expr) => {
        #[derive(Clone, Default, Serialize, Deserialize)]
        struct $name { $($fields)* }

        impl State for $name {
            type Command = Edit;
            type Outcome = ();

            fn apply(&mut self, edit: Edit) {
                let $state = self;
                match edit {
                    Edit::Add($key) => {
                        let _ = $add;
                    }
                    Edit::Remove($key) => {
                        let _ = $remove;
                    }
                }
            }
        }
    };
}

/// With checks, the replicas may notice that they differ before the audit gets to say why.
fn without_checks<S: State<Outcome: PartialEq + Debug> + Default>() -> TestCluster<S> {
    let mut config = Config::for_tests(3);
    config.consistency_check_interval = None;
    TestCluster::start(config, S::default())
}

fn test_state<S: State<Command = Edit, Outcome = ()> + Default>() {
    short_test(without_checks::<S>(), EDITS, |_| ());
}

#[test]
fn hash_maps_and_sets_pass() {
    state!(
        Hashed { set: HashSet<u8>, map: HashMap<u8, u8> },
        |it, key| (it.set.insert(key), it.map.insert(key, key)),
        (it.set.remove(&key), it.map.remove(&key))
    );
    test_state::<Hashed>();
}

#[test]
#[should_panic = "data that clones share"]
fn a_false_promise_that_clones_are_independent() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct Shared(Arc<std::sync::RwLock<BTreeSet<u8>>>);

    impl State for Shared {
        type Command = Edit;
        type Outcome = ();

        const CLONES_ARE_INDEPENDENT: bool = true;

        fn apply(&mut self, edit: Edit) {
            let mut set = self.0.write().unwrap();
            match edit {
                Edit::Add(key) => set.insert(key),
                Edit::Remove(key) => set.remove(&key),
            };
        }
    }
    test_state::<Shared>();
}

#[test]
#[should_panic = "a skipped field"]
fn a_skipped_field_that_apply_depends_on() {
    state!(
        Seen { count: usize, #[serde(skip)] seen: BTreeSet<u8> },
        |it, key| it.count += usize::from(it.seen.insert(key)),
        it.seen.remove(&key)
    );
    test_state::<Seen>();
}

#[test]
#[should_panic = "a skipped field"]
fn a_skipped_field_that_only_reads_depend_on() {
    state!(
        Outside { #[serde(skip)] set: BTreeSet<u8> },
        |it, key| it.set.insert(key),
        it.set.remove(&key)
    );
    short_test(TestCluster::of(Outside::default(), 3), EDITS, |it| it.set.clone());
}

/// Only a random order repeats a key, and a slow machine must not be spared those.
#[test]
#[should_panic = "a skipped field"]
fn a_skipped_field_in_a_slow_state() {
    state!(
        Slow { count: usize, #[serde(skip)] seen: BTreeSet<u8> },
        |it, key| {
            thread::sleep(Duration::from_millis(40));
            it.count += usize::from(it.seen.insert(key));
        },
        it.seen.remove(&key)
    );
    short_test(TestCluster::of(Slow::default(), 1), (0..20).map(Edit::Add), |_| ());
}

#[test]
#[should_panic = "(at `users[1].name`, it has \"\" instead of \"Ann\")"]
fn a_difference_has_its_field_and_both_values() {
    state!(
        Users { users: BTreeMap<u8, User>, #[serde(skip)] next_name: String },
        |it, key| it.users.insert(key, User { name: it.next_name.clone() }),
        (key, it.next_name = "Ann".into())
    );
    short_test(TestCluster::of(Users::default(), 1), [Edit::Remove(1), Edit::Add(1)], |_| ());
}

#[test]
fn the_larger_a_state_is_the_fewer_steps_it_gets() {
    static APPLIED: AtomicUsize = AtomicUsize::new(0);
    state!(Ballast { text: String }, |_it, _key| APPLIED.fetch_add(1, Relaxed), ());
    // The audit always applies all 20 commands in their order, so only the random steps differ.
    for (bytes, random_steps) in [(0, 256), (65_000, 96), (1_000_000, 6), (7_000_000, 0)] {
        let cluster = TestCluster::of(Ballast { text: "x".repeat(bytes) }, 1);
        (0..20).for_each(|key| cluster.submit(Edit::Add(key)).unwrap());
        APPLIED.store(0, Relaxed);
        drop(cluster);
        // There are three copies, and the check of an empty batch takes one more command.
        assert_eq!(APPLIED.load(Relaxed), 3 * (20 + random_steps) + 1, "{bytes} bytes");
    }
}

#[test]
fn a_state_beyond_the_budget_is_not_reloaded_for_each_command() {
    static LOADS: AtomicUsize = AtomicUsize::new(0);
    fn load<'de, D: serde::Deserializer<'de>>(from: D) -> Result<String, D::Error> {
        LOADS.fetch_add(1, Relaxed);
        String::deserialize(from)
    }
    state!(
        Ballast {
            #[serde(deserialize_with = "load")]
            text: String
        },
        |_it, _key| (),
        ()
    );
    let loads = [1, 50].map(|commands| {
        let mut cluster = TestCluster::of(Ballast { text: "x".repeat(7_000_000) }, 1);
        (0..commands).for_each(|key| cluster.submit(Edit::Add(key)).unwrap());
        // A replica loads its own snapshots too, so it has to be quiet while we count.
        cluster.crash(1);
        LOADS.store(0, Relaxed);
        drop(cluster);
        LOADS.load(Relaxed)
    });
    assert!(loads[0] > 0 && loads[0] == loads[1], "{loads:?}");
}

#[test]
#[should_panic = "not deterministic"]
fn a_late_random_number_in_a_state_beyond_the_budget() {
    state!(Large { text: String, number: u64 }, |it, _key| (), it.number = rand::random());
    let cluster = TestCluster::of(Large { text: "x".repeat(7_000_000), number: 0 }, 1);
    short_test(cluster, EDITS, |_| ());
}

#[derive(Clone, Serialize, Deserialize)]
struct User {
    name: String,
}

#[derive(Clone, Serialize, Deserialize)]
struct Dice;

impl State for Dice {
    type Command = ();
    type Outcome = (f64, u64);

    fn apply(&mut self, (): ()) -> (f64, u64) {
        (f64::NAN, rand::random())
    }
}

#[test]
#[should_panic = "two copies differ after the same commands (a command returns (NaN, "]
fn a_random_outcome() {
    short_test(TestCluster::of(Dice, 1), [()], |_| ());
}

#[test]
#[should_panic = "two copies differ after the same commands (a command returns <secret>"]
fn a_random_outcome_that_is_not_printed() {
    #[derive(PartialEq)]
    struct Token(u64);

    impl Debug for Token {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("<secret>")
        }
    }

    let as_token = |(_, number)| Token(number);
    let cluster = TestCluster::comparing_outcomes_by(as_token, Config::for_tests(1), |_| Ok(Dice));
    short_test(cluster, [()], |_| ());
}

#[test]
fn a_test_can_choose_what_is_compared_of_an_outcome() {
    let config = Config::for_tests(1);
    short_test(
        TestCluster::comparing_outcomes_by(|(nan, _)| nan, config, |_| Ok(Dice)),
        [()],
        |_| (),
    );
}

#[test]
#[should_panic = "Compared with what replica"]
fn replicas_that_differ_say_where() {
    state!(Random { number: u64 }, |it, _key| it.number = rand::random(), ());
    let cluster = TestCluster::of(Random::default(), 3).without_audit();
    cluster.submit(Edit::Add(1)).unwrap();
    cluster.wait_until_converged(|it| it.number).unwrap();
}

#[test]
#[should_panic = "not deterministic"]
fn a_random_number() {
    state!(
        Random { map: BTreeMap<u8, u64> },
        |it, key| it.map.insert(key, rand::random()),
        it.map.remove(&key)
    );
    test_state::<Random>();
}

#[test]
#[should_panic = "does not store all of its inner order"]
fn a_priority_queue_that_breaks_ties_differently() {
    let add = |job| JobCommand::Add { job, priority: job % 2 };
    let commands = [add(1), add(2), add(3), add(4), add(5), JobCommand::Take];
    short_test(without_checks::<Jobs>(), commands, |_| ());
}

/// slotmap 1.1.1 does not store the order of its free slots.
#[test]
#[should_panic = "does not store all of its inner order"]
fn a_slot_map_that_reuses_other_slots() {
    state!(
        Slots { slots: SlotMap<slotmap::DefaultKey, u8> },
        |it, key| it.slots.insert(key),
        it.slots.retain(|_, value| *value != key)
    );
    test_state::<Slots>();
}

/// Neither does petgraph 0.8.3.
#[test]
#[should_panic = "does not store all of its inner order"]
fn a_graph_that_reuses_other_nodes() {
    state!(
        Graph { graph: StableGraph<u8, ()> },
        |it, key| it.graph.add_node(key),
        it.graph.retain_nodes(|graph, node| graph[node] != key)
    );
    test_state::<Graph>();
}

#[derive(Clone, Copy, PartialEq)]
enum Quirk {
    None,
    /// Harmless: no two of its snapshots are the same.
    SaltedSnapshot,
    LateSnapshot,
    KeepsOldData,
    ForgetsItsCache,
    /// It claims to have a position, although it keeps nothing.
    ForgetsItsData,
}

struct Set {
    keys: Arc<Mutex<HashSet<u8>>>,
    cached_size: usize,
    position: Arc<Mutex<Option<Position>>>,
    quirk: Quirk,
}

impl Store for Set {
    type Command = Edit;
    type Outcome = ();

    fn apply(&mut self, batch: Batch<'_, Self>) -> StoreResult<()> {
        let position = batch.for_each(|edit, _| {
            match edit {
                Edit::Add(key) => self.keys.lock().insert(key),
                Edit::Remove(key) => self.keys.lock().remove(&key),
            };
            self.cached_size = self.keys.lock().len();
            Ok(())
        })?;
        *self.position.lock() = Some(position);
        Ok(())
    }

    fn sync(&mut self) -> StoreResult<()> {
        Ok(())
    }

    fn snapshot(&self) -> StoreResult<SnapshotWriter> {
        let salt: u64 = if self.quirk == Quirk::SaltedSnapshot { rand::random() } else { 0 };
        let keys = match self.quirk {
            Quirk::LateSnapshot => self.keys.clone(),
            _ => Arc::new(Mutex::new(self.keys.lock().clone())),
        };
        Ok(SnapshotWriter::new(move |to| Ok(serde_json::to_writer(to, &(salt, &*keys.lock()))?)))
    }

    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        let (_salt, keys): (u64, Vec<u8>) = serde_json::from_reader(from)?;
        if self.quirk != Quirk::KeepsOldData {
            self.keys.lock().clear();
        }
        self.keys.lock().extend(keys);
        if self.quirk != Quirk::ForgetsItsCache {
            self.cached_size = self.keys.lock().len();
        }
        Ok(())
    }

    fn committed(&self) -> StoreResult<Option<Position>> {
        Ok(if self.quirk == Quirk::ForgetsItsData { *self.position.lock() } else { None })
    }
}

fn test_store<V: PartialEq + Debug + 'static>(quirk: Quirk, view: fn(&Set) -> V) {
    let positions = Mutex::new(BTreeMap::new());
    let open = move |id| {
        let position = Arc::clone(positions.lock().entry(id).or_default());
        Ok(Set { keys: Arc::default(), cached_size: 0, position, quirk })
    };
    short_test(TestCluster::with(3, open), EDITS, view);
}

#[test]
fn a_correct_store_passes_even_if_its_snapshots_vary() {
    test_store(Quirk::None, |set| set.cached_size);
    test_store(Quirk::SaltedSnapshot, |set| set.cached_size);
}

#[test]
#[should_panic = "a snapshot that is taken late"]
fn a_snapshot_that_is_taken_late() {
    test_store(Quirk::LateSnapshot, |_| ());
}

#[test]
#[should_panic = "does not remove the old data"]
fn a_restore_that_leaves_old_data() {
    test_store(Quirk::KeepsOldData, |_| ());
}

#[test]
#[should_panic = "has kept its position, but not its data"]
fn a_restore_that_is_not_durable() {
    test_store(Quirk::ForgetsItsData, |_| ());
}

#[test]
#[should_panic = "a cache"]
fn a_restore_that_leaves_an_old_cache() {
    test_store(Quirk::ForgetsItsCache, |set| set.cached_size);
}
