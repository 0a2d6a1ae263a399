//! The phrases that several explanations need.

use little_raft::{Entry, Membership, ReplicaID};
use std::collections::BTreeSet;

/// Writes ids like "1, 2 and 4". There must be at least one.
pub(crate) fn list(ids: &BTreeSet<ReplicaID>) -> String {
    let mut words = Vec::from_iter(ids.iter().map(ReplicaID::to_string));
    let last = words.pop().unwrap_or_default();
    if words.is_empty() { last } else { format!("{} and {last}", words.join(", ")) }
}

/// "replica 1" or "replicas 1 and 2", if the noun is "replica".
pub(crate) fn named(noun: &str, ids: &BTreeSet<ReplicaID>) -> String {
    match ids.len() {
        0 => format!("no {noun}"),
        1 => format!("{noun} {}", list(ids)),
        _ => format!("{noun}s {}", list(ids)),
    }
}

/// Whether the voters are being changed. A change of the learners is joint too, but has the same
/// voters on both sides.
pub(crate) fn changes_voters(members: &Membership) -> bool {
    !members.outgoing.is_empty() && members.outgoing != members.voters
}

/// For example, "voters 1, 2 and 3, with learner 4".
pub(crate) fn configuration(members: &Membership) -> String {
    let mut text = named("voter", &members.voters);
    if changes_voters(members) {
        text = format!("{text}, jointly with the old {}", named("voter", &members.outgoing));
    }
    if !members.learners.is_empty() {
        text = format!("{text}, with {}", named("learner", &members.learners));
    }
    text
}

/// How many of the voters these replicas are, and how many make a quorum.
pub(crate) fn majorities(members: &Membership, have: &BTreeSet<ReplicaID>) -> String {
    let share = |group: &BTreeSet<ReplicaID>, name: &str| {
        let count = group.intersection(have).count();
        format!(
            "{count} of the {} {name}, of which a quorum is {}",
            group.len(),
            group.len() / 2 + 1
        )
    };
    if !changes_voters(members) {
        return share(&members.voters, "voters");
    }
    format!(
        "{}, and {}",
        share(&members.voters, "new voters"),
        share(&members.outgoing, "old voters")
    )
}

/// What an entry holds.
pub(crate) fn content(entry: &Entry<String>) -> String {
    match (entry.transitions.concat(), &entry.membership) {
        (letters, _) if !letters.is_empty() => letters,
        (_, Some(members)) if entry.transitions.is_empty() => {
            let half = if members.outgoing.is_empty() { "second" } else { "first" };
            format!("the {half} half of the change to {}", configuration(members))
        }
        _ => "the empty first entry of a leader".into(),
    }
}
