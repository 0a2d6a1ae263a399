//! Runs the state machines of this module against the real store, with faults drawn from a seed.
//!
//! Raft has its own simulators, so here the cluster is one store, and three nodes that each see an
//! older copy. Clients compete for one lock, cancel and retry their calls, and crash. Everything is a
//! task on one thread with a virtual clock, so a seed always gives the same run. We check that:
//!
//! * The lock never has two holders, a holder's key stays, and fencing tokens increase.
//! * A lease never expires within its TTL of a renewal or an election, although each leader
//!   counts the time differently.
//! * A call keeps waiting while it has a lease and others are ahead, and leaves when it is cancelled.
//! * A client that keeps renewing keeps its lease, except in [`Scenario::Chaos`].
//! * Once the clients are gone, all leases expire.
//!
//! `SEEDS=10000` runs more seeds, and `SEED=7` prints the log of one.

use crate::locks::expiry::is_due;
use crate::locks::queue::{Contender, Turn, delete_if_created, exists};
use crate::locks::renewal::{Decision, Holder, Keeper, Patience, RETRY, patience};
use crate::proto::etcdserverpb::{LeaseGrantRequest, LeaseId};
use crate::proto::kv::Expiry;
use crate::proto::kv::command::Action;
use crate::proto::kv::outcome::Result as Outcome;
use crate::store::{DurableStore, Span, Store};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

const NODES: usize = 3;
const CLIENTS: usize = 4;
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// How long the clients run. A [`Keeper`]'s lease can run out twice in that time.
const RUN: Duration = Duration::from_secs(150);

/// The faults of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scenario {
    /// One follower is cut off for half a minute.
    Partition,
    /// One follower can forward writes, but neither applies nor reads anything.
    HungDisk,
    /// A call takes up to 3.6 s.
    Slow,
    /// Calls and answers get lost or arrive very late, and there are partitions, outages and elections.
    Chaos,
}

/// What a node knows. One that is cut off may still take itself for the leader.
#[derive(Clone)]
struct View {
    store: Rc<Store>,
    leader: Option<usize>,
    term: u64,
}

/// A view that tasks can wait on. tokio's `watch` won't do, because it wakes them in random order.
struct Published {
    view: RefCell<View>,
    changed: Notify,
}

impl Published {
    fn new(view: View) -> Published {
        Published { view: view.into(), changed: Notify::new() }
    }

    fn get(&self) -> View {
        self.view.borrow().clone()
    }

    fn update(&self, change: impl FnOnce(&mut View)) {
        change(&mut self.view.borrow_mut());
        self.changed.notify_waiters();
    }

    async fn wait_for<T>(&self, mut find: impl FnMut(View) -> Option<T>) -> T {
        loop {
            match find(self.get()) {
                Some(found) => return found,
                None => self.changed.notified().await,
            }
        }
    }
}

struct Node {
    view: Published,
    is_cut_off: Cell<bool>,
    is_hung: Cell<bool>,
}

/// What a client believes about its lease.
#[derive(Default)]
struct Session {
    /// Until when it relies on the lease.
    valid_until: Duration,
    /// Its key and fencing token, while it holds the lock.
    held: Option<(Bytes, i64)>,
}

struct World {
    scenario: Scenario,
    is_verbose: bool,
    rng: RefCell<SmallRng>,
    started: Instant,
    tasks: mpsc::UnboundedSender<LocalBoxFuture<'static, ()>>,
    committed: Published,
    nodes: [Node; NODES],
    /// When the current term began, and the cluster time with which it did.
    term_start: Cell<(Duration, u64)>,
    /// For each lease, when its TTL last started over.
    renewed_at: RefCell<BTreeMap<i64, Duration>>,
    sessions: RefCell<BTreeMap<i64, Session>>,
    /// When the lock was acquired, and with which fencing token.
    acquisitions: RefCell<Vec<(Duration, i64)>>,
}

/// Runs two futures until one of them finishes. Unlike a plain `select!`, this is deterministic.
async fn race<T>(first: impl Future<Output = T>, second: impl Future<Output = T>) -> T {
    tokio::select! {
        biased;
        result = first => result,
        result = second => result,
    }
}

/// The cluster and its faults.
impl World {
    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn cluster_time(&self) -> u64 {
        let (began, time) = self.term_start.get();
        time + (self.now() - began).as_millis() as u64
    }

    fn store(&self) -> Rc<Store> {
        self.committed.get().store
    }

    fn pick(&self, choices: usize) -> usize {
        self.rng.borrow_mut().random_range(0..choices)
    }

    fn millis(&self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.rng.borrow_mut().random_range(range))
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.tasks.send(Box::pin(task)).unwrap();
    }

    fn delay(&self) -> Duration {
        match self.scenario {
            Scenario::Slow => self.millis(1..1800),
            Scenario::Chaos if self.pick(30) == 0 => self.millis(1..20_000),
            Scenario::Chaos if self.pick(5) == 0 => self.millis(1..2500),
            _ => self.millis(1..20),
        }
    }

    /// Carries a message between a node and the quorum. Returns false if it gets lost.
    async fn travel(&self, node: usize) -> bool {
        sleep(self.delay()).await;
        let is_lost = self.scenario == Scenario::Chaos && self.pick(30) == 0;
        !is_lost && !self.nodes[node].is_cut_off.get() && self.committed.get().leader.is_some()
    }

    /// Returns `None` if the outcome is unknown. The call may still take effect after that.
    async fn call<T: 'static>(
        self: &Rc<Self>, node: usize, execute: impl FnOnce(&World) -> T + 'static,
    ) -> Option<T> {
        let (reply, answer) = oneshot::channel();
        let world = self.clone();
        self.spawn(async move {
            if world.travel(node).await {
                let result = execute(&world);
                // A node only answers once it has applied the call itself.
                if world.travel(node).await && !world.nodes[node].is_hung.get() {
                    return drop(reply.send(result));
                }
            }
            // Dropping `reply` now would tell the caller about the loss.
            sleep(REQUEST_TIMEOUT).await;
        });
        timeout(REQUEST_TIMEOUT, answer).await.ok()?.ok()
    }

    async fn write(self: &Rc<Self>, node: usize, action: Action) -> Option<Outcome> {
        self.call(node, |world| world.apply(action)).await
    }

    async fn read(self: &Rc<Self>, node: usize) -> Option<Rc<Store>> {
        self.call(node, World::store).await
    }

    /// Returns whether the lease still exists.
    async fn renew(self: &Rc<Self>, node: usize, id: i64) -> Option<bool> {
        let outcome = self.write(node, Action::KeepAlive(LeaseId { id })).await?;
        Some(matches!(outcome, Outcome::KeepAlive(response) if response.ttl > 0))
    }

    fn apply(&self, action: Action) -> Outcome {
        let now = self.now();
        let View { store: before, term, .. } = self.committed.get();
        if self.is_verbose {
            println!("{now:?}, cluster time {}, term {term}: {action:?}", self.cluster_time());
        }
        let mut store = Store::clone(&before);
        let outcome = store.simulate(action.clone(), self.cluster_time(), term);
        let mut renewed_at = self.renewed_at.borrow_mut();
        if let Action::Grant(LeaseGrantRequest { id, .. }) | Action::KeepAlive(LeaseId { id }) =
            action
        {
            renewed_at.insert(id, now);
        }
        for id in before.leases().filter(|id| store.lease(*id).is_none()) {
            let due = renewed_at[&id] + Duration::from_secs(before.lease(id).unwrap().ttl as u64);
            let is_revoked = action == Action::Revoke(LeaseId { id });
            assert!(is_revoked || now >= due, "a renewed lease expired {:?} early", due - now);
        }
        for (id, session) in self.sessions.borrow().iter().filter(|(_, it)| now < it.valid_until) {
            assert!(store.lease(*id).is_some(), "a client relies on a lease that has expired");
            if let Some((key, token)) = &session.held {
                assert!(exists(&store, key, *token), "a holder's key was deleted");
            }
        }
        self.committed.update(|view| view.store = Rc::new(store));
        outcome
    }

    async fn replicate(self: Rc<Self>, node: usize) {
        loop {
            let changed = self.committed.changed.notified();
            let view = self.committed.get();
            while !self.travel(node).await || self.nodes[node].is_hung.get() {
                sleep(ELECTION_TIMEOUT).await;
            }
            self.nodes[node].view.update(|own| *own = view);
            changed.await;
        }
    }

    async fn nemesis(self: Rc<Self>) {
        while self.now() < RUN {
            sleep(self.millis(1000..15_000)).await;
            match (self.scenario, self.pick(4)) {
                (Scenario::Partition, _) => {
                    return self.clone().cut_off(1, self.millis(30_000..33_000)).await;
                }
                (Scenario::HungDisk, _) => return self.nodes[1].is_hung.set(true),
                (Scenario::Chaos, 0) => {
                    self.spawn(self.clone().cut_off(self.pick(NODES), self.millis(1..20_000)));
                }
                (Scenario::Chaos, 1 | 2) => self.elect().await,
                _ => {}
            }
        }
    }

    async fn cut_off(self: Rc<Self>, node: usize, duration: Duration) {
        self.nodes[node].is_cut_off.set(true);
        sleep(duration).await;
        self.nodes[node].is_cut_off.set(false);
    }

    async fn elect(&self) {
        self.committed.update(|view| view.leader = None);
        let longest_outage = [500, 15_000][self.pick(2)];
        sleep(self.millis(1..longest_outage)).await;
        self.committed.update(|view| {
            view.leader = Some(self.pick(NODES));
            view.term += 1;
        });
        // The new leader only knows the last stamp for sure, and may be far ahead of that.
        let lead = [0, 60_000][self.pick(2)];
        self.term_start.set((self.now(), self.store().time() + lead));
        self.renewed_at.borrow_mut().values_mut().for_each(|time| *time = self.now());
    }
}

/// The drivers of the state machines, and the clients.
impl World {
    async fn expire_leases(self: Rc<Self>, node: usize) {
        let own = &self.nodes[node].view;
        loop {
            sleep(RETRY).await;
            let term = own.wait_for(|view| (view.leader == Some(node)).then_some(view.term)).await;
            let now = Expiry { time: self.cluster_time(), term };
            if is_due(&own.get().store, now) && self.call(node, |_| ()).await.is_some() {
                self.write(node, Action::ExpireLeases(now)).await;
            }
        }
    }

    /// Serves a call of `Campaign`. The client cancels it by dropping the other end of `reply`.
    async fn campaign(self: Rc<Self>, node: usize, id: i64, mut reply: oneshot::Sender<Contender>) {
        let value = Bytes::from(vec![self.pick(2) as u8]);
        loop {
            let mut contender = Contender::new("lock".into(), id, Some(value.clone()));
            let outcome = self.write(node, Action::Txn(contender.join())).await;
            let Some(Outcome::Txn(response)) = outcome else { return };
            if let Some(update) = contender.on_joined(&response)
                && self.write(node, Action::Txn(update)).await.is_none()
            {
                return;
            }
            let cancelled = async {
                reply.closed().await;
                sleep(self.delay()).await;
                None
            };
            let turn = race(cancelled, self.wait_for_turn(node, id, &mut contender)).await;
            let Some(leave) = contender.leave() else { return drop(reply.send(contender)) };
            let world = self.clone();
            self.spawn(async move {
                if world.write(node, Action::Txn(leave)).await.is_some() {
                    let has_key = exists(&world.store(), &contender.key, contender.created);
                    assert!(!(has_key && world.is_behind(&contender)), "a call did not leave");
                }
            });
            if turn != Some(Turn::Displaced) {
                return;
            }
        }
    }

    fn is_behind(&self, contender: &Contender) -> bool {
        self.store().span(Span::ALL).any(|(_, entry)| entry.created < contender.created)
    }

    async fn wait_for_turn(
        self: &Rc<Self>, node: usize, id: i64, contender: &mut Contender,
    ) -> Option<Turn> {
        let turn = self.nodes[node].view.wait_for(|view| contender.on_change(&view.store)).await;
        let has_lease = self.store().lease(id).is_some();
        if turn == Turn::Lost {
            assert!(!(has_lease && self.is_behind(contender)), "a waiting call failed needlessly");
        }
        if turn == Turn::Reached && contender.confirm(&*self.read(node).await?) {
            assert!(has_lease, "a call succeeded after its lease had ended");
        }
        Some(turn)
    }

    fn rely_on(&self, id: i64, until: Duration) {
        self.sessions.borrow_mut().entry(id).or_default().valid_until = until;
    }

    /// Renews like `kv lock`. This and the next two methods return when the lease is lost.
    async fn renew_as_holder(self: &Rc<Self>, mut node: usize, id: i64, mut holder: Holder) {
        loop {
            self.rely_on(id, holder.deadline() + holder.grace());
            sleep(holder.pause(self.now())).await;
            let Some(left) = holder.begin_renewal(self.now()) else { return };
            match timeout(left, self.renew(node, id)).await {
                Ok(Some(true)) => holder.on_renewed(),
                Ok(None) => node = (node + 1) % NODES,
                Ok(Some(false)) | Err(_) => return,
            }
        }
    }

    /// Renews like a node whose caller brought no lease. A long outage may cost that caller its lock
    /// without notice, so in chaos it can only rely on the renewals that succeed.
    async fn renew_as_keeper(self: &Rc<Self>, node: usize, id: i64, ttl: Duration) {
        let mut keeper = Keeper::new(id);
        loop {
            sleep(keeper.pause).await;
            let store = timeout(Keeper::READ_TIMEOUT, self.read(node)).await.ok().flatten();
            let sent_at = self.now();
            match keeper.on_read(store.as_deref()) {
                Decision::Renew => match self.renew(node, id).await {
                    Some(true) => self.rely_on(id, sent_at + ttl),
                    Some(false) => return,
                    None => keeper.on_renewal_failed(),
                },
                Decision::Skip if self.store().lease(id).is_some() => {}
                Decision::Skip | Decision::Stop => return,
            }
        }
    }

    /// Renews like etcd's Go client, which has no timeout and only leaves a node after an error.
    async fn renew_by_stream(self: &Rc<Self>, id: i64, ttl: Duration) {
        let mut node = self.pick(NODES);
        sleep(ttl / 3).await;
        while self.now() < self.sessions.borrow()[&id].valid_until {
            let sent_at = self.now();
            let store = self.nodes[node].view.get().store;
            let limit = match patience(Some(&store), id, ELECTION_TIMEOUT) {
                Patience::For(limit) => limit,
                Patience::IfReadWithin(limit) => {
                    match timeout(limit, self.call(node, |_| ())).await {
                        Ok(Some(())) => Duration::MAX,
                        _ => Duration::ZERO,
                    }
                }
            };
            match timeout(limit, self.renew(node, id)).await {
                Ok(Some(true)) => {
                    self.rely_on(id, sent_at + ttl);
                    sleep(ttl / 3).await;
                }
                Ok(Some(false)) => return,
                Ok(None) | Err(_) => node = (node + 1) % NODES,
            }
        }
    }

    /// Takes the lock and holds it for a while. A client with a lease of its own may cancel and retry.
    async fn use_lock(self: &Rc<Self>, mut node: usize, id: i64, retries: bool) {
        let Contender { key, created, .. } = loop {
            let (reply, answer) = oneshot::channel();
            self.spawn(self.clone().campaign(node, id, reply));
            let limit = if retries { self.millis(1..20_000) } else { Duration::MAX };
            match timeout(limit, answer).await {
                Ok(Ok(contender)) => break contender,
                _ if retries => node = self.pick(NODES),
                _ => return,
            }
        };
        self.record_acquisition(id, &key, created);
        let longest = if retries { 6000 } else { 90_000 };
        sleep(self.millis(1..longest)).await;
        if self.pick(2) == 0 {
            self.sessions.borrow_mut().get_mut(&id).unwrap().held = None;
            self.write(node, Action::Txn(delete_if_created(&key, created))).await;
        }
    }

    fn record_acquisition(&self, id: i64, key: &Bytes, token: i64) {
        let now = self.now();
        let mut sessions = self.sessions.borrow_mut();
        sessions.get_mut(&id).unwrap().held = Some((key.clone(), token));
        let holders = sessions.values().filter(|it| it.held.is_some() && now < it.valid_until);
        assert!(holders.count() <= 1, "the lock has two holders");
        if now < sessions[&id].valid_until {
            let mut acquisitions = self.acquisitions.borrow_mut();
            assert!(acquisitions.iter().all(|(_, old)| *old < token), "a fencing token went back");
            acquisitions.push((now, token));
        }
    }

    /// One lease, from its grant until its client is done with it.
    async fn session(self: &Rc<Self>) {
        #[derive(Clone, Copy, Debug, PartialEq)]
        enum Kind {
            Holder,
            Stream,
            Keeper,
        }
        let kind = [Kind::Holder, Kind::Holder, Kind::Stream, Kind::Stream, Kind::Keeper];
        let kind = kind[self.pick(kind.len())];
        // Outside chaos, each TTL is only just long enough for the scenario's faults.
        let seconds = match (kind, self.scenario) {
            (Kind::Keeper, _) => Keeper::TTL,
            (_, Scenario::Chaos) => 3 + self.pick(10) as i64,
            (Kind::Holder, _) => 10,
            (Kind::Stream, Scenario::Slow) => 20,
            (Kind::Stream, _) => 5,
        };
        let ttl = Duration::from_secs(seconds as u64);
        let id = self.rng.borrow_mut().random_range(1..i64::MAX);
        let node = self.pick(NODES);
        let sent_at = self.now();
        if self.write(node, Action::Grant(LeaseGrantRequest { id, ttl: seconds })).await.is_none() {
            return;
        }
        self.rely_on(id, sent_at + ttl);
        let lost = async {
            match kind {
                Kind::Holder => self.renew_as_holder(node, id, Holder::new(ttl, sent_at)).await,
                Kind::Stream => self.renew_by_stream(id, ttl).await,
                Kind::Keeper => self.renew_as_keeper(node, id, ttl).await,
            }
            assert!(self.scenario == Scenario::Chaos, "a {kind:?} lost its lease needlessly");
            true
        };
        let crashed = async {
            self.use_lock(node, id, kind != Kind::Keeper).await;
            self.pick(4) == 0
        };
        // After a loss or a crash, the program goes on using the lock for as long as it may.
        if !race(lost, crashed).await {
            self.sessions.borrow_mut().remove(&id);
            self.write(node, Action::Revoke(LeaseId { id })).await;
        }
    }

    async fn client(self: Rc<Self>) {
        let sessions = async {
            loop {
                self.session().await;
            }
        };
        race(sleep(RUN), sessions).await;
    }
}

/// Returns when the lock was acquired, and with which fencing token.
#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn run(empty: &Store, seed: u64, is_verbose: bool) -> Vec<(Duration, i64)> {
    use Scenario::{Chaos, HungDisk, Partition, Slow};
    let scenario = [Chaos, Slow, Chaos, Partition, HungDisk][seed as usize % 5];
    println!("SEED={seed}: {scenario:?}");
    let view = View { store: Rc::new(empty.clone()), leader: Some(0), term: 1 };
    let (tasks, mut new_tasks) = mpsc::unbounded_channel();
    let world = Rc::new(World {
        scenario,
        is_verbose,
        rng: SmallRng::seed_from_u64(seed).into(),
        started: Instant::now(),
        tasks,
        nodes: std::array::from_fn(|_| Node {
            view: Published::new(view.clone()),
            is_cut_off: false.into(),
            is_hung: false.into(),
        }),
        committed: Published::new(view),
        term_start: Cell::default(),
        renewed_at: RefCell::default(),
        sessions: RefCell::default(),
        acquisitions: RefCell::default(),
    });
    for node in 0..NODES {
        world.spawn(world.clone().replicate(node));
        world.spawn(world.clone().expire_leases(node));
    }
    for _ in 0..CLIENTS {
        world.spawn(world.clone().client());
    }
    world.spawn(world.clone().nemesis());
    // We poll the tasks ourselves, because tokio would swallow their panics.
    let polling = async {
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(task) = new_tasks.recv() => running.push(task),
                Some(()) = running.next() => {}
            }
        }
    };
    let draining = async {
        sleep(RUN).await;
        while world.store().lease_count() > 0 {
            assert!(world.now() < 5 * RUN, "an abandoned lease does not expire");
            sleep(ELECTION_TIMEOUT).await;
        }
    };
    race(draining, polling).await;
    assert!(world.store().is_empty(), "a key has outlived its lease");
    world.acquisitions.take()
}

#[test]
fn a_lock_has_one_holder_and_a_renewed_lease_does_not_expire() {
    let dir = tempfile::TempDir::new().unwrap();
    let durable = DurableStore::open(dir.path()).unwrap();
    let empty = durable.store();
    let variable = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    if let Some(seed) = variable("SEED") {
        return drop(run(empty, seed, true));
    }
    let seeds = variable("SEEDS").unwrap_or(25);
    let runs: Vec<_> = (0..seeds).map(|seed| run(empty, seed, false)).collect();
    assert!(runs.concat().len() >= 2 * runs.len(), "the lock was hardly ever acquired");
    for (seed, first) in (0..5).zip(runs) {
        assert_eq!(run(empty, seed, false), first, "the run is not deterministic");
    }
}
