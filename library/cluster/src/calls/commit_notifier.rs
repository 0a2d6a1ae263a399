//! Tells a follower at once when the commands that it has forwarded are committed.
//!
//! The follower's callers only get their outcomes when the follower applies those commands itself.
//! The core waits a millisecond before it announces a commit, in case a new entry can carry the
//! commit index. But a caller with one write in flight has no new entry until it hears that its
//! last write is committed. So such a follower gets a heartbeat of its own, and the others, for
//! whom nobody is waiting, cost no extra message.
//!
//! The response to that heartbeat would only repeat the previous one, so the follower drops it.

use little_raft::{Body, Index, LogId, Message, ReplicaID, Term};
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
    pub(crate) fn on_outgoing<T, D>(&mut self, to: ReplicaID, body: &Body<T, D>) {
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
    pub(crate) fn take_due<T, D>(
        &mut self, commit: Index, has_proposals: bool,
    ) -> Vec<(ReplicaID, Body<T, D>)> {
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

/// The follower's side. If the first of two equal responses is lost, the leader finds out about
/// those entries with its next heartbeat, as it would after any other loss.
#[derive(Default)]
pub(crate) struct ResponseFilter {
    latest: Option<Acknowledged>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Acknowledged {
    term: Term,
    last: LogId,
    sent_at: Duration,
}

impl ResponseFilter {
    pub(crate) fn is_repeat<T, D>(&mut self, message: &Message<T, D>) -> bool {
        let Body::AppendResponse { success: true, last, sent_at, .. } = message.body else {
            return false;
        };
        let acknowledged = Acknowledged { term: message.term, last, sent_at };
        self.latest.replace(acknowledged) == Some(acknowledged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::message::{RaftBody, RaftMessage};

    /// An `Append` whose last entry has this index.
    fn append(index: Index, commit: Index) -> RaftBody {
        let prev = LogId { term: 1, index };
        Body::Append { prev, entries: Vec::new(), commit, sent_at: Duration::from_secs(1) }
    }

    fn receivers(notifier: &mut CommitNotifier, commit: Index) -> Vec<ReplicaID> {
        notifier.take_due::<(), ()>(commit, false).into_iter().map(|(to, _)| to).collect()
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
    fn a_follower_only_drops_a_response_that_says_nothing_new() {
        let mut filter = ResponseFilter::default();
        let mut is_repeat = |term, success, index, seconds| {
            let last = LogId { term: 1, index };
            let sent_at = Duration::from_secs(seconds);
            let body = Body::AppendResponse { success, last, commit: 0, sent_at };
            filter.is_repeat(&RaftMessage::new(2, 1, term, body))
        };
        assert!(!is_repeat(1, true, 5, 1));
        assert!(is_repeat(1, true, 5, 1));
        assert!(!is_repeat(1, false, 5, 1), "a rejection");
        assert!(!is_repeat(1, true, 6, 1), "another entry");
        assert!(!is_repeat(1, true, 6, 2), "a later heartbeat");
        assert!(!is_repeat(2, true, 6, 2), "another leader");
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
