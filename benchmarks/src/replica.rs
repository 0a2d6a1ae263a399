//! Runs Little Raft through its traits. `Replica::start` blocks a thread for each replica. When a
//! channel notifies it, it asks a state machine for transitions, or a cluster for messages. Both
//! are behind mutexes. `systems/little_raft.rs` implements the traits for [`Machine`] and
//! [`Network`], and starts a replica.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded};

use crate::client::{Client, Measurement};
use crate::command::{Command, State};
use crate::node::REPLICAS;
use crate::scenario::Setup;
use crate::threads::{POLL_INTERVAL, wait_until_applied};

/// The number of the no-op with which a leader begins its term. The state machine ignores it.
const NOOP: u64 = u64::MAX;

/// A command or the no-op. Each has a number, because the library needs an ID.
#[derive(Clone, Copy, Debug)]
pub struct Transition<C>(pub C);

impl<C: Command> Transition<C> {
    pub fn noop() -> Self {
        Self(C::numbered(NOOP))
    }

    #[inline]
    pub fn number(&self) -> u64 {
        let number = self.0.as_slice()[..8].try_into().expect("a slice of 8 bytes");
        u64::from_le_bytes(number)
    }

    #[inline]
    pub fn is_noop(&self) -> bool {
        self.number() == NOOP
    }
}

/// Wakes a thread. Several notifications before it wakes count as one.
#[derive(Clone)]
struct Notifier(Sender<()>);

impl Notifier {
    fn new() -> (Self, Receiver<()>) {
        let (sender, receiver) = bounded(1);
        (Self(sender), receiver)
    }

    fn notify(&self) {
        // If the channel is full, the thread has been notified already.
        let _ = self.0.try_send(());
    }
}

/// A replica's state machine.
pub struct Machine {
    state: State,
    /// Only the leader has one.
    client: Option<Client>,
    replica: Notifier,
    /// Whether the replica has been notified since it last took commands.
    is_notified: bool,
}

impl Machine {
    /// The content of a snapshot.
    pub fn state(&self) -> State {
        self.state
    }

    /// Continues from a snapshot.
    pub fn restore(&mut self, state: State) {
        self.state = state;
    }

    #[inline]
    pub fn apply<C: Command>(&mut self, transition: &Transition<C>) {
        if transition.is_noop() {
            return;
        }
        self.state.apply(transition.0.as_slice());
        if self.client.is_some() && !self.is_notified {
            self.is_notified = true;
            self.replica.notify();
        }
    }

    /// The replica calls this when it is notified of transitions.
    pub fn take_pending<C: Command>(&mut self) -> Vec<Transition<C>> {
        self.is_notified = false;
        let Some(client) = &mut self.client else { return Vec::new() };
        client.next(self.state.count).map(|number| Transition(C::numbered(number))).collect()
    }
}

/// Connects a replica with the others. `M` is the library's message.
pub struct Network<M> {
    id: usize,
    mailboxes: Arc<Vec<Mailbox<M>>>,
    leads: Arc<AtomicBool>,
    halt: Arc<AtomicBool>,
}

struct Mailbox<M> {
    messages: Mutex<Vec<M>>,
    receiver: Notifier,
}

impl<M> Network<M> {
    pub fn send(&mut self, to: usize, message: M) {
        let mailbox = &self.mailboxes[to];
        lock(&mailbox.messages).push(message);
        mailbox.receiver.notify();
    }

    pub fn receive(&mut self) -> Vec<M> {
        std::mem::take(&mut *lock(&self.mailboxes[self.id].messages))
    }

    pub fn should_halt(&self) -> bool {
        self.halt.load(Ordering::Relaxed)
    }

    pub fn register_leader(&mut self, leader: Option<usize>) {
        if self.id == 0 {
            self.leads.store(leader == Some(0), Ordering::Release);
        }
    }
}

type Shared<T> = Arc<Mutex<T>>;

/// What an adapter needs to create a replica, and to start it in its thread.
pub struct Parts<M> {
    pub id: usize,
    pub peer_ids: Vec<usize>,
    pub machine: Shared<Machine>,
    pub network: Shared<Network<M>>,
    pub messages: Receiver<()>,
    pub transitions: Receiver<()>,
}

/// Runs `start` for three replicas, each in its own thread, until the client has finished.
pub fn measure<M: Send + 'static>(
    setup: &Setup, start: fn(Parts<M>),
) -> Result<Measurement, String> {
    let leads = Arc::new(AtomicBool::new(false));
    let halt = Arc::new(AtomicBool::new(false));
    let machines = start_replicas(start, &leads, &halt);
    wait_for_leader(&leads)?;
    // We only connect the client now, because a replica that is not yet the leader may take
    // transitions and abandon them.
    lock(&machines[0]).client = Some(Client::new(setup));
    lock(&machines[0]).replica.notify();
    let client = wait_for_client(&machines[0]);
    let read = || machines.iter().map(|machine| lock(machine).state).collect();
    let states = wait_until_applied(client.proposed(), read);
    halt.store(true, Ordering::Relaxed);
    client.measurement(states)
}

fn start_replicas<M: Send + 'static>(
    start: fn(Parts<M>), leads: &Arc<AtomicBool>, halt: &Arc<AtomicBool>,
) -> Vec<Shared<Machine>> {
    let mut mailboxes = Vec::new();
    let mut message_receivers = Vec::new();
    for _ in 0..REPLICAS {
        let (receiver, messages) = Notifier::new();
        mailboxes.push(Mailbox { messages: Mutex::new(Vec::new()), receiver });
        message_receivers.push(messages);
    }
    let mailboxes = Arc::new(mailboxes);
    let mut machines = Vec::new();
    for (id, messages) in message_receivers.into_iter().enumerate() {
        let (replica, transitions) = Notifier::new();
        let machine =
            Machine { state: State::default(), client: None, replica, is_notified: false };
        let machine = Arc::new(Mutex::new(machine));
        machines.push(machine.clone());
        let network =
            Network { id, mailboxes: mailboxes.clone(), leads: leads.clone(), halt: halt.clone() };
        let network = Arc::new(Mutex::new(network));
        let peer_ids = (0..REPLICAS).filter(|peer| *peer != id).collect();
        let parts = Parts { id, peer_ids, machine, network, messages, transitions };
        thread::spawn(move || start(parts));
    }
    machines
}

fn wait_for_leader(leads: &AtomicBool) -> Result<(), String> {
    let deadline = Instant::now() + Duration::from_secs(5);
    while !leads.load(Ordering::Acquire) {
        if Instant::now() > deadline {
            return Err("replica 0 did not become the leader within 5 s; \
                        the machine may be too busy, try again"
                .into());
        }
        thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// Waits for the client in the leader's thread to finish. We poll rarely, because the leader needs
/// the same lock.
fn wait_for_client(leader: &Mutex<Machine>) -> Client {
    loop {
        thread::sleep(POLL_INTERVAL);
        if let Some(client) = lock(leader).client.take_if(|client| client.is_finished()) {
            return client;
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
