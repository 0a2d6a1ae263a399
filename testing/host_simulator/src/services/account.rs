//! An account whose next release may take another fee for each deposit. A good upgrade has to go
//! through. A bad one must never change a deposit that has been checked. If a quorum keeps the old
//! release, it must change none at all once the operator has gone back.

use super::choice;
use super::keep_books;
use crate::os::dice::chance;
use crate::os::scheduler::{Report, count, is_alive};
use little_raft_cluster::storage::write_atomically;
use little_raft_cluster::store::Scan;
use little_raft_cluster::{Batch, Handle, Position, SnapshotWriter, State, Store, StoreResult};
use little_raft_codec::structure::mix;
use little_raft_system::{files, thread};
use little_raft_testkit::{Simulation, random, simulate, simulate_store};
use serde::{Deserialize, Serialize};
use std::io::{ErrorKind, Read, Write};
use std::path::Path;
use std::time::Duration;

const FILE: &str = "/srv/account";

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Account {
    deposits: u64,
    /// The number of the first deposit that was charged the new fee, or 0.
    first_overcharged: u64,
}

impl Account {
    fn deposit(&mut self, has_new_fee: bool) -> Account {
        self.deposits += 1;
        if has_new_fee && self.first_overcharged == 0 {
            self.first_overcharged = self.deposits;
        }
        *self
    }

    fn to_bytes(self) -> Vec<u8> {
        [self.deposits, self.first_overcharged].map(u64::to_le_bytes).concat()
    }

    fn read(from: &mut dyn Read) -> StoreResult<Account> {
        let mut bytes = [[0; 8]; 2];
        from.read_exact(bytes.as_flattened_mut())?;
        let [deposits, first_overcharged] = bytes.map(u64::from_le_bytes);
        Ok(Account { deposits, first_overcharged })
    }
}

trait Release: Store<Command = (), Outcome = Account> {
    fn account(&self) -> Account;
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Value<const HAS_NEW_FEE: bool> {
    account: Account,
}

impl<const HAS_NEW_FEE: bool> State for Value<HAS_NEW_FEE> {
    type Command = ();
    type Outcome = Account;

    fn apply(&mut self, (): ()) -> Account {
        self.account.deposit(HAS_NEW_FEE)
    }
}

impl<const HAS_NEW_FEE: bool> Release for Value<HAS_NEW_FEE> {
    fn account(&self) -> Account {
        self.account
    }
}

#[derive(Clone, Copy, Default)]
struct Database {
    account: Account,
    position: Option<Position>,
    has_new_fee: bool,
    is_durable: bool,
    /// If so, it has no digest, and its scans take a while.
    is_scanned: bool,
}

impl Database {
    fn open(mut self) -> Database {
        match files().read(Path::new(FILE)) {
            Ok(bytes) => {
                let mut rest = &bytes[..];
                self.account = Account::read(&mut rest).expect("it was written atomically");
                self.position = Position::from_bytes(rest).ok();
            }
            Err(error) => assert!(error.kind() == ErrorKind::NotFound || !is_alive()),
        }
        self
    }

    fn hash(&self) -> u64 {
        mix(self.account.deposits, self.account.first_overcharged)
    }
}

impl Store for Database {
    type Command = ();
    type Outcome = Account;

    fn apply(&mut self, batch: Batch<'_, Self>) -> StoreResult<()> {
        let position = batch.for_each(|(), _| Ok(self.account.deposit(self.has_new_fee)))?;
        self.position = self.is_durable.then_some(position);
        if self.is_durable && chance(0.1) { self.sync() } else { Ok(()) }
    }

    fn sync(&mut self) -> StoreResult<()> {
        let Some(position) = self.position else { return Ok(()) };
        let bytes = [self.account.to_bytes(), position.to_bytes()].concat();
        Ok(write_atomically(Path::new(FILE), |file, _| file.write_all(&bytes))?)
    }

    fn snapshot(&self) -> StoreResult<SnapshotWriter> {
        assert_unchanged(self.account);
        let bytes = self.account.to_bytes();
        Ok(SnapshotWriter::new(move |to| Ok(to.write_all(&bytes)?)))
    }

    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        if self.account.first_overcharged > 0 && !self.has_new_fee {
            count("repaired stores");
        }
        self.account = Account::read(from)?;
        Ok(())
    }

    fn committed(&self) -> StoreResult<Option<Position>> {
        Ok(self.position)
    }

    fn digest(&self) -> StoreResult<Option<u64>> {
        Ok((!self.is_scanned).then_some(self.hash()))
    }

    fn scan(&self) -> StoreResult<Option<Scan>> {
        let hash = self.hash();
        Ok(Some(Scan::new(move |_| {
            thread::sleep(Duration::from_millis(random(0..1500) >> random(0..8)));
            Ok(hash)
        })))
    }
}

impl Release for Database {
    fn account(&self) -> Account {
        self.account
    }
}

/// How many deposits have been acknowledged.
#[derive(Default)]
struct Acknowledged {
    so_far: u64,
    before_check: u64,
    /// The same, once all members have agreed on a state with those.
    checked: u64,
}

fn assert_unchanged(account: Account) {
    let checked = keep_books(|it: &mut Acknowledged| it.checked);
    let changed = account.first_overcharged;
    assert!(
        !(1..=checked).contains(&changed),
        "deposit {changed} was checked, and has been changed"
    );
}

fn call<S: Release>(replica: &Handle<S>) {
    let result = match random(0..3) {
        0 => replica.read_stale(S::account),
        _ => replica.submit(()).wait(),
    };
    let Ok(account) = result else { return };
    assert_unchanged(account);
    keep_books(|it: &mut Acknowledged| it.so_far = it.so_far.max(account.deposits));
}

fn check_final<S: Release>(store: &S, may_keep_new_fee: bool) {
    assert_unchanged(store.account());
    assert!(
        may_keep_new_fee || store.account().first_overcharged == 0,
        "a deposit has been changed"
    );
    assert!(store.account().deposits >= keep_books(|it: &mut Acknowledged| it.so_far));
}

fn upgrade<Old: Release, New: Release>(
    old: Simulation<Handle<Old>, Old>, new: Simulation<Handle<New>, New>, seed: u64, is_bad: bool,
) -> Simulation<Handle<New>, New> {
    let voters = [1, 2, 3, 3, 3, 3, 3, 5][choice(seed, "voters", 8)];
    let learners = usize::from(choice(seed, "learners", 4) == 0);
    let upgraded = 1 + choice(seed, "upgraded", voters + learners);
    // If most voters have the new rule, they may outvote the old one.
    let may_keep_new_fee = is_bad && 2 * upgraded >= voters;
    let old = old.compare(Old::account).client(call);
    let new = new.compare(New::account).client(call).eventually(|it| check_final(it, false));
    let new = new.voters(voters).learners(learners).duration(Duration::from_secs(15));
    if !is_bad {
        return old.upgrade_to(new);
    }
    let before_check = || keep_books(|it: &mut Acknowledged| it.before_check = it.so_far);
    let on_begin = || keep_books(|it: &mut Acknowledged| it.checked = it.before_check);
    // A voter that gets a snapshot from a bad leader is wrong too, and then no quorum may be left that
    // is right. The situations with a dispute cover that.
    let old = old.config(move |config| {
        if !may_keep_new_fee {
            config.catch_up_bytes = 64 << 20;
        }
    });
    let old = old.eventually(move |store| check_final(store, may_keep_new_fee));
    old.try_bad_release(new, upgraded, before_check, on_begin)
}

pub(super) fn run(seed: u64, is_traced: bool) -> Report {
    let is_bad = choice(seed, "is bad", 5) < 3;
    let kind = choice(seed, "kind", 4);
    let value = || simulate(Value::<false>::default());
    if kind == 0 && is_bad {
        return upgrade(value(), simulate(Value::<true>::default()), seed, true)
            .report(seed, is_traced);
    } else if kind == 0 {
        return upgrade(value(), value(), seed, false).report(seed, is_traced);
    }
    let is_scanned = choice(seed, "is scanned", 2) == 0;
    let store = |has_new_fee| {
        let database =
            Database { has_new_fee, is_durable: kind > 1, is_scanned, ..Database::default() };
        simulate_store(move || database.open())
    };
    upgrade(store(false), store(is_bad), seed, is_bad).report(seed, is_traced)
}
