//! One release.

use little_raft_cluster::{Batch, Error, Handle, SnapshotWriter, State, Store, StoreResult};
use little_raft_testkit::{Simulation, block_on, outside, simulate, simulate_store, unique_id};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, HashMap};
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::UNIX_EPOCH;

/// A `HashMap` must not keep a seed from repeating.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Shop {
    charges: HashMap<u64, u32>,
    cancelled: BTreeSet<u64>,
    listing: Vec<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
enum Command {
    Charge(u64),
    ChargeOnce(u64),
    Cancel(u64),
    Remove(u64),
    ChargeNow,
    List,
    Panic,
}

impl State for Shop {
    type Command = Command;
    type Outcome = ();

    fn apply(&mut self, command: Command) {
        match command {
            Command::Charge(order) => *self.charges.entry(order).or_default() += 1,
            Command::ChargeOnce(order) => _ = self.charges.insert(order, 1),
            Command::Cancel(order) => _ = self.cancelled.insert(order),
            Command::Remove(order) => _ = self.charges.remove(&order),
            Command::ChargeNow => _ = self.charges.insert(real_time(), 1),
            Command::List => self.listing = self.charges.keys().copied().collect(),
            Command::Panic => panic!("on purpose"),
        }
    }
}

fn real_time() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_nanos() as u64
}

fn shop() -> Simulation<Handle<Shop>, Shop> {
    simulate(Shop::default()).invariant(|shop| {
        for (order, charges) in &shop.charges {
            assert!(*charges == 1, "order {order} was charged twice");
            assert!(!shop.cancelled.contains(order), "order {order} was charged and cancelled");
        }
    })
}

fn retrying(command: fn(u64) -> Command) -> impl Fn(&Handle<Shop>) {
    move |replica| {
        let order = unique_id();
        while replica.submit(command(order)).wait().is_err() {}
    }
}

fn cancelling(has_failed: fn(&Error) -> bool) -> impl Fn(&Handle<Shop>) {
    move |replica| {
        let order = unique_id();
        if block_on(replica.submit(Command::ChargeOnce(order))).is_err_and(|it| has_failed(&it)) {
            while replica.submit(Command::Cancel(order)).wait().is_err() {}
        }
    }
}

#[test]
fn a_retry_without_a_key_is_found_and_explained_and_its_seed_repeats() {
    let run = |seeds| shop().client(retrying(Command::Charge)).seeds(seeds).try_run().unwrap_err();
    let failure = run(0..5);
    assert_eq!(failure.check, "your invariant");
    assert_eq!(failure.explanation.matches("commits Charge(").count(), 2, "{failure}");
    assert!(failure.explanation.contains("OutcomeUnknown"), "{failure}");
    assert!(failure.explanation.lines().count() < 30, "{failure}");
    assert!(failure.replay.starts_with(&format!("SEED={} cargo test", failure.seed)));
    assert!(failure.replay.ends_with("and_its_seed_repeats"));
    assert_eq!(run(failure.seed..failure.seed + 1), failure);
}

#[test]
fn taking_any_error_for_a_failure_is_found() {
    let failure = shop().client(cancelling(|_| true)).seeds(0..5).try_run().unwrap_err();
    assert!(failure.explanation.contains("charged and cancelled"), "{failure}");
}

#[test]
fn both_services_pass_once_they_are_mended() {
    let shop = shop().client(retrying(Command::ChargeOnce)).client(cancelling(Error::is_definite));
    shop.seeds(0..8).run();
}

#[test]
fn an_apply_that_reads_the_clock_is_found_without_an_invariant() {
    let failure = shop().client(retrying(|_| Command::ChargeNow)).try_run().unwrap_err();
    assert_eq!(failure.check, "replicas agree");
    assert!(failure.explanation.contains("A second run"), "{failure}");
}

#[test]
fn a_seed_that_cannot_repeat_is_reported() {
    let with_clock = shop().client(retrying(|_| Command::ChargeOnce(real_time())));
    assert_eq!(with_clock.seeds(0..1).try_run().unwrap_err().check, "a seed repeats");
}

#[test]
fn a_list_in_the_order_of_a_hash_map_is_found() {
    let shop = shop().client(retrying(Command::ChargeOnce)).client(retrying(|_| Command::List));
    assert_eq!(shop.try_run().unwrap_err().check, "replicas agree");
}

#[test]
fn a_panic_is_reported_with_its_place() {
    let failure = shop().client(retrying(|_| Command::Panic)).try_run().unwrap_err();
    assert_eq!(failure.check, "nothing panics");
    assert!(failure.explanation.contains(file!()), "{failure}");
}

#[derive(Default)]
struct Mail {
    promised: BTreeSet<u64>,
    sent: BTreeSet<u64>,
}

#[test]
fn an_outbox_loses_mail_if_it_is_emptied_before_the_mail_is_sent() {
    let outbox = |sends_first: bool| {
        let with_orders = shop().seeds(0..5).client(|replica| {
            let order = unique_id();
            if replica.submit(Command::ChargeOnce(order)).wait().is_ok() {
                outside(|mail: &mut Mail| mail.promised.insert(order));
            }
        });
        let with_delivery = with_orders.task(move |replica| {
            while let Ok(Some(order)) = replica.read(|it| it.charges.keys().min().copied()).wait() {
                let remove = || replica.submit(Command::Remove(order)).wait().is_ok();
                if sends_first || remove() {
                    outside(|mail: &mut Mail| mail.sent.insert(order));
                    remove();
                }
            }
        });
        with_delivery
            .eventually(|_| outside(|it: &mut Mail| assert!(it.promised.is_subset(&it.sent))))
    };
    assert_eq!(outbox(false).seeds(0..20).try_run().unwrap_err().check, "your `eventually`");
    outbox(true).run();
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mistake {
    RestoreLeavesOldData,
    LateSnapshot,
    OutcomeIsNotStored,
}

#[derive(Default)]
struct Counter {
    value: Arc<AtomicU64>,
    calls_since_start: u64,
    mistake: Option<Mistake>,
}

impl Store for Counter {
    type Command = u64;
    type Outcome = u64;

    fn apply(&mut self, batch: Batch<'_, Self>) -> StoreResult<()> {
        batch.for_each(|amount, _| {
            self.calls_since_start += 1;
            let before = self.value.fetch_add(amount, Relaxed);
            Ok(if self.mistake == Some(Mistake::OutcomeIsNotStored) {
                self.calls_since_start
            } else {
                before
            })
        })?;
        Ok(())
    }

    fn snapshot(&self) -> StoreResult<SnapshotWriter> {
        let value = match self.mistake {
            Some(Mistake::LateSnapshot) => self.value.clone(),
            _ => Arc::new(self.value.load(Relaxed).into()),
        };
        Ok(SnapshotWriter::new(move |to| Ok(to.write_all(&value.load(Relaxed).to_le_bytes())?)))
    }

    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        let mut bytes = [0; 8];
        from.read_exact(&mut bytes)?;
        if self.mistake != Some(Mistake::RestoreLeavesOldData) {
            self.value.store(0, Relaxed);
        }
        self.value.fetch_add(u64::from_le_bytes(bytes), Relaxed);
        Ok(())
    }
}

#[test]
fn mistakes_in_a_store_are_found_even_without_a_digest() {
    let counter = |mistake| {
        simulate_store(move || Counter { mistake, ..Counter::default() })
            .client(|it| _ = it.submit(1).wait())
    };
    for mistake in
        [Mistake::RestoreLeavesOldData, Mistake::LateSnapshot, Mistake::OutcomeIsNotStored]
    {
        assert_eq!(
            counter(Some(mistake)).try_run().map_err(|it| it.check),
            Err("replicas agree"),
            "{mistake:?}"
        );
    }
    counter(None).learners(1).seeds(0..3).run();
}
