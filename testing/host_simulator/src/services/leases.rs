//! A `#[replicated]` service that asserts what `little_raft_methods` promises about timers,
//! idempotency keys, the cluster time and migrations. Its second release has a migration, a changed
//! rule, a new method and a new timer.

#![allow(unreachable_pub)] // Only public methods are replicated.

use super::choice;
use super::keep_books;
use crate::os::machines::BEGINNING;
use crate::os::scheduler::{Report, count};
use little_raft_cluster::backup;
use little_raft_methods::{Advice, Call, CallError, Replicated, ServiceStore, StoreResult, now};
use little_raft_methods::{replicated, term, version, yield_to_writes};
use little_raft_testkit::engine::settings::settings;
use little_raft_testkit::{elapsed, random, simulate_methods, sleep, unique_id};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;
use std::task::Poll;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Longer than any clock is ever wrong.
const KEY_LIFETIME: Duration = Duration::from_secs(3 * 3600);

/// How many leases there were after a call, and the time that it saw.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Grant {
    number: usize,
    at: SystemTime,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Leases {
    granted: BTreeSet<u64>,
    ends: BTreeMap<u64, SystemTime>,
    /// Counts one for each lease in version 1, and a hundred in version 2.
    fees: usize,
    latest_time: Option<SystemTime>,
    latest_term: usize,
}

impl Leases {
    fn on_write(&mut self) {
        if self.latest_time > Some(now()) {
            assert!(
                keep_books(|it: &mut Callers| it.has_asked_for_reset),
                "the time has gone back"
            );
            self.ends.clear();
        }
        assert!(self.latest_term <= term(), "the term has gone back");
        self.latest_time = Some(now());
        self.latest_term = term();
    }

    fn grant(&mut self, id: u64, millis: u64, fee: usize) -> Grant {
        self.on_write();
        assert!(self.next_end().is_none_or(|end| end > now()), "call {id} has overtaken a timer");
        assert!(self.granted.insert(id), "call {id} has run twice");
        self.ends.insert(id, now() + Duration::from_millis(millis));
        self.fees += fee;
        Grant { number: self.granted.len(), at: now() }
    }

    fn next_end(&self) -> Option<SystemTime> {
        self.ends.values().min().copied()
    }

    fn end_one(&mut self) {
        count("timers");
        self.on_write();
        let due = self.ends.iter().find(|(_, end)| **end <= now()).map(|(id, _)| *id);
        self.ends.remove(&due.expect("a timer has fired early"));
    }

    fn check(&self) {
        assert_eq!(self.fees, self.granted.len() * fee(), "the data is not that of its version");
        keep_books(|callers: &mut Callers| {
            assert!(self.granted.len() >= callers.highest, "an acknowledged lease is missing");
            let refused = callers.refused.iter().find(|id| self.granted.contains(id));
            assert_eq!(refused, None, "a call has run despite a definite error");
        });
    }
}

fn fee() -> usize {
    if version() >= 2 { 100 } else { 1 }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Old {
    leases: Leases,
}

#[replicated]
impl Old {
    pub fn grant(&mut self, id: u64, millis: u64) -> Grant {
        self.leases.grant(id, millis, 1)
    }

    pub fn latest(&self) -> Grant {
        Grant { number: self.leases.granted.len(), at: now() }
    }

    fn next_end(&self) -> Option<SystemTime> {
        self.leases.next_end()
    }

    #[call_at(next_end)]
    fn end(&mut self) {
        self.leases.end_one();
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct New {
    leases: Leases,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    reviewed_at: Option<SystemTime>,
}

#[replicated(version = 2, migrate = Self::migrate)]
impl New {
    pub fn grant(&mut self, id: u64, millis: u64) -> Grant {
        self.leases.grant(id, millis, fee())
    }

    pub fn latest(&self) -> Grant {
        yield_to_writes();
        Grant { number: self.leases.granted.len(), at: now() }
    }

    /// Returns the time at which it has run.
    pub fn touch(&mut self, _argument: u64) -> SystemTime {
        self.leases.on_write();
        now()
    }

    pub fn forget_review(&mut self) {
        assert_eq!(version(), 2, "a new method has run before its migration");
        self.reviewed_at = None;
    }

    pub fn review_after(&self, time: SystemTime) -> Poll<()> {
        assert_eq!(version(), 2, "a new query has run before its migration");
        if self.reviewed_at > Some(time) { Poll::Ready(()) } else { Poll::Pending }
    }

    fn next_end(&self) -> Option<SystemTime> {
        self.leases.next_end()
    }

    #[call_at(next_end)]
    fn end(&mut self) {
        self.leases.end_one();
    }

    fn next_review(&self) -> Option<SystemTime> {
        Some(self.reviewed_at.map_or(UNIX_EPOCH, |at| at + Duration::from_secs(2)))
    }

    #[call_at(next_review)]
    fn review(&mut self) {
        assert_eq!(version(), 2, "a new timer has fired before its migration");
        self.reviewed_at = Some(now());
    }

    fn migrate(&mut self, _version: u32) -> StoreResult<()> {
        count("migrations");
        self.leases.on_write();
        self.leases.fees *= 100;
        // The first run is always a trial.
        let is_first = !keep_books(|it: &mut Callers| replace(&mut it.has_seen_migration, true));
        if is_first && self.leases.granted.len() % 2 == 1 {
            return Err("the first attempt fails".into());
        }
        Ok(())
    }
}

/// What the callers know between them.
#[derive(Default)]
struct Callers {
    /// The calls that have a key, which anybody may repeat, with their first results.
    keyed: BTreeMap<u64, Option<Grant>>,
    refused: Vec<u64>,
    highest: usize,
    has_seen_migration: bool,
    has_asked_for_reset: bool,
    has_checked_reset: bool,
}

/// The calls that both releases have.
trait Node {
    fn grant(&self, id: u64, has_key: bool) -> Call<Grant>;
    fn latest(&self) -> Call<Grant>;
}

macro_rules! impl_node {
    ($release:ty) => {
        impl Node for Replicated<$release> {
            fn grant(&self, id: u64, has_key: bool) -> Call<Grant> {
                let keyed = self.client().with_key(&id.to_string(), KEY_LIFETIME);
                (if has_key { keyed } else { self.client() }).grant(id, id % 4 * 700)
            }

            fn latest(&self) -> Call<Grant> {
                self.client().latest()
            }
        }
    };
}

impl_node!(Old);
impl_node!(New);

/// How many of the clocks may be wrong.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum WrongClocks {
    None,
    Minority,
    All,
}

fn true_time() -> SystemTime {
    UNIX_EPOCH + BEGINNING + elapsed()
}

fn call(node: &dyn Node, wrong_clocks: WrongClocks) {
    let highest = keep_books(|callers: &mut Callers| callers.highest);
    let id = unique_id();
    let result = match random(0..4) {
        0 => node.latest().wait(),
        1 => node.grant(id, false).wait().inspect_err(|error| {
            if error.advice() != Advice::OutcomeUnknown {
                keep_books(|it: &mut Callers| it.refused.extend([id]));
            }
        }),
        2 => call_with_key(node, id),
        _ => return repeat_a_call(node),
    };
    let Ok(Grant { number, at }) = result else { return };
    assert!(number >= highest, "call {id} sees {number} leases after {highest}");
    keep_books(|callers: &mut Callers| callers.highest = callers.highest.max(number));
    if wrong_clocks < WrongClocks::All {
        // The time keeps its lead when it finds the clocks behind, as it does if notes come late.
        assert!(at < true_time() + Duration::from_secs(10), "call {id} sees a time in the future");
    }
    if wrong_clocks == WrongClocks::None {
        assert!(at > true_time() - Duration::from_secs(25), "call {id} sees a time in the past");
    }
}

fn repeat_a_call(node: &dyn Node) {
    let age = random(0..20) as usize;
    if let Some(id) = keep_books(|it: &mut Callers| it.keyed.keys().nth_back(age).copied()) {
        let _ = call_with_key(node, id);
    }
}

fn call_with_key(node: &dyn Node, id: u64) -> Result<Grant, CallError> {
    keep_books(|callers: &mut Callers| _ = callers.keyed.entry(id).or_default());
    let grant = node.grant(id, true).wait();
    assert_ne!(grant, Err(CallError::KeyInUse), "call {id} always has the same arguments");
    let grant = grant?;
    let first = keep_books(|callers: &mut Callers| callers.keyed.insert(id, Some(grant))).flatten();
    assert!(first.is_none_or(|first| first == grant), "call {id} got {first:?} and {grant:?}");
    Ok(grant)
}

fn call_new_methods(node: &Replicated<New>) {
    if random(0..4) == 0
        && node.client().forget_review().wait().is_ok()
        && let Ok(latest) = node.latest().wait()
    {
        count("blocking queries");
        let _ = node.client().review_after(latest.at).wait();
    }
}

/// Repeats a call at about the time when its key expires, perhaps with another argument.
fn use_short_key(node: &Replicated<New>) {
    const LIFETIME: Duration = Duration::from_secs(2);
    let client = node.client().with_key(&unique_id().to_string(), LIFETIME);
    let Ok(first) = client.touch(0).wait() else { return };
    sleep(Duration::from_millis(random(0..3000)));
    let Ok(before) = node.client().touch(0).wait() else { return };
    let argument = random(0..2);
    let second = client.touch(argument).wait();
    if keep_books(|it: &mut Callers| it.has_asked_for_reset) {
        return;
    }
    match second {
        Ok(second) if second == first => {
            assert!(argument == 0 && before < first + LIFETIME, "a key has lasted too long")
        }
        Ok(second) => assert!(second >= first + LIFETIME, "a key was forgotten early"),
        Err(error) => assert!(error != CallError::KeyInUse || argument == 1),
    }
}

/// A backup that is restored and written again still has a key.
fn restore_a_key(node: &Replicated<New>) -> StoreResult<()> {
    const BACKUP: &str = "/backup";
    sleep(Duration::from_secs(5));
    let key = format!("restored {}", unique_id());
    node.client().with_key(&key, KEY_LIFETIME).touch(0).wait()?;
    node.handle().write_backup(BACKUP)?;
    let mut store = ServiceStore::<New>::open("")?;
    backup::restore(BACKUP, &mut store)?;
    backup::write(BACKUP, &store)?;
    let bytes = little_raft_system::files().read(BACKUP.as_ref())?;
    assert!(String::from_utf8_lossy(&bytes).contains(&key), "a restore has lost a key");
    Ok(())
}

/// Once all clocks are right again, sets the time back. That must not cost any key.
fn reset_time(node: &Replicated<New>) -> Result<(), CallError> {
    if elapsed() < settings().faults_end + Duration::from_secs(6) {
        return Ok(());
    }
    let client = node.client().with_key(&unique_id().to_string(), Duration::from_secs(30));
    let first = client.touch(0).wait()?;
    keep_books(|it: &mut Callers| it.has_asked_for_reset = true);
    node.reset_time().wait()?;
    let time = node.client().touch(0).wait()?;
    assert!(time < true_time() + Duration::from_secs(10), "the time was not set back");
    assert_eq!(client.touch(0).wait()?, first, "a reset of the time has cost a key");
    keep_books(|it: &mut Callers| it.has_checked_reset = true);
    Ok(())
}

/// The seed also chooses the clocks, the size of the group, and whether there is an upgrade.
pub(super) fn run(seed: u64, is_traced: bool) -> Report {
    let voters = [1, 3, 3, 3, 3, 5][choice(seed, "voters", 6)];
    let (wrong_clocks, wrong_count) = match choice(seed, "clocks", 4) {
        0 => (WrongClocks::None, 0),
        1 => (WrongClocks::All, voters),
        _ => (WrongClocks::Minority, voters / 2),
    };
    let mut simulation = simulate_methods::<New>()
        .client(move |node| call(node, wrong_clocks))
        .client(call_new_methods)
        .client(use_short_key)
        .task(|node| _ = restore_a_key(node))
        .invariant(|state| state.leases.check())
        .eventually(|state| assert!(state.leases.ends.is_empty(), "a lease does not end"));
    if choice(seed, "upgrade", 2) == 0 {
        simulation = simulate_methods::<Old>()
            .client(move |node| call(node, wrong_clocks))
            .invariant(|state| state.leases.check())
            .upgrade_to(simulation);
    } else if wrong_clocks == WrongClocks::All {
        simulation = simulation
            .task(|node| _ = reset_time(node))
            .eventually(|_| assert!(keep_books(|it: &mut Callers| it.has_checked_reset)));
    }
    if choice(seed, "check", 4) == 0 {
        simulation = simulation.config(|config| config.consistency_check_interval = None);
    }
    let learners = usize::from(choice(seed, "learners", 5) == 0);
    simulation.voters(voters).learners(learners).wrong_clocks(wrong_count).report(seed, is_traced)
}
