//! Tests the rollback of panics and of trial migrations, for states whose clones share data or that
//! don't survive a round trip through serde.

use super::*;
use serde::Serializer;
use std::collections::BTreeMap;
use std::mem::replace;
use std::sync::Mutex;
use std::time::UNIX_EPOCH;

type Locked<T> = Arc<Mutex<T>>;

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(transparent)]
struct Transparent(Locked<u64>);

#[derive(Default, Serialize, Deserialize)]
struct Totals {
    total: u64,
}

#[derive(Clone, Serialize, Deserialize)]
enum Account {
    Own(u64),
    Joint(Locked<u64>),
}

fn unwrap_lock<S: Serializer>(value: &Locked<u64>, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_u64(*value.lock().unwrap())
}

/// Writes a list as a map that keeps its order, as an `IndexMap` does.
mod as_map {
    use super::*;

    pub fn serialize<S: Serializer>(keys: &Locked<Vec<u64>>, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(keys.lock().unwrap().iter().map(|key| (key, ())))
    }

    struct Keys;

    impl<'de> serde::de::Visitor<'de> for Keys {
        type Value = Vec<u64>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a map")
        }

        fn visit_map<A: serde::de::MapAccess<'de>>(self, mut map: A) -> Result<Vec<u64>, A::Error> {
            let mut keys = Vec::new();
            while let Some((key, ())) = map.next_entry()? {
                keys.push(key);
            }
            Ok(keys)
        }
    }

    pub fn deserialize<'de, D: serde::Deserializer<'de>>(
        from: D,
    ) -> Result<Locked<Vec<u64>>, D::Error> {
        Ok(Arc::new(from.deserialize_map(Keys)?.into()))
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Bank {
    plain: u64,
    transparent: Transparent,
    #[serde(flatten)]
    flattened: Locked<Totals>,
    accounts: Vec<Account>,
    #[serde(serialize_with = "unwrap_lock")]
    handwritten: Locked<u64>,
    list: Locked<Vec<u64>>,
    #[serde(with = "as_map")]
    map: Locked<Vec<u64>>,
    nested: Locked<Option<Option<u64>>>,
    /// Setting this to a time before 1970 makes the state fail to serialize.
    founded: Option<SystemTime>,
    #[serde(skip)]
    has_opened_one: Locked<bool>,
}

const PLACES: [&str; 8] =
    ["plain", "transparent", "flatten", "variant", "handwritten", "list", "map", "nested"];

#[replicated(version = 2, migrate = Self::migrate)]
impl Bank {
    pub fn open(&mut self, accounts: u64) {
        self.accounts = (0..accounts).map(Account::Own).collect();
        self.accounts.push(Account::Joint(Arc::default()));
        *self.list.lock().unwrap() = (0..100).collect();
        *self.map.lock().unwrap() = (0..100).collect();
    }

    pub fn change(&mut self, place: &str) {
        match place {
            "plain" => self.plain += 1,
            "transparent" => *self.transparent.0.lock().unwrap() += 1,
            "flatten" => self.flattened.lock().unwrap().total += 1,
            "variant" => {
                let Some(Account::Joint(balance)) = self.accounts.last() else { return };
                *balance.lock().unwrap() += 1;
            }
            "handwritten" => *self.handwritten.lock().unwrap() += 1,
            "list" => self.list.lock().unwrap().rotate_left(1),
            "map" => self.map.lock().unwrap().rotate_left(1),
            "nested" => {
                let mut nested = self.nested.lock().unwrap();
                *nested = nested.map_or(Some(None), |_| None);
            }
            "founded" => self.founded = Some(UNIX_EPOCH - Duration::from_secs(1)),
            "once" if !replace(&mut *self.has_opened_one.lock().unwrap(), true) => self.plain += 1,
            _ => {}
        }
    }

    pub fn change_and_panic(&mut self, place: &str) {
        self.change(place);
        let _poisoned = (place == "handwritten").then(|| self.handwritten.lock());
        resume_unwind(Box::new("on purpose"));
    }

    fn migrate(&mut self, _version: u32) -> StoreResult<()> {
        for place in PLACES {
            self.change(place);
        }
        Ok(())
    }
}

impl Bank {
    fn contents(&self) -> String {
        let bank = Bank { founded: None, ..self.clone() };
        format!("{} {:?}", serde_json::to_string(&bank).unwrap(), self.nested.lock().unwrap())
    }
}

impl<S: Service> Log<S> {
    fn undoing() -> Log<S> {
        let mut log = Log::new();
        log.step(Step::RaiseRules { rules: RULES, seed: new_seed() }).unwrap();
        log
    }

    /// Drops the copy for rollbacks, so that the next call takes a new one.
    fn forget_copy(&mut self) {
        self.store.inner.get_mut().undo.reset();
    }

    fn panic_in(&mut self, place: &str) {
        let outcome = self.call("change_and_panic", place.to_string()).unwrap();
        assert!(matches!(outcome, Outcome::Failed(CallError::Panicked)));
    }
}

fn opened_bank() -> (Log<Bank>, Bank) {
    let mut log = Log::undoing();
    log.call("open", 19).unwrap();
    let mut expected = Bank::default();
    expected.open(19);
    (log, expected)
}

#[test]
fn a_panic_changes_nothing_wherever_clones_share_data_and_whenever_the_copy_was_taken() {
    for place in PLACES {
        for copied_after in 0..=3 {
            let (mut log, mut expected) = opened_bank();
            for step in 0..6 {
                if step == copied_after {
                    log.forget_copy();
                }
                if step >= 3 {
                    log.panic_in(if step == 4 { "nowhere" } else { place });
                }
                log.call("change", place.to_string()).unwrap();
                expected.change(place);
                assert_eq!(log.state().contents(), expected.contents(), "{place}, {copied_after}");
            }
        }
    }
}

#[test]
fn a_shared_cache_that_serde_skips_has_no_say_in_an_undo() {
    let (mut log, mut expected) = opened_bank();
    log.call("change", "once".to_string()).unwrap();
    expected.change("once");
    log.panic_in("nowhere");
    assert_eq!(log.state().contents(), expected.contents());
}

#[test]
fn a_state_that_can_no_longer_be_encoded_goes_back_to_its_last_copy_that_could() {
    let (mut log, mut expected) = opened_bank();
    log.call("change", "founded".to_string()).unwrap();
    for _ in 0..3 {
        // Such large arguments fill the redo list, which forces a new copy of the state.
        log.call("change", "x".repeat(4 << 20)).unwrap();
        log.call("change", "transparent".to_string()).unwrap();
        expected.change("transparent");
        log.panic_in("transparent");
        assert_eq!(log.state().contents(), expected.contents());
        assert!(log.state().founded.is_some());
    }
}

#[test]
fn a_state_that_never_could_be_encoded_goes_back_to_its_clone() {
    let (mut log, expected) = opened_bank();
    log.call("change", "founded".to_string()).unwrap();
    log.forget_copy();
    log.panic_in("plain");
    assert_eq!(log.state().contents(), expected.contents());
}

#[test]
fn the_trial_of_a_migration_changes_nothing_that_clones_share() {
    let (mut log, expected) = opened_bank();
    assert_eq!(log.try_migration(), Ok(()));
    assert_eq!(log.state().contents(), expected.contents());
}

#[test]
fn a_view_does_not_change_with_the_state() {
    let (mut log, expected) = opened_bank();
    let (view, _) = log.store.view().unwrap();
    for place in PLACES {
        log.call("change", place.to_string()).unwrap();
    }
    assert_eq!(view.contents(), expected.contents());
}

/// A state that serializes, but does not deserialize.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Unloadable {
    #[serde(skip_serializing)]
    plain: u64,
    shared: Transparent,
}

#[replicated]
impl Unloadable {
    pub fn change(&mut self, place: &str) {
        match place {
            "plain" => self.plain += 1,
            _ => *self.shared.0.lock().unwrap() += 1,
        }
    }

    pub fn change_and_panic(&mut self, place: &str) {
        self.change(place);
        resume_unwind(Box::new("on purpose"));
    }
}

#[test]
fn a_state_that_cannot_be_loaded_stops_no_node_and_gets_no_call_twice() {
    let mut log = Log::<Unloadable>::undoing();
    log.panic_in("plain");
    assert_eq!(log.state().plain, 0);
    log.call("change", "shared".to_string()).unwrap();
    log.panic_in("plain");
    assert_eq!(*log.state().shared.0.lock().unwrap(), 1);
}

thread_local! {
    static COPIES: Cell<u32> = const { Cell::new(0) };
}

#[derive(Default, Serialize, Deserialize)]
struct Rows(BTreeMap<u64, u64>);

impl Clone for Rows {
    /// This is as slow as the clone of a large map.
    fn clone(&self) -> Rows {
        COPIES.set(COPIES.get() + 1);
        std::thread::sleep(Duration::from_millis(30));
        Rows(self.0.clone())
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Table {
    rows: Arc<Rows>,
}

#[replicated]
impl Table {
    pub fn put(&mut self, key: u64) {
        Arc::make_mut(&mut self.rows).0.insert(key, key);
    }
}

#[test]
fn a_write_through_make_mut_does_not_make_the_next_copy_due() {
    let mut log = Log::<Table>::undoing();
    for key in 0..50_u64 {
        log.call("put", key).unwrap();
    }
    assert!(COPIES.get() <= 5, "{} copies", COPIES.get());
}
