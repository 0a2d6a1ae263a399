//! The threads that call a replica, and check what they are told.

use crate::checks::history::{self, CommandID, HEALTHY, History, Summary};
use crate::checks::members::{self, Change};
use crate::checks::rules::{DIVERGENCE, demand};
use crate::checks::saving::Saving;
use crate::checks::{logs, replicas, rules, saving};
use crate::os::dice::{self, chance};
use crate::os::network::name_of;
use crate::os::scheduler::{self, MachineID, ProcessID, Time, check, count, is_alive, now, trace};
use crate::scenario::{GroupID, Kind, Situation, is_quiet, is_stormy, scenario};
use crate::workload::ledger::{COSTS, Item, MISREADS_ON, Release, dawdle};
use little_raft::{Index, ReplicaID};
use little_raft_cluster::health::{Health, Phase};
use little_raft_cluster::{Error, Handle, Pending};
use little_raft_system::thread::block_on;
use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::mem::take;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

const OWN_OUTCOME: &str = "callers get their own outcome";
const TRUE_STATUS: &str = "the status is true";
/// The library looks for expired calls every 25 ms.
const TIMEOUT_SLACK: Duration = Duration::from_millis(50);

/// A running replica, with its clients' view of it.
pub(crate) struct Client<S: Release> {
    /// Every call that has a deadline goes through a [`Stopwatch`].
    handle: Handle<S>,
    group: GroupID,
    process: ProcessID,
    is_new: bool,
    /// Set before a successor starts, which may show later states than this replica has.
    pub(crate) is_retired: Cell<bool>,
    /// As in `Floors`, at its start. An outcome that a caller only collects after the next erasure
    /// no longer binds the machine.
    erasures: usize,
    pub(crate) is_backing_up: Cell<bool>,
}

/// Commands that are submitted without any pause.
#[derive(Clone, Copy)]
pub(crate) struct Flood {
    pub(crate) commands: u32,
    /// The padding of each, and how long it takes to apply.
    pub(crate) bytes: u32,
    pub(crate) cost: Duration,
}

/// A [`Client`] of either release. Only threads of its own process may make calls.
pub(crate) trait AnyClient {
    fn process(&self) -> ProcessID;

    fn change(&self, change: &Change);

    fn bootstrap(&self, backup: Option<&str>) -> Result<(), Error>;

    /// Where this replica thinks that a member is.
    fn machine_of(&self, id: ReplicaID) -> Option<MachineID>;

    /// Whether a write and a read succeed, and the replica says that it is serving.
    fn is_served(&self) -> bool;

    /// Whether a write succeeds.
    fn write_one(&self) -> bool;

    /// Returns how many of the writes succeed.
    fn write_at_once(&self, flood: Flood) -> u32;

    /// Whether a write succeeds that is exempt from the refusals under overload.
    fn write_as_operator(&self) -> bool;

    /// Whether a read succeeds.
    fn read_one(&self) -> bool;

    /// Awaits this many reads of 2 ms each in one task, and returns how many succeed. Its
    /// executor is late by `delay` each time.
    fn await_reads(&self, count: usize, delay: Duration) -> usize;

    fn read_locally(&self);
    fn read_locally_for(&self, time: Duration);
    fn is_rotten(&self) -> bool;
    fn replace_data(&self) -> bool;

    /// Whether a backup succeeds.
    fn write_backup(&self) -> bool;

    fn take_snapshot(&self);

    fn health(&self) -> Health;

    fn passes_probe(&self) -> bool;

    fn keep_group(&self);

    /// Makes a single call.
    fn write_or_read(&self);

    fn stop(&self) {
        self.stop_and_save();
    }

    /// Stops the replica, and returns whether it says that it has saved its state.
    fn stop_and_save(&self) -> bool;
}

pub(crate) fn backup_path(group: GroupID) -> String {
    format!("/backup-{group}")
}

/// One of the ways to write a machine's address.
pub(crate) fn spell(machine: MachineID) -> String {
    let name = name_of(machine);
    if chance(0.2) { name.to_uppercase().replace(':', ".:") } else { name }
}

/// The time, less all that we have held the caller's process up for.
struct Stopwatch {
    began_at: Time,
    delays: Duration,
    timeout: Duration,
    has_stopped: Cell<bool>,
}

impl Stopwatch {
    fn start() -> Stopwatch {
        Stopwatch::with_timeout(scenario().config.call_timeout)
    }

    fn with_timeout(timeout: Duration) -> Stopwatch {
        let delays = scheduler::with_process(scheduler::process(), |process| {
            // Another thread may have lost its core already, and can still hold our call up.
            process.delays - process.preempted_until.saturating_sub(now())
        });
        Stopwatch { began_at: now(), delays, timeout, has_stopped: false.into() }
    }

    /// Checks that `call` keeps its deadline.
    fn time<R>(&self, call: impl FnOnce() -> R) -> R {
        let result = call();
        self.stop();
        result
    }

    /// A read calls this early, because the time that its own closure takes does not count.
    fn stop(&self) {
        if self.has_stopped.replace(true) || !is_alive() {
            return;
        }
        let delays = scheduler::with_process(scheduler::process(), |it| it.delays) - self.delays;
        let taken = (now() - self.began_at).saturating_sub(delays);
        let is_in_time = taken <= self.timeout + TIMEOUT_SLACK;
        check!(is_in_time, "calls end in time", "a call has taken {taken:?}");
    }
}

fn poll<F: Future>(future: F) -> Poll<F::Output> {
    pin!(future).poll(&mut Context::from_waker(Waker::noop()))
}

struct Write {
    id: CommandID,
    pending: Pending<Summary>,
    stopwatch: Stopwatch,
}

impl<S: Release> Client<S> {
    pub(crate) fn new(handle: Handle<S>, group: GroupID, is_new: bool) -> Client<S> {
        let process = scheduler::process();
        Client {
            handle,
            group,
            process,
            is_new,
            is_retired: false.into(),
            erasures: history::floors(group).erasures,
            is_backing_up: false.into(),
        }
    }

    fn call<V: 'static>(&self, begin: impl FnOnce(&Handle<S>) -> Pending<V>) -> Result<V, Error> {
        Stopwatch::start().time(|| begin(&self.handle).wait())
    }

    pub(crate) fn id(&self) -> ReplicaID {
        self.handle.id()
    }

    pub(crate) fn is_member(&self) -> bool {
        self.handle.group_id().is_some()
    }

    pub(crate) fn wait_until_stopped(&self) -> io::Result<()> {
        self.handle.wait_until_stopped()
    }

    fn is_leader(&self) -> bool {
        self.handle.status().is_some_and(|status| status.leader == Some(self.handle.id()))
    }

    /// Makes random calls until the replica is gone.
    pub(crate) fn run(&self) {
        while is_alive() && !self.is_retired.get() {
            match dice::within(0..100) {
                _ if is_quiet() || (scenario().has_idle_followers && !self.is_leader()) => {}
                0..45 => _ = self.write(dice::within(1..=scenario().max_burst)),
                45..73 => _ = self.read(),
                73..78 => self.read_at_bookmark(),
                78..93 => _ = self.read_stale(self.health().applied),
                93..96 => self.snapshot(),
                96..99 => _ = self.back_up(),
                _ => self.flood(),
            }
            // Once the faults are over, we only need enough load to show that it does no harm.
            let think_time = scenario().think_time;
            scheduler::sleep(if is_stormy() { dice::up_to(think_time) } else { 2 * think_time });
        }
    }

    /// Reads the local state whenever it changes, until the replica stops.
    pub(crate) fn subscribe(&self) {
        let mut subscription = self.handle.subscribe();
        while let Ok(update) = subscription.changed().wait() {
            let is_early = self.read_stale(update.applied) == Err(Error::NotCurrent);
            // An old release may have become outdated since, and then have loaded a snapshot.
            // And a store shows nothing while it loads a snapshot.
            let is_wrong =
                is_early && update.applied > 0 && self.is_new && scenario().kind == Kind::State;
            // A replica that has just started hides its state again if it finds a digest to match.
            // That may be over by the time we ask, and then a second read succeeds.
            let is_verifying = || {
                self.health().is_verifying
                    || self.read_stale(update.applied) != Err(Error::NotCurrent)
            };
            check!(
                !is_wrong || is_verifying(),
                TRUE_STATUS,
                "there is nothing to read after {update:?}"
            );
        }
    }

    fn submit(&self) -> Write {
        let has_bonus = self.is_new && chance(scenario().new_commands);
        let bonus = if has_bonus { dice::within(1..=2) } else { 0 };
        let id = history::with(self.group, |history| history.submit(bonus));
        trace!("submits command {id} to g{}", self.group);
        let stopwatch = Stopwatch::start();
        let pending = self.handle.submit(S::command(Item::new(self.group, id), bonus));
        Write { id, pending, stopwatch }
    }

    /// Submits several commands without waiting in between. Returns whether any has succeeded.
    fn write(&self, commands: usize) -> bool {
        let mut writes = Vec::new();
        let max_gap = scenario().config.call_timeout / commands as u32;
        for position in 0..commands {
            if position > 0 && chance(0.2) {
                scheduler::sleep(dice::up_to(max_gap));
            }
            writes.push(self.submit());
        }
        self.wait_for_all(writes) > 0
    }

    /// Returns how many of these writes succeed.
    fn wait_for_all(&self, writes: Vec<Write>) -> u32 {
        let mut successes = 0;
        let mut previous = 0;
        for Write { id, pending, stopwatch } in writes {
            let result = stopwatch.time(|| pending.wait());
            if let Some(Summary { count, .. }) = self.settle(id, result) {
                self.set_bookmark(count);
                check!(count > previous, OWN_OUTCOME, "command {id} has overtaken an earlier one");
                previous = count;
                successes += 1;
            }
        }
        successes
    }

    fn set_bookmark(&self, commands: usize) {
        let bookmark = (commands, self.handle.bookmark());
        history::with(self.group, |history| history.bookmark = history.bookmark.max(bookmark));
    }

    /// Acts as a client that comes from another replica.
    fn read_at_bookmark(&self) {
        let (seen, bookmark) = history::with(self.group, |history| history.bookmark);
        let result = Stopwatch::start().time(|| self.handle.read_at(bookmark, S::summary).wait());
        if let Some(Ok(state)) = self.accept(result, "reads at an index") {
            let is_recent = state.count >= seen;
            check!(is_recent, "local reads never go back", "{seen} were seen, and now {state:?}");
            history::with(self.group, |history| self.show(history, state));
            self.set_bookmark(state.count);
        }
    }

    fn settle(&self, id: CommandID, result: Result<Summary, Error>) -> Option<Summary> {
        trace!("command {id} of g{}: {result:?}", self.group);
        match self.accept(result, "writes")? {
            Ok(outcome) => history::with(self.group, |history| {
                let own = history.outcome_of(id);
                check!(own == Some(outcome), OWN_OUTCOME, "{id} led to {own:?}, not {outcome:?}");
                self.show(history, outcome);
                Some(outcome)
            }),
            Err(error) if error.is_definite() => {
                history::with(self.group, |history| history.refuse(id));
                None
            }
            Err(_) => None,
        }
    }

    fn show(&self, history: &mut History, state: Summary) {
        history.check_state(state);
        let floors = history.own_floors();
        if floors.erasures == self.erasures {
            floors.shown = floors.shown.max(state.count);
        }
    }

    /// Counts a result, and returns it unless our process has died.
    fn accept<V>(&self, result: Result<V, Error>, kind: &'static str) -> Option<Result<V, Error>> {
        if !is_alive() {
            return None;
        }
        let may_yield = scenario().situation == Some(Situation::Restore);
        let is_wrong = matches!(result, Err(Error::ForeignBookmark))
            || (matches!(result, Err(Error::Obsolete)) && !may_yield);
        check!(!is_wrong, HEALTHY, "nobody has restored the group, but {kind} fail as if so");
        count(match &result {
            Ok(_) => kind,
            Err(Error::OutcomeUnknown) => "errors: outcome unknown",
            Err(Error::Timeout) => "errors: timeout",
            Err(Error::Busy) => "errors: busy",
            Err(Error::NotMember(_)) => "errors: not a member",
            Err(Error::Outdated(_)) => "errors: outdated",
            Err(_) => "errors: other",
        });
        if let Err(Error::Diverged { index }) = &result
            && scenario().machines().contains(&scheduler::machine())
        {
            let is_rotten = replicas::dir(self.group, scheduler::machine()).is_rotten;
            demand!(is_rotten, DIVERGENCE, "it says that it differs at {index}");
        }
        if let Err(Error::Outdated(reason)) = &result {
            let has_cause = !self.is_new && history::with(self.group, |it| it.has_bonuses());
            let misreads = MISREADS_ON.get() == Some(scheduler::machine());
            check!(has_cause || misreads, HEALTHY, "the replica is outdated: {reason}");
        }
        if let Err(error @ Error::Disputed { .. }) = &result
            && scenario().machines().contains(&scheduler::machine())
        {
            let has_differed = rules::with(self.group, |evidence| evidence.have_digests_differed());
            check!(has_differed, HEALTHY, "{error}");
        }
        // While states differ, a replica takes any failure of its store for a consequence of that.
        if let Err(error @ Error::DataDiffers(_)) = &result {
            // An audit's copy may still be in a dispute, and the old release may be unable to read it.
            let is_outdated_copy = !scenario().machines().contains(&scheduler::machine())
                && !self.is_new
                && history::with(self.group, |it| it.has_bonuses())
                && rules::with(self.group, |evidence| evidence.have_digests_differed());
            check!(replicas::is_any_rotten() || is_outdated_copy, HEALTHY, "{error}");
        }
        Some(result)
    }

    fn read(&self) -> bool {
        let floor = history::with(self.group, |history| history.applied);
        let stopwatch = Stopwatch::start();
        let pending = self.handle.read(|state| {
            stopwatch.stop();
            let is_misread = state.is_rotten() && MISREADS_ON.get() == Some(scheduler::machine());
            check!(
                !is_misread,
                history::FOLLOWS_LOG,
                "a read sees a state that its replica has misread"
            );
            dawdle();
            state.summary()
        });
        let result = stopwatch.time(|| pending.wait());
        trace!("read of g{} since {:.6?}: {result:?}", self.group, stopwatch.began_at);
        let Some(Ok(state)) = self.accept(result, "reads") else { return false };
        rules::with(self.group, |evidence| {
            evidence.check_read(self.handle.id(), stopwatch.began_at)
        });
        let is_recent = state.count >= floor;
        check!(is_recent, "reads are linearizable", "{floor} were applied, but we read {state:?}");
        history::with(self.group, |history| self.show(history, state));
        true
    }

    /// `applied` is an index that the replica has claimed to have applied.
    pub(crate) fn read_stale(&self, applied: Index) -> Result<Summary, Error> {
        let shown = if self.is_retired.get() { 0 } else { history::floors(self.group).shown };
        let result = Stopwatch::start().time(|| self.handle.read_stale(S::summary));
        let state = self.accept(result, "local reads").ok_or(Error::Stopped)??;
        let is_recent = state.count >= shown;
        check!(is_recent, "local reads never go back", "{shown} were shown, and now {state:?}");
        let is_applied = state.count >= logs::with(self.group, |it| it.commands_up_to(applied));
        check!(is_applied, TRUE_STATUS, "index {applied} is applied, but we read {state:?}");
        history::with(self.group, |history| self.show(history, state));
        Ok(state)
    }

    fn snapshot(&self) {
        let shown = history::floors(self.group).shown;
        saving::with(self.group, scheduler::machine(), Saving::excuse_snapshot);
        let result = self.call(Handle::snapshot);
        trace!("snapshot of g{}: {result:?}", self.group);
        if self.accept(result, "snapshots on request") == Some(Ok(()))
            && history::floors(self.group).erasures == self.erasures
        {
            rules::with(self.group, |evidence| evidence.check_snapshot_call(shown));
            self.expect_in_snapshot(shown);
        }
    }

    /// No start may have to apply the first `commands` again.
    fn expect_in_snapshot(&self, commands: usize) {
        history::with(self.group, |history| {
            let floors = history.own_floors();
            if floors.erasures == self.erasures {
                floors.in_snapshot = floors.in_snapshot.max(commands);
            }
        });
    }

    fn back_up(&self) -> bool {
        // Two backups to one path must not overlap.
        if self.is_backing_up.replace(true) {
            return false;
        }
        let floor = history::with(self.group, |history| history.applied);
        let is_written = self.handle.write_backup(backup_path(self.group)).is_ok() && is_alive();
        if is_written {
            count("backups");
            history::with(self.group, |it| it.own_floors().in_backup = Some(floor));
        }
        self.is_backing_up.set(false);
        is_written
    }

    /// Makes more calls than a small `max_pending_bytes` allows, and waits for none of them.
    fn flood(&self) {
        /// No call takes less memory than this.
        const SMALLEST_BYTES: usize = 32;
        let allowed = scenario().config.max_pending_bytes.div_ceil(SMALLEST_BYTES);
        let writes = Vec::from_iter((0..=allowed.min(20)).map(|_| self.submit()));
        let mut waiting = 0;
        for Write { id, pending, .. } in writes {
            match poll(pending) {
                Poll::Ready(result) => _ = self.settle(id, result),
                Poll::Pending => waiting += 1,
            }
        }
        check!(waiting <= allowed, "queues are bounded", "{waiting} writes are waiting");

        let began_at = now();
        let reads = Vec::from_iter((0..=allowed.min(20)).map(|_| self.handle.read(|_| ())));
        let taken = reads.into_iter().map(poll).filter(Poll::is_pending).count();
        // If we were preempted, some have left the queue, and may only be waiting for the state.
        check!(
            taken <= allowed || now() > began_at,
            "queues are bounded",
            "{taken} reads are waiting"
        );
    }
}

impl<S: Release> AnyClient for Client<S> {
    fn process(&self) -> ProcessID {
        self.process
    }

    fn bootstrap(&self, backup: Option<&str>) -> Result<(), Error> {
        backup.map_or_else(|| self.handle.bootstrap(), |file| self.handle.bootstrap_from(file))
    }

    fn change(&self, change: &Change) {
        trace!("asks g{} for {change:?}", self.group);
        members::record(self.group, change, || {
            let result = self.call(|handle| match change {
                Change::Add(machine) => handle.add_voter(&spell(*machine)),
                Change::AddLearner(machine) => handle.add_learner(&spell(*machine)),
                Change::Demote(machine) => handle.demote_voter(&spell(*machine)),
                Change::Remove(machine) => handle.remove_member(&spell(*machine)),
                Change::Set { voters, learners } => {
                    let names =
                        [voters, learners].map(|it| Vec::from_iter(it.iter().copied().map(spell)));
                    let [voters, learners] =
                        names.each_ref().map(|it| Vec::from_iter(it.iter().map(String::as_str)));
                    handle.change_members(&voters, &learners)
                }
                Change::Transfer(machine) => handle.transfer_leadership(&spell(*machine)),
            });
            trace!("{change:?} of g{}: {result:?}", self.group);
            self.accept(result, "changes")
        });
    }

    fn machine_of(&self, id: ReplicaID) -> Option<MachineID> {
        let address = self.handle.members().remove(&id)?.to_lowercase().replace('.', "");
        scenario().machines().find(|machine| name_of(*machine) == address)
    }

    fn is_served(&self) -> bool {
        self.write(1) && self.read() && self.health().phase == Phase::Serving
    }

    fn write_one(&self) -> bool {
        self.write(1)
    }

    fn write_at_once(&self, Flood { commands, bytes, cost }: Flood) -> u32 {
        let submit = |_| {
            let id = history::with(self.group, |history| history.submit(0));
            if !cost.is_zero() {
                COSTS.with_borrow_mut(|costs| costs.insert(id, cost));
            }
            let command = S::command(Item::with_padding(self.group, id, bytes as usize), 0);
            Write { id, stopwatch: Stopwatch::start(), pending: self.handle.submit(command) }
        };
        self.wait_for_all((0..commands).map(submit).collect())
    }

    fn write_as_operator(&self) -> bool {
        let id = history::with(self.group, |history| history.submit(0));
        let command = S::command(Item::new(self.group, id), 0);
        self.settle(id, self.call(|handle| handle.submit_essential(command))).is_some()
    }

    fn read_one(&self) -> bool {
        self.read()
    }

    fn await_reads(&self, count: usize, delay: Duration) -> usize {
        let slow_read = |_| self.handle.read(|_| scheduler::sleep(Duration::from_millis(2)));
        let mut reads = Vec::from_iter((0..count).map(slow_read));
        let mut successes = 0;
        block_on(poll_fn(|context| {
            // A busy executor is late, and has other work between two polls.
            scheduler::sleep(delay);
            for mut read in take(&mut reads) {
                scheduler::sleep(Duration::from_micros(20));
                match Pin::new(&mut read).poll(context) {
                    Poll::Ready(result) => successes += usize::from(result.is_ok()),
                    Poll::Pending => reads.push(read),
                }
            }
            if reads.is_empty() { Poll::Ready(successes) } else { Poll::Pending }
        }))
    }

    fn read_locally(&self) {
        let _ = self.read_stale(0);
    }

    fn read_locally_for(&self, time: Duration) {
        let _ = self.handle.read_stale(|_| scheduler::sleep(time));
    }

    fn is_rotten(&self) -> bool {
        Stopwatch::start().time(|| self.handle.read_stale(S::is_rotten)) == Ok(true)
    }

    fn replace_data(&self) -> bool {
        self.call(Handle::replace_data).is_ok()
    }

    fn write_backup(&self) -> bool {
        self.back_up()
    }

    fn take_snapshot(&self) {
        self.snapshot();
    }

    fn health(&self) -> Health {
        Stopwatch::with_timeout(Duration::ZERO).time(|| self.handle.health())
    }

    fn keep_group(&self) {
        self.accept(self.call(Handle::keep_group), "kept groups");
    }

    fn passes_probe(&self) -> bool {
        self.call(Handle::probe_voters).is_ok()
    }

    fn write_or_read(&self) {
        if chance(0.7) {
            self.write(1);
        } else {
            self.read();
        }
    }

    fn stop_and_save(&self) -> bool {
        let shown = history::floors(self.group).shown;
        let stopwatch = Stopwatch::with_timeout(scenario().config.stop_timeout);
        // The thread that has started the replica looks at its error.
        let has_saved = self.handle.stop().is_ok_and(|stopped| stopped.has_saved);
        if !is_alive() || self.is_retired.get() {
            return has_saved;
        }
        stopwatch.stop();
        if has_saved {
            count("clean stops");
            self.expect_in_snapshot(shown);
        }
        has_saved
    }
}
