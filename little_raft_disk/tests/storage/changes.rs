//! A series with all kinds of changes.

use little_raft::{Entry, LogId, LogUpdate, Membership, Snapshot, Term};
use little_raft_sim::append;
use little_raft_sim::conformance::Write;
use std::sync::Arc;

pub(crate) type Saved = LogUpdate<Write>;

pub(crate) fn entry(term: Term, length: usize) -> Entry<Write> {
    let number = term as u64;
    let content = vec![number as u8 | 1; length];
    Entry { term, transitions: Arc::new(vec![Write { number, content }]), membership: None }
}

/// The next change after what was saved. It has a new term and no entries.
pub(crate) fn next_vote(saved: &Option<Saved>) -> Saved {
    let Some(saved) = saved else {
        return LogUpdate {
            term: 1,
            voted_for: None,
            base: LogId::default(),
            membership: Arc::default(),
            first: 1,
            entries: Vec::new(),
            snapshot: None,
        };
    };
    LogUpdate {
        term: saved.term + 1,
        voted_for: Some(saved.term % 3),
        base: saved.base,
        membership: saved.membership.clone(),
        first: saved.first + saved.entries.len(),
        entries: Vec::new(),
        snapshot: None,
    }
}

/// The next change after what was saved. It is always the same after the same saves, because the term
/// counts them.
pub(crate) fn next_change(saved: &Option<Saved>) -> Saved {
    let mut change = next_vote(saved);
    let term = change.term;
    if term.is_multiple_of(6) {
        take_snapshot(&mut change);
    }
    if term.is_multiple_of(5) && change.first > change.base.index + 1 {
        change.first -= 1;
    }
    for number in 1..=term % 4 {
        change.entries.push(entry(term, term * number * 37 % 300));
    }
    change
}

/// Replaces the whole log by a snapshot.
fn take_snapshot(change: &mut Saved) {
    change.base = LogId { term: change.term, index: change.first - 1 };
    let voters = [1, 2, change.term].into();
    change.membership = Arc::new(Membership { voters, ..Membership::default() });
    change.snapshot = Some(Snapshot {
        last_included_index: change.base.index,
        last_included_term: change.base.term,
        data: vec![change.term as u8; change.term * 41 % 600],
    });
}

/// What is saved after a number of changes.
pub(crate) fn saved_after(count: usize) -> Option<Saved> {
    let mut saved = None;
    for _ in 0..count {
        let change = next_change(&saved);
        append(&mut saved, change);
    }
    saved
}
