//! One release.

use little_raft_cluster::{Batch, Error, Handle, SnapshotWriter, State, Store, StoreResult};
use little_raft_testkit::{Simulation, block_on, bookkeeping, elapsed, outside, sleep};
use little_raft_testkit::{simulate, simulate_store, unique_id};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, HashMap};
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, UNIX_EPOCH};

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
    assert!(failure.explanation.contains(": at `charges["), "{failure}");
}

#[test]
fn a_seed_that_cannot_repeat_is_reported() {
    let with_clock = shop().client(retrying(|_| Command::ChargeOnce(real_time())));
    assert_eq!(with_clock.seeds(0..1).try_run().unwrap_err().check, "a seed repeats");
}

#[test]
fn a_list_in_the_order_of_a_hash_map_is_found() {
    let shop = shop().client(retrying(Command::ChargeOnce)).client(retrying(|_| Command::List));
    let failure = shop.try_run().unwrap_err();
    assert_eq!(failure.check, "replicas agree");
    assert!(failure.explanation.contains(": at `listing["), "{failure}");
}

#[test]
fn a_simulation_in_which_no_write_succeeds_fails() {
    let only_reads = shop().client(|replica| _ = replica.read(|_| ()).wait());
    assert_eq!(only_reads.seeds(0..1).try_run().unwrap_err().check, "a call succeeds");

    let never_waits = shop().client(|replica| drop(replica.submit(Command::ChargeOnce(1))));
    let failure = never_waits.seeds(0..1).try_run().unwrap_err();
    assert!(failure.explanation.contains("ChargeOnce(…) gets no answer"), "{failure}");
    assert!(failure.explanation.contains("    a machine "), "{failure}");
}

#[test]
fn a_panic_is_reported_with_its_place() {
    let failure = shop().client(retrying(|_| Command::Panic)).try_run().unwrap_err();
    assert_eq!(failure.check, "nothing panics");
    assert!(failure.explanation.contains(file!()), "{failure}");
}

#[derive(Clone, Default)]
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
                bookkeeping(|mail: &mut Mail| mail.promised.insert(order));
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
            .eventually(|_| bookkeeping(|it: &mut Mail| assert!(it.promised.is_subset(&it.sent))))
    };
    assert_eq!(outbox(false).seeds(0..20).try_run().unwrap_err().check, "your `eventually`");
    outbox(true).run();
}

const LEASE: Duration = Duration::from_millis(500);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Lock {
    until: Duration,
    holders: u64,
}

impl State for Lock {
    /// The caller's time.
    type Command = Duration;
    /// The caller's number among the holders, if it has got the lock.
    type Outcome = Option<u64>;

    fn apply(&mut self, now: Duration) -> Option<u64> {
        (now >= self.until).then(|| {
            *self = Lock { until: now + LEASE, holders: self.holders + 1 };
            self.holders
        })
    }
}

#[test]
fn a_write_to_the_outside_without_a_fencing_token_is_found() {
    let lock = |checks_token: bool| {
        simulate(Lock::default()).client(move |replica| {
            let began = elapsed();
            let Ok(Some(token)) = replica.submit(began).wait() else { return };
            if elapsed() < began + LEASE {
                outside(|latest: &mut u64| {
                    if !checks_token || token > *latest {
                        assert!(token > *latest, "a former holder has written");
                        *latest = token;
                    }
                });
            }
        })
    };
    let failure = lock(false).try_run().unwrap_err();
    assert!(failure.explanation.contains("a former holder has written"), "{failure}");
    lock(true).seeds(0..4).run();
}

/// Each machine sends a mail each second, unless one has been sent.
fn mailers(ask: fn(u64) -> bool, send: fn(u64)) -> Simulation<Handle<Shop>, Shop> {
    shop().client(retrying(Command::ChargeOnce)).task(move |_| {
        let second = elapsed().as_secs();
        if !ask(second) {
            send(second);
        }
    })
}

fn send_once(sent: &mut BTreeSet<u64>, second: u64) {
    assert!(sent.insert(second), "a mail was sent twice");
}

#[test]
fn others_come_between_two_calls_to_the_outside_but_not_into_the_bookkeeping() {
    let ask = |second| outside(|sent: &mut BTreeSet<u64>| sent.contains(&second));
    let failure = mailers(ask, |it| outside(|sent| send_once(sent, it))).try_run().unwrap_err();
    assert!(failure.explanation.contains("a mail was sent twice"), "{failure}");

    let ask = |second| bookkeeping(|sent: &mut BTreeSet<u64>| sent.contains(&second));
    mailers(ask, |it| bookkeeping(|sent| send_once(sent, it))).seeds(0..4).run();
}

#[test]
fn the_destructors_of_a_killed_client_do_not_reach_the_outside() {
    #[derive(Clone, Default)]
    struct Unlocks {
        tried: u64,
        arrived: u64,
    }

    struct Guard;

    impl Drop for Guard {
        fn drop(&mut self) {
            bookkeeping(|unlocks: &mut Unlocks| unlocks.tried += 1);
            outside(|unlocks: &mut Unlocks| unlocks.arrived += 1);
        }
    }

    static TRIED: AtomicU64 = AtomicU64::new(0);
    let holders = shop().client(retrying(Command::ChargeOnce)).client(|_| {
        let guard = Guard;
        sleep(Duration::from_secs(1));
        // So only a kill drops it.
        std::mem::forget(guard);
    });
    let holders = holders.eventually(|_| {
        let Unlocks { tried, arrived } = bookkeeping(|it: &mut Unlocks| it.clone());
        TRIED.fetch_add(tried, Relaxed);
        assert_eq!(arrived, 0);
    });
    holders.seeds(0..3).run();
    assert!(TRIED.load(Relaxed) > 0);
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
