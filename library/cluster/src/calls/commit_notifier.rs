//! Tells a follower at once when the commands that it has forwarded are committed.
//!
//! Its callers only get their outcomes when it applies those commands itself. The core waits a
//! millisecond before it announces a commit, in case a new entry can carry the commit index. But a
//! caller with one write in flight has no new entry until it hears of the last. So such a follower
//! gets a heartbeat of its own, and the others, for whom nobody is waiting, cost no extra message.

use crate::protocol::message::RaftBody;
use little_raft::{Body, Index, LogId, ReplicaID};
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Default)]
pub(crate) struct CommitNotifier {
    /// The followers whose commands are on their way, and the latest `Append` to each since then.
    waiting: BTreeMap<ReplicaID, Option<Sent>>,
}

#[derive(Clone, Copy)]
struct Sent {
    last: LogId,
    commit: Index,
    /// We repeat this timestamp. It is older than our message, so it confirms no read too early.
    sent_at: Duration,
}

impl CommitNotifier {
    pub(crate) fn on_forward(&mut self, from: ReplicaID) {
        self.waiting.entry(from).or_default();
    }

    /// Remembers the core's latest `Append` to each waiting follower.
    pub(crate) fn on_outgoing(&mut self, to: ReplicaID, body: &RaftBody) {
        if let Some(sent) = self.waiting.get_mut(&to)
            && let Body::Append { prev, ref entries, commit, sent_at } = *body
        {
            let term = entries.last().map_or(prev.term, |entry| entry.term);
            let last = LogId { term, index: prev.index + entries.len() };
            *sent = Some(Sent { last, commit, sent_at });
        }
    }

    /// Returns the heartbeats to send. `has_proposals` says whether any proposals have yet to go
    /// into the log.
    pub(crate) fn take_due(
        &mut self, commit: Index, has_proposals: bool,
    ) -> Vec<(ReplicaID, RaftBody)> {
        let mut due = Vec::new();
        for (id, sent) in &mut self.waiting {
            if let Some(sent) = sent
                && sent.commit < commit.min(sent.last.index)
            {
                sent.commit = commit;
                let Sent { last, sent_at, .. } = *sent;
                due.push((*id, Body::Append { prev: last, entries: Vec::new(), commit, sent_at }));
            }
        }
        if !has_proposals {
            self.waiting.retain(|_, sent| sent.is_some_and(|it| it.commit < it.last.index));
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An `Append` whose last entry has this index.
    fn append(index: Index, commit: Index) -> RaftBody {
        let prev = LogId { term: 1, index };
        Body::Append { prev, entries: Vec::new(), commit, sent_at: Duration::from_secs(1) }
    }

    fn receivers(notifier: &mut CommitNotifier, commit: Index) -> Vec<ReplicaID> {
        notifier.take_due(commit, false).into_iter().map(|(to, _)| to).collect()
    }

    #[test]
    fn only_the_follower_that_has_forwarded_hears_of_the_commit_and_only_once() {
        let mut notifier = CommitNotifier::default();
        notifier.on_forward(2);
        for follower in [2, 3] {
            notifier.on_outgoing(follower, &append(5, 4));
        }
        assert!(receivers(&mut notifier, 4).is_empty());
        assert_eq!(receivers(&mut notifier, 5), [2]);
        notifier.on_outgoing(2, &append(6, 5));
        assert!(receivers(&mut notifier, 6).is_empty());
    }

    #[test]
    fn a_busy_leader_sends_no_extra_message() {
        let mut notifier = CommitNotifier::default();
        notifier.on_forward(2);
        notifier.on_outgoing(2, &append(5, 4));
        notifier.on_outgoing(2, &append(6, 5));
        assert!(receivers(&mut notifier, 5).is_empty());
    }
}
