//! Runs Little Raft through its traits. `Replica::start` blocks a thread for each replica. When a
//! channel notifies it, it asks a state machine for transitions, or a cluster for messages. Both
//! are behind mutexes. `systems/little_raft.rs` implements the traits for [`Machine`] and
//! [`Network`], and starts a replica.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded};

use crate::client::{Client, Measurement};
use crate::command::{Command, State};
use crate::node::REPLICAS;
use crate::scenario::{Placement, Setup};
use crate::threads::wait_until_applied;

/// The number of the no-op with which a leader begins its term. The state machine ignores it.
const NOOP: u64 = u64::MAX;
/// The delay between starting one replica and the next.
const HEAD_START: Duration = Duration::from_millis(30);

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

/// Connects the leader's state machine with a client in another thread.
struct ClientLink<C> {
    pending: Mutex<Vec<Transition<C>>>,
    /// How many commands the leader has applied.
    applied: AtomicU64,
}

/// Where a replica's next commands come from.
enum CommandSource<C> {
    None,
    SameThread {
        client: Box<Client>,
        replica: Notifier,
        /// Whether the replica has been notified since it last took commands.
        is_notified: bool,
    },
    OtherThread {
        link: Arc<ClientLink<C>>,
        client: Notifier,
        /// How many commands were applied when the client was notified. 0 if it has not been
        /// notified since the replica last took commands.
        notified_at: u64,
    },
}

/// A replica's state machine.
pub struct Machine<C> {
    state: State,
    source: CommandSource<C>,
}

impl<C: Command> Machine<C> {
    /// The content of a snapshot.
    pub fn state(&self) -> State {
        self.state
    }

    /// Continues from a snapshot.
    pub fn restore(&mut self, state: State) {
        self.state = state;
    }

    #[inline]
    pub fn apply(&mut self, transition: &Transition<C>) {
        if transition.is_noop() {
            return;
        }
        self.state.apply(transition.0.as_slice());
        match &mut self.source {
            CommandSource::None => {}
            CommandSource::SameThread { client, replica, is_notified } => {
                client.observe(self.state.count);
                if !*is_notified {
                    *is_notified = true;
                    replica.notify();
                }
            }
            CommandSource::OtherThread { link, client, notified_at } => {
                link.applied.store(self.state.count, Ordering::Release);
                // One notification is enough for many commands.
                if *notified_at == 0 {
                    *notified_at = self.state.count;
                    client.notify();
                }
            }
        }
    }

    /// The replica calls this when it is notified of transitions.
    pub fn take_pending(&mut self) -> Vec<Transition<C>> {
        match &mut self.source {
            CommandSource::None => Vec::new(),
            CommandSource::SameThread { client, is_notified, .. } => {
                *is_notified = false;
                client
                    .next(self.state.count)
                    .map(|number| Transition(C::numbered(number)))
                    .collect()
            }
            CommandSource::OtherThread { link, client, notified_at } => {
                // The client may have gone back to sleep before the last ones were applied.
                if *notified_at != 0 && *notified_at != self.state.count {
                    client.notify();
                }
                *notified_at = 0;
                std::mem::take(&mut *lock(&link.pending))
            }
        }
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
pub struct Parts<C, M> {
    pub id: usize,
    pub peer_ids: Vec<usize>,
    pub machine: Shared<Machine<C>>,
    pub network: Shared<Network<M>>,
    pub messages: Receiver<()>,
    pub transitions: Receiver<()>,
}

/// Runs `start` for three replicas, each in its own thread, until the client has finished. Replica
/// 0 starts first, so that it is the first to stand for election.
pub fn measure<C, M>(
    setup: &Setup,
    client: Client,
    start: fn(Parts<C, M>),
) -> Result<Measurement, String>
where
    C: Command,
    M: Send + 'static,
{
    let leads = Arc::new(AtomicBool::new(false));
    let halt = Arc::new(AtomicBool::new(false));
    let (machines, replicas) = start_replicas(start, &leads, &halt);
    wait_for_leader(&leads)?;
    // We only connect the client now, because a replica that is not yet the leader may take
    // transitions and abandon them.
    let (source, remote_client) = connect_client(setup.scenario.placement, client, &replicas[0]);
    lock(&machines[0]).source = source;
    replicas[0].notify();
    let client = match remote_client {
        Some(remote_client) => Some(remote_client.run(&replicas[0])),
        None => wait_for_client(&machines[0]),
    };
    let client = client.expect("one of the two threads has the client");
    let read = || machines.iter().map(|machine| lock(machine).state).collect();
    let states = wait_until_applied(client.proposed(), read);
    halt.store(true, Ordering::Relaxed);
    client.measurement(states)
}

/// Returns the state machines, and what notifies the replicas of transitions.
fn start_replicas<C: Command, M: Send + 'static>(
    start: fn(Parts<C, M>),
    leads: &Arc<AtomicBool>,
    halt: &Arc<AtomicBool>,
) -> (Vec<Shared<Machine<C>>>, Vec<Notifier>) {
    let mut mailboxes = Vec::new();
    let mut message_receivers = Vec::new();
    for _ in 0..REPLICAS {
        let (receiver, messages) = Notifier::new();
        mailboxes.push(Mailbox { messages: Mutex::new(Vec::new()), receiver });
        message_receivers.push(messages);
    }
    let mailboxes = Arc::new(mailboxes);
    let mut machines = Vec::new();
    let mut replicas = Vec::new();
    for (id, messages) in message_receivers.into_iter().enumerate() {
        let (replica, transitions) = Notifier::new();
        replicas.push(replica);
        let machine = Machine { state: State::default(), source: CommandSource::None };
        let machine = Arc::new(Mutex::new(machine));
        machines.push(machine.clone());
        let network =
            Network { id, mailboxes: mailboxes.clone(), leads: leads.clone(), halt: halt.clone() };
        let network = Arc::new(Mutex::new(network));
        let peer_ids = (0..REPLICAS).filter(|peer| *peer != id).collect();
        let parts = Parts { id, peer_ids, machine, network, messages, transitions };
        thread::spawn(move || start(parts));
        thread::sleep(HEAD_START);
    }
    (machines, replicas)
}

/// A client that is not in the leader's thread.
struct RemoteClient<C> {
    client: Client,
    link: Arc<ClientLink<C>>,
    notifications: Receiver<()>,
}

/// Gives the client to the leader's state machine, or connects the two.
fn connect_client<C>(
    placement: Placement,
    client: Client,
    replica: &Notifier,
) -> (CommandSource<C>, Option<RemoteClient<C>>) {
    if placement == Placement::WithLeader {
        let source = CommandSource::SameThread {
            client: Box::new(client),
            replica: replica.clone(),
            is_notified: false,
        };
        return (source, None);
    }
    let (notifier, notifications) = Notifier::new();
    let link = ClientLink { pending: Mutex::new(Vec::new()), applied: AtomicU64::new(0) };
    let link = Arc::new(link);
    let remote_client = RemoteClient { client, link: link.clone(), notifications };
    let source = CommandSource::OtherThread { link, client: notifier, notified_at: 0 };
    (source, Some(remote_client))
}

impl<C: Command> RemoteClient<C> {
    /// Runs the client in the thread of the caller, until it has finished.
    fn run(mut self, replica: &Notifier) -> Client {
        loop {
            let numbers = self.client.next(self.link.applied.load(Ordering::Acquire));
            if self.client.is_finished() {
                return self.client;
            }
            if !numbers.is_empty() {
                let transitions = numbers.map(|number| Transition(C::numbered(number)));
                lock(&self.link.pending).extend(transitions);
                replica.notify();
            }
            if self.notifications.recv().is_err() {
                return self.client;
            }
        }
    }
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
fn wait_for_client<C>(leader: &Mutex<Machine<C>>) -> Option<Client> {
    loop {
        thread::sleep(Duration::from_millis(10));
        let mut machine = lock(leader);
        match &machine.source {
            CommandSource::SameThread { client, .. } if client.is_finished() => {}
            CommandSource::SameThread { .. } => continue,
            _ => return None,
        }
        let source = std::mem::replace(&mut machine.source, CommandSource::None);
        if let CommandSource::SameThread { client, .. } = source {
            return Some(*client);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
