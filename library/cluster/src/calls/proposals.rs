//! The leader's side of writes: it merges the streams of all replicas into one queue of
//! *proposals*, which are the transitions that wait to enter its log. The queue lasts for one term.

use crate::protocol::commands::Commands;
use crate::protocol::entry::{StreamID, Transition};
use crate::protocol::message::{Forward, Gap, Output, PeerMessage};
use crate::protocol::packet::BATCH_BYTES;
use bytes::Bytes;
use little_raft::{ReplicaID, Term};
use little_raft_system::Limit;
use std::collections::{HashMap, VecDeque};
use std::mem::take;

/// We ignore commands while this many bytes of them wait to be proposed, and ask for them again
/// later. It takes the full windows of eight replicas to get there.
const MAX_PROPOSAL_BYTES: Limit = Limit::new("bytes of proposals", 32 << 20, 256);

pub(crate) struct Proposals {
    term: Term,
    queue: VecDeque<Transition>,
    bytes: usize,
    command_count: usize,
    /// For each stream, the position of the next command that we accept.
    streams: HashMap<StreamID, u64>,
    /// Whether the core has appended any proposals since its latest status.
    has_appended: bool,
}

impl Proposals {
    pub(crate) fn new(term: Term) -> Proposals {
        Proposals {
            term,
            queue: VecDeque::new(),
            bytes: 0,
            command_count: 0,
            streams: HashMap::new(),
            has_appended: false,
        }
    }

    pub(crate) fn term(&self) -> Term {
        self.term
    }

    /// Accepts the forwarded commands that continue their stream.
    pub(crate) fn on_forward(&mut self, from: ReplicaID, forward: Forward, output: &mut Output) {
        let Forward { term, stream, attempt, position, commands } = forward;
        if term != self.term {
            return log::debug!("ignoring commands of replica {from}, which are for term {term}");
        }
        if self.bytes >= MAX_PROPOSAL_BYTES.get() {
            return log::debug!("ignoring commands of replica {from}: too many are waiting");
        }
        let expected = self.streams.get(&stream).copied().unwrap_or(0);
        if position > expected {
            return output
                .send(from, PeerMessage::Gap(Gap { stream, attempt, position: expected }));
        }
        MAX_PROPOSAL_BYTES.assert_room(|| self.queue.iter().map(Transition::size).sum());
        let mut next = position;
        for mut commands in commands {
            while next < expected && commands.next().is_some() {
                next += 1;
            }
            if commands.len() > 0 {
                next += commands.len() as u64;
                self.push(Transition::Commands { stream, commands });
            }
        }
        self.streams.insert(stream, next.max(expected));
    }

    pub(crate) fn push(&mut self, transition: Transition) {
        self.count(&transition);
        self.queue.push_back(transition);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }

    pub(crate) fn command_count(&self) -> usize {
        self.command_count
    }

    /// The oldest proposals, as many as should go into one entry. They stay in the queue, because
    /// the core turns them down during a leadership transfer. If there are commands among them, a
    /// new `stamp` comes first.
    pub(crate) fn next_batch(&mut self, stamp: impl FnOnce() -> Option<Bytes>) -> Vec<Transition> {
        if let Some(Transition::Commands { stream: StreamID::STAMPS, .. }) = self.queue.front() {
            self.remove_oldest();
        }
        let mut batch = Vec::new();
        let mut bytes = 0;
        for transition in &self.queue {
            bytes += transition.size();
            if bytes > BATCH_BYTES.get() && !batch.is_empty() {
                break;
            }
            batch.push(transition.clone());
        }
        if batch.iter().any(|transition| matches!(transition, Transition::Commands { .. }))
            && let Some(command) = stamp()
        {
            let stamp =
                Transition::Commands { stream: StreamID::STAMPS, commands: Commands::one(command) };
            self.count(&stamp);
            self.queue.push_front(stamp.clone());
            batch.insert(0, stamp);
        }
        batch
    }

    /// Removes the oldest proposal, which the core has appended to its log, and returns its number
    /// of commands.
    pub(crate) fn pop(&mut self) -> usize {
        self.has_appended = true;
        self.remove_oldest().commands().len()
    }

    /// Checks that the core has only appended our proposals in their own term.
    ///
    /// A replica that applies an entry of a later term concludes that its remaining commands are
    /// lost, and sends them again. If the core had appended them in that later term, they would be
    /// applied twice. The core promises not to do so (see `Cluster::register_status`), and we check
    /// that promise here.
    pub(crate) fn assert_appended_in_term(&mut self, term: Term) {
        if take(&mut self.has_appended) {
            assert_eq!(term, self.term, "the core appended the proposals of an earlier term");
        }
    }

    fn count(&mut self, transition: &Transition) {
        self.bytes += transition.size();
        self.command_count += transition.commands().len();
    }

    fn remove_oldest(&mut self) -> Transition {
        let transition = self.queue.pop_front().expect("the core only appends what we propose");
        self.bytes -= transition.size();
        self.command_count -= transition.commands().len();
        transition
    }
}
