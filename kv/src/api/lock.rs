//! etcd's `Lock` and `Election` services.
//!
//! `locks/queue.rs` explains how they work, and decides whose turn it is. This file makes the calls.

use crate::api::{Client, ResponseStream, RpcResult, Server, client_of, until};
use crate::budget::SMALL;
use crate::database::Failure;
use crate::dispatcher::Subscription;
use crate::locks::queue::{Contender, Turn, delete_if_created, if_created, range};
use crate::locks::renewal::{Decision, Keeper};
use crate::proto::etcdserverpb::permission::Type;
use crate::proto::etcdserverpb::request_op::Request as Op;
use crate::proto::etcdserverpb::{
    DeleteRangeRequest, Done, LeaseGrantRequest, LeaseId, PutRequest,
};
use crate::proto::kv::Caller;
use crate::proto::kv::command::Action;
use crate::proto::v3electionpb::election_server::Election;
use crate::proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderChange, LeaderKey, LeaderRequest, LeaderResponse,
};
use crate::proto::v3lockpb::lock_server::Lock;
use crate::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use crate::store::own_command;
use crate::store::{Change, DiskError, Entry, Key, NO_LEASE, Sequence, Span, Store};
use bytes::Bytes;
use futures_util::stream;
use std::pin::pin;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};

const NOT_LEADER: &str = "election: not leader";

/// A caller's place in the queue. Dropping it leaves the queue, unless it has reached the front.
struct Place {
    server: Arc<Server>,
    client: Arc<Client>,
    contender: Contender,
}

impl Drop for Place {
    fn drop(&mut self) {
        let Some(txn) = self.contender.leave() else { return };
        let server = self.server.clone();
        let client = self.client.clone();
        tokio::spawn(async move { server.transact(&client, txn).await });
    }
}

/// The key at the front of the queue.
fn leader(store: &Store, name: &[u8]) -> Option<(Key, Entry)> {
    let (start, end) = range(name);
    let keys = store.span(Span::new(&start, &end));
    keys.min_by_key(|(_, entry)| entry.created).map(|(key, entry)| (Key::from(key), *entry))
}

/// etcd's lock and election services report every error of the store as `Unknown`. We keep
/// `Unavailable`, which tells the client to try another node.
fn as_unknown(status: Status) -> Status {
    match status.code() {
        tonic::Code::Unavailable => status,
        _ => Status::unknown(status.message()),
    }
}

impl Server {
    /// Joins the queue and waits until the caller is at the front. `value` is `None` for a lock.
    /// Returns the caller's key, and the store's revision when the caller asked.
    ///
    /// A caller without a lease gets one that it knows nothing about, so this node has to renew it,
    /// and to revoke it if the call is cancelled.
    async fn acquire(
        self: &Arc<Self>, request: Request<LockRequest>, value: Option<Bytes>,
    ) -> Result<(LeaderKey, i64), Status> {
        let client = client_of(&request)?;
        let LockRequest { name, mut lease } = request.into_inner();
        let (acquired_sender, acquired) = oneshot::channel();
        if lease == 0 {
            let grant = LeaseGrantRequest { ttl: Keeper::TTL, id: 0 };
            lease = self.grant(&client, grant).await?.id;
            tokio::spawn(self.clone().maintain_lease(client.clone(), lease, acquired));
        }
        loop {
            let contender = Contender::new(name.clone(), lease, value.clone());
            // If the call were cancelled in the middle of this write, the key could be created with
            // no `Place` to remove it. A separate task always finishes, and then drops the place.
            let entering = self.clone().enter_queue(client.clone(), contender);
            let mut place = tokio::spawn(entering).await.map_err(|_| Failure::Stopped)??;
            let contender = &mut place.contender;
            let is_acquired = match self.wait_for_turn(&client, contender).await? {
                Turn::Reached => contender.confirm(&*self.database.read().await?),
                Turn::Displaced => continue,
                Turn::Lost => false,
            };
            if !is_acquired {
                return Err(Status::unknown(NO_LEASE));
            }
            let _ = acquired_sender.send(());
            let key = contender.key.clone();
            return Ok((LeaderKey { name, key, rev: contender.created, lease }, contender.asked));
        }
    }

    async fn enter_queue(
        self: Arc<Self>, client: Arc<Client>, mut contender: Contender,
    ) -> Result<Place, Status> {
        let response = self.transact(&client, contender.join()).await.map_err(as_unknown)?;
        if let Some(update) = contender.on_joined(&response) {
            self.transact(&client, update).await.map_err(as_unknown)?;
        }
        Ok(Place { server: self, client, contender })
    }

    async fn wait_for_turn(
        self: &Arc<Self>, client: &Client, contender: &mut Contender,
    ) -> Result<Turn, Status> {
        let (start, end) = range(&contender.name);
        let changes = self.dispatcher.follow(Span::new(&start, &end), &*self.database.store()?);
        let mut stopped = pin!(self.interrupted(client));
        loop {
            let (store, _) = changes.take()?;
            // An older store may not have the caller's permission yet.
            if store.revision() >= contender.created {
                let key = Span::new(&contender.key, &[]);
                store.access().check_keys(&client.caller, key, Type::Write)?;
            }
            if let Some(turn) = contender.on_change(&store) {
                return Ok(turn);
            }
            // Holding a clone of the store while we wait would pin its memory and its disk pages.
            drop(store);
            tokio::select! {
                () = changes.changed() => {}
                status = &mut stopped => return Err(status),
            }
        }
    }

    /// Keeps alive a lease that we created for a caller. If the sender of `acquired` is dropped
    /// without a message, the call was cancelled, and we revoke the lease.
    async fn maintain_lease(
        self: Arc<Self>, client: Arc<Client>, id: i64, acquired: oneshot::Receiver<()>,
    ) {
        tokio::select! {
            () = self.renew_while_connected(&client, id) => {}
            Err(_) = acquired => {
                // If this fails, the lease simply expires.
                let _ = self.change_only(&client, Action::Revoke(LeaseId { id })).await;
            }
        }
    }

    /// Renews a lease while it has a key. Returns once the lease is gone, the caller's connection
    /// has closed, or the node has stopped.
    async fn renew_while_connected(&self, client: &Client, id: i64) {
        let mut keeper = Keeper::new(id);
        loop {
            sleep(keeper.pause).await;
            let is_connected = (client.keep_open)();
            if !is_connected || !self.database.is_running() {
                return;
            }
            let store = timeout(Keeper::READ_TIMEOUT, self.database.read()).await;
            match keeper.on_read(store.ok().and_then(Result::ok).as_deref()) {
                Decision::Renew => {}
                Decision::Skip => continue,
                Decision::Stop => return,
            }
            // We renew in our own name, because the caller's token may stop being valid, and we
            // would have no way to tell it that it has lost the lock.
            let renewal = own_command(Action::KeepAlive(LeaseId { id }));
            if self.propose(client, &renewal).await.is_err() {
                keeper.on_renewal_failed();
            }
        }
    }
}

#[tonic::async_trait]
impl Lock for Arc<Server> {
    async fn lock(&self, request: Request<LockRequest>) -> RpcResult<LockResponse> {
        let (LeaderKey { key, .. }, _) = self.acquire(request, None).await?;
        let header = self.header(self.database.store()?.revision());
        Ok(Response::new(LockResponse { header, key }))
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> RpcResult<Done> {
        let client = client_of(&request)?;
        let key = request.into_inner().key;
        let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
        let header = self.delete_keys(&client, delete).await.map_err(as_unknown)?.header;
        Ok(Response::new(Done { header }))
    }
}

impl Server {
    /// Applies `change`, provided that the leader's key still exists.
    async fn change_leader(
        &self, client: &Client, leader: &LeaderKey, change: Op,
    ) -> RpcResult<Done> {
        let txn = if_created(&leader.key, leader.rev, change);
        let response = self.transact(client, txn).await.map_err(as_unknown)?;
        if !response.succeeded {
            return Err(Status::unknown(NOT_LEADER));
        }
        Ok(Response::new(Done { header: response.header }))
    }
}

#[tonic::async_trait]
impl Election for Arc<Server> {
    async fn campaign(&self, request: Request<CampaignRequest>) -> RpcResult<CampaignResponse> {
        let value = request.get_ref().value.clone();
        let request =
            request.map(|CampaignRequest { name, lease, .. }| LockRequest { name, lease });
        let (leader, asked) = self.acquire(request, Some(value)).await?;
        Ok(Response::new(CampaignResponse { header: self.header(asked), leader: Some(leader) }))
    }

    async fn proclaim(&self, request: Request<LeaderChange>) -> RpcResult<Done> {
        let client = client_of(&request)?;
        let LeaderChange { leader, value } = request.into_inner();
        let leader = leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))?;
        let key = leader.key.clone();
        // If the request names no lease, keep the current one. Detaching the key from it would make
        // this leader permanent.
        let ignore_lease = leader.lease == 0;
        let put =
            PutRequest { key, value, lease: leader.lease, ignore_lease, ..PutRequest::default() };
        self.change_leader(&client, &leader, Op::RequestPut(put)).await
    }

    async fn resign(&self, request: Request<LeaderChange>) -> RpcResult<Done> {
        let client = client_of(&request)?;
        let leader = request.into_inner().leader;
        let leader = leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))?;
        let txn = delete_if_created(&leader.key, leader.rev);
        let header = self.transact(&client, txn).await.map_err(as_unknown)?.header;
        Ok(Response::new(Done { header }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> RpcResult<LeaderResponse> {
        let client = client_of(&request)?;
        let name = request.into_inner().name;
        self.database.read().await?;
        let response = self.respond_from_store(&client, |store| {
            check_election(store, &client.caller, &name)?;
            let leader = leader(store, &name);
            let (key, entry) = leader.ok_or_else(|| Status::unknown("election: no leader"))?;
            let kv = store.key_value(&key, &entry)?;
            Ok(LeaderResponse { header: self.header(store.revision()), kv: Some(kv) })
        });
        response.await.map(Response::new)
    }

    type ObserveStream = ResponseStream<LeaderResponse>;

    async fn observe(&self, request: Request<LeaderRequest>) -> RpcResult<Self::ObserveStream> {
        let client = client_of(&request)?;
        let name = request.into_inner().name;
        if name.len() > MAX_OBSERVED_NAME {
            let text =
                format!("cannot observe an election whose name exceeds {MAX_OBSERVED_NAME} bytes");
            return Err(Status::invalid_argument(text));
        }
        client.memory.wait_without_timeout();
        // `name` is a slice of the request's buffer, and would keep all of it alive.
        let name = Bytes::copy_from_slice(&name);
        let store = self.database.read().await?;
        check_election(&store, &client.caller, &name)?;
        let (start, end) = range(&name);
        let changes = self.dispatcher.follow(Span::new(&start, &end), &store);
        let interrupted = self.interrupted(&client);
        let observer =
            Observer { server: self.clone(), client, changes, name, reported: None, unread: None };
        let leaders = stream::try_unfold(observer, |mut observer| async {
            Ok(Some((observer.next().await?, observer)))
        });
        Ok(Response::new(until(interrupted, leaders)))
    }
}

/// An `Observe` stream keeps several copies of the name that the memory budget does not count, so
/// we cap its length. The number is arbitrary, but far above any sensible name.
const MAX_OBSERVED_NAME: usize = 1024;

/// The state of one `Observe` stream.
struct Observer {
    server: Arc<Server>,
    client: Arc<Client>,
    changes: Subscription,
    name: Bytes,
    /// The key and entry that we sent last. Its value may no longer be on the disk.
    reported: Option<(Key, Entry)>,
    /// The first change to the election that we may still have to report.
    unread: Option<Sequence>,
}

/// The next value to send to an observer.
struct Proclamation {
    key: Key,
    entry: Entry,
    /// The revision for the response's header.
    revision: i64,
    /// Where in the history to continue after this value.
    unread: Option<Sequence>,
}

impl Observer {
    async fn next(&mut self) -> Result<LeaderResponse, Status> {
        // We only read a large value once the budget has room for it.
        let mut charge = None;
        let mut capacity = SMALL;
        loop {
            let (store, pending) = self.changes.take()?;
            self.unread = self.unread.or(pending.values().map(|changes| changes.start).min());
            check_election(&store, &self.client.caller, &self.name)?;
            let Some(proclamation) = self.next_proclamation(&store)? else {
                self.unread = None;
                charge = None;
                capacity = SMALL;
                drop(store);
                self.changes.changed().await;
                continue;
            };
            let Proclamation { key, entry, revision, unread } = proclamation;
            let bytes = entry.response_bytes(&key, true);
            if bytes > capacity {
                drop(store);
                drop(charge);
                // tonic asks for this message while it still holds the previous one, and does not
                // poll us again until the client has read that. If we got in line now, we could be
                // granted memory that we neither use nor can be evicted for. Yielding makes tonic
                // send what it has, so we only get in line once the client is ready for more.
                yield_now().await;
                charge = Some(self.client.memory.charge_response(bytes).await?);
                capacity = bytes;
                continue;
            }
            let kv = Some(store.key_value(&key, &entry)?);
            self.reported = Some((key, entry));
            self.unread = unread;
            if let Some(charge) = charge {
                self.client.memory.attach(charge);
            }
            return Ok(LeaderResponse { header: self.server.header(revision), kv });
        }
    }

    /// Finds the next value to report, or returns `None` if the observer is up to date.
    ///
    /// Say that we reported leader A with the value 1, and since then A has proclaimed 2 and
    /// resigned, and B has taken over. The observer should see 2 before it sees B. So we first
    /// search the history for further puts by the leader that we reported last, and only report the
    /// current leader once there are none.
    fn next_proclamation(&self, store: &Store) -> Result<Option<Proclamation>, DiskError> {
        let is_reported = |key: &Key, entry: &Entry| {
            self.reported
                .as_ref()
                .is_some_and(|(own, it)| own == key && it.modified == entry.modified)
        };
        let current = leader(store, &self.name);
        if current.as_ref().is_some_and(|(key, entry)| is_reported(key, entry)) {
            return Ok(None);
        }
        if let Some((reported_key, reported)) = &self.reported
            && let Some(unread) = self.unread
        {
            let changes = store.history().slice(unread..store.history().end());
            for (sequence, change) in (unread..).zip(changes.into_iter().flatten()) {
                let Change { key, new, revision, .. } = change?;
                if key != *reported_key {
                    continue;
                }
                // If the key was deleted, that leader has nothing more to say.
                let Some(entry) = new.filter(|it| it.created == reported.created) else { break };
                return Ok(Some(Proclamation { key, entry, revision, unread: Some(sequence + 1) }));
            }
        }
        let revision = store.revision();
        Ok(current.map(|(key, entry)| Proclamation { key, entry, revision, unread: None }))
    }
}

/// Checks that the caller may read the keys of an election.
fn check_election(store: &Store, caller: &Caller, name: &[u8]) -> Result<(), Status> {
    let (start, end) = range(name);
    Ok(store.access().check_keys(caller, Span::new(&start, &end), Type::Read)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::database::Database;
    use crate::proto::grpc_frame;
    use futures_util::FutureExt;
    use http_body_util::{BodyExt, Full};
    use std::time::Duration;
    use tonic::codegen::Service;

    #[tokio::test]
    async fn an_observer_that_has_stopped_reading_is_not_granted_memory() {
        let dir = test_support::dir_in_memory();
        let is_patient = |config: &mut Config| config.request_timeout = Duration::from_secs(60);
        let database = Database::start_alone(dir.path(), is_patient).await;
        let half_of_share = database.config().limits.memory_bytes / 32;
        let server = Server::new(database.clone());
        let client = Arc::new(Client {
            caller: Caller::default(),
            memory: server.budget.open_account().begin_request(),
            keep_open: Box::new(|| true),
            address: std::net::Ipv4Addr::LOCALHOST.into(),
            needs_auth_enabled: false,
            has_certificate: false,
            requires_leader: false,
        });
        let proclaim = async |bytes: usize| {
            let value = vec![0; bytes].into();
            let put = PutRequest { key: "e/1".into(), value, ..PutRequest::default() };
            server.put_key(&client, put).await.unwrap();
            database.read().await.unwrap();
        };
        let other = server.budget.open_account().begin_request();
        let take_whole_share =
            || [(); 2].map(|()| other.charge_response(half_of_share).now_or_never());

        proclaim(1).await;
        let request = hyper::Request::post("/v3electionpb.Election/Observe")
            .extension(client.clone())
            .body(Full::new(grpc_frame(&LeaderRequest { name: "e".into() })));
        let Ok(mut response) = server.routes().call(request.unwrap()).await;
        assert!(response.frame().await.unwrap().unwrap().is_data());
        proclaim(2).await;
        proclaim(2 * SMALL).await;
        let charges = take_whole_share();
        // The connection takes the small value, and then stalls.
        assert!(response.frame().await.unwrap().unwrap().is_data());
        drop(charges);
        assert!(take_whole_share().iter().all(Option::is_some));

        let large = response.frame().await.unwrap().unwrap().into_data().unwrap();
        assert!(large.len() > 2 * SMALL);
        database.halt().await.unwrap();
    }
}
