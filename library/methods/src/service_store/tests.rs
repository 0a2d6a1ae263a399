//! Feeds a service store the entries that a cluster would rarely produce.

#![allow(unreachable_pub, dead_code)] // Nobody uses the generated clients.

mod undo;

use super::*;
use crate::context::{microseconds, system_time};
use crate::pace::{MAX_BLIND_TICKS, Pace, TICK};
use crate::state::{Durable, KeyTable, Records, WriteSnapshot};
use crate::{Config, Consistency, Host, OrStop, Replicated};
use crate::{now, replicated, testing, version, yield_to_writes};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::time::Instant;
use tempfile::TempDir;
use test_support::{free_address, wait_until};

const SECOND: u64 = 1_000_000;

/// It notes all that happens to it.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Diary {
    lines: Vec<String>,
    alarm: Option<SystemTime>,
}

#[replicated(version = 2, migrate = Self::migrate, unchecked_fields = ["owner"])]
impl Diary {
    pub fn write(&mut self, line: &str) {
        self.lines.push(line.into());
    }

    pub fn set_alarm(&mut self, seconds: u64) {
        self.alarm = Some(now() + Duration::from_secs(seconds));
    }

    fn alarm(&self) -> Option<SystemTime> {
        self.alarm
    }

    #[call_at(alarm)]
    fn ring(&mut self) {
        self.alarm = None;
        self.write("ring");
    }

    fn migrate(&mut self, _version: u32) -> StoreResult<()> {
        if self.lines.contains(&"unfit".into()) {
            return Err("a line is unfit".into());
        }
        if self.lines.contains(&"cut short".into()) {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        self.write("migrate");
        Ok(())
    }
}

/// A durable state whose migration changes `mode`, and then fails in the way that it says.
#[derive(Default)]
struct Fragile {
    mode: String,
    saved_mode: String,
}

#[replicated(durable, version = 2, migrate = Self::migrate)]
impl Fragile {
    pub fn set_mode(&mut self, mode: &str) {
        self.mode = mode.into();
    }

    fn migrate(&mut self, _version: u32) -> StoreResult<()> {
        match &*replace(&mut self.mode, "migrated".into()) {
            "panic" => panic!("on purpose"),
            "full disk" => Err("the disk is full").or_stop(),
            _ => Ok(()),
        }
    }
}

impl Durable for Fragile {
    fn open(_: &Path) -> StoreResult<Fragile> {
        Ok(Fragile::default())
    }

    fn records(&self) -> StoreResult<Records> {
        Ok(Records::new())
    }

    fn checkpoint(&mut self, _: &Records) -> StoreResult<()> {
        self.saved_mode = self.mode.clone();
        Ok(())
    }

    fn roll_back(&mut self) -> StoreResult<()> {
        self.mode = self.saved_mode.clone();
        Ok(())
    }

    fn snapshot(&self) -> StoreResult<WriteSnapshot> {
        Ok(Box::new(|_| Ok(())))
    }

    fn restore(&mut self, _: &mut dyn Read) -> StoreResult<()> {
        Ok(())
    }

    fn digest(&self, _: &dyn Fn() -> bool) -> StoreResult<u64> {
        Ok(0)
    }

    fn key_table(&self) -> &dyn KeyTable {
        self
    }

    fn view(&self) -> StoreResult<Fragile> {
        if self.mode == "no view" {
            return Err("the disk is busy".into());
        }
        Ok(Fragile { mode: self.mode.clone(), saved_mode: self.mode.clone() })
    }

    fn engine() -> Option<&'static str> {
        Some(ENGINE.get())
    }
}

/// No test gives it a key.
impl KeyTable for Fragile {
    fn get(&self, _: &[u8]) -> StoreResult<Option<Vec<u8>>> {
        Ok(None)
    }

    fn insert(&self, _: &[u8], _: u64, _: &[u8]) -> StoreResult<bool> {
        Ok(true)
    }

    fn delete_expired(&self, _: u64, _: u64) -> StoreResult<u64> {
        Ok(0)
    }

    fn count(&self) -> StoreResult<u64> {
        Ok(0)
    }
}

thread_local! {
    static ENGINE: Cell<&'static str> = const { Cell::new("engine 1") };
}

/// Starts a node for each of these engines.
fn start_nodes<const N: usize>(dir: &Path, engines: [&'static str; N]) -> [Replicated<Fragile>; N] {
    let seeds = engines.map(|_| free_address());
    std::array::from_fn(|index| {
        ENGINE.set(engines[index]);
        let host = Host::open(dir.join(index.to_string()), "test", &seeds[index]).unwrap();
        Replicated::start(&host, "main", Config::new(&seeds).bootstrapping()).unwrap()
    })
}

#[test]
fn nodes_with_different_engines_say_so() {
    let dir = TempDir::new().unwrap();
    let [first, second] = start_nodes(dir.path(), ["engine 1", "engine 2"]);
    let text = format!("runs engine 1, but {} runs engine 2", second.handle().address());
    wait_until(&text, || first.handle().health().warnings.iter().any(|it| it.contains(&text)));
}

#[test]
fn a_slow_query_that_gets_no_view_fails_and_stops_nothing() {
    let dir = TempDir::new().unwrap();
    let [node] = start_nodes(dir.path(), ["engine 1"]);
    node.client().set_mode("no view").wait().unwrap();
    let error = node.read(Consistency::Stale, |_| yield_to_writes()).wait().unwrap_err();
    assert!(error.to_string().contains("cannot get a view"), "{error}");
    assert_eq!(node.client().set_mode("second").wait(), Ok(()));
}

#[test]
#[should_panic = "`Fragile` fails on disk"]
fn the_check_finds_a_durable_state_that_keeps_nothing() {
    crate::check::check::<Fragile>(0..1);
}

#[test]
#[cfg(unix)]
fn only_the_owner_can_enter_the_directory_of_a_state() {
    use std::os::unix::fs::MetadataExt;
    let dir = TempDir::new().unwrap();
    ServiceStore::<Fragile>::open(dir.path().join("state")).unwrap();
    assert_eq!(dir.path().join("state").metadata().unwrap().mode() & 0o077, 0);
}

/// A store whose cluster is at version 1, with a leader that knows the time.
struct Log<S: Service> {
    store: ServiceStore<S>,
    term: Term,
    _dir: TempDir,
}

impl<S: Service> Log<S> {
    fn new() -> Log<S> {
        let dir = TempDir::new().unwrap();
        let mut log = Log { store: ServiceStore::open(dir.path()).unwrap(), term: 1, _dir: dir };
        log.stamp(1000, 0);
        log.step(Step::Enable(Program { version: 1, ..Program::of::<S>() })).unwrap();
        log
    }

    fn header(&mut self) -> &Header {
        &self.store.inner.get_mut().own.header
    }

    fn state(&mut self) -> &S {
        &self.store.inner.get_mut().state
    }

    fn apply(&mut self, action: &Action<'_>) -> StoreResult<Outcome> {
        self.store.execute(Command::new(action), self.term)
    }

    fn stamp(&mut self, seconds: u64, era: u64) {
        self.apply(&Action::Stamp(Some(Stamp { time: seconds * SECOND, era }))).unwrap();
    }

    fn call<A: Serialize + DeserializeOwned>(
        &mut self, method: &str, argument: A,
    ) -> StoreResult<Outcome> {
        let arguments = little_raft_codec::encode(&(argument,)).unwrap();
        self.apply(&Action::Call { method, arguments: &arguments, key: None })
    }

    fn step(&mut self, step: Step) -> StoreResult<Outcome> {
        let after = self.header().steps;
        self.apply(&Action::Upgrade { after, step })
    }

    /// Makes this store the runner, and returns its result.
    fn try_migration(&mut self) -> Result<(), String> {
        let shared = self.store.shared.clone();
        self.step(Step::Prepare { runner: shared.incarnation }).unwrap();
        let inner = self.store.inner.get_mut();
        inner.unsaved_since = Some(Instant::now());
        inner.run_trial_if_due().unwrap();
        shared.trial_result_for(self.header()).unwrap()
    }

    fn digest(&self) -> u64 {
        self.store.scan().unwrap().unwrap().run(&|| false).unwrap()
    }

    fn snapshot(&self) -> Vec<u8> {
        let inner = self.store.inner.lock();
        let mut bytes = Vec::new();
        inner.own.write(&mut bytes).unwrap();
        S::Kind::snapshot(&inner.state, S::OPTIONS, Encoder::Buffered).unwrap()(&mut bytes)
            .unwrap();
        bytes
    }
}

fn is_outdated<T>(result: StoreResult<T>) -> bool {
    result.is_err_and(|error| matches!(error.downcast_ref(), Some(Error::Outdated(_))))
}

#[test]
fn arguments_that_this_release_cannot_read_make_it_outdated() {
    let mut log = Log::<Diary>::new();
    assert!(is_outdated(log.call("set_alarm", String::from("soon"))));
    assert_eq!(log.state().alarm, None);
}

#[test]
fn timers_and_calls_wait_for_the_migration_and_then_the_timers_come_first() {
    let mut log = Log::<Diary>::new();
    log.call("set_alarm", 5).unwrap();
    assert_eq!(log.try_migration(), Ok(()));
    log.stamp(1010, 0);
    assert!(matches!(log.call("write", String::from("early")), Ok(Outcome::TooEarly)));
    log.step(Step::Enable(Program::of::<Diary>())).unwrap();
    log.call("write", String::from("late")).unwrap();
    assert_eq!(log.state().lines, ["migrate", "ring", "late"]);
}

#[test]
fn a_step_that_comes_late_does_nothing() {
    let mut log = Log::<Diary>::new();
    log.try_migration().unwrap();
    let after = log.header().steps;
    log.step(Step::Reset).unwrap();
    log.apply(&Action::Upgrade { after, step: Step::Enable(Program::of::<Diary>()) }).unwrap();
    assert_eq!(log.header().version, 1);
}

#[test]
fn a_failure_can_be_reset_before_a_new_leader_knows_the_time() {
    let mut log = Log::<Diary>::new();
    log.step(Step::Fail("no".into())).unwrap();
    log.term += 1;
    assert!(matches!(log.apply(&Action::Tick), Ok(Outcome::TooEarly)));
    log.step(Step::Reset).unwrap();
    assert_eq!(log.header().migration_error, None);
}

#[test]
fn a_migration_that_fails_here_after_a_good_trial_elsewhere_blames_the_data() {
    for line in ["unfit", "cut short"] {
        let mut log = Log::<Diary>::new();
        log.call("write", String::from(line)).unwrap();
        let error = log.step(Step::Enable(Program::of::<Diary>())).err().unwrap().to_string();
        assert!(error.contains("It has succeeded on another node"), "{error}");
        assert!(error.contains("before you replace it"), "{error}");
    }
}

#[test]
fn a_trial_that_panics_or_fills_the_disk_leaves_the_state_as_it_was() {
    for (mode, reason) in [("panic", "panicked"), ("full disk", "disk is full")] {
        let mut log = Log::<Fragile>::new();
        log.call("set_mode", String::from(mode)).unwrap();
        let error = log.try_migration().unwrap_err();
        assert!(error.contains(reason), "{error}");
        assert_eq!(log.state().mode, mode);
    }
}

#[test]
fn a_release_with_other_migrations_can_neither_follow_the_cluster_nor_restore_its_backup() {
    let mut log = Log::<Diary>::new();
    let edited = Program { checksum: Some(7), ..Program::of::<Diary>() };
    assert!(is_outdated(log.step(Step::Enable(edited))));

    let header = &mut log.store.inner.get_mut().own.header;
    header.checksum = Some(7);
    assert_eq!(header.restored(0).checksum, Some(7));
    assert!(is_outdated(Log::<Diary>::new().store.restore_backup(&mut &log.snapshot()[..])));
}

#[test]
fn a_restore_forgets_a_failed_migration() {
    let mut log = Log::<Diary>::new();
    log.step(Step::Fail("no".into())).unwrap();
    let mut restored = Log::<Diary>::new();
    restored.store.restore_backup(&mut &log.snapshot()[..]).unwrap();
    assert_eq!(restored.header().migration_error, None);
}

#[test]
fn a_new_leader_whose_clock_is_behind_does_not_set_the_time_back() {
    let mut log = Log::<Diary>::new();
    log.term += 1;
    log.stamp(10, 0);
    assert_eq!(log.header().time, 1000 * SECOND);
}

#[test]
fn a_leader_that_has_missed_a_reset_does_not_bring_the_old_time_back() {
    let mut log = Log::<Diary>::new();
    log.apply(&Action::ResetTime(Stamp { time: 10 * SECOND, era: 0 })).unwrap();
    log.term += 1;
    log.stamp(1001, 0);
    assert!(matches!(log.call("set_alarm", 5), Ok(Outcome::TooEarly)));
    log.stamp(11, 1);
    assert_eq!(log.header().time, 11 * SECOND);
}

#[test]
fn backups_differ_even_if_they_have_the_same_data() {
    let digests = [2000, 2000, 3000].map(|seconds| {
        let mut log = Log::<Fragile>::new();
        log.stamp(seconds, 0);
        let backup = log.snapshot();
        log.store.restore_backup(&mut &backup[..]).unwrap();
        log.digest()
    });
    assert_eq!(digests[0], digests[1]);
    assert_ne!(digests[0], digests[2]);
}

#[test]
fn the_time_until_the_next_checkpoint_only_begins_with_the_first_write_after_one() {
    let mut log = Log::<Fragile>::new();
    log.store.inner.get_mut().unsaved_since = Some(Instant::now() - 2 * CHECKPOINT_DELAY);
    for mode in ["overdue", "recent"] {
        log.call("set_mode", String::from(mode)).unwrap();
        log.store.commit(Position::from_bytes(&[0; 40]).unwrap()).unwrap();
        assert_eq!(log.state().saved_mode, "overdue");
    }
}

#[test]
fn a_field_that_was_dropped_on_purpose_does_not_make_a_snapshot_unreadable() {
    #[derive(Serialize, Deserialize)]
    struct Earlier {
        lines: Vec<String>,
        owner: String,
    }
    let mut log = Log::<Diary>::new();
    let mut snapshot = Vec::new();
    log.store.inner.get_mut().own.write(&mut snapshot).unwrap();
    let earlier = Earlier { lines: vec!["kept".into()], owner: "ann".into() };
    snapshot.extend(little_raft_codec::encode(&earlier).unwrap());
    log.store.restore(&mut &snapshot[..]).unwrap();
    assert_eq!(log.state().lines, ["kept"]);
}

#[test]
fn no_edited_byte_of_a_snapshot_causes_a_panic() {
    let mut log = Log::<Diary>::new();
    log.call("set_alarm", 5).unwrap();
    let snapshot = log.snapshot();
    let mut refused = 0;
    for position in 0..snapshot.len() {
        for byte in [0, 0x7f, 0xff] {
            let mut edited = snapshot.clone();
            edited[position] = byte;
            refused += usize::from(log.store.restore(&mut &edited[..]).is_err());
        }
    }
    assert!(refused > 0);
}

#[test]
fn a_read_sees_the_context_of_the_cluster_and_a_plain_value_the_latest_version() {
    let seen = Log::<Diary>::new().header().context().run(|| (version(), microseconds(now())));
    assert!(matches!(seen, Ok(Ok((1, time))) if time == 1000 * SECOND));
    assert!(version() > Diary::VERSION);
    assert_eq!(testing::at_version(1, version), 1);
}

/// Its first timer is due before the second, and goes wrong in the way that `mode` says.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Clocks {
    mode: String,
    backlog: u64,
    calls: u64,
    rings: u64,
}

#[replicated]
impl Clocks {
    pub fn set_mode(&mut self, mode: &str) {
        self.mode = mode.into();
        self.backlog = 250;
    }

    pub fn set_backlog(&mut self, backlog: u64) {
        self.backlog = backlog;
    }

    fn first_due(&self) -> Result<Option<SystemTime>, &'static str> {
        match &*self.mode {
            "no time" => Err("no time"),
            "time panics" => panic!("time panics"),
            "all at once" => Ok((self.backlog > 0).then(|| system_time(SECOND))),
            _ => Ok((self.backlog > 0).then(|| system_time(10 * SECOND - self.backlog))),
        }
    }

    #[call_at(first_due)]
    fn first(&mut self) -> Result<(), String> {
        self.calls += 1;
        match &*self.mode {
            "fails" => return Err("fails".into()),
            "panics" => panic!("panics"),
            "still due" => {}
            _ => self.backlog -= 1,
        }
        Ok(())
    }

    fn second_due(&self) -> Option<SystemTime> {
        Some(system_time((1001 + self.rings) * SECOND))
    }

    #[call_at(second_due)]
    fn second(&mut self) {
        self.rings += 1;
    }
}

#[test]
fn a_failing_timer_backs_off_and_holds_up_no_other() {
    for mode in ["no time", "time panics", "fails", "panics"] {
        let mut log = Log::<Clocks>::new();
        log.call("set_mode", String::from(mode)).unwrap();
        let retry_at =
            |log: &mut Log<Clocks>| log.header().timer_failures["first"].retry_at / SECOND;
        let mut attempts = vec![retry_at(&mut log)];
        for second in 1001..=1030 {
            // A node that has just loaded a snapshot must keep to the same times.
            let snapshot = log.snapshot();
            log.store.restore(&mut &snapshot[..]).unwrap();
            log.stamp(second, 0);
            assert_eq!(log.store.inner.get_mut().next_timer, Some((second + 1) * SECOND));
            attempts.push(retry_at(&mut log));
        }
        attempts.dedup();
        assert_eq!(attempts, [1001, 1002, 1004, 1008, 1016, 1026, 1036], "{mode}");
        assert_eq!(log.state().rings, 30);
        assert!(log.header().timer_failures["first"].error.contains(mode));
    }
}

#[test]
fn a_timer_that_stays_due_without_an_error_only_backs_off_after_a_minute() {
    let mut log = Log::<Clocks>::new();
    log.call("set_mode", String::from("still due")).unwrap();
    for (second, calls) in [(1000, 200), (1059, 300), (1060, 400), (1069, 400), (1070, 500)] {
        log.stamp(second, 0);
        assert_eq!(log.state().calls, calls);
    }
    assert_eq!(log.state().rings, 70);
}

#[test]
fn a_timer_with_a_backlog_goes_on_at_the_next_command() {
    let mut log = Log::<Clocks>::new();
    log.call("set_mode", String::from("works")).unwrap();
    for (second, backlog) in [(1070, 150), (1071, 50), (1072, 0)] {
        assert_eq!(log.state().backlog, backlog);
        assert_eq!(log.header().timer_failures.is_empty(), backlog == 0);
        log.stamp(second, 0);
    }
}

/// Simulates a leader that sends bursts of ticks until `Pace` tells it to pause. Each entry takes
/// `latency` to commit. Returns the number of ticks in each entry, and the remaining backlog.
fn hurry(mode: &str, backlog: u64, latency: Duration) -> (Vec<usize>, u64) {
    let mut log = Log::<Clocks>::new();
    log.call("set_mode", String::from(mode)).unwrap();
    log.call("set_backlog", backlog).unwrap();
    let (mut pace, mut now, mut bursts) = (Pace::default(), Instant::now(), Vec::new());
    loop {
        let ticks = pace.next_ticks(log.header(), now);
        if !pace.is_in_a_hurry() {
            assert_eq!(ticks, 1);
            return (bursts, log.state().backlog);
        }
        now += latency;
        let time = log.header().time + latency.as_micros() as u64;
        log.apply(&Action::Stamp(Some(Stamp { time, era: 0 }))).unwrap();
        (0..ticks).for_each(|_| drop(log.apply(&Action::Tick).unwrap()));
        bursts.push(ticks);
    }
}

#[test]
fn a_backlog_of_timers_drains_in_few_entries_and_without_a_pause() {
    // The first backlog needs more than `MAX_BLIND_TICKS` ticks, so it only drains if we notice
    // that the timer makes progress.
    for (mode, backlog) in [("works", 1_100_000), ("all at once", 100_000)] {
        let (bursts, left) = hurry(mode, backlog, TICK / 50);
        assert_eq!(left, 0, "{mode}");
        assert!(bursts.len() as u64 <= backlog / 4000, "{mode}: {bursts:?}");
    }
}

#[test]
fn a_slow_timer_gets_one_tick_at_a_time() {
    assert_eq!(hurry("works", 1000, TICK), (vec![1; 5], 0));
}

#[test]
fn the_leader_soon_stops_hurrying_for_a_timer_that_gets_nowhere() {
    let (bursts, _) = hurry("still due", 1, TICK / 50);
    assert!(bursts.len() < 200 && bursts.iter().sum::<usize>() < MAX_BLIND_TICKS + 100);
    for mode in ["no time", "time panics", "fails", "panics"] {
        assert!(hurry(mode, 1, TICK / 50).0.is_empty(), "{mode}");
    }
}

#[test]
fn a_key_keeps_its_remaining_lifetime_when_the_time_is_set_back() {
    let mut log = Log::<Diary>::new();
    let arguments = little_raft_codec::encode(&(String::new(),)).unwrap();
    let key = Key { text: "key", lifetime: 5 * SECOND, arguments: 0, must_be_known: false };
    let call = Action::Call { method: "write", arguments: &arguments, key: Some(key) };
    log.apply(&call).unwrap();
    log.apply(&Action::ResetTime(Stamp { time: 10 * SECOND, era: 0 })).unwrap();
    for (second, lines) in [(14, 1), (15, 2), (19, 2)] {
        log.stamp(second, 1);
        log.apply(&call).unwrap();
        assert_eq!(log.state().lines.len(), lines);
    }
    assert_eq!(log.header().restored(0).monotonic_time(), 1009 * SECOND);
}

#[test]
fn a_state_has_the_format_of_0_3_until_the_rules_are_raised_and_keeps_them_from_then_on() {
    let has_format = |log: &Log<Diary>, version: u32| {
        let line = format!("little_raft_methods {version}\n");
        log.snapshot().windows(line.len()).any(|bytes| bytes == line.as_bytes())
    };
    let mut log = Log::<Diary>::new();
    assert!(has_format(&log, 1));
    log.step(Step::RaiseRules { rules: RULES, seed: new_seed() }).unwrap();
    assert!(has_format(&log, RULES));

    let mut other = Log::<Diary>::new();
    other.store.restore(&mut &log.snapshot()[..]).unwrap();
    assert_eq!(other.header(), log.header());
    let error = log.step(Step::RaiseRules { rules: RULES + 1, seed: new_seed() }).err().unwrap();
    assert!(matches!(error.downcast_ref(), Some(Error::Outdated(_))), "{error}");
}
