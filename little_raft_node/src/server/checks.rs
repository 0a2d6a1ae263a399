//! A node has to stop at a call in its log that it cannot read. So such a call must not enter the log.
//!
//! The leader reads the arguments of each call first. That is enough while all nodes run the same program. During an
//! upgrade they do not: an older program may lack a variant of an enum, for example. So the leader shows each entry to
//! the nodes with another program before it proposes it.

use super::Server;
use super::calls::NextEntry;
use crate::state::limits::Underway;
use crate::state::machine::{not_yet_callable, other_arguments};
use crate::state::service::NoResult;
use crate::state::transition::{Item, SessionCall, encoded_call, items, read_item, write_item};
use crate::wire::frames::{Frame, Kind, write_frame, write_value};
use crate::wire::nesting::with_new_arguments;
use crate::wire::reminder::Routine;
use little_raft::ReplicaID;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::time::Duration;

/// A node that has not answered after this time is asked again.
const ASK_AGAIN: Duration = Duration::from_millis(500);
/// A reason may quote the arguments. It is cut off after this many characters.
const LONGEST_REASON: usize = 1000;

/// Why calls cannot be read, by their places among the items of an entry.
type Reasons = BTreeMap<usize, String>;

/// An entry that waits until the nodes with another program have read it.
pub(super) struct Check {
    pub(super) entry: NextEntry,
    tag: u64,
    /// When to ask each node again.
    questions: BTreeMap<ReplicaID, Routine>,
    answered: BTreeSet<ReplicaID>,
    reasons: Reasons,
    _underway: Underway,
}

impl Server {
    /// Why the program of this node cannot read a call. Nothing if it can, or if the item is no call.
    pub(super) fn why_unreadable(&self, item: &Item<'_>) -> Option<String> {
        let SessionCall { method, arguments, .. } = item.call()?;
        let check = || (self.settings.check)(method, arguments);
        // The types of users may panic at what they cannot read.
        let reason = match with_new_arguments(check) {
            Ok(Ok(())) => return None,
            Ok(Err(NoResult::Method)) => not_yet_callable(method),
            Ok(Err(NoResult::Arguments(problem))) => other_arguments(method, &problem),
            Ok(Err(NoResult::NotYet)) => other_arguments(method, "it waits"),
            Err(_) => other_arguments(method, "their type panicked"),
        };
        Some(reason.chars().take(LONGEST_REASON).collect())
    }

    /// Whether other nodes must read the next entry first, or it would overtake one that waits for that.
    pub(super) fn needs_check(&self) -> bool {
        let mut ids = self.memory.known.iter().map(|(id, _)| id);
        !self.memory.checks.is_empty() || ids.any(|id| self.must_be_asked(id))
    }

    /// Whether this is a member with another program.
    pub(super) fn must_be_asked(&self, id: ReplicaID) -> bool {
        let node = self.memory.known.get(id);
        id != self.identity.id
            && !node.runs(self.settings.program)
            && node.hello.is_some()
            && self.raft.log.membership().members().contains(&id)
    }

    pub(super) fn begin_check(&mut self, entry: NextEntry) {
        let mut check = Check {
            _underway: self.backlog.add(entry.origins.len(), entry.bytes()),
            entry,
            tag: rand::random(),
            questions: BTreeMap::new(),
            answered: BTreeSet::new(),
            reasons: Reasons::new(),
        };
        self.ask_if_due(&mut check);
        self.memory.checks.push_back(check);
    }

    fn ask_if_due(&mut self, check: &mut Check) {
        for id in self.missing_answers(check) {
            if let Some(output) = self.output_to(id)
                && check.questions.entry(id).or_default().is_due(ASK_AGAIN)
            {
                write_frame(output, Kind::Check, check.tag, |to| to.extend(&check.entry.items));
            }
        }
    }

    /// The nodes for which an entry waits. Those that are down must not keep the cluster from working.
    fn missing_answers(&self, check: &Check) -> Vec<ReplicaID> {
        let members = self.raft.log.membership().members();
        let silent = members.difference(&check.answered).copied();
        silent.filter(|id| self.must_be_asked(*id) && self.is_reachable(*id)).collect()
    }

    /// Tells the leader which calls of an entry this node cannot read.
    pub(super) fn answer_check(&mut self, connection: u64, frame: Frame<'_>) {
        let mut reasons = Reasons::new();
        for (place, bytes) in items(frame.body).enumerate() {
            if let Ok((item, _)) = read_item(bytes)
                && let Some(reason) = self.why_unreadable(&item)
            {
                reasons.insert(place, reason);
            }
        }
        if let Some(output) = self.network.output(connection) {
            write_value(output, Kind::Checked, frame.tag, &reasons);
        }
    }

    pub(super) fn take_checked(&mut self, from: ReplicaID, tag: u64, reasons: Reasons) {
        let Some(check) = self.memory.checks.iter_mut().find(|check| check.tag == tag) else {
            return;
        };
        check.answered.insert(from);
        for (place, reason) in reasons {
            check.reasons.insert(place, during_upgrade(&reason, from));
        }
    }

    /// Proposes the entries that have all their answers, in their order.
    pub(super) fn end_checks(&mut self) {
        while let Some(mut check) = self.memory.checks.pop_front() {
            if !self.is_complete(&check) {
                self.ask_if_due(&mut check);
                self.memory.checks.push_front(check);
                return;
            }
            for (place, bytes) in items(&take(&mut check.entry.items)).enumerate() {
                let refused = check.reasons.get(&place).and_then(|reason| refusal(bytes, reason));
                write_item(&mut check.entry.items, refused.as_deref().unwrap_or(bytes));
            }
            self.propose_entry(check.entry);
        }
    }

    /// A node that is down, or silent, may stop at the entry when it is back. So the others must be a majority.
    fn is_complete(&self, check: &Check) -> bool {
        self.missing_answers(check).is_empty()
            && self.raft.log.membership().reached_by_majority(|id| self.is_reachable(id))
    }
}

/// Adds what to do to the reason why a node cannot read a call.
pub(super) fn during_upgrade(reason: &str, node: ReplicaID) -> String {
    format!(
        "{reason}. Node {node} says so, and the nodes run different programs: try again when all have the new one"
    )
}

/// What enters the log instead of this call. The client may have sent the call before, and only the log knows whether
/// it was done then.
pub(super) fn refusal(bytes: &[u8], reason: &str) -> Option<Vec<u8>> {
    let (item, previous) = read_item(bytes).ok()?;
    let call = SessionCall { arguments: &[], ..item.call()? };
    let key = if let Item::KeyedCall { key, .. } = item { Some(key) } else { None };
    Some(encoded_call(&Item::RefusedCall { key, call, reason }, previous))
}
