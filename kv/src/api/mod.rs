//! etcd's API, version 3, as gRPC services. They know nothing of ports and connections.

mod access;
mod bootstrap;
mod cluster;
mod keys;
mod lease;
mod lock;
mod maintenance;
mod watch;

pub use access::{new_token, sha256};

use crate::budget::{Budget, RequestMemory, SMALL};
use crate::database::{Database, Failure};
use crate::dispatcher::Dispatcher;
use crate::proto::etcdserverpb::auth_server::AuthServer;
use crate::proto::etcdserverpb::cluster_server::ClusterServer;
use crate::proto::etcdserverpb::kv_server::KvServer;
use crate::proto::etcdserverpb::lease_server::LeaseServer;
use crate::proto::etcdserverpb::maintenance_server::MaintenanceServer;
use crate::proto::etcdserverpb::{Done, ResponseHeader};
use crate::proto::health::health_server::HealthServer;
use crate::proto::kv::command::Action;
use crate::proto::kv::operator_server::OperatorServer;
use crate::proto::kv::outcome::Result as Outcome;
use crate::proto::kv::{Caller, Command, Refusal};
use crate::proto::v3electionpb::election_server::ElectionServer;
use crate::proto::v3lockpb::lock_server::LockServer;
use crate::status::NOT_CURRENT;
use crate::store::{self, Allowance, DiskError, Store};
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use prost::Message;
use std::sync::Arc;
use tokio::sync::{Semaphore, watch as channel};
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use watch::WatchService;

pub(crate) type RpcResult<T> = Result<Response<T>, Status>;
type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;

/// How many passwords are hashed at a time. It is small, so that guessing cannot take all cores.
const HASHING_THREADS: usize = 2;
/// So many threads read large responses and old revisions at a time.
const READING_THREADS: usize = 4;
/// The thread that serves all clients reads at most so many bytes beside a small response.
const MAX_QUICK_READS: usize = 100_000;

/// The texts of etcd, by which its clients know these errors.
pub const NO_LEADER: &str = "etcdserver: no leader";
/// A change may have been made or not.
pub const TIMED_OUT: &str = "etcdserver: request timed out";
const STOPPED: &str = "etcdserver: server stopped";

/// What answers the clients of a node.
pub(crate) struct Server {
    pub(crate) database: Arc<Database>,
    pub(crate) budget: Arc<Budget>,
    pub(crate) dispatcher: Arc<Dispatcher>,
    hashing: Arc<Semaphore>,
    /// For the threads that read much from the disk.
    reading: Arc<Semaphore>,
    /// For the backups that are being written or sent.
    backups: Arc<Semaphore>,
    pub(crate) is_stopping: channel::Sender<bool>,
}

/// The sender of one request. The port adds it to the extensions of each.
pub(crate) struct Client {
    pub(crate) caller: Caller,
    pub(crate) memory: RequestMemory,
    /// Counts this moment as a request, so that the port does not close the connection as idle.
    /// Returns false if it is closed already.
    pub(crate) keep_open: Box<dyn Fn() -> bool + Send + Sync>,
    /// The request is only for a node that has a leader. See [`Server::unless_cut_off`].
    pub(crate) requires_leader: bool,
}

fn client_of<T>(request: &Request<T>) -> Result<Arc<Client>, Status> {
    let client = request.extensions().get::<Arc<Client>>().cloned();
    client.ok_or_else(|| Status::internal("the request has no sender; please report this as a bug"))
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Status {
        Status::new(refusal.code.into(), refusal.message)
    }
}

impl From<DiskError> for Status {
    fn from(error: DiskError) -> Status {
        Status::unavailable(format!("{error}; ask another node"))
    }
}

impl From<store::Error> for Status {
    fn from(error: store::Error) -> Status {
        error.into_refusal().map_or_else(Status::from, Status::from)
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

/// Does work on another thread, as soon as one of `threads` is free.
async fn run_blocking<T: Send + 'static>(
    threads: &Arc<Semaphore>, work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let permit = threads.clone().acquire_owned().await;
    let working = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        work()
    });
    working.await.map_err(|error| Status::internal(error.to_string()))
}

/// Passes on the messages of a stream, and ends it with an error if `interrupted` resolves first.
fn until<T: Send + 'static>(
    interrupted: impl Future<Output = Status> + Send + 'static,
    messages: impl Stream<Item = Result<T, Status>> + Send + 'static,
) -> ResponseStream<T> {
    let both = (Box::pin(interrupted), messages.boxed());
    let messages = stream::try_unfold(both, |(mut interrupted, mut messages)| async move {
        let next = tokio::select! {
            next = messages.next() => next.transpose()?,
            status = &mut interrupted => return Err(status),
        };
        Ok(next.map(|message| (message, (interrupted, messages))))
    });
    messages.boxed()
}

/// A response that does not fit its request.
fn mismatched_response() -> Status {
    Status::internal("the response does not fit the request; please report this as a bug")
}

impl Server {
    pub(crate) fn new(database: Arc<Database>) -> Arc<Server> {
        let is_stopping = channel::Sender::new(false);
        let config = database.config();
        Arc::new(Server {
            budget: Budget::new(config.limits.memory_bytes, config.request_timeout),
            dispatcher: Dispatcher::start(database.clone()),
            hashing: Arc::new(Semaphore::new(HASHING_THREADS)),
            database,
            reading: Arc::new(Semaphore::new(READING_THREADS)),
            backups: Arc::new(Semaphore::new(maintenance::MAX_BACKUPS)),
            is_stopping,
        })
    }

    /// Returns when the node is being stopped, which ends all streams.
    pub(crate) fn stopping(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut is_stopping = self.is_stopping.subscribe();
        async move { drop(is_stopping.wait_for(|is_stopping| *is_stopping).await) }
    }

    /// Resolves with the error that ends a stream, when the node is being stopped, is no member any
    /// more, or has lost the leader that the client requires. After this error, clients go on at
    /// another node. After a plain end, they give up.
    fn interrupted(
        self: &Arc<Self>, client: &Client,
    ) -> impl Future<Output = Status> + Send + use<> {
        let server = self.clone();
        let requires_leader = client.requires_leader;
        async move {
            tokio::select! {
                () = server.stopping() => Failure::Stopped.into(),
                () = server.database.until_outsider(true) => server.cannot_serve(),
                () = server.database.lost_leader(), if requires_leader => Failure::NoLeader.into(),
            }
        }
    }

    /// The error of a node that cannot serve, with the reason and what to do about it.
    pub(crate) fn cannot_serve(&self) -> Status {
        Status::unavailable(self.database.notice().unwrap_or_else(|| NOT_CURRENT.into()))
    }

    /// Answers a request of etcd's API, unless this node is no member, or the client requires a leader
    /// and this node has none. That is how a client learns that it should try another node.
    pub(crate) async fn unless_cut_off<T>(
        &self, client: &Client, answer: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        if self.database.is_outsider() {
            return Err(self.cannot_serve());
        }
        if !client.requires_leader {
            return answer.await;
        }
        self.database.wait_for_leader().await?;
        tokio::select! {
            biased;
            answer = answer => answer,
            // Not "no leader", which would promise that nothing was done.
            () = self.database.lost_leader() => Err(Failure::OutcomeUnknown.into()),
        }
    }

    /// The services for gRPC. The port limits the size of a request, but not of the messages in a
    /// stream of requests.
    pub(crate) fn routes(self: &Arc<Server>) -> Routes {
        Routes::new(KvServer::new(self.clone()))
            .add_service(WatchService { server: self.clone() })
            .add_service(LeaseServer::new(self.clone()).max_decoding_message_size(SMALL))
            .add_service(ClusterServer::new(self.clone()))
            .add_service(MaintenanceServer::new(self.clone()))
            .add_service(AuthServer::new(self.clone()))
            .add_service(LockServer::new(self.clone()))
            .add_service(ElectionServer::new(self.clone()))
            .add_service(OperatorServer::new(self.clone()))
            .add_service(HealthServer::new(self.clone()))
            .prepare()
    }

    /// The header of a response, with the revision of the store that it comes from.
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

    /// Adds what this node knows to a header of the store.
    fn complete(&self, header: &mut Option<ResponseHeader>) {
        let revision = header.as_ref().map_or(0, |header| header.revision);

        *header = self.header(revision);
    }

    /// The store of this node, or the latest one if `check` refuses the caller there: its token or
    /// its permission may be new. The result is not checked.
    async fn own_store_for(
        &self, caller: &Caller, check: impl Fn(&Store) -> Result<(), Refusal>,
    ) -> Result<Arc<Store>, Failure> {
        self.database.wait_for_store().await?;
        let store = self.database.own_store().await?;
        if check(&store).is_ok() {
            return Ok(store);
        }
        match self.database.read().await {
            Err(_) if caller.credential.is_none() => Ok(store),
            latest => latest,
        }
    }

    /// The store of this node, for a caller who is a user if one is needed.
    pub(crate) async fn store_for_user(&self, caller: &Caller) -> Result<Arc<Store>, Status> {
        let check = |store: &Store| store.access().check_user(caller);
        let mut store = self.database.wait_for_store().await?;
        if check(&store).is_err() {
            // This is rare, and without the box it would enlarge the future of each request.
            store = Box::pin(self.own_store_for(caller, check)).await?;
            check(&store)?;
        }
        Ok(store)
    }

    /// The latest store, for a caller that may do everything. An older one may not know yet that
    /// users are needed.
    async fn store_for_root(&self, caller: &Caller) -> Result<Arc<Store>, Status> {
        let store = self.database.read().await?;
        store.access().check_root(caller)?;
        Ok(store)
    }

    /// Builds a response that is cheap to build again, as soon as the budget has capacity.
    async fn respond_from_store<T: Message>(
        &self, client: &Client, build: impl Fn(&Store) -> Result<T, Status>,
    ) -> Result<T, Status> {
        client.memory.build_response(T::encoded_len, || build(&*self.database.store()?)).await
    }

    /// Builds a response with values, which are read only when the budget has capacity for them.
    /// One that is large, or reads much, is built in another thread.
    async fn respond_from_disk<T: Send + 'static>(
        &self, client: &Client,
        mut build: impl FnMut(&Store, &mut Allowance) -> Result<T, store::Error> + Send + 'static,
    ) -> Result<T, Status> {
        let mut bytes = SMALL;
        let mut is_quick = true;
        loop {
            let is_large = bytes > SMALL;
            let charge =
                if is_large { Some(client.memory.charge_response(bytes).await?) } else { None };
            let store = self.database.store()?;
            let result;
            (result, build) = if is_quick {
                (build(&store, &mut Allowance::new(bytes, MAX_QUICK_READS)), build)
            } else {
                let mut allowance = Allowance::new(bytes, store.max_reads());
                run_blocking(&self.reading, move || (build(&store, &mut allowance), build)).await?
            };
            let was_quick = std::mem::take(&mut is_quick);
            match result {
                // It may grow meanwhile, and a transaction has counted only its first steps.
                Err(store::Error::TooLarge(needed)) => bytes = (needed + needed / 8).max(2 * bytes),
                Err(store::Error::TooSlow) if was_quick => {}
                result => {
                    let response = result?;
                    if let Some(charge) = charge {
                        client.memory.attach(charge);
                    }
                    return Ok(response);
                }
            }
        }
    }

    /// Proposes a command as soon as the budget has capacity, and returns its outcome.
    async fn propose(&self, client: &Client, command: &Command) -> Result<Outcome, Status> {
        let bytes = command.encoded_len() + command.response_limit as usize;
        let charge = match command.action {
            // A lease must not expire because others write much.
            Some(Action::KeepAlive(_)) => None,
            _ => Some(client.memory.charge_write(bytes).await?),
        };
        match self.database.write(command, charge).await? {
            Outcome::Refusal(refusal) => Err(refusal.into()),
            outcome => Ok(outcome),
        }
    }

    /// Carries out a change. The store checks the caller at the log index of the change. The
    /// check here only keeps unauthorized requests out of the log.
    async fn change(&self, client: &Client, action: Action) -> Result<Outcome, Status> {
        self.store_for_user(&client.caller).await?;
        let caller = Some(client.caller.clone());
        self.propose(client, &Command { caller, action: Some(action), ..Command::default() }).await
    }

    /// Carries out a change that has no result.
    async fn change_only(&self, client: &Client, action: Action) -> RpcResult<Done> {
        let Outcome::Done(mut done) = self.change(client, action).await? else {
            return Err(mismatched_response());
        };
        self.complete(&mut done.header);
        Ok(Response::new(done))
    }

    /// Keeps puts out of the log that the store would refuse for lack of space. They would take disk
    /// space there all the same.
    async fn check_space(&self) -> Result<(), Status> {
        let quota = self.database.config().limits.quota_bytes;
        if self.database.store()?.check_space(quota).is_ok() {
            return Ok(());
        }
        // The client may just have deleted keys, and this node may not have applied that yet. This
        // is rare, and without the box it would enlarge the future of each request.
        Ok(Box::pin(self.database.read()).await?.check_space(quota)?)
    }
}
