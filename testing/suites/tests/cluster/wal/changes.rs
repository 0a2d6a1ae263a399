//! A sequence of updates that includes every kind.

use little_raft::{Entry, LogId, LogUpdate, Snapshot, Term};
use little_raft_cluster::storage::append;
use little_raft_simulator::conformance::Write;
use little_raft_simulator::initial_membership;
use std::sync::Arc;

pub(crate) type Update = LogUpdate<Write>;

pub(crate) fn entry(term: Term, length: usize) -> Entry<Write> {
    let number = term as u64;
    let content = vec![number as u8 | 1; length];
    Entry { term, transitions: Arc::new(vec![Write { number, content }]), membership: None }
}

/// An update that follows what was persisted, with a new term and no entries.
pub(crate) fn next_vote(persisted: &Option<Update>) -> Update {
    let Some(persisted) = persisted else {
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
        term: persisted.term + 1,
        voted_for: Some(persisted.term % 3),
        base: persisted.base,
        membership: persisted.membership.clone(),
        first: persisted.first + persisted.entries.len(),
        entries: Vec::new(),
        snapshot: None,
    }
}

/// The next update in the sequence. It only depends on the term, which counts the writes so far, so
/// the sequence is always the same.
pub(crate) fn next_update(persisted: &Option<Update>) -> Update {
    let mut update = next_vote(persisted);
    let term = update.term;
    if term.is_multiple_of(6) {
        take_snapshot(&mut update);
    }
    if term.is_multiple_of(5) && update.first > update.base.index + 1 {
        update.first -= 1;
    }
    for number in 1..=term % 4 {
        update.entries.push(entry(term, term * number * 37 % 300));
    }
    update
}

/// Replaces the whole log with a snapshot.
fn take_snapshot(update: &mut Update) {
    update.base = LogId { term: update.term, index: update.first - 1 };
    update.membership = Arc::new(initial_membership([1, 2, update.term]));
    update.snapshot = Some(Snapshot {
        last_included_index: update.base.index,
        last_included_term: update.base.term,
        data: vec![update.term as u8; update.term * 41 % 600],
    });
}

/// What a storage should contain after `count` updates.
pub(crate) fn persisted_after(count: usize) -> Option<Update> {
    let mut persisted = None;
    for _ in 0..count {
        let update = next_update(&persisted);
        append(&mut persisted, update);
    }
    persisted
}
