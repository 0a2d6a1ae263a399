//! `kv lock` and `kv elect`, which run a program while holding a lock.
//!
//! We take a lease, campaign with it, and keep renewing it while the program runs. [`Holder`] decides
//! when to renew, and when the program has to stop. The signals come from a separate process, in
//! case this one is killed or frozen (see `guard.rs`). We also watch our key, because someone may
//! delete it or revoke the lease. And if the program writes to the key, that takes it off the lease,
//! as in etcd, so we put the lease back.

use crate::cli::client::{Client, Repeat};
use crate::cli::failure::{Failure, Kind};
use crate::cli::guard::{Guarded, machine_time};
use crate::cli::serve::stop_signal;
use clap::Args;
use futures_util::{StreamExt, stream};
use kv::locks::renewal::{Holder, RETRY};
use kv::proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use kv::proto::etcdserverpb::kv_client::KvClient;
use kv::proto::etcdserverpb::lease_client::LeaseClient;
use kv::proto::etcdserverpb::request_op::Request as Operation;
use kv::proto::etcdserverpb::watch_client::WatchClient;
use kv::proto::etcdserverpb::watch_request::RequestUnion;
use kv::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseId, PutRequest, RangeRequest, RequestOp,
    TxnRequest, WatchCreateRequest, WatchRequest,
};
use kv::proto::v3electionpb::CampaignRequest;
use kv::proto::v3electionpb::election_client::ElectionClient;
use kv::store::NO_LEASE;
use std::process::ExitCode;
use std::time::Duration;
use tokio::sync::watch::{Receiver, Sender};
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

/// How long a single `Campaign` call may wait. We then call again, but lose our place in the queue,
/// so this is a year.
const MAX_WAIT: Duration = Duration::from_secs(365 * 24 * 3600);

#[derive(Args)]
pub(crate) struct Lock {
    /// The name of the lock, shared with `etcdctl lock`
    name: String,
    #[command(flatten)]
    options: HoldOptions,
}

#[derive(Args)]
pub(crate) struct Elect {
    /// The name of the election, shared with `etcdctl elect`
    name: String,
    /// The value that observers see while this program is the leader
    value: String,
    #[command(flatten)]
    options: HoldOptions,
}

#[derive(Args)]
struct HoldOptions {
    /// Release the lock if this client cannot reach the cluster for this long
    #[arg(long, value_name = "SECONDS", default_value_t = 10,
          value_parser = clap::value_parser!(u64).range(3..=86_400))]
    ttl: u64,
    /// The program to run; without one, hold the lock until Ctrl-C
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// A lock that we hold.
struct Held {
    key: String,
    /// Changes with each renewal. Its clock is [`machine_time`].
    holder: Receiver<Holder>,
    /// The key's create revision. It is higher for each new holder, so it works as a fencing token.
    revision: i64,
}

/// How we lost the lock.
enum Loss {
    /// The key or its lease is gone, so another client may already hold the lock.
    Ended(&'static str),
    /// We could not renew the lease, and it is about to expire.
    Expiring(String),
}

impl From<Loss> for Failure {
    fn from(loss: Loss) -> Failure {
        let reason = match &loss {
            Loss::Ended(reason) => reason,
            Loss::Expiring(reason) => reason.as_str(),
        };
        let message = format!("the key is no longer held: {reason}");
        Failure::new(Kind::Unavailable, "lock_lost", message)
    }
}

pub(crate) async fn lock(client: &Client, lock: Lock) -> Result<ExitCode, Failure> {
    hold(client, lock.name, String::new(), lock.options).await
}

pub(crate) async fn elect(client: &Client, elect: Elect) -> Result<ExitCode, Failure> {
    hold(client, elect.name, elect.value, elect.options).await
}

/// A lock is an election without a value.
async fn hold(
    client: &Client, name: String, value: String, options: HoldOptions,
) -> Result<ExitCode, Failure> {
    let stop = stop_signal()?;
    tokio::pin!(stop);
    let grant = LeaseGrantRequest { ttl: options.ttl as i64, id: 0 };
    let ttl = Duration::from_secs(options.ttl);
    let holder = Sender::new(Holder::new(ttl, machine_time()));
    // The lease starts with the attempt that succeeds, so each attempt resets the deadline.
    let attempt = async |leases: &mut LeaseClient<Channel>, request: Request<LeaseGrantRequest>| {
        holder.send_replace(Holder::new(ttl, machine_time()));
        leases.lease_grant(request).await
    };
    let lease = client.call(Repeat::Yes, grant, LeaseClient::new, attempt).await?.id;
    let lost = renew_until_lost(client, lease, &holder);
    tokio::pin!(lost);
    let taken = tokio::select! {
        taken = take(client, name, value, lease) => taken,
        loss = &mut lost => Err(loss.into()),
        () = &mut stop => Err(Failure::new(Kind::Unavailable, "stopped", "stopped while waiting")),
    };
    let result = match taken {
        Ok((key, revision)) => {
            let lost = async {
                tokio::select! {
                    loss = lost => loss,
                    () = deletion(client, &key, revision, lease) => Loss::Ended("it was deleted"),
                }
            };
            let held = Held { key: key.clone(), holder: holder.subscribe(), revision };
            let result = held.run(&options.command, lost, stop).await;
            // The program's last write may have taken the key off the lease.
            let delete = DeleteRangeRequest { key: key.clone().into(), ..Default::default() };
            let _ =
                change_if_ours(client, &key, revision, Operation::RequestDeleteRange(delete)).await;
            result
        }
        Err(failure) => Err(failure),
    };
    let _ = client
        .call(Repeat::Yes, LeaseId { id: lease }, LeaseClient::new, LeaseClient::lease_revoke)
        .await;
    result
}

/// Waits for the lock. Returns our key and its create revision.
async fn take(
    client: &Client, name: String, value: String, lease: i64,
) -> Result<(String, i64), Failure> {
    let campaign = CampaignRequest { name: name.into(), lease, value: value.into() };
    loop {
        // The key is named after the lease, so a retry picks up where the last attempt left off.
        // There is no limit on how long we wait.
        let mut client = client.clone();
        client.timeout = MAX_WAIT;
        let campaign = campaign.clone();
        let wait = async |node: &mut ElectionClient<Channel>, request: Request<CampaignRequest>| {
            node.campaign(require_leader(request)).await
        };
        let taken = client.call(Repeat::Yes, campaign, ElectionClient::new, wait).await;
        match taken {
            Ok(response) => {
                let leader = response.leader.unwrap_or_default();
                return Ok((String::from_utf8_lossy(&leader.key).into_owned(), leader.rev));
            }
            Err(failure) if failure.kind == Kind::Unavailable => {
                log::debug!("{failure}");
            }
            // When a call is cut short, for example by a shutdown, the node takes our key out of
            // the queue (see `locks/queue.rs`). If our retry has found that key first, and
            // sees it vanish just before its turn, it reports that the lease is gone. So we just
            // try again; if the lease is really gone, the next renewal will tell us. The API has no
            // code for this error, so we have to match its text.
            Err(failure) if failure.to_string() == NO_LEASE => tokio::time::sleep(RETRY).await,
            Err(failure) => return Err(failure),
        }
    }
}

/// Asks the node to end this call if it gets cut off from its leader. Such a node would never tell
/// us that it is our turn, or that our key was deleted.
fn require_leader<T>(mut request: Request<T>) -> Request<T> {
    request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    request
}

/// Resolves once `key` no longer exists with the create revision `created`. Until then, this keeps
/// it attached to `lease`.
async fn deletion(client: &Client, key: &str, created: i64, lease: i64) {
    while !is_deleted(client, key, created, lease).await.unwrap_or(false) {
        client.move_on().await;
    }
}

/// Carries the operation out, provided that `key` still has the create revision `created`.
async fn change_if_ours(
    client: &Client, key: &str, created: i64, operation: Operation,
) -> Result<(), Failure> {
    let is_ours = Compare {
        key: key.to_string().into(),
        target: CompareTarget::Create as i32,
        target_union: Some(TargetUnion::CreateRevision(created)),
        ..Compare::default()
    };
    let success = vec![RequestOp { request: Some(operation) }];
    let txn = TxnRequest { compare: vec![is_ours], success, ..TxnRequest::default() };
    client.call(Repeat::Yes, txn, KvClient::new, KvClient::txn).await.map(drop)
}

/// Watches the key at one node. Resolves with true once it is gone, and with false if the node ends
/// the watch first.
async fn is_deleted(client: &Client, key: &str, created: i64, lease: i64) -> Result<bool, Failure> {
    let read = RangeRequest { key: key.to_string().into(), ..RangeRequest::default() };
    let put_lease_back = async || {
        let key_bytes = key.to_string().into();
        let put = PutRequest { key: key_bytes, lease, ignore_value: true, ..PutRequest::default() };
        change_if_ours(client, key, created, Operation::RequestPut(put)).await
    };
    let found = client.call(Repeat::Yes, read.clone(), KvClient::new, KvClient::range).await?;
    let Some(current) = found.kvs.first().filter(|kv| kv.create_revision == created) else {
        return Ok(true);
    };
    if current.lease != lease {
        put_lease_back().await?;
    }
    let create = RequestUnion::CreateRequest(WatchCreateRequest {
        key: read.key,
        start_revision: found.header.unwrap_or_default().revision + 1,
        ..WatchCreateRequest::default()
    });
    let watch = async |node: &mut WatchClient<Channel>, request: Request<WatchRequest>| {
        let request = require_leader(request);
        node.watch(request.map(|first| stream::iter([first]).chain(stream::pending()))).await
    };
    let request = WatchRequest { request_union: Some(create) };
    let mut responses = client.call(Repeat::Yes, request, WatchClient::new, watch).await?;
    while let Some(response) = responses.message().await? {
        if response.canceled {
            return Ok(false);
        }
        // The event of a deletion has no create revision.
        let versions = Vec::from_iter(response.events.into_iter().filter_map(|event| event.kv));
        if versions.iter().any(|kv| kv.create_revision != created) {
            return Ok(true);
        }
        if versions.last().is_some_and(|kv| kv.lease != lease) {
            put_lease_back().await?;
        }
    }
    Ok(false)
}

impl Held {
    /// Runs `command` while we hold the lock. By the time this returns, the program and all its
    /// descendants have exited.
    async fn run(
        mut self, command: &[String], lost: impl Future<Output = Loss>,
        stop: impl Future<Output = ()>,
    ) -> Result<ExitCode, Failure> {
        let Some(program) = command.first() else {
            println!(
                "acquired {} at revision {}; press Ctrl-C to release it",
                self.key, self.revision
            );
            return tokio::select! {
                loss = lost => Err(loss.into()),
                () = stop => Ok(ExitCode::SUCCESS),
            };
        };
        let environment = [("KV_KEY", self.key), ("KV_REVISION", self.revision.to_string())];
        let grace = self.holder.borrow().grace();
        let mut guarded = Guarded::start(command, environment, grace)
            .await
            .map_err(|error| Failure::other(format!("cannot start {program}: {error}")))?;
        tokio::pin!(lost, stop);
        // Each pass sends the guard the latest deadline, and a renewal starts the next pass. If the
        // lock is already gone, we have the program killed at once. If the lease is only about to
        // expire, or we are asked to stop, we move the deadline up to now, so that the program gets
        // SIGTERM and its grace period.
        let failure = loop {
            let deadline = self.holder.borrow_and_update().deadline();
            guarded.set_deadline(deadline);
            tokio::select! {
                biased;
                loss = &mut lost => {
                    match loss {
                        Loss::Ended(_) => guarded.kill(),
                        Loss::Expiring(_) => {
                            guarded.set_deadline(deadline.min(machine_time()));
                        }
                    }
                    break loss.into();
                }
                () = &mut stop => {
                    guarded.set_deadline(deadline.min(machine_time()));
                    // If we lose the lock during the grace period, we cut it short.
                    tokio::select! {
                        _ = &mut lost => guarded.kill(),
                        _ = guarded.wait() => {}
                    }
                    break Failure::new(Kind::Other, "stopped", format!("{program} was stopped"));
                }
                code = guarded.wait() => return Ok(code?),
                Ok(()) = self.holder.changed() => {}
            }
        };
        let _ = guarded.wait().await?;
        Err(failure)
    }
}

/// Renews the lease and publishes each success. Only returns once the lock is lost.
async fn renew_until_lost(client: &Client, lease: i64, published: &Sender<Holder>) -> Loss {
    let mut client = client.clone();
    let mut holder = *published.borrow();
    loop {
        tokio::time::sleep(holder.pause(machine_time())).await;
        let Some(left) = holder.begin_renewal(machine_time()) else {
            return Loss::Expiring("its lease was not renewed in time".into());
        };
        client.timeout = left;
        match tokio::time::timeout(left, renew(&client, lease)).await {
            Err(_) => return Loss::Expiring("no node could be reached in time".into()),
            Ok(Ok(true)) => {
                holder.on_renewed();
                published.send_replace(holder);
            }
            Ok(Ok(false)) => return Loss::Ended("its lease is gone"),
            Ok(Err(failure)) if failure.kind == Kind::Unavailable => log::debug!("{failure}"),
            Ok(Err(failure)) => return Loss::Expiring(failure.to_string()),
        }
    }
}

/// Renews a lease once. Returns false if there is no such lease.
async fn renew(client: &Client, lease: i64) -> Result<bool, Failure> {
    let lease = LeaseId { id: lease };
    let renew = async |client: &mut LeaseClient<Channel>, request: Request<LeaseId>| {
        let request = request.map(|lease| stream::iter([lease]));
        let mut responses = client.lease_keep_alive(request).await?;
        // A stream that ends without an answer says nothing about the lease, so we try again.
        let Some(response) = responses.get_mut().message().await? else {
            return Err(Status::unavailable("the node did not answer the lease renewal"));
        };
        Ok(Response::new(response.ttl > 0))
    };
    client.call(Repeat::Yes, lease, LeaseClient::new, renew).await
}
