//! Handles, test clusters and networks, with real threads and sockets.

mod addresses;
mod failures;
mod formats;
mod handle;
mod nesting;
mod tcp;

use little_raft::{StateMachine, Storage, TransitionState};
use little_raft_cluster::{ChannelNetwork, Command, Config, Handle, Plain, State};
use log::{LevelFilter, Log, Metadata, Record};
use serde::{Deserialize, Serialize};
use std::fmt::Debug;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use std::{io, mem, thread};

/// Long enough for any condition, however busy the machine is.
const DEADLINE: Duration = Duration::from_secs(60);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Sum {
    value: i64,
}

impl State for Sum {
    type Command = i64;
    type Outcome = i64;

    fn apply(&mut self, amount: i64) -> i64 {
        assert_ne!(amount, 13, "this state machine panics at 13");
        self.value += amount;
        self.value
    }
}

/// A state machine that queues its own transitions, and records what happens to every transition.
struct Outbox<C> {
    pending: Vec<Command<C>>,
    reports: Vec<(u64, TransitionState)>,
}

impl<C> Default for Outbox<C> {
    fn default() -> Self {
        Outbox { pending: Vec::new(), reports: Vec::new() }
    }
}

impl<C: Clone + Debug> StateMachine<Command<C>> for Outbox<C> {
    fn register_transition_state(&mut self, id: u64, state: TransitionState) {
        self.reports.push((id, state));
    }

    fn apply_transition(&mut self, command: Command<C>) {
        command.apply(drop);
    }

    fn get_pending_transitions(&mut self) -> Vec<Command<C>> {
        mem::take(&mut self.pending)
    }
}

type Add = Command<i64, i64>;
type Replica = Handle<Plain<Sum>, Add, Sum>;

/// Starts a single-replica cluster, and waits until the replica is the leader.
fn alone(storage: impl Storage<Add, Sum> + 'static) -> io::Result<Replica> {
    let endpoint = ChannelNetwork::default().endpoint(1);
    let replica =
        Handle::start(Config::new([1], 0), endpoint, storage, Plain::default(), Add::default())?;
    replica.wait_for(|status| status.leader == Some(1)).unwrap();
    Ok(replica)
}

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < DEADLINE, "waited {DEADLINE:?} for {what}");
        thread::sleep(Duration::from_millis(1));
    }
}

/// The warnings and errors of all tests in this process.
struct Warnings(Mutex<Vec<String>>);

static WARNINGS: Warnings = Warnings(Mutex::new(Vec::new()));

impl Log for Warnings {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        self.0.lock().unwrap().push(record.args().to_string());
    }

    fn flush(&self) {}
}

fn keep_warnings() {
    let _ = log::set_logger(&WARNINGS);
    log::set_max_level(LevelFilter::Warn);
}

fn warnings_with(text: &str) -> usize {
    WARNINGS.0.lock().unwrap().iter().filter(|warning| warning.contains(text)).count()
}
