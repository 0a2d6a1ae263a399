//! `kv import`, which copies a running etcd into a backup for `kv bootstrap --from`.
//!
//! We read through etcd's API, which also works for a source that cannot save a snapshot, but does
//! not reveal passwords. All pages are read at the same revision, which makes the copy consistent.

use crate::cli::client::{Client, Repeat, TlsFiles};
use crate::cli::failure::{Failure, Kind};
use crate::cli::output::{Output, spinner};
use bytes::Bytes;
use clap::Args;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use kv::backup::{BackupBuilder, too_large};
use kv::config::{Limits, MAX_TRANSACTION};
use kv::proto::etcdserverpb::auth_client::AuthClient;
use kv::proto::etcdserverpb::kv_client::KvClient;
use kv::proto::etcdserverpb::lease_client::LeaseClient;
use kv::proto::etcdserverpb::{
    Empty, KeyValue, LeaseGrantRequest, LeaseTimeToLiveRequest, RangeRequest, RangeResponse, User,
};
use prost::Message;
use serde_json::json;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use tonic::transport::Channel;

/// The size that we aim for in a page of keys. etcd only takes a limit on the number of keys, so we
/// estimate that from the previous page.
const PAGE_BYTES: usize = 4 << 20;
/// The first page is small, because we know nothing about the size of the values yet.
const FIRST_PAGE: usize = 16;
/// Caps a page of tiny keys, in case much larger ones follow. The number is arbitrary.
const MAX_PAGE: usize = 2000;
/// How many leases we look up concurrently. Each needs its own request; the number is arbitrary.
const LEASES_AT_ONCE: usize = 64;
/// A generous estimate of a put's size beyond its key and value: the lease, flags and framing.
const PUT_OVERHEAD: usize = 64;

#[derive(Args)]
pub(crate) struct Import {
    /// The backup file to write
    file: PathBuf,
    /// The etcd members to read from, as host:port; --ca, --cert and --cert-key apply to them
    #[arg(long, required = true, value_delimiter = ',', value_name = "MEMBER,MEMBER")]
    from: Vec<String>,
    /// Log in to etcd as this user
    #[arg(long, env = "KV_IMPORT_USER", value_name = "NAME:PASSWORD", hide_env_values = true)]
    user: Option<String>,
    /// Authenticate to the source with this token, such as the root token of another kv cluster
    #[arg(long, env = "KV_IMPORT_TOKEN", value_name = "TOKEN", hide_env_values = true)]
    #[arg(conflicts_with = "user")]
    from_token: Option<String>,
    /// Copy a source that requires a login, although the copy will not
    #[arg(long)]
    drop_access_control: bool,
}

async fn range(etcd: &Client, request: RangeRequest) -> Result<RangeResponse, Failure> {
    let service = |node: Channel| KvClient::new(node).max_decoding_message_size(usize::MAX);
    etcd.call(Repeat::Yes, request, service, KvClient::range).await
}

async fn log_in(etcd: &Client, user: &str) -> Result<Client, Failure> {
    let (name, password) =
        user.split_once(':').ok_or_else(|| Failure::usage("--user must be NAME:PASSWORD"))?;
    etcd.check_can_send_secrets()?;
    let user = User { name: name.into(), password: password.into(), ..User::default() };
    let response = etcd.call(Repeat::Yes, user, AuthClient::new, AuthClient::authenticate).await?;
    etcd.clone().with_token(&response.token)
}

/// Looks up the TTL that a lease was granted with. For a lease that has expired in the meantime,
/// that is 0, so its keys are deleted right after the restore.
async fn read_lease(etcd: &Client, id: i64) -> Result<LeaseGrantRequest, Failure> {
    let request = LeaseTimeToLiveRequest { id, keys: false };
    let asking = etcd.call(Repeat::Yes, request, LeaseClient::new, LeaseClient::lease_time_to_live);
    Ok(LeaseGrantRequest { id, ttl: asking.await?.granted_ttl })
}

/// Raises `limits` far enough that a client could update `kv`. Fails if no configuration would
/// allow that.
fn make_writable(limits: &mut Limits, kv: &KeyValue) -> Result<(), Failure> {
    // A Kubernetes update names the key three times: in the compare, in the put, and in the read
    // for when the compare fails.
    let bytes = 3 * kv.key.len() + kv.value.len() + PUT_OVERHEAD;
    if bytes > MAX_TRANSACTION {
        return Err(too_large(kv).into());
    }
    limits.transaction_bytes = limits.transaction_bytes.max(bytes);
    limits.key_bytes = limits.key_bytes.max(kv.key.len());
    Ok(())
}

/// Copies the leases that have not been copied yet.
async fn copy_leases(
    etcd: &Client, backup: &mut BackupBuilder, copied: &mut BTreeSet<i64>, ids: BTreeSet<i64>,
) -> Result<(), Failure> {
    let new = ids.difference(copied).filter(|id| **id != 0).map(|id| read_lease(etcd, *id));
    let leases: Vec<_> = stream::iter(new).buffered(LEASES_AT_ONCE).try_collect().await?;
    copied.extend(leases.iter().map(|lease| lease.id));
    Ok(backup.add_leases(leases)?)
}

/// Fails if the source requires a login. etcd 3.4 has no `AuthStatus`, so we try to log in without a
/// name, to which only an open store answers that authentication is not enabled.
async fn check_is_open(etcd: &Client) -> Result<(), Failure> {
    match etcd.call(Repeat::Yes, User::default(), AuthClient::new, AuthClient::authenticate).await {
        Err(failure) if failure.kind == Kind::Negative => Ok(()),
        Err(failure) if failure.kind != Kind::Usage => Err(failure),
        _ => Err(Failure::usage(
            "the source requires a login, but an import cannot copy users, so the copy would be \
             open to anyone; restore a file from `etcdctl snapshot save` instead, or pass \
             --drop-access-control",
        )),
    }
}

/// Adds advice to the error for a request that the source did not permit.
fn explain_login(failure: Failure) -> Failure {
    if failure.kind != Kind::Usage {
        return failure;
    }
    failure.with_advice(
        "if the source requires a login, use --user or --from-token (--token and KV_TOKEN are \
         never sent to it)",
    )
}

/// Runs the command. It makes a client of its own, because the one that the other commands share
/// carries `KV_TOKEN`, which would give whoever runs the source root access to our cluster.
pub(crate) async fn import(
    timeout: Duration, tls: &TlsFiles, output: Output, import: Import,
) -> Result<(), Failure> {
    let mut etcd = Client::new(&import.from, timeout, tls, import.from_token)?;
    if let Some(user) = &import.user {
        etcd = log_in(&etcd, user).await?;
    }
    let everything = Bytes::from_static(&[0]);
    let mut request =
        RangeRequest { key: everything.clone(), range_end: everything, ..RangeRequest::default() };
    let count = RangeRequest { count_only: true, ..request.clone() };
    let counted = range(&etcd, count).await.map_err(explain_login)?;
    if !import.drop_access_control {
        check_is_open(&etcd).await?;
    }
    let revision = counted.header.unwrap_or_default().revision;
    let progress = spinner("{wide_bar} {pos} of {len} keys, {eta} left");
    progress.set_length(counted.count as u64);
    little_raft_admin::delete_scratch_on_signal()?;
    let mut backup = BackupBuilder::new(&import.file, revision)?;

    let listing = etcd.call(Repeat::Yes, Empty {}, LeaseClient::new, LeaseClient::lease_leases);
    let listed = listing.await?.leases.iter().map(|lease| lease.id).collect();
    let mut leases = BTreeSet::new();
    copy_leases(&etcd, &mut backup, &mut leases, listed).await?;

    let mut limits = Limits::default();
    request.revision = revision;
    request.limit = FIRST_PAGE as i64;
    loop {
        let page = range(&etcd, request.clone()).await.map_err(|failure| {
            let message = format!("cannot read revision {revision}: {failure}; try again");
            Failure::new(Kind::Unavailable, "import_cut", message)
        })?;
        let Some(last) = page.kvs.last() else { break };
        request.key = [&last.key[..], &[0]].concat().into();
        let fitting = PAGE_BYTES * page.kvs.len() / page.encoded_len();
        request.limit = fitting.clamp(1, MAX_PAGE) as i64;
        // A key may refer to a lease that expired between our revision and the listing above.
        let attached = page.kvs.iter().map(|kv| kv.lease).collect();
        copy_leases(&etcd, &mut backup, &mut leases, attached).await?;
        for kv in page.kvs {
            make_writable(&mut limits, &kv)?;
            backup.add_key(kv)?;
            progress.inc(1);
        }
        if !page.more {
            break;
        }
    }
    backup.finish()?;
    progress.finish_and_clear();
    if limits != Limits::default() {
        let Limits { transaction_bytes, key_bytes, .. } = limits;
        eprintln!(
            "kv: some keys exceed the default limits. So that clients can write them again, \
             configure `limits: {{ transaction_bytes: {transaction_bytes}, key_bytes: {key_bytes} }}`"
        );
    }
    let keys = progress.position();
    let leases = leases.len();
    let file = import.file.display();
    let report =
        json!({ "file": import.file, "keys": keys, "leases": leases, "revision": revision });
    let text =
        || format!("{file} contains {keys} keys and {leases} leases, as of revision {revision}");
    Ok(output.print(&report, text)?)
}
