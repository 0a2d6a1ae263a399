//! Runs each replica in a thread, with channels for the messages. The client is in the leader's
//! thread, or in a thread of its own.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, unbounded};

use crate::client::{Client, Measurement};
use crate::command::{Command, State};
use crate::node::{Node, REPLICAS};
use crate::scenario::{Placement, Setup};

const TICK: Duration = Duration::from_millis(10);
/// A busy replica only reads the clock once per this many iterations.
const ITERATIONS_PER_CLOCK_READING: u32 = 64;
/// How long followers may take, after the last command, to apply what the leader applied.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// How a replica waits when its inbox is empty.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Waiting {
    /// Yields the core, and then waits on the channel. That makes a large
    /// difference when threads share a core.
    YieldFirst,
    /// Only waits on the channel.
    Receive,
}

enum Input<N: Node> {
    Message(N::Message),
    Commands(Vec<N::Command>),
}

/// Where a replica's commands come from.
enum CommandSource {
    None,
    SameThread(Box<Client>),
    /// The client gets the number of applied commands through `progress`. `reported` is the latest
    /// one.
    OtherThread {
        progress: Sender<u64>,
        reported: Option<u64>,
    },
}

/// Stops all replicas together when each of them has applied all commands, so that no follower
/// misses the last messages.
struct Shutdown {
    /// The total number of commands, once the client knows it.
    target: AtomicU64,
    /// How many replicas have applied them.
    finished: AtomicUsize,
    stop: AtomicBool,
}

struct Worker<N: Node> {
    id: usize,
    node: N,
    state: State,
    inbox: Receiver<Input<N>>,
    peers: Vec<Sender<Input<N>>>,
    outgoing: Vec<(usize, N::Message)>,
    next_tick: Instant,
    iterations: u32,
    source: CommandSource,
    shutdown: Arc<Shutdown>,
    waiting: Waiting,
    has_finished: bool,
}

pub fn measure<N: Node>(
    setup: &Setup,
    nodes: [N; REPLICAS],
    waiting: Waiting,
) -> Result<Measurement, String> {
    let shutdown = Arc::new(Shutdown::new());
    let (peers, inboxes): (Vec<_>, Vec<_>) = (0..REPLICAS).map(|_| unbounded()).unzip();
    let (progress, applied) = unbounded();
    let client = Client::new(setup);
    let (mut source, client_thread) = match setup.scenario.placement {
        Placement::OnItsOwn => {
            let leader = peers[0].clone();
            let shutdown = shutdown.clone();
            let run = move || run_client::<N>(client, applied, leader, shutdown);
            let source = CommandSource::OtherThread { progress, reported: None };
            (source, Some(thread::spawn(run)))
        }
        _ => (CommandSource::SameThread(Box::new(client)), None),
    };
    let mut workers = Vec::new();
    for (id, (node, inbox)) in nodes.into_iter().zip(inboxes).enumerate() {
        // Only the first replica, which leads, gets the commands.
        let source = std::mem::replace(&mut source, CommandSource::None);
        let worker = Worker::new(id, node, inbox, peers.clone(), source, shutdown.clone(), waiting);
        workers.push(thread::spawn(move || worker.run()));
    }
    shutdown.wait();
    let mut states = Vec::new();
    let mut client = client_thread.map(|thread| thread.join().expect("the client panicked"));
    for worker in workers {
        let (state, source) = worker.join().expect("a replica panicked");
        states.push(state);
        if let CommandSource::SameThread(finished) = source {
            client = Some(*finished);
        }
    }
    client.expect("some thread has the client").measurement(states)
}

/// Runs the client in a thread of its own: receives how many commands are applied, and sends the
/// next ones.
fn run_client<N: Node>(
    mut client: Client,
    applied: Receiver<u64>,
    leader: Sender<Input<N>>,
    shutdown: Arc<Shutdown>,
) -> Client {
    // The first message only means that there is a leader.
    while let Ok(first) = applied.recv() {
        let count = applied.try_iter().last().unwrap_or(first);
        let numbers = client.next(count);
        if client.is_finished() {
            shutdown.announce(client.proposed());
            break;
        }
        if numbers.is_empty() {
            continue;
        }
        let commands = numbers.map(N::Command::numbered).collect();
        if leader.send(Input::Commands(commands)).is_err() {
            break;
        }
    }
    client
}

/// For systems with their own threads. Waits up to [`CATCH_UP_TIMEOUT`] for each state machine to
/// apply `target` commands. `read` returns the current states.
pub fn wait_until_applied(target: u64, read: impl Fn() -> Vec<State>) -> Vec<State> {
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    loop {
        let states = read();
        if states.iter().all(|state| state.count >= target) || Instant::now() > deadline {
            return states;
        }
        thread::sleep(Duration::from_millis(5));
    }
}

impl Shutdown {
    fn new() -> Self {
        Self {
            target: AtomicU64::new(u64::MAX),
            finished: AtomicUsize::new(0),
            stop: AtomicBool::new(false),
        }
    }

    fn announce(&self, target: u64) {
        self.target.store(target, Ordering::Release);
    }

    /// Waits until all replicas have applied all commands, but not longer than [`CATCH_UP_TIMEOUT`]
    /// after the last one.
    fn wait(&self) {
        let mut announced_at = None;
        while self.finished.load(Ordering::Acquire) < REPLICAS {
            if self.target.load(Ordering::Acquire) != u64::MAX {
                let since = *announced_at.get_or_insert_with(Instant::now);
                if since.elapsed() > CATCH_UP_TIMEOUT {
                    break;
                }
            }
            thread::sleep(Duration::from_millis(1));
        }
        self.stop.store(true, Ordering::Release);
    }
}

impl<N: Node> Worker<N> {
    fn new(
        id: usize,
        node: N,
        inbox: Receiver<Input<N>>,
        peers: Vec<Sender<Input<N>>>,
        source: CommandSource,
        shutdown: Arc<Shutdown>,
        waiting: Waiting,
    ) -> Self {
        Self {
            id,
            node,
            state: State::default(),
            inbox,
            peers,
            outgoing: Vec::new(),
            next_tick: Instant::now() + TICK,
            iterations: 0,
            source,
            shutdown,
            waiting,
            has_finished: false,
        }
    }

    fn run(mut self) -> (State, CommandSource) {
        while !self.shutdown.stop.load(Ordering::Relaxed) {
            self.handle_inputs();
            self.poll();
            self.serve_client();
            self.check_end();
        }
        (self.state, self.source)
    }

    /// Waits for an input or the next tick. Then takes all inputs that have arrived, so that they
    /// share a poll.
    fn handle_inputs(&mut self) {
        if self.waiting == Waiting::YieldFirst && self.inbox.is_empty() {
            thread::yield_now();
        }
        match self.inbox.recv_deadline(self.next_tick) {
            Ok(input) => self.handle(input),
            Err(RecvTimeoutError::Timeout) => self.tick(),
            Err(RecvTimeoutError::Disconnected) => {
                unreachable!("replica {} has a sender to itself", self.id)
            }
        }
        while let Ok(input) = self.inbox.try_recv() {
            self.handle(input);
        }
        self.iterations += 1;
        if self.iterations.is_multiple_of(ITERATIONS_PER_CLOCK_READING)
            && Instant::now() >= self.next_tick
        {
            self.tick();
        }
    }

    fn handle(&mut self, input: Input<N>) {
        match input {
            Input::Message(message) => self.node.receive(message),
            Input::Commands(commands) => self.node.propose(commands),
        }
    }

    fn tick(&mut self) {
        self.node.tick();
        self.next_tick = Instant::now() + TICK;
    }

    fn poll(&mut self) {
        self.node.poll(&mut self.state, &mut self.outgoing);
        for (to, message) in self.outgoing.drain(..) {
            // This fails only at the end, when all replicas stop.
            let _ = self.peers[to].send(Input::Message(message));
        }
    }

    fn serve_client(&mut self) {
        if !self.node.leads() {
            return;
        }
        let count = self.state.count;
        match &mut self.source {
            CommandSource::None => {}
            CommandSource::SameThread(client) => {
                let numbers = client.next(count);
                if client.is_finished() {
                    self.shutdown.announce(client.proposed());
                } else if !numbers.is_empty() {
                    self.node.propose(numbers.map(N::Command::numbered).collect());
                    self.poll();
                }
            }
            CommandSource::OtherThread { progress, reported } => {
                if *reported != Some(count) {
                    *reported = Some(count);
                    let _ = progress.send(count);
                }
            }
        }
    }

    /// Reports once that this replica has applied all commands.
    fn check_end(&mut self) {
        if !self.has_finished && self.state.count >= self.shutdown.target.load(Ordering::Relaxed) {
            self.has_finished = true;
            self.shutdown.finished.fetch_add(1, Ordering::AcqRel);
        }
    }
}
