//! Locks and elections. They are keys with leases: who has created the oldest one with a prefix holds the lock, or leads.

use crate::api::{Answer, Answers, Server, wrong_answer};
use crate::database::{Changes, Failure};
use crate::http::ClientConnection;
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::request_op::Request as Op;
use crate::proto::etcdserverpb::response_op::Response as OpResponse;
use crate::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, Done, KeyValue, LeaseGrantRequest, LeaseId, PutRequest,
    RangeRequest, RequestOp, TxnRequest,
};
use crate::proto::kv::command::{Action, Caller};
use crate::proto::v3electionpb::election_server::Election;
use crate::proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderChange, LeaderKey, LeaderRequest, LeaderResponse,
};
use crate::proto::v3lockpb::lock_server::Lock;
use crate::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest};
use crate::store::{Entry, Key, NO_LEASE, Span, Store, key_value};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::sleep;
use tonic::{Request, Response, Status};

/// The time of a lease that the caller of `Lock` or `Campaign` did not bring, in seconds.
const OWN_TTL: i64 = 60;
const NOT_LEADER: &str = "election: not leader";

/// A place in the queue for a lock. It is given up when this is dropped, unless its turn has come.
struct Place {
    server: Arc<Server>,
    caller: Option<Caller>,
    name: Bytes,
    key: Bytes,
    created: i64,
    /// The revision of the store when the caller asked for it. That is later than `created` if it had the place already.
    asked: i64,
    is_kept: bool,
}

impl Drop for Place {
    fn drop(&mut self) {
        if self.is_kept {
            return;
        }
        // The key that holds the lock stays. The client may have asked again with the same lease, here or at another
        // node, and been told that it has the lock.
        let deletion = delete_if_created(self.key.clone(), self.created);
        let txn = TxnRequest {
            compare: none_is_older(&self.name, self.created),
            success: Vec::new(),
            failure: operation(Op::RequestTxn(deletion)),
        };
        let server = self.server.clone();
        let caller = self.caller.take();
        tokio::spawn(async move { server.transact(caller, txn).await });
    }
}

fn operation(request: Op) -> Vec<RequestOp> {
    vec![RequestOp { request: Some(request) }]
}

/// True if the key was created at this revision, 0 if it must not exist.
fn created_at(key: &Bytes, revision: i64) -> Vec<Compare> {
    let mut compare = Compare { key: key.clone(), ..Compare::default() };
    compare.set_target(CompareTarget::Create);
    compare.target_union = Some(TargetUnion::CreateRevision(revision));
    vec![compare]
}

/// True if no key with this name was created before this revision.
fn none_is_older(name: &[u8], revision: i64) -> Vec<Compare> {
    let (start, end) = range(name);
    let mut compare = Compare { key: start.into(), range_end: end.into(), ..Compare::default() };
    compare.set_target(CompareTarget::Create);
    compare.set_result(CompareResult::Greater);
    compare.target_union = Some(TargetUnion::CreateRevision(revision - 1));
    vec![compare]
}

fn delete_if_created(key: Bytes, revision: i64) -> TxnRequest {
    let compare = created_at(&key, revision);
    let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
    TxnRequest { compare, success: operation(Op::RequestDeleteRange(delete)), failure: Vec::new() }
}

/// The prefix of the keys of a lock or an election, as a range.
fn range(name: &[u8]) -> (Vec<u8>, Vec<u8>) {
    ([name, b"/"].concat(), [name, b"0"].concat())
}

/// The oldest key of an election.
fn leader(store: &Store, name: &[u8]) -> Option<KeyValue> {
    let (start, end) = range(name);
    let keys = store.span(Span::new(&start, &end));
    let (key, entry) = keys.min_by_key(|(_, entry)| entry.created)?;
    Some(key_value(key, entry))
}

/// These services report all errors of the store with the code UNKNOWN.
fn as_unknown(status: Status) -> Status {
    match status.code() {
        tonic::Code::Unavailable => status,
        _ => Status::unknown(status.message()),
    }
}

impl Server {
    /// Waits until the caller has the oldest key with a name. If it has brought no lease, it gets one that it is not told
    /// of. So this node renews that lease, and revokes it if this call is given up. A lock has no value.
    /// Returns the key, and the revision of the store when the caller asked for it.
    async fn obtain(
        self: &Arc<Self>, request: Request<LockRequest>, value: Option<Bytes>,
    ) -> Result<(LeaderKey, i64), Status> {
        let caller = self.caller(request.metadata().as_ref()).await?;
        let connection = request.extensions().get::<ClientConnection>().cloned();
        let LockRequest { name, mut lease } = request.into_inner();
        let (tell_obtained, obtained) = oneshot::channel();
        if lease == 0 {
            let grant = LeaseGrantRequest { ttl: OWN_TTL, id: 0 };
            lease = self.grant(caller.clone(), grant).await?.id;
            tokio::spawn(self.clone().look_after_lease(
                caller.clone(),
                lease,
                connection,
                obtained,
            ));
        }
        // This goes on even if the caller does not wait for it. Then the place is dropped, and so given up.
        let entering = tokio::spawn(self.clone().enter_queue(caller, name.clone(), lease, value));
        let mut place = entering.await.map_err(|_| Failure::Stopped)??;
        self.wait_for_turn(&name, &place.key, place.created).await?;
        place.is_kept = true;
        let _ = tell_obtained.send(());
        let leader = LeaderKey { name, key: place.key.clone(), rev: place.created, lease };
        Ok((leader, place.asked))
    }

    /// Creates the key of a lease, unless it exists.
    async fn enter_queue(
        self: Arc<Self>, caller: Option<Caller>, name: Bytes, lease: i64, value: Option<Bytes>,
    ) -> Result<Place, Status> {
        let key = Bytes::from([&name, format!("/{lease:x}").as_bytes()].concat());
        let put = PutRequest {
            key: key.clone(),
            value: value.clone().unwrap_or_default(),
            lease,
            ..PutRequest::default()
        };
        let get = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        let txn = TxnRequest {
            compare: created_at(&key, 0),
            success: operation(Op::RequestPut(put.clone())),
            failure: operation(Op::RequestRange(get)),
        };
        let answer = self.transact(caller.clone(), txn).await.map_err(as_unknown)?;
        let asked = answer.header.map_or(0, |header| header.revision);
        let mut created = asked;
        if let Some(OpResponse::ResponseRange(range)) =
            answer.responses.into_iter().next().and_then(|response| response.response)
        {
            // The same lease has the key already.
            let known = range.kvs.into_iter().next().ok_or_else(wrong_answer)?;
            created = known.create_revision;
            if value.is_some_and(|value| value != known.value) {
                let compare = created_at(&key, created);
                let success = operation(Op::RequestPut(put));
                let txn = TxnRequest { compare, success, failure: Vec::new() };
                self.transact(caller.clone(), txn).await.map_err(as_unknown)?;
            }
        }
        Ok(Place { server: self, caller, name, key, created, asked, is_kept: false })
    }

    /// Waits until no key with this name is older than that of the caller.
    async fn wait_for_turn(&self, name: &[u8], key: &[u8], created: i64) -> Result<(), Status> {
        let is_own = |entry: &&Entry| entry.created == created;
        let (start, end) = range(name);
        let mut changes = self.database.follow();
        let mut stopped = pin!(self.stopped());
        // The youngest of the older keys. As long as it exists, nothing else needs to be looked at.
        let mut before: Option<(Key, i64)> = None;
        loop {
            let store = self.database.store()?;
            if store.revision() >= created {
                if store.get(key).filter(is_own).is_none() {
                    return Err(Status::unknown(NO_LEASE));
                }
                let is_there = |(key, created): &(Key, i64)| {
                    store.get(key).is_some_and(|entry| entry.created == *created)
                };
                if !before.as_ref().is_some_and(is_there) {
                    let keys = store.span(Span::new(&start, &end));
                    let older = keys.filter(|(_, entry)| entry.created < created);
                    let next = older.max_by_key(|(_, entry)| entry.created);
                    before = next.map(|(key, entry)| (key.clone(), entry.created));
                }
                if before.is_none() {
                    break;
                }
            }
            tokio::select! {
                changed = changes.changed() => changed?,
                status = &mut stopped => return Err(status),
            }
        }
        // This node may be behind, and the lease may have ended meanwhile.
        match self.database.read().await?.get(key).filter(is_own) {
            Some(_) => Ok(()),
            None => Err(Status::unknown(NO_LEASE)),
        }
    }

    /// Renews a lease of this node. Revokes it if `obtained` ends without a message.
    async fn look_after_lease(
        self: Arc<Self>, caller: Option<Caller>, id: i64, connection: Option<ClientConnection>,
        obtained: oneshot::Receiver<()>,
    ) {
        tokio::select! {
            () = self.renew_while_connected(&caller, id, connection) => {}
            Err(_) = obtained => {
                // If this fails, the lease ends by itself.
                let _ = self.change_only(caller.clone(), Action::Revoke(LeaseId { id })).await;
            }
        }
    }

    /// Renews a lease while it has a key, and the connection of the caller is open.
    async fn renew_while_connected(
        &self, caller: &Option<Caller>, id: i64, connection: Option<ClientConnection>,
    ) {
        loop {
            sleep(Duration::from_secs(OWN_TTL as u64 / 4)).await;
            let is_connected = connection.as_ref().is_some_and(ClientConnection::keep_open);
            if !is_connected || !self.database.is_running() {
                return;
            }
            // If something fails, the lease has time for two more attempts.
            let Ok(store) = self.database.read().await else { continue };
            let Some((lease, _)) = store.lease(id) else { return };
            if !lease.keys.is_empty() {
                let _ = self.keep_alive(caller.clone(), LeaseId { id }).await;
            }
        }
    }
}

#[tonic::async_trait]
impl Lock for Arc<Server> {
    async fn lock(&self, request: Request<LockRequest>) -> Answer<LockResponse> {
        let (LeaderKey { key, .. }, _) = self.obtain(request, None).await?;
        let header = self.header(self.database.store()?.revision());
        Ok(Response::new(LockResponse { header, key }))
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Answer<Done> {
        let caller = self.caller(request.metadata().as_ref()).await?;
        let key = request.into_inner().key;
        let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
        let header = self.delete_keys(caller, delete).await.map_err(as_unknown)?.header;
        Ok(Response::new(Done { header }))
    }
}

impl Server {
    /// Does something with the key of a leader, if it still leads.
    async fn change_leader(
        &self, caller: Option<Caller>, leader: &LeaderKey, change: Op,
    ) -> Answer<Done> {
        let compare = created_at(&leader.key, leader.rev);
        let txn = TxnRequest { compare, success: operation(change), failure: Vec::new() };
        let answer = self.transact(caller, txn).await.map_err(as_unknown)?;
        if !answer.succeeded {
            return Err(Status::unknown(NOT_LEADER));
        }
        Ok(Response::new(Done { header: answer.header }))
    }
}

#[tonic::async_trait]
impl Election for Arc<Server> {
    async fn campaign(&self, request: Request<CampaignRequest>) -> Answer<CampaignResponse> {
        let value = request.get_ref().value.clone();
        let request =
            request.map(|CampaignRequest { name, lease, .. }| LockRequest { name, lease });
        let (leader, asked) = self.obtain(request, Some(value)).await?;
        Ok(Response::new(CampaignResponse { header: self.header(asked), leader: Some(leader) }))
    }

    async fn proclaim(&self, request: Request<LeaderChange>) -> Answer<Done> {
        let caller = self.caller(request.metadata().as_ref()).await?;
        let LeaderChange { leader, value } = request.into_inner();
        let leader = leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))?;
        let key = leader.key.clone();
        // Without its lease, the key would lead for ever.
        let ignore_lease = leader.lease == 0;
        let put =
            PutRequest { key, value, lease: leader.lease, ignore_lease, ..PutRequest::default() };
        self.change_leader(caller, &leader, Op::RequestPut(put)).await
    }

    async fn resign(&self, request: Request<LeaderChange>) -> Answer<Done> {
        let caller = self.caller(request.metadata().as_ref()).await?;
        let leader = request.into_inner().leader;
        let leader = leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))?;
        let txn = delete_if_created(leader.key, leader.rev);
        let header = self.transact(caller, txn).await.map_err(as_unknown)?.header;
        Ok(Response::new(Done { header }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Answer<LeaderResponse> {
        let caller = self.caller(request.metadata().as_ref()).await?;
        let name = request.into_inner().name;
        let store = self.readable_election(caller.as_ref(), &name).await?;
        let kv = leader(&store, &name).ok_or_else(|| Status::unknown("election: no leader"))?;
        Ok(Response::new(LeaderResponse { header: self.header(store.revision()), kv: Some(kv) }))
    }

    type ObserveStream = Answers<LeaderResponse>;

    async fn observe(&self, request: Request<LeaderRequest>) -> Answer<Self::ObserveStream> {
        let caller = self.caller(request.metadata().as_ref()).await?;
        let name = request.into_inner().name;
        self.readable_election(caller.as_ref(), &name).await?;
        let changes = self.database.follow();
        let observer = Observer { server: self.clone(), changes, name, latest: None };
        let leaders = stream::try_unfold(observer, |mut observer| async {
            Ok(Some((observer.next().await?, observer)))
        });
        Ok(Response::new(leaders.boxed()))
    }
}

/// A client that observes an election.
struct Observer {
    server: Arc<Server>,
    changes: Changes,
    name: Bytes,
    /// The key that it was last told.
    latest: Option<KeyValue>,
}

impl Observer {
    async fn next(&mut self) -> Result<LeaderResponse, Status> {
        loop {
            let store = self.server.database.store()?;
            let present = leader(&store, &self.name);
            if present != self.latest {
                let proclaimed = self.next_value(&store);
                let revision = proclaimed.as_ref().map_or(store.revision(), |kv| kv.mod_revision);
                self.latest = proclaimed.or(present);
                if self.latest.is_some() {
                    let header = self.server.header(revision);
                    return Ok(LeaderResponse { header, kv: self.latest.clone() });
                }
            }
            tokio::select! {
                changed = self.changes.changed() => changed?,
                status = self.server.stopped() => return Err(status),
            }
        }
    }

    /// What the same leader has proclaimed next, even if it has been replaced since.
    fn next_value(&self, store: &Store) -> Option<KeyValue> {
        let latest = self.latest.as_ref()?;
        let mut changes = store.changes(latest.mod_revision + 1);
        let entry = changes.find(|change| *change.key == *latest.key)?.new.as_ref()?;
        (entry.created == latest.create_revision).then(|| key_value(&latest.key, entry))
    }
}

impl Server {
    /// The store, if the caller may read the keys of an election.
    async fn readable_election(
        &self, caller: Option<&Caller>, name: &[u8],
    ) -> Result<Arc<Store>, Status> {
        let store = self.database.read().await?;
        let (start, end) = range(name);
        let kind = crate::proto::etcdserverpb::permission::Type::Read;
        store.access().check_keys(caller, Span::new(&start, &end), kind)?;
        Ok(store)
    }
}
