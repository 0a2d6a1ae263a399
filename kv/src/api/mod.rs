//! The API of etcd, version 3, by gRPC. [`crate::http`] offers the same as JSON.

mod access;
mod cluster;
mod lease;
mod lock;
mod watch;

pub use access::{new_token, sha256};
pub(crate) use cluster::VERSION;

use crate::database::{Database, Failure};
use crate::proto::etcdserverpb::auth_server::AuthServer;
use crate::proto::etcdserverpb::cluster_server::ClusterServer;
use crate::proto::etcdserverpb::kv_server::{Kv, KvServer};
use crate::proto::etcdserverpb::lease_server::LeaseServer;
use crate::proto::etcdserverpb::maintenance_server::MaintenanceServer;
use crate::proto::etcdserverpb::permission::Type;
use crate::proto::etcdserverpb::request_op::Request as Op;
use crate::proto::etcdserverpb::response_op::Response as OpResponse;
use crate::proto::etcdserverpb::watch_server::WatchServer;
use crate::proto::etcdserverpb::{
    CompactRequest, DeleteRangeRequest, DeleteRangeResponse, Done, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RequestOp, ResponseHeader, TxnRequest, TxnResponse,
};
use crate::proto::health::health_server::HealthServer;
use crate::proto::kv::command::{Action, Caller};
use crate::proto::kv::outcome::Result as Outcome;
use crate::proto::kv::{Command, Refusal};
use crate::proto::v3electionpb::election_server::ElectionServer;
use crate::proto::v3lockpb::lock_server::LockServer;
use crate::status::Status as NodeStatus;
use crate::store::{Span, Store, check_transaction};
use futures_util::FutureExt;
use futures_util::stream::BoxStream;
use prost::Message;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use tokio::sync::watch as channel;
use tokio::time::timeout;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

pub(crate) type Answer<T> = Result<Response<T>, Status>;
type Answers<T> = BoxStream<'static, Result<T, Status>>;

/// Messages that are larger are refused before they are read. A request must be smaller than `transaction_bytes`, too.
pub(crate) const MAX_MESSAGE: usize = 2 << 20;

/// The texts of etcd, by which its clients know these errors.
pub const NO_LEADER: &str = "etcdserver: no leader";
/// A change may have been made or not.
pub const TIMED_OUT: &str = "etcdserver: request timed out";
const STOPPED: &str = "etcdserver: server stopped";
pub(crate) const NOT_CURRENT: &str =
    "the data of this node is not current; ask another node, or try again when it has caught up";
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

/// What answers the clients of a node.
pub(crate) struct Server {
    pub(crate) database: Arc<Database>,
    pub(crate) status: Arc<NodeStatus>,
    /// The bytes of all transactions that are being carried out.
    bytes_in_flight: AtomicUsize,
    /// The latest revision of a write that this node has answered.
    answered: AtomicI64,
    /// The disk has hardly any space left.
    pub(crate) is_disk_full: AtomicBool,
    pub(crate) is_stopping: channel::Sender<bool>,
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Status {
        Status::new(refusal.code.into(), refusal.message)
    }
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Status {
        match failure {
            Failure::NoLeader => Status::unavailable(NO_LEADER),
            Failure::OutcomeUnknown => Status::unavailable(TIMED_OUT),
            Failure::Stopped => Status::unavailable(STOPPED),
            Failure::NotCurrent => Status::unavailable(NOT_CURRENT),
            Failure::NotDone(reason) => {
                Status::unavailable(format!("nothing was done: {reason}; try again"))
            }
            Failure::Refused(reason) => Status::failed_precondition(reason),
        }
    }
}

/// A transaction that is being carried out. Its bytes count until this is dropped.
struct InFlight<'a> {
    counter: &'a AtomicUsize,
    bytes: usize,
    /// The bytes of this one and all others.
    all: usize,
}

impl InFlight<'_> {
    fn new(counter: &AtomicUsize, bytes: usize) -> InFlight<'_> {
        InFlight { counter, bytes, all: counter.fetch_add(bytes, Ordering::Relaxed) + bytes }
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.counter.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// An answer that does not fit its request.
fn wrong_answer() -> Status {
    Status::internal("the answer does not fit the request; please report this as a bug")
}

impl Server {
    pub(crate) fn new(database: Arc<Database>) -> Arc<Server> {
        let status = NodeStatus::of(&database);
        let is_stopping = channel::Sender::new(false);
        let server = Arc::new(Server {
            database,
            status,
            bytes_in_flight: AtomicUsize::new(0),
            answered: AtomicI64::new(0),
            is_disk_full: AtomicBool::new(false),
            is_stopping,
        });
        let remover = Arc::downgrade(&server);
        server.database.grpc().remove_members(Box::new(move |id| {
            let server = remover.upgrade();
            async move { server.ok_or(Failure::Stopped)?.remove_member(id).await }.boxed()
        }));
        server
    }

    /// Returns when the node is being stopped, which ends all streams.
    pub(crate) fn stopping(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut is_stopping = self.is_stopping.subscribe();
        async move { drop(is_stopping.wait_for(|is_stopping| *is_stopping).await) }
    }

    /// Returns the error with which a stream ends when the node is being stopped. After this error, clients go on at
    /// another node. After a plain end, they give up.
    fn stopped(&self) -> impl Future<Output = Status> + Send + use<> {
        self.stopping().map(|()| Failure::Stopped.into())
    }

    /// The services for gRPC.
    pub(crate) fn routes(self: &Arc<Server>) -> Routes {
        macro_rules! service {
            ($service:ident) => {
                $service::new(self.clone()).max_decoding_message_size(MAX_MESSAGE)
            };
        }
        Routes::new(self.keys_service())
            .add_service(service!(WatchServer))
            .add_service(service!(LeaseServer))
            .add_service(service!(ClusterServer))
            .add_service(service!(MaintenanceServer))
            .add_service(service!(AuthServer))
            .add_service(service!(LockServer))
            .add_service(service!(ElectionServer))
            .add_service(service!(HealthServer))
            .prepare()
    }

    /// The one of them that gets most requests.
    pub(crate) fn keys_service(self: &Arc<Server>) -> KvServer<Arc<Server>> {
        KvServer::new(self.clone()).max_decoding_message_size(MAX_MESSAGE)
    }

    /// The header of an answer, with the revision of the store that it comes from.
    fn header(&self, revision: i64) -> Option<ResponseHeader> {
        let config = self.database.config();
        // Any number will do that is the same at all nodes, and not 0.
        let cluster_id = config
            .cluster
            .bytes()
            .fold(1, |id: u64, byte| id.wrapping_mul(31).wrapping_add(byte.into()));
        Some(ResponseHeader {
            cluster_id,
            member_id: self.database.own().id as u64,
            revision,
            raft_term: self.database.term(),
        })
    }

    /// Adds what this node knows to the header of a write.
    fn complete(&self, header: &mut Option<ResponseHeader>) {
        let revision = header.as_ref().map_or(0, |header| header.revision);
        self.answered.fetch_max(revision, Ordering::Relaxed);
        *header = self.header(revision);
    }

    /// The store of this node, which needs no leader. A follower answers a write before its own store has it. So it
    /// catches up first, if it can do that soon: a client that stays at one node expects to see its own writes.
    async fn own_store(&self) -> Result<Arc<Store>, Failure> {
        if self.database.store()?.revision() < self.answered.load(Ordering::Relaxed) {
            let (shortest_timeout, _) = self.database.config().election_timeout;
            let _ = timeout(shortest_timeout, self.database.read()).await;
        }
        self.database.store()
    }

    /// The store that answers a read.
    async fn store(&self, is_serializable: bool) -> Result<Arc<Store>, Status> {
        match is_serializable {
            true => {
                self.database.wait_for_store().await?;
                Ok(self.own_store().await?)
            }
            false => Ok(self.database.read().await?),
        }
    }

    /// Carries out a change.
    async fn change(&self, caller: Option<Caller>, action: Action) -> Result<Outcome, Status> {
        match self.database.write(&Command { caller, action: Some(action) }).await? {
            Outcome::Refusal(refusal) => Err(refusal.into()),
            outcome => Ok(outcome),
        }
    }

    /// Carries out a change that has no result.
    pub(crate) async fn change_only(&self, caller: Option<Caller>, action: Action) -> Answer<Done> {
        let Outcome::Done(mut done) = self.change(caller, action).await? else {
            return Err(wrong_answer());
        };
        self.complete(&mut done.header);
        Ok(Response::new(done))
    }

    pub(crate) async fn read_range(
        &self, caller: Option<Caller>, request: &RangeRequest,
    ) -> Result<RangeResponse, Status> {
        self.status.count_request();
        if request.key.is_empty() {
            return Err(Status::invalid_argument("etcdserver: key is not provided"));
        }
        let store = self.store(request.serializable).await?;
        let span = Span::new(&request.key, &request.range_end);
        store.access().check_keys(caller.as_ref(), span, Type::Read)?;
        let mut answer = store.range(request)?;
        answer.header = self.header(store.revision());
        Ok(answer)
    }

    pub(crate) async fn transact(
        &self, caller: Option<Caller>, txn: TxnRequest,
    ) -> Result<TxnResponse, Status> {
        self.status.count_request();
        let limits = &self.database.config().limits;
        let bytes = txn.encoded_len();
        if bytes > limits.transaction_bytes {
            return Err(Status::invalid_argument("etcdserver: request is too large"));
        }
        check_transaction(&txn, limits.transaction_steps)?;
        let in_flight = InFlight::new(&self.bytes_in_flight, bytes);
        if in_flight.all > limits.bytes_in_flight {
            return Err(Status::resource_exhausted("etcdserver: too many requests"));
        }
        let mut answer = if only_reads(&txn) {
            let store = self.database.read().await?;
            store.access().check_transaction(caller.as_ref(), &txn)?;
            store.look(txn)?
        } else {
            self.check_space(&txn, &*self.database.wait_for_store().await?)?;
            let Outcome::Txn(answer) = self.change(caller, Action::Txn(txn)).await? else {
                return Err(wrong_answer());
            };
            answer
        };
        self.complete(&mut answer.header);
        Ok(answer)
    }

    /// Carries out one operation, as a transaction.
    async fn operate(
        &self, caller: Option<Caller>, operation: Op,
    ) -> Result<(Option<ResponseHeader>, OpResponse), Status> {
        let success = vec![RequestOp { request: Some(operation) }];
        let mut answer =
            self.transact(caller, TxnRequest { success, ..TxnRequest::default() }).await?;
        let response = answer.responses.pop().and_then(|response| response.response);
        Ok((answer.header, response.ok_or_else(wrong_answer)?))
    }

    pub(crate) async fn put_key(
        &self, caller: Option<Caller>, put: PutRequest,
    ) -> Result<PutResponse, Status> {
        match self.operate(caller, Op::RequestPut(put)).await? {
            (header, OpResponse::ResponsePut(answer)) => Ok(PutResponse { header, ..answer }),
            _ => Err(wrong_answer()),
        }
    }

    pub(crate) async fn delete_keys(
        &self, caller: Option<Caller>, delete: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Status> {
        match self.operate(caller, Op::RequestDeleteRange(delete)).await? {
            (header, OpResponse::ResponseDeleteRange(answer)) => {
                Ok(DeleteRangeResponse { header, ..answer })
            }
            _ => Err(wrong_answer()),
        }
    }

    /// Refuses to put keys before the disk is full, because a node cannot run without space.
    fn check_space(&self, txn: &TxnRequest, store: &Store) -> Result<(), Status> {
        let is_full = store.bytes() >= self.database.config().limits.quota_bytes
            || self.is_disk_full.load(Ordering::Relaxed);
        if is_full && puts(txn) {
            return Err(Status::resource_exhausted(NO_SPACE));
        }
        Ok(())
    }
}

/// The operations of a transaction, without those of inner ones.
fn operations(txn: &TxnRequest) -> impl Iterator<Item = &Op> {
    txn.success.iter().chain(&txn.failure).filter_map(|operation| operation.request.as_ref())
}

fn only_reads(txn: &TxnRequest) -> bool {
    operations(txn).all(|operation| match operation {
        Op::RequestRange(_) => true,
        Op::RequestTxn(txn) => only_reads(txn),
        _ => false,
    })
}

fn puts(txn: &TxnRequest) -> bool {
    operations(txn).any(|operation| match operation {
        Op::RequestPut(_) => true,
        Op::RequestTxn(txn) => puts(txn),
        _ => false,
    })
}

#[tonic::async_trait]
impl Kv for Arc<Server> {
    async fn range(&self, request: Request<RangeRequest>) -> Answer<RangeResponse> {
        let caller = self.caller(request.metadata().as_ref()).await?;
        self.read_range(caller, request.get_ref()).await.map(Response::new)
    }

    async fn put(&self, request: Request<PutRequest>) -> Answer<PutResponse> {
        let caller = self.caller(request.metadata().as_ref()).await?;
        self.put_key(caller, request.into_inner()).await.map(Response::new)
    }

    async fn delete_range(
        &self, request: Request<DeleteRangeRequest>,
    ) -> Answer<DeleteRangeResponse> {
        let caller = self.caller(request.metadata().as_ref()).await?;
        self.delete_keys(caller, request.into_inner()).await.map(Response::new)
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Answer<TxnResponse> {
        let caller = self.caller(request.metadata().as_ref()).await?;
        self.transact(caller, request.into_inner()).await.map(Response::new)
    }

    async fn compact(&self, request: Request<CompactRequest>) -> Answer<Done> {
        let caller = self.caller(request.metadata().as_ref()).await?;
        self.change_only(caller, Action::Compact(request.into_inner())).await
    }
}
