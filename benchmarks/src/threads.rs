//! Runs each replica in a thread, with channels for the messages. The client is in the leader's
//! thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, never, select, unbounded};

use crate::client::{Client, Measurement};
use crate::command::{Command, State};
use crate::node::{Node, REPLICAS};
use crate::scenario::{Mode, Setup};

const TICK: Duration = Duration::from_millis(10);
/// A busy replica only reads the clock once per this many iterations.
const ITERATIONS_PER_CLOCK_READING: u32 = 64;
/// How long followers may take, after the last command, to apply what the leader applied.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// How often we check whether a run has ended. Checking more often would disturb the replicas.
pub const POLL_INTERVAL: Duration = Duration::from_millis(10);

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
    node: N,
    state: State,
    inbox: Receiver<N::Message>,
    peers: Vec<Sender<N::Message>>,
    outgoing: Vec<(usize, N::Message)>,
    next_tick: Instant,
    iterations: u32,
    /// Only replica 0, which leads, has one.
    client: Option<Client>,
    shutdown: Arc<Shutdown>,
    mode: Mode,
    has_finished: bool,
}

pub fn measure<N: Node>(setup: &Setup, nodes: [N; REPLICAS]) -> Result<Measurement, String> {
    let shutdown = Arc::new(Shutdown::new());
    let (peers, inboxes): (Vec<_>, Vec<_>) = (0..REPLICAS).map(|_| unbounded()).unzip();
    let mut workers = Vec::new();
    for (id, (node, inbox)) in nodes.into_iter().zip(inboxes).enumerate() {
        let worker = Worker {
            node,
            state: State::default(),
            inbox,
            peers: peers.clone(),
            outgoing: Vec::new(),
            next_tick: Instant::now() + TICK,
            iterations: 0,
            client: (id == 0).then(|| Client::new(setup)),
            shutdown: shutdown.clone(),
            mode: setup.scenario.mode,
            has_finished: false,
        };
        workers.push(thread::spawn(move || worker.run()));
    }
    shutdown.wait();
    let mut states = Vec::new();
    let mut client = None;
    for worker in workers {
        let worker = worker.join().expect("a replica panicked");
        states.push(worker.state);
        client = client.or(worker.client);
    }
    client.expect("the leader has the client").measurement(states)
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
            thread::sleep(POLL_INTERVAL);
        }
        self.stop.store(true, Ordering::Release);
    }
}

impl<N: Node> Worker<N> {
    fn run(mut self) -> Self {
        while !self.shutdown.stop.load(Ordering::Relaxed) {
            self.handle_inputs();
            self.poll();
            self.serve_client();
            self.check_end();
        }
        self
    }

    /// Waits for an input or the next tick. Then takes all inputs that have arrived, so that they
    /// share a poll.
    fn handle_inputs(&mut self) {
        match self.wait() {
            Some(message) => self.node.receive(message),
            None => self.tick(),
        }
        while let Ok(message) = self.inbox.try_recv() {
            self.node.receive(message);
        }
        self.iterations += 1;
        if self.iterations.is_multiple_of(ITERATIONS_PER_CLOCK_READING)
            && Instant::now() >= self.next_tick
        {
            self.tick();
        }
    }

    /// Returns the next message, or `None` once it is time to tick.
    fn wait(&self) -> Option<N::Message> {
        if self.mode == Mode::Spinning {
            if self.inbox.is_empty() {
                thread::yield_now();
            }
            // Crossbeam spins and yields here before it parks the thread.
            return self.inbox.recv_deadline(self.next_tick).ok();
        }
        // This parks at once, as in `Replica::start`. Without the second channel, the macro would
        // turn into `recv_timeout`, which spins.
        select! {
            recv(self.inbox) -> message => message.ok(),
            recv(never::<()>()) -> _ => None,
            default(self.next_tick.saturating_duration_since(Instant::now())) => None,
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
            let _ = self.peers[to].send(message);
        }
    }

    fn serve_client(&mut self) {
        if !self.node.leads() {
            return;
        }
        let Some(client) = &mut self.client else { return };
        let numbers = client.next(self.state.count);
        if client.is_finished() {
            self.shutdown.announce(client.proposed());
        } else if !numbers.is_empty() {
            self.node.propose(numbers.map(N::Command::numbered).collect());
            self.poll();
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
