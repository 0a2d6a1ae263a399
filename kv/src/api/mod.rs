//! Version 3 of etcd's API, as gRPC services. They know nothing about ports or connections.
//!
//! Each submodule implements one or two services on the shared `Server`. This file has what they
//! all need: proposing a command, getting a store that is recent enough for a request, and building
//! a response within the memory budget.
//!
//! A request gets its store in one of two ways, depending on how recent it has to be:
//!
//! | Method | The store includes | Asks the leader |
//! | --- | --- | --- |
//! | `Database::store` | the writes that this node has acknowledged | no |
//! | `Database::read` | every acknowledged write | yes |
//!
//! `own_store_for`, `store_for_user` and `store_for_root` build on these, and take the caller's
//! permissions into account. Many handlers call one of them only in order to wait, and drop the
//! result. They fetch the store again when they build the response, because holding on to one
//! while they wait for memory would pin old data. The later store is at least as recent.
//!
//! etcd's clients recognize errors by their text, so every message that starts with `etcdserver:`
//! is part of the protocol and must not be reworded.

mod access;
mod cluster;
mod keys;
mod lease;
mod lock;
mod logins;
mod maintenance;
mod operator;
mod watch;

pub use access::sha256;

pub use crate::budget::TOO_MANY_REQUESTS;

use crate::budget::too_many_requests;
use crate::budget::{Budget, RequestMemory, SMALL};
use crate::database::{Database, Failure, NOT_CURRENT};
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
use crate::proto::kv::outcome::Result as CommandResult;
use crate::proto::kv::{Caller, Command, Refusal};
use crate::proto::v3electionpb::election_server::ElectionServer;
use crate::proto::v3lockpb::lock_server::LockServer;
use crate::store::{self, Allowance, DiskError, Store};
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use logins::Logins;
use prost::Message;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::sync::{Semaphore, watch as channel};
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use watch::WatchService;

pub(crate) type RpcResult<T> = Result<Response<T>, Status>;
type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;

/// How many passwords we hash at a time. bcrypt is slow by design, and someone guessing passwords
/// must not be able to occupy every core.
const HASHING_THREADS: usize = 2;
/// How many threads may build large responses or read old revisions at a time. The number is a
/// reasonable guess: one slow read does not block the rest, and many cannot swamp the machine.
const READING_THREADS: usize = 4;
/// How much a request may read, beyond a small response, on a thread that serves clients. In
/// the units of an [`Allowance`], that is about a hundred values. Anything more moves to another
/// thread.
const MAX_QUICK_READS: usize = 100_000;

/// etcd's error for a node that has no leader. Nothing was done.
pub const NO_LEADER: &str = "etcdserver: no leader";
/// etcd's error for a request that may or may not have taken effect.
pub const TIMED_OUT: &str = "etcdserver: request timed out";
/// The metadata with which a gRPC server tells its client how long to wait before a retry.
pub const RETRY_PUSHBACK: &str = "grpc-retry-pushback-ms";
/// The value of [`RETRY_PUSHBACK`] for a request that can never succeed.
pub const NEVER_RETRY: &str = "-1";
const STOPPED: &str = "etcdserver: server stopped";

/// The state that all services of a node share.
pub(crate) struct Server {
    pub(crate) database: Arc<Database>,
    pub(crate) budget: Arc<Budget>,
    pub(crate) dispatcher: Arc<Dispatcher>,
    hashing: Arc<Semaphore>,
    logins: Logins,
    /// Limits the threads that do large reads.
    reading: Arc<Semaphore>,
    /// Limits the backups that are being written or sent.
    backups: Arc<Semaphore>,
    pub(crate) is_stopping: channel::Sender<bool>,
}

/// The sender of a request. `http/connections.rs` creates one for every request, and the services
/// find it in the request's extensions.
pub(crate) struct Client {
    pub(crate) caller: Caller,
    pub(crate) address: IpAddr,
    /// Whether we must refuse this client, unless `auth enable` is in effect.
    pub(crate) needs_auth_enabled: bool,
    /// Whether the client has shown a certificate from our CA, even if that names no user.
    pub(crate) has_certificate: bool,
    pub(crate) memory: RequestMemory,
    /// Marks the connection as active, so that it is not closed for being idle. Returns false if it
    /// is already closed.
    pub(crate) keep_open: Box<dyn Fn() -> bool + Send + Sync>,
    /// The client wants an error if this node has no leader. See [`Server::unless_cut_off`].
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
            Failure::Overloaded => too_many_requests(),
            Failure::NotDone(reason) => {
                Status::unavailable(format!("nothing was done: {reason}; try again"))
            }
            Failure::Refused(reason) => Status::failed_precondition(reason),
        }
    }
}

/// Runs `work` on a blocking thread, once a permit from `threads` is available.
pub(crate) async fn run_blocking<T: Send + 'static>(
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

/// The error for an outcome of the wrong type for its request, which would be a bug.
fn mismatched_response() -> Status {
    Status::internal("got the wrong type of response; please report this as a bug")
}

impl Server {
    pub(crate) fn new(database: Arc<Database>) -> Arc<Server> {
        let is_stopping = channel::Sender::new(false);
        let config = database.config();
        Arc::new(Server {
            budget: Budget::new(config.limits.memory_bytes, config.request_timeout),
            dispatcher: Dispatcher::start(database.clone()),
            hashing: Arc::new(Semaphore::new(HASHING_THREADS)),
            logins: Logins::default(),
            database,
            reading: Arc::new(Semaphore::new(READING_THREADS)),
            backups: Arc::new(Semaphore::new(maintenance::MAX_BACKUPS)),
            is_stopping,
        })
    }

    /// Resolves when the node starts to shut down.
    pub(crate) fn stopping(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut is_stopping = self.is_stopping.subscribe();
        async move { drop(is_stopping.wait_for(|is_stopping| *is_stopping).await) }
    }

    /// Resolves with the error that should end a stream: the node is shutting down, is no longer a
    /// member, or has lost the leader that the client requires. It has to be an error, because that
    /// makes clients resume at another node. If the stream simply ended, they would give up.
    fn interrupted(
        self: &Arc<Self>, client: &Client,
    ) -> impl Future<Output = Status> + Send + use<> {
        let server = self.clone();
        let requires_leader = client.requires_leader;
        async move {
            tokio::select! {
                () = server.stopping() => Failure::Stopped.into(),
                () = server.database.until_outsider(true) => server.cannot_serve(),
                () = server.database.cut_off(), if requires_leader => Failure::NoLeader.into(),
            }
        }
    }

    /// The error for a node that cannot serve, which says why and what to do about it.
    pub(crate) fn cannot_serve(&self) -> Status {
        Status::unavailable(self.database.notice().unwrap_or_else(|| NOT_CURRENT.into()))
    }

    /// Runs `answer`, unless this node is not a member, or the client requires a leader and we have
    /// none. The error tells the client to try another node.
    pub(crate) async fn unless_cut_off<T>(
        &self, client: &Client, answer: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        if self.database.is_outsider() {
            return Err(self.cannot_serve());
        }
        if !client.requires_leader {
            return answer.await;
        }
        if self.database.has_stalled() {
            return Err(Failure::NoLeader.into());
        }
        self.database.wait_for_leader().await?;
        tokio::select! {
            biased;
            answer = answer => answer,
            // We cannot say "no leader" here, because that promises that nothing was done.
            () = self.database.cut_off() => Err(Failure::OutcomeUnknown.into()),
        }
    }

    /// All gRPC services. The port limits the size of an ordinary request, but does not look inside
    /// a stream, so streaming services need limits of their own.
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

    /// A response header for data as of `revision`.
    fn header(&self, revision: i64) -> Option<ResponseHeader> {
        let (cluster_id, raft_term) = self.database.cluster_and_term();
        Some(ResponseHeader { cluster_id, member_id: self.database.own().id, revision, raft_term })
    }

    /// Fills in a header that came from the store, which only sets the revision.
    fn complete_header(&self, header: &mut Option<ResponseHeader>) {
        let revision = header.as_ref().map_or(0, |header| header.revision);
        *header = self.header(revision);
    }

    /// Returns this node's store, without asking the leader if possible. If `check` rejects the
    /// caller there, its token or permission may be newer than our store, so we catch up first.
    /// Either way, the caller of this function still has to check the store that it gets.
    async fn own_store_for(
        &self, caller: &Caller, check: impl Fn(&Store) -> Result<(), Refusal>,
    ) -> Result<Arc<Store>, Failure> {
        let store = self.database.wait_for_store().await?;
        if check(&store).is_ok() {
            return Ok(store);
        }
        match self.database.read().await {
            // An anonymous caller has no token that we could be missing. Our own store tells it to
            // log in, which is more useful than "no leader".
            Err(_) if caller.credential.is_none() => Ok(store),
            latest => latest,
        }
    }

    /// Returns this node's store, after checking that the caller is authenticated if it has to be.
    pub(crate) async fn store_for_user(&self, caller: &Caller) -> Result<Arc<Store>, Status> {
        let check = |store: &Store| store.access().check_user(caller);
        let mut store = self.database.wait_for_store().await?;
        if check(&store).is_err() {
            // This path is rare. Boxing it keeps the future of every request small.
            store = Box::pin(self.own_store_for(caller, check)).await?;
            check(&store)?;
        }
        Ok(store)
    }

    /// Returns an up-to-date store, after checking that the caller is root. A stale store would not
    /// do, because it might not know yet that authentication has been enabled.
    async fn store_for_root(&self, caller: &Caller) -> Result<Arc<Store>, Status> {
        let store = self.database.read().await?;
        store.access().check_root(caller)?;
        Ok(store)
    }

    /// Builds a response within the memory budget. `build` should be cheap, because we throw its
    /// result away and call it again later if there is no room.
    async fn respond_from_store<T: Message>(
        &self, client: &Client, build: impl Fn(&Store) -> Result<T, Status>,
    ) -> Result<T, Status> {
        client.memory.build_response(T::encoded_len, || build(&*self.database.store()?)).await
    }

    /// Builds a response that reads values from disk, without reading them before the budget has
    /// room.
    ///
    /// We first try with a small [`Allowance`] on this thread, which is enough for most requests.
    /// If `build` needs more, it fails before doing the expensive part. We then reserve the memory
    /// that it asked for, and run it again on a blocking thread.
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
                // Ask for extra, because the data may grow while we wait. A transaction has only
                // counted the steps up to the one that failed, so we also at least double the size,
                // or it could take one attempt for each step.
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

    /// Waits for room in the budget, proposes `command`, and returns its outcome.
    async fn propose(&self, client: &Client, command: &Command) -> Result<CommandResult, Status> {
        let charge = match command.action {
            // Renewals never wait, or heavy writing by others could make a lease expire.
            Some(Action::KeepAlive(_)) => None,
            _ => Some(client.memory.charge_write(command).await?),
        };
        match self.database.write(command, charge).await? {
            CommandResult::Refusal(refusal) => Err(refusal.into()),
            outcome => Ok(outcome),
        }
    }

    /// Proposes `action` on behalf of a client. The check that counts is the store's, when it
    /// applies the command. The one here only keeps unauthenticated requests out of the log.
    async fn change(&self, client: &Client, action: Action) -> Result<CommandResult, Status> {
        self.store_for_user(&client.caller).await?;
        let caller = Some(client.caller.clone());
        self.propose(client, &Command { caller, action: Some(action), ..Command::default() }).await
    }

    /// Like [`Self::change`], for an action whose response is only a header.
    async fn change_only(&self, client: &Client, action: Action) -> RpcResult<Done> {
        let CommandResult::Done(mut done) = self.change(client, action).await? else {
            return Err(mismatched_response());
        };
        self.complete_header(&mut done.header);
        Ok(Response::new(done))
    }

    /// Rejects a put early if the store has no space for it. The store would refuse it too, but by
    /// then it would have taken up disk space in the log.
    async fn check_space(&self) -> Result<(), Status> {
        let quota = self.database.config().limits.quota_bytes;
        if self.database.store()?.check_space(quota).is_ok() {
            return Ok(());
        }
        // The client may have just deleted keys without this node having applied that yet, so catch
        // up before we refuse. This path is rare, and boxing it keeps every request's future small.
        Ok(Box::pin(self.database.read()).await?.check_space(quota)?)
    }
}
