//! The state that we replicate, in an old and a new release. It reports each command to the
//! history, and sometimes takes its time.

use crate::checks::history::{self, CommandID, FOLLOWS_LOG, Summary};
use crate::os::scheduler::{self, MachineID, NEVER, ThreadID, check, count, is_alive, machine};
use crate::os::{self, dice};
use crate::scenario::{GroupID, Kind, STRANGER, group_name, is_stormy, scenario};
use little_raft_cluster::State;
use little_raft_cluster::backup::{self, Recovered, Recovery, recover};
use little_raft_testkit::engine::preempt_within;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

thread_local! {
    static SERIALIZED: RefCell<BTreeMap<ThreadID, Content>> = RefCell::default();
    static COMMAND_TIMES: RefCell<BTreeMap<(GroupID, MachineID), Duration>> = RefCell::default();
    /// The machine on which the next command is going to panic.
    pub(crate) static APPLY_PANICS_ON: Cell<Option<MachineID>> = const { Cell::new(None) };
    /// The machine on which all commands panic.
    pub(crate) static ALWAYS_PANICS_ON: Cell<Option<MachineID>> = const { Cell::new(None) };
    /// The machine on which the next command makes the state differ from the others.
    pub(crate) static ROTS_ON: Cell<Option<MachineID>> = const { Cell::new(None) };
    /// The machine whose build loads each state as one that differs from the others.
    pub(crate) static MISREADS_ON: Cell<Option<MachineID>> = const { Cell::new(None) };
    /// The machine on which commands hang, until this is reset.
    pub(crate) static HANGS_ON: Cell<Option<MachineID>> = const { Cell::new(None) };
    /// The machine on which every command, clone and digest takes a while.
    pub(crate) static SLOW_ON: Cell<Option<MachineID>> = const { Cell::new(None) };
    /// How long each command takes, on all machines.
    pub(crate) static APPLY_TIME: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// How long some commands of group 0 take on top of that.
    pub(crate) static COSTS: RefCell<BTreeMap<CommandID, Duration>> = RefCell::default();
    /// Whether a store spends those times in its commits instead.
    pub(crate) static WORKS_IN_COMMITS: Cell<bool> = const { Cell::new(false) };
    /// The machine on which a thread that has just decoded a state is held up soon afterwards.
    pub(crate) static PREEMPTED_IN_RESTORES: Cell<Option<MachineID>> = const { Cell::new(None) };
    /// This command and all later ones kill the process that applies them.
    pub(crate) static FATAL_FROM: Cell<Option<CommandID>> = const { Cell::new(None) };
}

/// What it panics with.
struct PlannedPanic;

const PLANNED_PANICS: &str = "planned panics";

/// What a program replicates. `is_new` says which release it is, unless its type does.
pub(crate) trait Release: little_raft_cluster::Store<Outcome = Summary> + Sized {
    fn open(ledger: Ledger, is_new: bool) -> io::Result<Self>;

    /// In the old release, `bonus` must be 0.
    fn command(item: Item, bonus: u64) -> Self::Command;

    fn summary(&self) -> Summary;

    fn is_rotten(&self) -> bool;

    fn read_backup(file: &str, group: GroupID, is_new: bool) -> io::Result<Self>;

    fn recover(
        dirs: &[String], group: GroupID, recovery: Recovery, is_new: bool,
    ) -> io::Result<Recovered<Self>>;
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Self")]
pub(crate) struct Ledger {
    pub(crate) group: GroupID,
    count: usize,
    hash: u64,
    /// Where this state has diverged, if it has. Only a digest shows that.
    rotten_on: Option<MachineID>,
    padding: String,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Item {
    group: GroupID,
    pub(crate) id: CommandID,
    padding: String,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Old {
    ledger: Ledger,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum OldCommand {
    Add { item: Item },
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct New {
    #[serde(default, skip_serializing_if = "is_zero")]
    bonuses: u64,
    ledger: Ledger,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum NewCommand {
    /// Has a bonus of 1.
    Reward { item: Item },
    Add {
        #[serde(default, skip_serializing_if = "is_zero")]
        bonus: u64,
        item: Item,
    },
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// How long we have made the commands of this group take on the caller's machine.
pub(crate) fn with_command_time<R>(group: GroupID, use_it: impl FnOnce(&mut Duration) -> R) -> R {
    let machine = machine();
    COMMAND_TIMES.with_borrow_mut(|times| use_it(times.entry((group, machine)).or_default()))
}

/// Now and then, takes longer than a time slice or even an election timeout.
pub(crate) fn dawdle() {
    if SLOW_ON.get() == Some(machine()) {
        scheduler::sleep(scenario().config.heartbeat_interval / 2);
    }
    if dice::chance(scenario().slow_code) && is_stormy() {
        count("slow applies, reads and clones");
        scheduler::sleep(dice::up_to(dice::up_to(8 * scenario().election_timeout())));
    }
}

pub(crate) fn hang_if_chosen() {
    let machine_id = machine();
    if HANGS_ON.get() == Some(machine_id) {
        scheduler::watch(NEVER, || HANGS_ON.get() != Some(machine_id));
    }
}

/// The group of an [`Old`] or a [`New`].
pub(crate) fn group_of(state: &dyn Any) -> Option<GroupID> {
    let old = state.downcast_ref().map(|old: &Old| old.ledger.group);
    old.or(state.downcast_ref().map(|new: &New| new.ledger.group))
}

fn check_padding(padding: &str) {
    let is_intact = padding.as_bytes().chunks(256).all(|part| [b'x'; 256].starts_with(part));
    check!(is_intact, FOLLOWS_LOG, "a state or a command has been corrupted");
}

impl Item {
    pub(crate) fn new(group: GroupID, id: CommandID) -> Item {
        let max_bytes = dice::one_of([0, scenario().command_bytes]);
        Item::with_padding(group, id, dice::within(0..=max_bytes))
    }

    pub(crate) fn with_padding(group: GroupID, id: CommandID, bytes: usize) -> Item {
        Item { group, id, padding: "x".repeat(bytes) }
    }

    pub(crate) fn cost(&self) -> Duration {
        let cost = COSTS.with_borrow(|costs| costs.get(&self.id).copied());
        APPLY_TIME.get() + cost.filter(|_| self.group == 0).unwrap_or_default()
    }
}

impl Ledger {
    pub(crate) fn initial(group: GroupID) -> Ledger {
        let Summary { count, hash, .. } = Summary::initial(group);
        Ledger { group, count, hash, rotten_on: None, padding: "x".repeat(scenario().state_bytes) }
    }

    /// An initial state that nobody must ever see.
    pub(crate) fn wrong(group: GroupID) -> Ledger {
        Ledger { hash: 0, ..Ledger::initial(group) }
    }

    fn summary(&self, bonuses: u64) -> Summary {
        check_padding(&self.padding);
        Summary { count: self.count, hash: self.hash, bonuses }
    }

    fn add(&mut self, item: &Item, bonuses: u64, bonus: u64) -> Summary {
        check!(item.group == self.group, FOLLOWS_LOG, "a command has reached another group");
        check_padding(&item.padding);
        if FATAL_FROM.get().is_some_and(|first| item.id >= first) && machine() < STRANGER {
            count("fatal commands");
            os::kill(scheduler::process());
        }
        let began = scheduler::now();
        hang_if_chosen();
        let before = Summary { count: self.count, hash: self.hash, bonuses };
        let after = before.after(item.id, bonus);
        // Whoever looks at the state between these two assignments sees one that no log gives.
        self.count = after.count;
        dawdle();
        if !item.cost().is_zero() && !WORKS_IN_COMMITS.get() {
            scheduler::sleep(item.cost());
        }
        let time = scheduler::now() - began;
        with_command_time(self.group, |total| *total += time);
        if take_planned_panic() || ALWAYS_PANICS_ON.get() == Some(machine()) {
            count(PLANNED_PANICS);
            std::panic::resume_unwind(Box::new(PlannedPanic));
        }
        self.hash = after.hash;
        if ROTS_ON.get() == Some(machine()) {
            self.rotten_on = ROTS_ON.take();
        }
        // An audit runs `recover` on another machine, which also applies what is not committed.
        if is_alive() && scenario().machines().contains(&machine()) {
            history::with(self.group, |history| {
                history.place(before, item.id);
                history.check_state(after);
                history.applied = history.applied.max(after.count);
            });
        }
        after
    }
}

/// Whether the nemesis wants this command to panic. A store fails in its own way instead.
fn take_planned_panic() -> bool {
    let is_chosen = APPLY_PANICS_ON.get() == Some(machine());
    if !is_chosen || !is_stormy() || scenario().kind != Kind::State {
        return false;
    }
    APPLY_PANICS_ON.set(None);
    count("panics in apply");
    scheduler::with_process(scheduler::process(), |process| process.errors += 1);
    true
}

/// What a snapshot has in it.
#[derive(Clone, Copy)]
pub(crate) struct Content {
    pub(crate) group: GroupID,
    pub(crate) hash: u64,
    pub(crate) is_rotten: bool,
}

/// The ledger that the calling thread has serialized last.
pub(crate) fn last_serialized() -> Option<Content> {
    SERIALIZED.with_borrow(|all| all.get(&scheduler::thread()).copied())
}

// With `remote = "Self"`, serde derives plain functions, which these two call.
impl Serialize for Ledger {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let content =
            Content { group: self.group, hash: self.hash, is_rotten: self.rotten_on.is_some() };
        SERIALIZED.with_borrow_mut(|all| all.insert(scheduler::thread(), content));
        Ledger::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for Ledger {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Ledger, D::Error> {
        if PREEMPTED_IN_RESTORES.get() == Some(machine()) {
            preempt_within(12, scenario().config.heartbeat_interval);
        }
        let mut ledger = Ledger::deserialize(deserializer)?;
        ledger.rotten_on = MISREADS_ON.get().filter(|it| *it == machine()).or(ledger.rotten_on);
        Ok(ledger)
    }
}

impl Clone for Ledger {
    fn clone(&self) -> Ledger {
        dawdle();
        Ledger { padding: self.padding.clone(), ..*self }
    }
}

impl State for Old {
    type Command = OldCommand;
    type Outcome = Summary;

    fn apply(&mut self, OldCommand::Add { item }: OldCommand) -> Summary {
        self.ledger.add(&item, 0, 0)
    }
}

impl Release for Old {
    fn open(ledger: Ledger, _: bool) -> io::Result<Old> {
        Ok(Old { ledger })
    }

    fn command(item: Item, _bonus: u64) -> OldCommand {
        OldCommand::Add { item }
    }

    fn summary(&self) -> Summary {
        self.ledger.summary(0)
    }

    fn is_rotten(&self) -> bool {
        self.ledger.rotten_on.is_some()
    }

    fn read_backup(file: &str, _: GroupID, _: bool) -> io::Result<Old> {
        backup::read(file)
    }

    fn recover(
        dirs: &[String], group: GroupID, recovery: Recovery, _: bool,
    ) -> io::Result<Recovered<Old>> {
        recover(dirs, &group_name(group), recovery, |_| Ok(Self::open(Ledger::wrong(group), true)?))
    }
}

impl State for New {
    type Command = NewCommand;
    type Outcome = Summary;

    fn apply(&mut self, command: NewCommand) -> Summary {
        let after = match command {
            NewCommand::Reward { item } => self.ledger.add(&item, self.bonuses, 1),
            NewCommand::Add { item, bonus } => self.ledger.add(&item, self.bonuses, bonus),
        };
        self.bonuses = after.bonuses;
        after
    }
}

impl New {
    pub(crate) fn with(ledger: Ledger) -> New {
        New { bonuses: 0, ledger }
    }

    pub(crate) fn rotten_on(&self) -> Option<MachineID> {
        self.ledger.rotten_on
    }
}

impl Release for New {
    fn open(ledger: Ledger, _: bool) -> io::Result<New> {
        Ok(New::with(ledger))
    }

    fn command(item: Item, bonus: u64) -> NewCommand {
        if bonus == 1 { NewCommand::Reward { item } } else { NewCommand::Add { item, bonus } }
    }

    fn summary(&self) -> Summary {
        self.ledger.summary(self.bonuses)
    }

    fn is_rotten(&self) -> bool {
        self.rotten_on().is_some()
    }

    fn read_backup(file: &str, _: GroupID, _: bool) -> io::Result<New> {
        backup::read(file)
    }

    fn recover(
        dirs: &[String], group: GroupID, recovery: Recovery, _: bool,
    ) -> io::Result<Recovered<New>> {
        recover(dirs, &group_name(group), recovery, |_| Ok(Self::open(Ledger::wrong(group), true)?))
    }
}
