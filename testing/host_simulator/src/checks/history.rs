//! The one true order of each group's commands, and what callers have been told about it.
//!
//! Our state counts its commands and hashes them in order. So any outcome or read says exactly
//! where in that order it took effect, and we need no search to check linearizability.

use crate::os::scheduler::{MachineID, check, machine};
use crate::scenario::GroupID;
use little_raft_cluster::Bookmark;
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::BTreeMap;

pub(crate) const FOLLOWS_LOG: &str = "replicas follow the log";
pub(crate) const DEFINITE: &str = "definite errors are definite";
pub(crate) const DONE: &str = "done means done";
pub(crate) const DURABLE: &str = "the disk keeps its promises";
pub(crate) const HEALTHY: &str = "healthy replicas run";
pub(crate) const MISTAKES: &str = "mistakes are noticed";

/// Each group numbers its commands from 0, as they are submitted.
pub(crate) type CommandID = usize;

/// Identifies a state by its initial value and all commands since.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(crate) count: usize,
    pub(crate) hash: u64,
    /// Only the new release knows about these.
    pub(crate) bonuses: u64,
}

impl Summary {
    pub(crate) fn initial(group: GroupID) -> Summary {
        Summary { count: 0, hash: group as u64 + 1, bonuses: 0 }
    }

    pub(crate) fn after(self, command: CommandID, bonus: u64) -> Summary {
        // Any large odd number would do.
        let hash = (self.hash.rotate_left(23) ^ command as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Summary { count: self.count + 1, hash, bonuses: self.bonuses + bonus }
    }
}

pub(crate) struct History {
    /// The state after each number of commands.
    states: Vec<Summary>,
    commands: Vec<Command>,
    /// The most commands that any replica has applied.
    pub(crate) applied: usize,
    pub(crate) floors: BTreeMap<MachineID, Floors>,
    /// The most commands that any caller has seen, and the index that its replica gave for them.
    pub(crate) bookmark: (usize, Bookmark),
}

struct Command {
    bonus: u64,
    /// The state that it led to, once we know that it is committed.
    outcome: Option<Summary>,
    is_refused: bool,
}

/// How many commands a machine must have from now on, because of what it has told its callers.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Floors {
    pub(crate) shown: usize,
    pub(crate) in_snapshot: usize,
    pub(crate) in_backup: Option<usize>,
    /// How often its directory was erased or lost, which frees it from these promises.
    pub(crate) erasures: usize,
}

thread_local! {
    static HISTORIES: RefCell<BTreeMap<GroupID, History>> = RefCell::default();
}

pub(crate) fn with<R>(group: GroupID, use_it: impl FnOnce(&mut History) -> R) -> R {
    let new = || History {
        states: vec![Summary::initial(group)],
        commands: Vec::new(),
        applied: 0,
        floors: BTreeMap::new(),
        bookmark: (0, Bookmark::default()),
    };
    HISTORIES.with_borrow_mut(|all| use_it(all.entry(group).or_insert_with(new)))
}

/// The floors of the caller's machine.
pub(crate) fn floors(group: GroupID) -> Floors {
    with(group, |history| *history.own_floors())
}

impl History {
    pub(crate) fn own_floors(&mut self) -> &mut Floors {
        self.floors.entry(machine()).or_default()
    }

    /// As in an audit, an older snapshot may still be there, and will do.
    pub(crate) fn on_damaged_snapshot(&mut self, machine: MachineID) {
        self.floors.entry(machine).or_default().in_snapshot = 0;
    }

    pub(crate) fn submit(&mut self, bonus: u64) -> CommandID {
        self.commands.push(Command { bonus, outcome: None, is_refused: false });
        self.commands.len() - 1
    }

    pub(crate) fn next_command(&self) -> CommandID {
        self.commands.len()
    }

    pub(crate) fn has_bonuses(&self) -> bool {
        self.commands.iter().any(|command| command.bonus > 0)
    }

    pub(crate) fn after(&self, before: Summary, id: CommandID) -> Summary {
        let command = self.commands.get(id);
        check!(command.is_some(), FOLLOWS_LOG, "nobody has submitted command {id}");
        before.after(id, command.map_or(0, |command| command.bonus))
    }

    /// A replica has applied a command to this state, or we have found it there in the committed
    /// log. Whichever comes first defines the order, and all others have to agree.
    pub(crate) fn place(&mut self, before: Summary, id: CommandID) -> Summary {
        self.check_state(before);
        let after = self.after(before, id);
        let Some(command) = self.commands.get_mut(id) else { return after };
        let first = *command.outcome.get_or_insert(after);
        check!(first == after, "at most once", "command {id} led to {first:?} and {after:?}");
        check!(!command.is_refused, DEFINITE, "command {id} was refused, and is applied");
        if after.count == self.states.len() {
            self.states.push(after);
        }
        self.check_state(after);
        after
    }

    pub(crate) fn check_state(&self, state: Summary) {
        let expected = self.states.get(state.count);
        check!(expected == Some(&state), FOLLOWS_LOG, "{state:?} should be {expected:?}");
    }

    pub(crate) fn outcome_of(&self, id: CommandID) -> Option<Summary> {
        self.commands[id].outcome
    }

    pub(crate) fn refuse(&mut self, id: CommandID) {
        self.commands[id].is_refused = true;
        check!(self.outcome_of(id).is_none(), DEFINITE, "command {id} was applied, and is refused");
    }
}
