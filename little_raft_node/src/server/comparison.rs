//! The leader asks all nodes what their calls have returned, see [`results`](crate::state::results). And a node that
//! stops because of a problem tells the others.

use super::{Server, TICK};
use crate::server::members::successor;
use crate::state::results::{Agreed, Opinion};
use crate::state::transition::Item;
use crate::wire::frames::{Kind, write_frame, write_value};
use little_raft::{Index, ReplicaID, Request, Term};
use std::cmp::Reverse;
use std::mem::take;
use std::time::{Duration, Instant};

/// The leader asks this often, if there is something new.
const PAUSE: Duration = Duration::from_secs(1);
/// It asks sooner after calls with so many bytes. No node cuts its log before their results are compared.
const MANY_BYTES: usize = 4 << 20;
/// After this time, it asks again although not all have answered.
const LONGEST_ANSWER: Duration = Duration::from_secs(5);

/// A node that stops because of a problem stays this long, to tell the others.
const FAREWELL: Duration = Duration::from_millis(100);

/// What the nodes say about the results of the latest calls.
#[derive(Default)]
pub(super) struct Comparison {
    /// What this node has said last. The others are in `KnownNode::opinion`.
    own: Option<Opinion>,
    /// The last byte of the digest of each result that the opinion of this node is about.
    digest_bytes: Vec<u8>,
    /// When this node has last asked the others, and in which term.
    asked: Option<(Instant, Term)>,
    /// Its own state has answered since.
    has_answered: bool,
    /// The bytes of the calls that it has proposed since.
    pub(super) new_bytes: usize,
    /// All nodes have answered, and no majority agrees.
    pub(super) disagreement: Option<String>,
}

/// What the nodes say about the results of the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// A majority has the same.
    Right,
    /// A majority has others.
    Wrong,
    /// All have answered, and no majority has the same.
    NoMajority,
    /// Answers are missing.
    Open,
}

impl Comparison {
    fn tell_disagreement(&mut self, own: &Opinion, verdict: Verdict) {
        if verdict == Verdict::Open {
            return;
        }
        let problem = (verdict == Verdict::NoMajority).then(|| {
            format!(
                "the nodes have returned different results for calls between the places {} and {} of the log, and \
                 no majority agrees. Find out which node is right, and replace the others, see docs/dead-node.md",
                own.since, own.at
            )
        });
        if let Some(problem) = &problem
            && self.disagreement.is_none()
        {
            log::error!("{problem}");
        }
        self.disagreement = problem;
    }
}

impl Server {
    /// The state of this node has reached a place at which the leader wants to know the results.
    pub(super) fn tell_opinion(&mut self, opinion: Opinion, digest_bytes: Vec<u8>) {
        self.memory.comparison.digest_bytes = digest_bytes;
        self.memory.comparison.own = Some(opinion);
        self.memory.comparison.has_answered = true;
        if let Some(leader) = self.raft.leader
            && let Some(output) = self.output_to(leader)
        {
            write_value(output, Kind::Opinion, 0, &opinion);
        }
    }

    /// Writes into the log what a majority agrees on, and asks for the next results.
    pub(super) fn compare_results(&mut self) {
        let term = self.raft.term;
        let asked = self.memory.comparison.asked.filter(|(_, asked_term)| *asked_term == term);
        let waited = asked.map_or(Duration::MAX, |(at, _)| at.elapsed());
        // A leader that still loads its snapshot could not answer, and its questions would fill the
        // backlog.
        if self.memory.directory.abilities.is_empty() {
            return;
        }
        if waited < PAUSE && !self.may_ask_early() {
            return;
        }
        let Some(own) = self.memory.comparison.own else {
            return self.ask_for_results(0, None);
        };
        let verdict = self.verdict(&own);
        self.memory.comparison.tell_disagreement(&own, verdict);
        match verdict {
            Verdict::Right => {
                let digest_bytes = take(&mut self.memory.comparison.digest_bytes);
                if !digest_bytes.is_empty() {
                    let Opinion { since, at, digest, .. } = own;
                    let agreed = digest.map(|digest| Agreed {
                        since,
                        at,
                        digest,
                        digest_bytes: &digest_bytes,
                    });
                    self.ask_for_results(at, agreed);
                } else if self.raft.commit > own.at {
                    // There were no calls, or an earlier turn has taken their results and written them into the log.
                    self.ask_for_results(self.results_known_since(&own), None);
                }
            }
            Verdict::Wrong => {
                self.memory.comparison.asked = Some((Instant::now(), term));
                log::error!(
                    "calls have returned something else on this node, which leads, than on the others: it hands \
                     the leadership over"
                );
                if let Some(next) = successor(&self.raft, &self.memory.known) {
                    let _ = self.raft.request(Request::TransferLeadership(next));
                }
            }
            Verdict::Open | Verdict::NoMajority => {
                if waited > LONGEST_ANSWER {
                    self.ask_for_results(self.results_known_since(&own), None);
                }
            }
        }
    }

    /// Whether the log grows fast, and a majority has answered the latest question as this node has.
    fn may_ask_early(&self) -> bool {
        let comparison = &self.memory.comparison;
        comparison.new_bytes > MANY_BYTES
            && comparison.has_answered
            && comparison.own.is_some_and(|own| self.verdict(&own) == Verdict::Right)
    }

    fn opinion_of(&self, id: ReplicaID) -> Option<Opinion> {
        if id == self.identity.id {
            return self.memory.comparison.own;
        }
        self.memory.known.get(id).opinion
    }

    fn verdict(&self, own: &Opinion) -> Verdict {
        let digest_of = |id| {
            let opinion = self.opinion_of(id)?;
            let is_about_the_same = opinion.since == own.since && opinion.at == own.at;
            if is_about_the_same { opinion.digest } else { None }
        };
        let membership = self.raft.log.membership();
        let voters = membership.all_voters();
        let mut digests = voters.iter().filter_map(|id| digest_of(*id));
        let agreed = digests
            .find(|digest| membership.reached_by_quorum(|id| digest_of(id) == Some(*digest)));
        if agreed.is_some() && agreed == own.digest {
            Verdict::Right
        } else if agreed.is_some() && own.digest.is_some() {
            Verdict::Wrong
        } else if voters.iter().all(|id| digest_of(*id).is_some()) {
            Verdict::NoMajority
        } else {
            Verdict::Open
        }
    }

    /// The place after which a majority and this node know all results. A node that has loaded a later state does not
    /// know the first ones.
    fn results_known_since(&self, own: &Opinion) -> Index {
        let membership = self.raft.log.membership();
        // This finds the greatest value that a majority has reached. Here an earlier place is better, hence `Reverse`.
        let known_since = |id| Some(Reverse(self.opinion_of(id)?.known_since));
        let known_since =
            membership.reached_by_quorum(known_since).map_or(0, |Reverse(index)| index);
        known_since.max(own.known_since)
    }

    fn ask_for_results(&mut self, since: Index, agreed: Option<Agreed<'_>>) {
        self.memory.comparison.has_answered = false;
        self.memory.comparison.new_bytes = 0;
        self.memory.comparison.asked = Some((Instant::now(), self.raft.term));
        self.propose_item(&Item::Compare { since, agreed });
    }

    /// Tells the other nodes why this one stops.
    pub(super) fn say_farewell(&mut self, problem: &str) {
        for connection in self.memory.node_of.keys() {
            if let Some(output) = self.network.output(*connection) {
                write_frame(output, Kind::Farewell, 0, |to| to.extend(problem.as_bytes()));
            }
        }
        // If something that has arrived was not read, closing a connection could take back what was sent.
        let since = Instant::now();
        while since.elapsed() < FAREWELL {
            self.network.flush();
            for connection in self.network.wait(TICK).unwrap_or_default() {
                self.network.take_input(connection);
            }
        }
    }

    pub(super) fn take_farewell(&mut self, node: ReplicaID, problem: &[u8]) {
        let problem = String::from_utf8_lossy(problem).into_owned();
        // It arrives through each connection.
        if self.memory.known.get(node).stopped.as_ref() == Some(&problem) {
            return;
        }
        log::error!("node {node} has stopped: {problem}");
        self.metrics.set_stopped(node, &problem, true);
        self.memory.known.get_mut(node).stopped = Some(problem);
    }
}
