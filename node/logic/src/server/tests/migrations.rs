//! Raising the cluster version: the trial, the migration, and what happens if it fails.

use super::rig::{Counter, Rig, SECOND};
use crate::codec::values::pack_untyped;
use crate::config::NodeID;
use crate::error::ErrorKind;
use crate::fsm::activity::Activity;
use crate::fsm::context::{OrStop, now, version};
use crate::fsm::program::Program;
use crate::fsm::service::{Migrate, NoResult, Service, answer, decode};
use crate::fsm::state::{Durable, Export, Kind, Records, Storable, StoreResult};
use crate::fsm::tasks::Task;
use crate::proto::frame::{self, Code};
use crate::proto::log::{Command, SessionCall};
use crate::proto::message::{AdminRequest, BootstrapRequest, Consistency};
use crate::server::io::Action;
use crate::time::microseconds;
use serde::{Deserialize, Serialize};
use std::cell::{Cell, RefCell};
use std::io::Read;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

thread_local! {
    /// The time that each run of the migration has seen, on any node.
    static RUNS: RefCell<Vec<u64>> = const { RefCell::new(Vec::new()) };
    /// A way for the migration to fail that has nothing to do with the data.
    static SABOTAGE: Cell<fn()> = const { Cell::new(|| {}) };
    /// From this time on, the timer of [`Cents`] is due.
    static BONUS_AT: Cell<Option<SystemTime>> = const { Cell::new(None) };
    /// The activity of one node, and whether it showed a migration during each step of [`OnDisk`].
    static WATCHED: RefCell<Option<(Activity, Vec<bool>)>> = const { RefCell::new(None) };
}

/// The second release of [`Counter`]. Its migration multiplies the sum by 100, and then fails if
/// the sum was odd. It has a new query, `cents`, and a timer that adds 1000 once.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename = "Counter")]
struct Cents {
    sum: u64,
    #[serde(default)]
    has_bonus: bool,
}

fn migrate(sum: &mut u64, to: u32) -> StoreResult<()> {
    assert_eq!((to, version()), (2, 2));
    RUNS.with_borrow_mut(|runs| runs.push(microseconds(now())));
    let is_odd = *sum % 2 == 1;
    *sum *= 100;
    SABOTAGE.get()();
    if is_odd { Err("the sum is odd".into()) } else { Ok(()) }
}

impl Service for Cents {
    const COMMANDS: &'static [&'static str] = &["add", "bonus"];
    const QUERIES: &'static [&'static str] = &["cents"];
    const VERSION: u32 = 2;
    const MIGRATE: Option<Migrate<Self>> = Some(|state, to| migrate(&mut state.sum, to));
    type Client = ();

    fn apply(
        &mut self, method: &str, arguments: &[u8], reply: &mut Vec<u8>,
    ) -> Result<(), NoResult> {
        let (amount,) = if method == "bonus" { (1000,) } else { decode::<(u64,)>(arguments)? };
        self.has_bonus |= method == "bonus";
        self.sum += amount;
        answer(&self.sum, reply);
        Ok(())
    }

    fn check(method: &str, arguments: &[u8]) -> Result<(), NoResult> {
        Counter::check(method, arguments)
    }

    fn query(&self, _: &str, _: &[u8], reply: &mut Vec<u8>) -> Result<(), NoResult> {
        answer(&self.sum, reply);
        Ok(())
    }

    fn next_timer(&self, is_enabled: &dyn Fn(&str) -> bool) -> Option<(SystemTime, &'static str)> {
        let time = BONUS_AT.get()?;
        (is_enabled("bonus") && !self.has_bonus).then_some((time, "bonus"))
    }
}

/// The same migration for a durable state. It always opens empty, and replays the whole log.
#[derive(Default)]
struct OnDisk<const CAN_ROLL_BACK: bool> {
    counter: Counter,
    committed: u64,
}

fn note_watchdog() {
    WATCHED.with_borrow_mut(|watched| {
        if let Some((activity, seen)) = watched {
            seen.push(activity.running().is_some() && activity.is_migrating());
        }
    });
}

impl<const CAN_ROLL_BACK: bool> Durable for OnDisk<CAN_ROLL_BACK> {
    fn open(_: &Path) -> StoreResult<Self> {
        Ok(Self::default())
    }

    fn records(&self) -> StoreResult<Records> {
        Ok(Records::new())
    }

    fn checkpoint(&mut self, _: &Records, _: &[Vec<u8>]) -> StoreResult<()> {
        if self.counter.sum >= 100 && self.committed < 100 {
            note_watchdog();
        }
        self.committed = self.counter.sum;
        Ok(())
    }

    fn export(&self) -> StoreResult<Export> {
        Err("these tests need no export".into())
    }

    fn import(&mut self, _: &mut dyn Read) -> StoreResult<()> {
        Err("these tests need no import".into())
    }

    fn roll_back(&mut self) -> StoreResult<()> {
        if !CAN_ROLL_BACK {
            return Err("it cannot roll back".into());
        }
        self.counter.sum = self.committed;
        Ok(())
    }
}

impl<const CAN_ROLL_BACK: bool> Storable for OnDisk<CAN_ROLL_BACK> {
    const KIND: Kind<Self> = Kind::DURABLE;
}

impl<const CAN_ROLL_BACK: bool> Service for OnDisk<CAN_ROLL_BACK> {
    const COMMANDS: &'static [&'static str] = Counter::COMMANDS;
    const VERSION: u32 = 2;
    const MIGRATE: Option<Migrate<Self>> = Some(|state, to| {
        note_watchdog();
        migrate(&mut state.counter.sum, to)
    });
    type Client = ();

    fn apply(
        &mut self, method: &str, arguments: &[u8], reply: &mut Vec<u8>,
    ) -> Result<(), NoResult> {
        self.counter.apply(method, arguments, reply)
    }

    fn check(method: &str, arguments: &[u8]) -> Result<(), NoResult> {
        Counter::check(method, arguments)
    }

    fn query(&self, method: &str, arguments: &[u8], reply: &mut Vec<u8>) -> Result<(), NoResult> {
        self.counter.query(method, arguments, reply)
    }
}

/// A second release whose migration is data: it multiplies the sum by `FACTOR`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(transparent)]
struct Scaled<const FACTOR: u32> {
    counter: Counter,
}

impl<const FACTOR: u32> Service for Scaled<FACTOR> {
    const COMMANDS: &'static [&'static str] = Counter::COMMANDS;
    const VERSION: u32 = 2;
    const MIGRATE: Option<Migrate<Self>> = Some(|state, _| {
        state.counter.sum *= u64::from(FACTOR);
        Ok(())
    });
    type Client = ();

    fn migration_checksums() -> Vec<u32> {
        vec![0, FACTOR]
    }

    fn apply(
        &mut self, method: &str, arguments: &[u8], reply: &mut Vec<u8>,
    ) -> Result<(), NoResult> {
        self.counter.apply(method, arguments, reply)
    }

    fn check(method: &str, arguments: &[u8]) -> Result<(), NoResult> {
        Counter::check(method, arguments)
    }

    fn query(&self, method: &str, arguments: &[u8], reply: &mut Vec<u8>) -> Result<(), NoResult> {
        self.counter.query(method, arguments, reply)
    }
}

/// A cluster with this sum, in which node 1 leads, and only node 3 still has the old program.
fn nearly_upgraded<S: Service>(sum: u64) -> Rig {
    let mut rig = Rig::cluster(3);
    rig.write(1, sum);
    for host in [1, 2] {
        rig.restart_with::<S>(host);
        rig.until(|rig| rig.is_ready(host));
    }
    assert_eq!(rig.admin(1, &AdminRequest::Transfer { to: NodeID(1) }).code, Code::Done);
    rig.advance(2 * SECOND);
    rig
}

/// Upgrades the last node, and lets the leader's trial wait until the test releases it.
fn hold_trial<S: Service>(rig: &mut Rig) {
    rig.host(1).hold(|action| matches!(action, Action::Apply(Task::TryMigration)));
    rig.restart_with::<S>(3);
    rig.until(|rig| !rig.host(1).held.is_empty());
}

fn until_version(rig: &mut Rig, version: u32) {
    rig.until(|rig| (1..=3).all(|host| rig.status(host).version == version));
}

/// Waits until all nodes show that the migration has failed, and returns the error.
fn until_failed(rig: &mut Rig) -> String {
    rig.until(|rig| (1..=3).all(|host| rig.status(host).migration_error.is_some()));
    until_version(rig, 1);
    rig.status(1).migration_error.clone().unwrap()
}

fn sums(rig: &mut Rig) -> [u64; 3] {
    [1, 2, 3].map(|host| rig.read(host))
}

fn runs() -> usize {
    RUNS.with_borrow(Vec::len)
}

fn each_node_migrates_once<S: Service>() {
    let mut rig = nearly_upgraded::<S>(2);
    assert_eq!((rig.status(1).version, runs()), (1, 0));
    hold_trial::<S>(&mut rig);
    rig.advance(SECOND);
    rig.host(1).release();
    until_version(&mut rig, 2);
    assert_eq!(sums(&mut rig), [200; 3]);
    let times = RUNS.take();
    assert_eq!(times, [times[0]; 4], "the trial and all three nodes see the same time");
    rig.restart(2);
    assert_eq!(rig.write(1, 1), 201);
    until_version(&mut rig, 2);
    assert_eq!(sums(&mut rig), [201; 3]);
}

#[test]
fn each_node_migrates_a_state_in_memory_once_when_all_have_the_new_program() {
    each_node_migrates_once::<Cents>();
}

#[test]
fn each_node_migrates_a_durable_state_once_when_all_have_the_new_program() {
    each_node_migrates_once::<OnDisk<true>>();
}

#[test]
fn no_call_runs_between_the_trial_and_the_migration() {
    let mut rig = nearly_upgraded::<Cents>(2);
    let session = rig.open_session(1);
    hold_trial::<Cents>(&mut rig);
    let arguments = &pack_untyped(&(1,)).unwrap();
    let call =
        Command::Call(SessionCall { session, number: 1, answered: 0, method: "add", arguments });
    let early = rig.ask(1, frame::Kind::Command, &call);
    assert_eq!(rig.wait(early).code, Code::Retry);
    assert_eq!(rig.read(2), 2, "reads go on");
    rig.until(|rig| rig.status(2).is_migrating);

    rig.host(1).release();
    until_version(&mut rig, 2);
    let again = rig.ask(1, frame::Kind::Command, &call);
    assert_eq!(rig.wait(again).sum(), 201);
    assert!(!rig.status(2).is_migrating);
}

/// Has `add(1)` share its log entry with the command that ends the held trial, and returns its
/// result. A timer became due during the trial.
fn add_right_after_the_trial(rig: &mut Rig, session: u64) -> u64 {
    BONUS_AT.set(Some(UNIX_EPOCH));
    rig.host(1).release();
    rig.host(1).hold(|action| matches!(action, Action::PersistLog(_)));
    let last = rig.server(1).raft().log.last().index;
    // While this write waits for the disk, the next entry stays open.
    rig.ask(1, frame::Kind::Command, &Command::Open);
    rig.advance(SECOND / 25);
    let sent = rig.begin_write(1, session, 1);
    rig.host(1).release();
    let reply = rig.wait(sent);
    let entry = rig.server(1).raft().log.entry(reply.index).unwrap();
    let first = entry.transitions[0].commands().next().unwrap();
    let ends_trial =
        matches!(Command::read(first), Ok((Command::Enable { .. } | Command::Abort { .. }, _)));
    assert!(ends_trial && reply.index > last, "the test has missed the entry");
    reply.sum()
}

#[test]
fn a_call_in_the_entry_that_raises_the_version_comes_after_the_migration_and_the_timers() {
    let mut rig = nearly_upgraded::<Cents>(2);
    let session = rig.open_session(1);
    hold_trial::<Cents>(&mut rig);
    assert_eq!(add_right_after_the_trial(&mut rig, session), 200 + 1000 + 1);
}

/// The first release, if it had the timer already.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(transparent)]
struct WithTimer(Cents);

impl Service for WithTimer {
    const COMMANDS: &'static [&'static str] = Cents::COMMANDS;
    type Client = ();

    fn apply(
        &mut self, method: &str, arguments: &[u8], reply: &mut Vec<u8>,
    ) -> Result<(), NoResult> {
        self.0.apply(method, arguments, reply)
    }

    fn check(method: &str, arguments: &[u8]) -> Result<(), NoResult> {
        Cents::check(method, arguments)
    }

    fn query(&self, method: &str, arguments: &[u8], reply: &mut Vec<u8>) -> Result<(), NoResult> {
        self.0.query(method, arguments, reply)
    }
}

#[test]
fn timers_wait_for_the_trial_and_come_before_the_first_call_after_it() {
    for (sum, expected) in [(2, 200 + 1000 + 1), (3, 3 + 1000 + 1)] {
        BONUS_AT.set(None);
        let mut rig = nearly_upgraded::<Cents>(sum);
        rig.restart_with::<WithTimer>(3);
        rig.advance(3 * SECOND);
        let session = rig.open_session(1);
        hold_trial::<Cents>(&mut rig);
        assert_eq!(add_right_after_the_trial(&mut rig, session), expected);
    }
}

#[test]
fn a_timer_in_the_far_future_does_not_fire() {
    let mut rig = nearly_upgraded::<Cents>(2);
    BONUS_AT.set(Some(UNIX_EPOCH + Duration::from_secs(1 << 62)));
    rig.restart_with::<Cents>(3);
    rig.advance(5 * SECOND);
    assert_eq!(rig.write(1, 1), 200 + 1);
}

#[test]
fn a_leader_that_has_dropped_a_failed_migration_still_waits_for_the_operator() {
    let mut rig = nearly_upgraded::<Cents>(3);
    rig.restart_with::<Cents>(3);
    until_failed(&mut rig);
    rig.host(2).program.has_migration = false;
    rig.restart(2);
    rig.until(|rig| rig.is_ready(2));
    assert_eq!(rig.admin(2, &AdminRequest::Transfer { to: NodeID(2) }).code, Code::Done);
    rig.advance(3 * SECOND);
    assert_eq!(rig.write(2, 1), 4);
    assert_eq!(rig.admin(2, &AdminRequest::Migrate { id: 1 }).code, Code::Done);
    assert_eq!(rig.server(2).upgrade.version(), 2);
}

fn a_failed_migration_changes_nothing<S: Service>() {
    let mut rig = nearly_upgraded::<S>(3);
    rig.restart_with::<S>(3);
    assert!(until_failed(&mut rig).contains("the sum is odd"));
    assert_eq!(rig.write(1, 2), 5);
    rig.until(|rig| (1..=3).all(|host| rig.status(host).health().is_ok()));
    for host in 1..=3 {
        rig.restart_with::<Counter>(host);
        rig.until(|rig| rig.is_ready(host));
    }
    rig.advance(2 * SECOND);
    assert_eq!(rig.write(1, 2), 7);
    assert_eq!(sums(&mut rig), [7; 3]);
}

#[test]
fn after_a_failed_migration_in_memory_either_release_goes_on_at_the_old_version() {
    a_failed_migration_changes_nothing::<Cents>();
}

#[test]
fn after_a_failed_migration_on_disk_either_release_goes_on_at_the_old_version() {
    a_failed_migration_changes_nothing::<OnDisk<true>>();
}

#[test]
fn a_panic_or_a_failure_of_the_machine_in_the_trial_stops_no_node() {
    let ways: [fn(); 2] = [|| panic!("on purpose"), || Err::<(), _>("on purpose").or_stop()];
    for sabotage in ways {
        SABOTAGE.set(sabotage);
        let mut rig = nearly_upgraded::<OnDisk<true>>(2);
        rig.restart_with::<OnDisk<true>>(3);
        assert!(until_failed(&mut rig).contains("on purpose"));
        assert_eq!(rig.write(1, 1), 3);
    }
}

#[test]
fn a_state_that_cannot_roll_back_is_not_touched() {
    let mut rig = nearly_upgraded::<OnDisk<false>>(2);
    rig.restart_with::<OnDisk<false>>(3);
    until_failed(&mut rig);
    assert_eq!((sums(&mut rig), runs()), ([2; 3], 0));
}

#[test]
fn only_the_operator_tries_a_failed_migration_again() {
    let mut rig = nearly_upgraded::<Cents>(3);
    assert_eq!(rig.admin(1, &AdminRequest::Migrate { id: 1 }).code, Code::Unavailable);
    rig.restart_with::<Cents>(3);
    until_failed(&mut rig);
    assert_eq!(rig.admin(1, &AdminRequest::Transfer { to: NodeID(2) }).code, Code::Done);
    rig.advance(5 * SECOND);
    assert_eq!(runs(), 1);

    assert_eq!(rig.admin(1, &AdminRequest::Migrate { id: 2 }).code, Code::Invalid);
    assert_eq!(rig.write(1, 1), 4);
    rig.advance(5 * SECOND);
    assert_eq!(runs(), 2, "one request is one attempt");

    assert_eq!(rig.admin(1, &AdminRequest::Migrate { id: 3 }).code, Code::Done);
    until_version(&mut rig, 2);
    assert_eq!(sums(&mut rig), [400; 3]);
    assert_eq!(rig.status(2).migration_error, None);
}

#[test]
fn a_trial_that_ends_its_leader_is_not_repeated_by_the_next() {
    let mut rig = nearly_upgraded::<Cents>(2);
    hold_trial::<Cents>(&mut rig);
    rig.restart(1);
    until_failed(&mut rig);
    rig.advance(5 * SECOND);
    assert_eq!((rig.write(1, 2), runs()), (4, 0));
}

#[test]
fn a_node_that_is_rolled_back_during_the_trial_aborts_the_migration() {
    let mut rig = nearly_upgraded::<Cents>(2);
    hold_trial::<Cents>(&mut rig);
    rig.restart_with::<Counter>(3);
    rig.until(|rig| rig.is_ready(3));
    rig.host(1).release();
    until_failed(&mut rig);
    assert_eq!(sums(&mut rig), [2; 3]);
}

#[test]
fn a_quorum_that_is_being_rolled_back_when_the_trial_ends_aborts_the_migration() {
    let mut rig = nearly_upgraded::<Cents>(2);
    hold_trial::<Cents>(&mut rig);
    rig.crash(2);
    rig.crash(3);
    rig.settle();
    rig.host(1).release();
    rig.advance(SECOND / 10);
    for host in [2, 3] {
        rig.host(host).program = Program::of::<Counter>();
        rig.start(host);
    }
    until_failed(&mut rig);
    assert_eq!(sums(&mut rig), [2; 3]);
}

#[test]
fn the_version_waits_until_all_nodes_have_the_same_migration() {
    let mut rig = Rig::empty(3);
    for host in 1..=3 {
        rig.restart_with::<Scaled<10>>(host);
    }
    // Node 3 starts out with the previous release, and is then upgraded to a different build.
    rig.host(3).program.capabilities.retain(|it| !it.starts_with("cluster version 2"));
    rig.restart(3);
    rig.advance(3 * SECOND);
    assert_eq!(rig.bootstrap(1, &BootstrapRequest::new(1)).code, Code::Done);
    rig.write(1, 2);
    rig.restart_with::<Scaled<100>>(3);
    rig.advance(5 * SECOND);
    assert_eq!(rig.admin(1, &AdminRequest::Migrate { id: 1 }).code, Code::Unavailable);
    assert_eq!(sums(&mut rig), [2; 3]);
    let report = &rig.status(1).old_programs[&NodeID(3)];
    assert!(report.contains("migration 2 differs"), "{report}");

    rig.restart_with::<Scaled<10>>(3);
    until_version(&mut rig, 2);
    assert_eq!(sums(&mut rig), [20; 3]);

    // This node would replay its log with the other migration.
    rig.restart_with::<Scaled<100>>(3);
    rig.until(|rig| !rig.runs(3));
    assert_eq!(rig.host(3).error.as_ref().unwrap().kind(), ErrorKind::IncompatibleProgram);
}

#[test]
fn a_node_on_which_the_migration_fails_after_a_good_trial_stops() {
    let mut rig = nearly_upgraded::<Cents>(2);
    hold_trial::<Cents>(&mut rig);
    rig.host(3).hold(|action| matches!(action, Action::Apply(_)));
    rig.host(1).release();
    rig.until(|rig| rig.status(1).version == 2 && rig.status(2).version == 2);
    SABOTAGE.set(|| panic!("on purpose"));
    rig.host(3).release();
    rig.until(|rig| !rig.runs(3));
    assert_eq!(rig.host(3).error.as_ref().unwrap().kind(), ErrorKind::MachineFailed);
}

#[test]
fn the_watchdog_sees_the_trial_the_migration_and_its_checkpoint_for_what_they_are() {
    let mut rig = Rig::cluster(1);
    rig.write(1, 2);
    rig.restart_with::<OnDisk<true>>(1);
    let activity = rig.server(1).shared.activity.clone();
    WATCHED.set(Some((activity.clone(), Vec::new())));
    rig.until(|rig| rig.status(1).version == 2);
    rig.advance(2 * SECOND);
    assert_eq!(WATCHED.take().unwrap().1, [true; 3]);
    assert!(!activity.is_migrating());
}

#[test]
fn a_leader_that_hangs_in_its_trial_resigns_and_the_others_migrate_without_it() {
    let mut rig = nearly_upgraded::<Cents>(2);
    hold_trial::<Cents>(&mut rig);
    rig.host(1).hang_in("Service::MIGRATE");
    rig.until(|rig| rig.status(2).version == 2);
    assert!(rig.status(1).stuck_in.is_some() && rig.status(1).is_migrating);
    assert_eq!(rig.write(2, 1), 201);
}

#[test]
fn a_trial_that_takes_long_on_every_node_outlasts_their_resignations() {
    let mut rig = nearly_upgraded::<Cents>(2);
    hold_trial::<Cents>(&mut rig);
    rig.host(1).hang_in("Service::MIGRATE");
    for host in [2, 3] {
        rig.host(host).hold(|action| matches!(action, Action::Apply(Task::TryMigration)));
    }
    let mut waiting = vec![2, 3];
    while !waiting.is_empty() {
        rig.until(|rig| waiting.iter().any(|host| !rig.host(*host).held.is_empty()));
        for host in
            waiting.extract_if(.., |host| !rig.host(*host).held.is_empty()).collect::<Vec<_>>()
        {
            rig.host(host).hang_in("Service::MIGRATE");
        }
    }
    rig.advance(30 * SECOND);
    rig.host(1).release();
    rig.until(|rig| rig.status(1).version == 2);
    assert_eq!(runs(), 2, "node 1 has run one trial, and then the migration");
    rig.host(2).release();
    rig.host(3).release();
    until_version(&mut rig, 2);
    assert_eq!(sums(&mut rig), [200; 3]);
}

#[test]
fn a_leader_that_is_deposed_before_it_has_applied_its_own_attempt_does_not_abort_it() {
    let mut rig = nearly_upgraded::<Cents>(2);
    rig.host(1).hold(|action| matches!(action, Action::Apply(_)));
    rig.restart_with::<Cents>(3);
    rig.until(|rig| rig.status(2).is_migrating);
    assert!(rig.leads(1));
    rig.until(|rig| !rig.status(2).is_migrating);
    assert_eq!((rig.status(2).version, &rig.status(2).migration_error), (2, &None));
}

#[test]
fn a_leader_with_the_old_program_aborts_the_migration() {
    let mut rig = nearly_upgraded::<Cents>(2);
    hold_trial::<Cents>(&mut rig);
    rig.host(1).hang_in("Service::MIGRATE");
    rig.crash(2);
    rig.restart_with::<Counter>(3);
    rig.until(|rig| rig.status(3).migration_error.is_some());
    assert_eq!(rig.write(3, 1), 3);
}

#[test]
fn a_new_query_waits_for_the_migration() {
    let mut rig = nearly_upgraded::<Cents>(3);
    let cents = |rig: &mut Rig| {
        let sent = rig.begin_query(2, "cents", Consistency::Local);
        rig.wait(sent)
    };
    assert_eq!(cents(&mut rig).code, Code::Refused, "one node lacks it");
    rig.restart_with::<Cents>(3);
    until_failed(&mut rig);
    assert_eq!(cents(&mut rig).code, Code::Refused, "all have it, but the migration has failed");
    rig.write(1, 1);
    assert_eq!(rig.admin(1, &AdminRequest::Migrate { id: 1 }).code, Code::Done);
    assert_eq!(cents(&mut rig).sum(), 400);
}

#[test]
fn a_program_that_has_dropped_a_method_can_add_a_voter() {
    let mut rig = Rig::cluster(1);
    rig.restart_with::<WithTimer>(1);
    rig.advance(3 * SECOND);
    rig.restart_with::<Counter>(1);
    rig.add_host(2, 2, &[(2, 2)]);
    rig.start(2);
    let add = AdminRequest::Add { node: NodeID(2), address: "host2".into(), votes: true };
    assert_eq!(rig.admin(1, &add).code, Code::Done);
}

/// Three empty nodes with the second release.
fn empty_with_cents() -> Rig {
    let mut rig = Rig::empty(3);
    for host in 1..=3 {
        rig.restart_with::<Cents>(host);
    }
    rig.advance(3 * SECOND);
    rig
}

#[test]
fn a_new_cluster_migrates_before_its_first_call_even_if_its_leader_changes() {
    let mut rig = empty_with_cents();
    rig.host(1).hold(|action| matches!(action, Action::Apply(Task::TryMigration)));
    rig.until(|rig| {
        rig.admin_once(1, &AdminRequest::Bootstrap(BootstrapRequest::new(1)));
        !rig.host(1).held.is_empty()
    });
    let early = rig.begin_query(1, "cents", Consistency::Stale);
    assert_eq!(rig.wait(early).code, Code::Retry);
    rig.restart(1);
    until_version(&mut rig, 2);
}

#[test]
fn an_old_backup_is_migrated_when_it_is_restored_and_survives_if_that_fails() {
    for sum in [2, 3] {
        let mut old = Rig::cluster(1);
        old.write(1, sum);
        let backup = old.backup(1);
        let mut rig = empty_with_cents();
        let request = rig.upload(1, &backup);
        let code = rig.bootstrap(1, &request).code;
        if sum == 2 {
            assert_eq!((code, sums(&mut rig)), (Code::Done, [200; 3]));
            continue;
        }
        assert_eq!(code, Code::Invalid);
        rig.advance(5 * SECOND);
        for host in 1..=3 {
            assert!(rig.status(host).health().is_err(), "node {host} serves no calls");
        }
        for host in 1..=3 {
            rig.restart_with::<Counter>(host);
        }
        rig.advance(5 * SECOND);
        assert_eq!(rig.write(1, 1), 4);
        rig.until(|rig| (1..=3).all(|host| rig.status(host).health().is_ok()));
    }
}

#[test]
fn a_program_with_another_migration_founds_no_cluster_from_a_backup() {
    let mut old = Rig::empty(1);
    old.restart_with::<Scaled<10>>(1);
    assert_eq!(old.bootstrap(1, &BootstrapRequest::new(1)).code, Code::Done);
    let backup = old.backup(1);

    let mut rig = Rig::empty(1);
    rig.restart_with::<Scaled<100>>(1);
    let request = rig.upload(1, &backup);
    assert_eq!(rig.bootstrap(1, &request).code, Code::Refused);
    rig.restart_with::<Scaled<10>>(1);
    let request = rig.upload(1, &backup);
    assert_eq!(rig.bootstrap(1, &request).code, Code::Done);
}

#[test]
fn a_backup_does_not_carry_a_failed_migration_into_the_new_cluster() {
    let mut old = nearly_upgraded::<Cents>(3);
    old.restart_with::<Cents>(3);
    until_failed(&mut old);
    old.write(1, 1);
    let backup = old.backup(2);
    let mut rig = empty_with_cents();
    let request = rig.upload(1, &backup);
    assert_eq!(rig.bootstrap(1, &request).code, Code::Done);
    assert_eq!(rig.write(1, 1), 401);
}

#[test]
fn a_leader_does_not_change_its_mind_after_it_has_aborted_a_migration() {
    let mut rig = nearly_upgraded::<Cents>(2);
    hold_trial::<Cents>(&mut rig);
    rig.restart_with::<Counter>(3);
    rig.advance(SECOND);
    // The leader's applier is slow to reach the `Abort`, and the reason for it goes away meanwhile.
    rig.host(1).release();
    rig.settle();
    rig.host(1).hold(|action| matches!(action, Action::Apply(_)));
    rig.until(|rig| rig.status(2).migration_error.is_some());
    rig.crash(3);
    rig.advance(3 * SECOND);
    assert_eq!(rig.status(2).version, 1);
}
