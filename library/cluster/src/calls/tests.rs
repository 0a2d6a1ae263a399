//! Runs the two sides of writes against each other, through a network that loses, repeats and
//! reorders messages, and leaders that come and go. Each seed is one reproducible run.

use super::changes::Changes;
use super::proposals::Proposals;
use super::reads::Reads;
use super::reconfigure::{ChangeRequest, Reconfigurer};
use super::writes::{Priority, Writes};
use crate::api::address::Address;
use crate::api::config::Config;
use crate::api::error::{AddressError, Error};
use crate::api::pending::{Pending, Wakers};
use crate::api::store::AnyOutcome;
use crate::protocol::discovery::Newcomer;
use crate::protocol::entry::Transition;
use crate::protocol::message::ReadRequestID;
use crate::protocol::message::{Change, ChangeError, ChangeID, Output, PeerMessage, TermLeader};
use crate::protocol::meta::Addresses;
use little_raft::raft::Raft;
use little_raft::{ReplicaID, Term};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

const FOLLOWER: usize = 1;
const LEADER: usize = 2;
const TIMEOUT: Duration = Duration::from_secs(3);

fn config() -> Config {
    let mut config = Config::new([LEADER.to_string()]);
    config.call_timeout = TIMEOUT;
    config
}

fn newcomer(id: ReplicaID) -> Newcomer {
    let address = Address::of(id);
    Newcomer {
        id,
        address,
        former_ids: Vec::new(),
        is_initialized: false,
        may_replace: true,
        seat: None,
    }
}

fn result_of<V: 'static>(pending: &mut Pending<V>) -> Option<Result<V, Error>> {
    match Pin::new(pending).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => Some(result),
        Poll::Pending => None,
    }
}

/// A follower whose commands are the numbers from 0 up, each with itself as its outcome.
struct World {
    random: StdRng,
    now: Instant,
    writes: Writes,
    calls: Vec<Pending<u32>>,
    /// For each call, the only term in which it may enter the log, if it was submitted as the
    /// leader.
    terms: Vec<Option<Term>>,
    /// The term whose leader the follower has last heard from.
    known_term: Term,
    applied: usize,
    in_flight: Vec<PeerMessage>,
    leader: Proposals,
    /// The leader's log, with one transition in each entry.
    log: Vec<(Term, Transition)>,
    commit: usize,
}

impl World {
    fn new(seed: u64) -> World {
        World {
            random: StdRng::seed_from_u64(seed),
            now: Instant::now(),
            writes: Writes::new(&config()),
            calls: Vec::new(),
            terms: Vec::new(),
            known_term: 1,
            applied: 0,
            in_flight: Vec::new(),
            leader: Proposals::new(1),
            log: Vec::new(),
            commit: 0,
        }
    }

    fn submit(&mut self) {
        self.submit_in(None);
    }

    fn submit_in(&mut self, term: Option<Term>) {
        let command = (self.calls.len() as u32).to_le_bytes().to_vec();
        let pending = self.writes.begin(command.into(), self.now + TIMEOUT, Priority::Normal, term);
        self.terms.push(term);
        self.calls.push(pending.unwrap().with_outcome());
    }

    /// Does one of the things that a healthy cluster does.
    fn work(&mut self) {
        let mut output = Output::default();
        self.now += Duration::from_millis(1);
        self.writes.expire(self.now, &Error::Timeout, &mut output.wakers);
        match self.random.random_range(0..6) {
            0 => {
                let leadership = TermLeader { leader: LEADER, term: self.known_term };
                self.writes.send(leadership, self.now, &mut output);
            }
            1 | 2 if !self.in_flight.is_empty() => match self.in_flight.remove(0) {
                PeerMessage::Forward(forward) => {
                    self.leader.on_forward(FOLLOWER, forward, &mut output)
                }
                PeerMessage::Gap(gap) => {
                    self.writes.on_gap(gap, &mut output);
                }
                other => panic!("{other:?}"),
            },
            3 => {
                self.commit = self.log.len();
                for transition in self.leader.next_batch(|| None) {
                    self.leader.pop();
                    self.log.push((self.leader.term(), transition));
                }
            }
            4 if self.known_term < self.leader.term() => {
                self.known_term = self.leader.term();
                self.writes.on_leadership_ended(&mut output.wakers);
            }
            _ => self.apply(&mut output.wakers),
        }
        self.in_flight.extend(output.messages.into_iter().map(|(_, message)| message));
    }

    fn apply(&mut self, wakers: &mut Wakers) {
        for (term, transition) in &self.log[self.applied..self.commit] {
            let mut outcome = Vec::new();
            if let Transition::Commands { stream, commands } = transition.clone() {
                outcome.extend(commands.map(|it| (stream, Box::new(number(&it)) as AnyOutcome)));
            }
            self.writes.on_applied(*term, outcome, wakers);
        }
        self.applied = self.commit;
    }

    fn disturb_network(&mut self) {
        if self.in_flight.is_empty() {
            return;
        }
        let position = self.random.random_range(0..self.in_flight.len());
        let message = self.in_flight.remove(position);
        for _ in 0..self.random.random_range(0..3) {
            self.in_flight.push(message.clone());
        }
    }

    /// The new leader has all that is committed, and some of the rest.
    fn elect(&mut self) {
        self.log.truncate(self.random.random_range(self.commit..=self.log.len()));
        self.leader = Proposals::new(self.leader.term() + 1);
        self.log.push((self.leader.term(), Transition::Noop));
    }

    fn install_snapshot(&mut self) {
        if self.commit > self.applied {
            self.applied = self.commit;
            let (term, _) = self.log[self.commit - 1];
            self.writes.on_skipped(term, [], &mut Wakers::default());
        }
    }

    /// Lets everything settle, checks what the callers were told, and returns their results.
    fn finish(mut self) -> Vec<Result<u32, Error>> {
        for _ in 0..2 * TIMEOUT.as_millis() {
            self.work();
        }
        for (term, transition) in &self.log {
            for command in transition.commands() {
                assert!(self.terms[number(&command) as usize].is_none_or(|tied| tied == *term));
            }
        }
        let commands = self.log.iter().flat_map(|(_, transition)| transition.commands());
        let mut log = Vec::from_iter(commands.map(|command| number(&command)));
        let results = Vec::from_iter(self.calls.iter_mut().map(|call| result_of(call).unwrap()));
        for (command, result) in (0..).zip(&results) {
            let times = log.iter().filter(|applied| **applied == command).count();
            match result {
                Ok(outcome) => assert_eq!((*outcome, times), (command, 1)),
                Err(error) => assert!(times <= usize::from(!error.is_definite()), "{error:?}"),
            }
        }
        log.retain(|command| results[*command as usize].is_ok());
        assert!(log.is_sorted());
        results
    }
}

fn number(command: &[u8]) -> u32 {
    u32::from_le_bytes(command.try_into().unwrap())
}

#[test]
fn lost_messages_and_elections_cost_no_command() {
    for seed in 0..100 {
        let mut world = World::new(seed);
        for _ in 0..1000 {
            match world.random.random_range(0..100) {
                0 => world.elect(),
                1..10 => world.disturb_network(),
                10..20 => world.submit(),
                _ => world.work(),
            }
        }
        let results = world.finish();
        assert!(results.iter().all(Result::is_ok), "seed {seed}");
    }
}

#[test]
fn a_write_that_is_tied_to_a_term_enters_no_other() {
    let mut errors = Vec::new();
    for seed in 0..100 {
        let mut world = World::new(seed);
        for _ in 0..1000 {
            match world.random.random_range(0..100) {
                0..2 => world.elect(),
                2..10 => world.disturb_network(),
                10..15 => world.submit(),
                15..20 => world.submit_in(Some(world.known_term)),
                _ => world.work(),
            }
        }
        errors.extend(world.finish().into_iter().filter_map(Result::err));
    }
    errors.dedup();
    assert_eq!(errors, [Error::LeadershipEnded]);
}

#[test]
fn with_snapshots_and_timeouts_a_caller_is_still_never_told_anything_wrong() {
    let mut errors = Vec::new();
    for seed in 0..100 {
        let mut world = World::new(seed);
        for _ in 0..1000 {
            match world.random.random_range(0..100) {
                0..3 => world.elect(),
                3 => world.install_snapshot(),
                4 => world.now += TIMEOUT,
                5..15 => world.disturb_network(),
                15..25 => world.submit(),
                _ => world.work(),
            }
        }
        errors.extend(world.finish().into_iter().filter_map(Result::err));
    }
    assert!(errors.contains(&Error::Timeout) && errors.contains(&Error::OutcomeUnknown));
}

#[test]
fn no_commands_are_added_to_a_backlog_that_is_longer_than_the_timeout() {
    let mut world = World::new(0);
    let leadership = TermLeader { leader: LEADER, term: 1 };
    for _ in 0..2 {
        world.submit();
        world.writes.send(leadership, world.now, &mut Output::default());
        world.now += TIMEOUT;
        world.writes.expire(world.now, &Error::Timeout, &mut Wakers::default());
    }
    assert_eq!(world.finish(), [Err(Error::OutcomeUnknown), Err(Error::Timeout)]);
}

fn ask(reads: &mut Reads, now: Instant) -> Option<ReadRequestID> {
    let mut output = Output::default();
    reads.send(TermLeader { leader: LEADER, term: 1 }, now, &mut output);
    let Some((_, PeerMessage::ReadRequest(request))) = output.messages.pop() else { return None };
    Some(request)
}

#[test]
fn a_read_only_takes_the_answer_to_a_request_that_was_sent_after_it_began() {
    let now = Instant::now();
    let config = config();
    let mut before_restart = Reads::new(&config);
    let _abandoned = before_restart.begin(now + TIMEOUT);
    let old_request = ask(&mut before_restart, now).unwrap();

    let mut reads = Reads::new(&config);
    let mut early = reads.begin(now + TIMEOUT).unwrap();
    let request = ask(&mut reads, now).unwrap();
    let mut late = reads.begin(now + TIMEOUT).unwrap();
    reads.on_read_index(old_request, 1, &mut Wakers::default());
    reads.on_read_index(request, 7, &mut Wakers::default());
    reads.on_applied(6, &mut Wakers::default());
    assert_eq!(result_of(&mut early), None);
    reads.on_applied(7, &mut Wakers::default());
    assert_eq!(result_of(&mut early), Some(Ok(())));
    assert_eq!(result_of(&mut late), None);
}

#[test]
fn a_read_request_is_sent_again_if_its_answer_does_not_come() {
    let now = Instant::now();
    let config = config();
    let mut reads = Reads::new(&config);
    let _read = reads.begin(now + TIMEOUT);
    assert!(ask(&mut reads, now).is_some());
    assert!(ask(&mut reads, now).is_none());
    assert!(ask(&mut reads, now + config.heartbeat_interval).is_some());
}

#[test]
fn a_late_refusal_does_not_fail_a_change_that_the_next_leader_was_asked_for() {
    let now = Instant::now();
    let mut changes = Changes::new(&config());
    let mut pending = changes.begin(Change::Transfer(Address::of(3)), now + 2 * TIMEOUT).unwrap();
    let mut output = Output::default();
    changes.send(TermLeader { leader: LEADER, term: 1 }, now, &mut output);
    changes.send(TermLeader { leader: LEADER, term: 2 }, now + TIMEOUT, &mut output);
    let results = [Err(ChangeError::WrongAddress(AddressError::NotVoter)), Ok(())];
    for ((_, message), result) in output.messages.into_iter().zip(results) {
        let PeerMessage::Change { id, .. } = message else { panic!("it only asks for changes") };
        changes.on_result(id, result, now + TIMEOUT, &mut Wakers::default());
    }
    assert_eq!(result_of(&mut pending), Some(Ok(())));
}

#[test]
fn a_refusal_is_not_definite_if_an_earlier_leader_may_have_made_the_change() {
    for (terms, expected) in
        [([1, 1], Error::WrongAddress(AddressError::Removed)), ([1, 2], Error::OutcomeUnknown)]
    {
        let mut now = Instant::now();
        let mut changes = Changes::new(&config());
        let mut pending = changes.begin(Change::Promote(newcomer(4)), now + 3 * TIMEOUT).unwrap();
        let mut output = Output::default();
        for term in terms {
            now += TIMEOUT;
            changes.send(TermLeader { leader: LEADER, term }, now, &mut output);
        }
        let Some((_, PeerMessage::Change { id, .. })) = output.messages.pop() else {
            panic!("it asks for the change")
        };
        changes.on_result(
            id,
            Err(ChangeError::WrongAddress(AddressError::Removed)),
            now,
            &mut Wakers::default(),
        );
        assert_eq!(result_of(&mut pending), Some(Err(expected)));
    }
}

/// Asks a lone leader for changes, each with its number and the oldest open one. Returns its
/// answers, after checking that no learner is left.
fn ask_leader(changes: impl IntoIterator<Item = (u64, u64, Change)>) -> Output {
    let mut raft = Raft::<()>::new(LEADER, [LEADER].into(), (), TIMEOUT, TIMEOUT..=TIMEOUT, 0);
    let mut reconfigurer = Reconfigurer::default();
    let mut output = Output::default();
    for (number, oldest, change) in changes {
        while raft.status().leader.is_none() || raft.status().is_changing {
            raft.now = raft.now.max(raft.deadline());
            raft.tick();
            raft.persisted();
        }
        let id = ChangeID { incarnation: 7, number };
        reconfigurer.on_change_request(ChangeRequest { caller: FOLLOWER, id, oldest, change });
        reconfigure(&mut reconfigurer, &mut raft, &mut output);
    }
    assert!(raft.status().membership.learners.is_empty());
    output
}

#[test]
fn a_caller_that_asks_again_does_not_bring_back_a_removed_member() {
    let add = [(1, 1, Change::Add(newcomer(4)))];
    let removals = (2..5000).map(|number| (number, 1, Change::Remove(Address::of(4))));
    let output = ask_leader(add.clone().into_iter().chain(removals).chain(add));
    let Some((_, PeerMessage::Changed { id, result })) = output.messages.last() else {
        panic!("it only answers changes")
    };
    assert_eq!((id.number, *result), (1, Ok(())));
}

/// The leader gets a `Change::Set` together with another change, or while that other change is in
/// the log. The caller of the `Set` only retries once the other change is committed.
#[test]
fn a_whole_list_is_refused_if_another_change_was_under_way_when_it_arrived() {
    let list = Change::Set { voters: [Address::of(LEADER)].into(), learners: [].into() };
    let add = (1, Change::Add(newcomer(4)));
    let list = (2, list);
    for rounds in [[vec![&add, &list], vec![]], [vec![&add], vec![&list]]] {
        let mut raft = Raft::<()>::new(LEADER, [LEADER].into(), (), TIMEOUT, TIMEOUT..=TIMEOUT, 0);
        let mut reconfigurer = Reconfigurer::default();
        let mut output = Output::default();
        for (round, changes) in rounds.into_iter().chain([vec![&list]]).enumerate() {
            while round != 1 && (raft.status().leader.is_none() || raft.status().is_changing) {
                raft.now = raft.now.max(raft.deadline());
                raft.tick();
                raft.persisted();
            }
            for (number, change) in changes.into_iter().cloned() {
                let id = ChangeID { incarnation: 7, number };
                let asked = ChangeRequest { caller: FOLLOWER, id, oldest: 1, change };
                reconfigurer.on_change_request(asked);
            }
            reconfigure(&mut reconfigurer, &mut raft, &mut output);
        }
        assert_eq!(raft.status().membership.learners, [4].into());
        let Some((_, PeerMessage::Changed { id, result })) = output.messages.pop() else {
            panic!("it answers the list")
        };
        assert_eq!((id.number, result), (2, Err(ChangeError::ChangeInProgress)));
    }
}

#[test]
fn a_late_message_for_a_forgotten_change_is_ignored() {
    let output = ask_leader([
        (1, 1, Change::Add(newcomer(4))),
        (2, 2, Change::Remove(Address::of(4))),
        (1, 1, Change::Add(newcomer(4))),
    ]);
    assert!(output.messages.is_empty());
}

/// Shows the reconfigurer the leader's status, and passes its request on to the core.
fn reconfigure(reconfigurer: &mut Reconfigurer, raft: &mut Raft<()>, output: &mut Output) {
    let addresses = Addresses::from([LEADER, 4].map(|id| (id, Address::of(id))));
    let health = Default::default();
    let now = Instant::now();
    reconfigurer.on_status(&raft.status(), &addresses, &health, Duration::ZERO, now, output);
    if let Some(request) = reconfigurer.request() {
        reconfigurer.on_request_result(raft.request(request), output);
    }
}
