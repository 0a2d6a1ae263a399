//! A simulated cluster of nodes with the state of a service, and clients that repeat their calls.

use super::BEGIN;
use super::alone::{Instance, Step, difference};
use super::any::{AnyNode, AnyService};
use super::methods::{AllMethods, Call};
use super::reached::Reached;
use super::seen::Seen;
use crate::durable::Map;
use crate::{Ending as ProposalEnding, MemoryStorage, Random, Subject};
use little_raft::{ReplicaID, Snapshot, StateMachine, StateMachineTransition, TransitionState};
use little_raft_node::simulation::{self, Code, Command, SessionCall};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::hash::{Hash, Hasher};
use std::rc::Rc;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

/// How many clients call the service.
const CLIENTS: usize = 3;
/// How many calls a client has underway at most.
const UNDERWAY: usize = 3;

/// After this time without a call, the cluster forgets a client, in microseconds.
const DAY: u64 = 24 * 3600 * 1_000_000;

/// What a client asks of the cluster, and what the log holds.
#[derive(Clone)]
pub(crate) enum Request {
    /// The first entry of each leader: all nodes know all methods.
    Enable,
    /// Opens a session.
    Open,
    Call {
        session: u64,
        number: u64,
        answered: u64,
        call: Call,
    },
}

/// A request that is proposed. The same request may be proposed again.
#[derive(Clone)]
pub(crate) struct Proposal {
    /// Different for each proposal.
    id: u64,
    /// The clock of the leader, in microseconds since 1970.
    time: u64,
    client: usize,
    request: Request,
}

impl Hash for Proposal {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.id.hash(hasher);
    }
}

impl Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let client = self.client;
        match &self.request {
            Request::Enable => write!(f, "the list of methods"),
            Request::Open => write!(f, "the request of client {client} for a session"),
            Request::Call { number, call, .. } => {
                write!(f, "call {number} of client {client}, {call}")
            }
        }
    }
}

impl StateMachineTransition for Proposal {
    type TransitionID = u64;

    fn get_id(&self) -> u64 {
        self.id
    }
}

/// What all nodes have done.
#[derive(Default)]
pub(crate) struct Record {
    /// The proposals in the order of the log, with the reply of the node that was first.
    applied: Vec<Applied>,
    reads: Vec<ReadResult>,
    /// What went wrong first.
    problem: Option<String>,
}

struct Applied {
    proposal: Proposal,
    node: ReplicaID,
    reply: Vec<u8>,
}

/// What a client has read.
struct ReadResult {
    call: Call,
    node: ReplicaID,
    /// How much of the log the node had applied.
    position: usize,
    /// How much of the log the client had to see.
    least_position: usize,
    reply: Vec<u8>,
}

impl Record {
    fn report(&mut self, problem: String) {
        self.problem.get_or_insert(problem);
    }
}

/// The state machine of a node.
pub(crate) struct Node<'s> {
    id: ReplicaID,
    service: &'s dyn AnyService,
    state: Box<dyn AnyNode>,
    /// How many proposals it has applied.
    position: usize,
    /// The reply to the last one.
    reply: Vec<u8>,
    /// It has done something else than the others.
    differs: bool,
    record: Rc<RefCell<Record>>,
}

/// The data of a snapshot. It is written only when a node needs it. By then the original may have changed.
type Written =
    LazyLock<Result<Vec<u8>, String>, Box<dyn FnOnce() -> Result<Vec<u8>, String> + Send>>;

/// A snapshot of a node.
#[derive(Clone)]
pub(crate) struct Saved {
    position: usize,
    written: Arc<Written>,
}

impl Node<'_> {
    fn apply(&mut self, proposal: &Proposal) -> Result<Vec<u8>, String> {
        let abilities;
        let item = match &proposal.request {
            Request::Enable => {
                abilities = self.service.abilities();
                Command::Enable { capabilities: abilities.iter().map(String::as_str).collect() }
            }
            Request::Open => Command::Open,
            Request::Call { session, number, answered, call } => Command::Call(SessionCall {
                session: *session,
                number: *number,
                answered: *answered,
                method: call.method.name,
                arguments: &call.arguments.bytes,
            }),
        };
        self.state.apply(proposal.time, &item)
    }

    fn report(&mut self, problem: String) {
        self.differs = true;
        self.record.borrow_mut().report(problem);
    }
}

impl StateMachine<Proposal, Saved> for Node<'_> {
    fn register_transition_state(&mut self, _: u64, _: TransitionState) {}

    fn apply_transition(&mut self, proposal: Proposal) {
        // In a real cluster, the leader refuses a call that nodes cannot read before it is in the log.
        let refused = |problem: String| [&[Code::Refused as u8], problem.as_bytes()].concat();
        let reply = self.apply(&proposal).unwrap_or_else(refused);
        self.reply = reply.clone();
        let place = self.position;
        self.position += 1;
        let mut record = self.record.borrow_mut();
        let Some(first) = record.applied.get(place) else {
            record.applied.push(Applied { proposal, node: self.id, reply });
            return;
        };
        let is_same = match &proposal.request {
            Request::Call { call, .. } => call.method.is_same_reply(&first.reply, &reply),
            Request::Enable | Request::Open => first.reply == reply,
        };
        if !is_same {
            let what = describe(&proposal.request);
            let problem =
                format!("node {} and node {} answered {what} differently", first.node, self.id);
            drop(record);
            self.report(problem);
        }
    }

    fn get_pending_transitions(&mut self) -> Vec<Proposal> {
        Vec::new()
    }

    fn create_snapshot(&mut self, last_index: usize, last_term: usize) -> Snapshot<Saved> {
        let capture = self.state.capture();
        let write = move || {
            let mut bytes = Vec::new();
            capture(&mut bytes).map_err(|error| error.to_string())?;
            Ok(bytes)
        };
        let written = Arc::new(Written::new(Box::new(write)));
        let data = Saved { position: self.position, written };
        Snapshot { last_included_index: last_index, last_included_term: last_term, data }
    }

    fn set_snapshot(&mut self, snapshot: Snapshot<Saved>) {
        let Saved { position, written } = snapshot.data;
        let bytes = match &**written {
            Ok(bytes) => bytes,
            Err(problem) => return self.report(format!("a snapshot cannot be written: {problem}")),
        };
        match self.service.load_node(&mut bytes.as_slice()) {
            Ok(state) => {
                self.state = state;
                self.position = position;
            }
            Err(problem) => self.report(format!("a snapshot cannot be loaded: {problem}")),
        }
    }
}

fn describe(request: &Request) -> String {
    match request {
        Request::Enable => "the list of methods".into(),
        Request::Open => "opening a session".into(),
        Request::Call { call, .. } => format!("`{call}`"),
    }
}

/// A client with a session, which sends a call again and again until it has the result.
#[derive(Default)]
struct Client {
    session: Option<u64>,
    /// The number of the latest call.
    latest: u64,
    /// The calls without a result, by number.
    underway: BTreeMap<u64, Call>,
    /// Calls that have a result. A copy of them may still arrive.
    answered: Vec<Request>,
}

impl Client {
    fn next_request(
        &mut self, methods: &AllMethods, random: &mut Random, seen: &mut Seen,
    ) -> Request {
        let Some(session) = self.session else { return Request::Open };
        if random.random_ratio(1, 10)
            && let Some(late) = self.answered.choose(random)
        {
            return late.clone();
        }
        let is_busy = self.underway.len() >= UNDERWAY;
        if (is_busy || random.random_ratio(1, 3))
            && let Some(number) = self.underway.keys().copied().collect::<Vec<_>>().choose(random)
        {
            return self.request(session, *number);
        }
        let Some(call) = methods.draw_command(random, seen) else { return Request::Open };
        self.latest += 1;
        self.underway.insert(self.latest, call);
        self.request(session, self.latest)
    }

    /// Asks for a call that is underway.
    fn request(&self, session: u64, number: u64) -> Request {
        let call = self.underway[&number].clone();
        let first = self.underway.keys().next();
        let answered = first.copied().unwrap_or(number);
        Request::Call { session, number, answered, call }
    }

    /// Takes in the reply to a request. Returns what is wrong with it. The cluster may have forgotten the client if
    /// all have slept for a day, because a timer was so far ahead.
    fn take_reply(&mut self, request: &Request, reply: &[u8], has_slept: bool) -> Option<String> {
        let ending = Code::read(reply);
        match request {
            Request::Enable => {}
            Request::Open => {
                if let Some((Code::Done, session)) = ending
                    && self.session.is_none()
                {
                    self.session = simulation::session(session);
                }
            }
            Request::Call { number, call, .. } => {
                self.underway.remove(number)?;
                if has_slept && matches!(ending, Some((Code::Expired, _))) {
                    self.session = None;
                    self.underway.clear();
                    return None;
                }
                self.answered.push(request.clone());
                if !matches!(ending, Some((Code::Done, _))) {
                    let reply = call.show_reply(reply);
                    return Some(format!(
                        "`{call}` was done, but its client got no result: {reply}."
                    ));
                }
            }
        }
        None
    }
}

/// A read that has no answer yet.
struct OpenRead {
    call: Call,
    least_position: usize,
}

/// The cluster under test.
pub(crate) struct Cluster<'s> {
    service: &'s dyn AnyService,
    clients: Vec<Client>,
    /// The clock of the leaders.
    time: u64,
    random: Random,
    disks: BTreeMap<ReplicaID, MemoryStorage<Proposal, Saved>>,
    proposals: Map<u64, Proposal>,
    reads: Map<u64, OpenRead>,
    /// How much of the log clients have seen.
    seen: usize,
    /// When the cluster calls a method by itself, as far as clients have seen.
    next_timer: Option<u64>,
    /// What was in their calls and in the results.
    values: Seen,
    /// What the calls have done, when the run is over.
    pub(crate) reached: Reached,
    record: Rc<RefCell<Record>>,
}

impl<'s> Cluster<'s> {
    pub(crate) fn new(service: &'s dyn AnyService, seed: u64) -> Cluster<'s> {
        Cluster {
            service,
            clients: (0..CLIENTS).map(|_| Client::default()).collect(),
            time: BEGIN,
            random: Random::seed_from_u64(seed),
            disks: BTreeMap::new(),
            proposals: Map::default(),
            reads: Map::default(),
            seen: 0,
            next_timer: None,
            values: service.methods().seen.clone(),
            reached: Reached::default(),
            record: Rc::default(),
        }
    }

    /// All calls that have happened, each once, in the order of the log.
    pub(crate) fn calls(&self) -> Vec<Step> {
        self.history().steps
    }

    /// How the nodes have differed, if they have.
    pub(crate) fn difference(&self) -> Option<String> {
        self.record.borrow().problem.clone()
    }

    /// How many calls were in the log again.
    #[cfg(test)]
    pub(crate) fn repeated_calls(&self) -> usize {
        let record = self.record.borrow();
        let is_call = |applied: &&Applied| matches!(applied.proposal.request, Request::Call { .. });
        let calls = record.applied.iter().filter(is_call).count();
        calls - self.history().places.len()
    }

    fn history(&self) -> History {
        let record = self.record.borrow();
        let mut reads: Vec<&ReadResult> = record.reads.iter().collect();
        reads.sort_by_key(|read| read.position);
        let mut reads = reads.into_iter().peekable();
        let mut history = History::default();
        for (position, applied) in record.applied.iter().enumerate() {
            while let Some(read) = reads.next_if(|read| read.position <= position) {
                history.add_read(read);
            }
            history.add(applied, !self.service.methods().timers.is_empty());
        }
        for read in reads {
            history.add_read(read);
        }
        history
    }
}

/// What the cluster has done, as one client would have seen it.
#[derive(Default)]
struct History {
    steps: Vec<Step>,
    /// The first reply to each call.
    replies: Vec<FirstReply>,
    time: u64,
    /// The place of each call, by session and number.
    places: BTreeMap<(u64, u64), usize>,
    problem: Option<String>,
}

struct FirstReply {
    node: ReplicaID,
    reply: Vec<u8>,
}

impl History {
    fn add(&mut self, applied: &Applied, has_timers: bool) {
        let Applied { proposal, node, reply } = applied;
        self.time = self.time.max(proposal.time);
        if has_timers {
            self.steps.push(Step::Timers { time: self.time });
            self.replies.push(FirstReply { node: *node, reply: Vec::new() });
        }
        let Request::Call { session, number, call, .. } = &proposal.request else { return };
        if matches!(Code::read(reply), Some((Code::Expired, _))) {
            return;
        }
        let place = *self.places.entry((*session, *number)).or_insert(self.steps.len());
        if place == self.steps.len() {
            self.steps.push(Step::Call { call: call.clone(), time: self.time });
            self.replies.push(FirstReply { node: *node, reply: reply.clone() });
            return;
        }
        let first = &self.replies[place].reply;
        let is_done = matches!(Code::read(reply), Some((Code::Done, _)));
        if is_done && !call.method.is_same_reply(first, reply) {
            let first = call.show_reply(first);
            let second = call.show_reply(reply);
            let problem = format!(
                "`{call}` was done twice, because its client had sent it twice. It returned {first}, and \
                 then {second}."
            );
            self.problem.get_or_insert(problem);
        }
    }

    fn add_read(&mut self, read: &ReadResult) {
        let ReadResult { call, node, reply, .. } = read;
        self.steps.push(Step::Call { call: call.clone(), time: self.time });
        self.replies.push(FirstReply { node: *node, reply: reply.clone() });
        if read.position < read.least_position {
            let problem = format!(
                "`{call}` on node {node} returned an old state: it lacks changes that clients had seen \
                 before."
            );
            self.problem.get_or_insert(problem);
        }
    }

    /// Does the same calls without a cluster, and compares the results.
    fn compare_with(&self, service: &dyn AnyService, reached: &mut Reached) -> Result<(), String> {
        let mut alone = Instance::new(service);
        alone.run(&self.steps, false).map_err(|_| "a method fails")?;
        for (place, step) in self.steps.iter().enumerate() {
            let Step::Call { call, .. } = step else { continue };
            let FirstReply { node, reply } = &self.replies[place];
            let expected = &alone.replies[place];
            if !call.method.is_same_reply(reply, expected) {
                let reply = call.show_reply(reply);
                let expected = call.show_reply(expected);
                return Err(format!(
                    "`{call}` returned {reply} on node {node}, but {expected} without a cluster."
                ));
            }
        }
        let mut other = Instance::new(service);
        reached.run(&mut other, &self.steps).map_err(|_| "a method fails")?;
        let Some(failure) = difference(&alone, &other, &self.steps) else { return Ok(()) };
        match self.steps.get(failure.at) {
            Some(Step::Call { call, .. }) => {
                Err(format!("the same calls, up to `{call}`, do not always have the same result"))
            }
            _ => Err("new states are not always the same".into()),
        }
    }
}

impl<'s> Subject for Cluster<'s> {
    type Transition = Proposal;
    type Data = Saved;
    type Machine = Node<'s>;
    type Storage = MemoryStorage<Proposal, Saved>;

    fn machine(&mut self, id: ReplicaID) -> Node<'s> {
        Node {
            id,
            service: self.service,
            state: self.service.create_node(),
            position: 0,
            reply: Vec::new(),
            differs: false,
            record: self.record.clone(),
        }
    }

    fn storage(&mut self, id: ReplicaID) -> Self::Storage {
        self.disks.entry(id).or_default().clone()
    }

    fn noop(&self) -> Proposal {
        Proposal { id: 0, time: BEGIN, client: 0, request: Request::Enable }
    }

    fn transition(&mut self, number: u64, random: &mut Random) -> Proposal {
        // Sometimes minutes pass, so that the timeouts of the service itself end.
        let longest = if random.random_ratio(1, 50) { 600_000_000 } else { 50_000 };
        self.time += random.random_range(0..longest);
        if let Some(timer) = self.next_timer
            && random.random_ratio(1, 20)
        {
            self.time = self.time.max(timer);
        }
        let client = random.random_range(0..CLIENTS);
        let request =
            self.clients[client].next_request(self.service.methods(), random, &mut self.values);
        Proposal { id: number + 1, time: self.time, client, request }
    }

    /// Nodes that have applied the same have returned the same.
    fn digest(&self, node: &Node<'_>) -> u64 {
        if node.differs { u64::MAX - node.id as u64 } else { node.position as u64 }
    }

    fn proposed(&mut self, _: Duration, number: u64, proposal: &Proposal) {
        self.proposals.insert(number, proposal.clone());
    }

    fn ended(&mut self, _: Duration, number: u64, ending: ProposalEnding, node: &Node<'_>) {
        let Some(proposal) = self.proposals.remove(&number) else { return };
        // Without an answer, the client will ask again.
        if ending == ProposalEnding::Applied {
            self.seen = self.seen.max(node.position);
            self.next_timer = node.state.next_timer();
            if let Request::Call { call, .. } = &proposal.request {
                call.remember(&node.reply, &mut self.values);
            }
            let has_slept = self.time - BEGIN > DAY;
            let client = &mut self.clients[proposal.client];
            if let Some(problem) = client.take_reply(&proposal.request, &node.reply, has_slept) {
                self.record.borrow_mut().report(problem);
            }
        }
    }

    fn read(&mut self, _: Duration, number: u64) {
        if let Some(call) = self.service.methods().draw_query(&mut self.random, &mut self.values) {
            self.reads.insert(number, OpenRead { call, least_position: self.seen });
        }
    }

    fn ready(&mut self, _: Duration, number: u64, node: &Node<'_>) {
        let Some(OpenRead { call, least_position }) = self.reads.remove(&number) else { return };
        let reply = node.state.query(call.method.name, &call.arguments.bytes);
        call.remember(&reply, &mut self.values);
        let position = node.position;
        self.seen = self.seen.max(position);
        let read = ReadResult { call, node: node.id, position, least_position, reply };
        self.record.borrow_mut().reads.push(read);
    }

    fn verdict(&mut self) -> Result<u64, String> {
        if let Some(problem) = self.difference() {
            return Err(problem);
        }
        let history = self.history();
        match history.problem {
            Some(problem) => Err(problem),
            None => history.compare_with(self.service, &mut self.reached).map(|()| 0),
        }
    }
}

#[cfg(test)]
#[allow(unreachable_pub)] // Only public methods can be called over the network.
pub(crate) mod tests {
    use super::*;
    use crate::service::Check;
    use little_raft_node::replicated;
    use serde::{Deserialize, Serialize};

    #[derive(Clone, Default, Serialize, Deserialize)]
    pub(crate) struct Counter {
        value: u64,
    }

    #[replicated]
    impl Counter {
        pub fn increase(&mut self) -> u64 {
            self.value += 1;
            self.value
        }

        pub fn value(&self) -> u64 {
            self.value
        }
    }

    /// The first client opens a session and calls `increase`. A node does both.
    fn increase<'s>(cluster: &mut Cluster<'s>, node: &mut Node<'s>) {
        let mut random = Random::seed_from_u64(0);
        node.apply_transition(cluster.noop());
        for number in 0..2 {
            let request = cluster.clients[0].next_request(
                cluster.service.methods(),
                &mut random,
                &mut cluster.values,
            );
            let proposal = Proposal { id: number + 1, time: BEGIN, client: 0, request };
            cluster.proposed(Duration::ZERO, number, &proposal);
            node.apply_transition(proposal);
            cluster.ended(Duration::ZERO, number, ProposalEnding::Applied, node);
        }
    }

    #[test]
    fn a_read_must_see_what_clients_have_seen() {
        let check = Check::<Counter>::new();
        for is_old in [false, true] {
            let mut cluster = Cluster::new(&check, 0);
            let mut leader = cluster.machine(0);
            increase(&mut cluster, &mut leader);
            let old = cluster.machine(1);
            cluster.read(Duration::ZERO, 0);
            cluster.ready(Duration::ZERO, 0, if is_old { &old } else { &leader });
            let verdict = cluster.verdict();
            assert_eq!(verdict.is_err(), is_old, "{verdict:?}");
            assert!(!is_old || verdict.unwrap_err().contains("returned an old state"));
        }
    }

    #[test]
    fn a_call_must_be_done_once() {
        let check = Check::<Counter>::new();
        let mut cluster = Cluster::new(&check, 0);
        let mut leader = cluster.machine(0);
        increase(&mut cluster, &mut leader);
        let mut record = cluster.record.borrow_mut();
        let proposal = record.applied[2].proposal.clone();
        record.applied.push(Applied { proposal, node: 0, reply: vec![Code::Done as u8, 2] });
        drop(record);
        let problem = cluster.verdict().unwrap_err();
        assert!(problem.contains("`increase()` was done twice"), "{problem}");
    }

    #[test]
    fn a_client_must_get_the_result_of_its_call() {
        let mut client = Client { session: Some(1), ..Client::default() };
        let mut random = Random::seed_from_u64(0);
        let request = client.next_request(
            Check::<Counter>::new().methods(),
            &mut random,
            &mut Seen::default(),
        );
        let reply = [&[Code::Refused as u8], "forgotten".as_bytes()].concat();
        let problem = client.take_reply(&request, &reply, false).unwrap();
        assert!(problem.contains("its client got no result: forgotten"), "{problem}");
    }
}
