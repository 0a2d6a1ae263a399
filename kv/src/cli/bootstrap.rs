//! `kv bootstrap`, which creates a cluster, either empty or from a backup.

use crate::cli::client::{Client, Repeat};
use crate::cli::cluster::STATUS_TIMEOUT;
use crate::cli::failure::Failure;
use crate::cli::output::{Output, spinner};
use clap::Args;
use futures_util::future::join_all;
use futures_util::stream::{self, Stream, StreamExt};
use kv::api::sha256;
use kv::directory::BOOTSTRAP_TOKEN;
use kv::proto::etcdserverpb::Empty;
use kv::proto::health::CheckRequest;
use kv::proto::health::health_client::HealthClient;
use kv::proto::kv::operator_client::OperatorClient;
use kv::proto::kv::{BackupPiece, InitialMembersResponse};
use serde_json::json;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tonic::Request;

/// The size of each message of the upload, well below the 4 MB that gRPC accepts.
const PIECE: u64 = 256 << 10;

#[derive(Args)]
pub(crate) struct Bootstrap {
    /// Restore this backup, or this file from `etcdctl snapshot save`. It is uploaded, so the nodes
    /// need no copy; /dev/stdin works too
    #[arg(long, value_name = "BACKUP")]
    from: Option<PathBuf>,
    /// The content of the file bootstrap-token in an initial member's data directory. An upload
    /// needs it, unless you have the root token or a certificate, or can read that file from here
    #[arg(long, env = "KV_BOOTSTRAP_TOKEN", value_name = "TOKEN", hide_env_values = true)]
    bootstrap_token: Option<String>,
}

/// Streams a file in pieces. We always send an empty piece first, because a stream with no pieces
/// at all asks for an empty cluster, and an empty file must not do that. If reading fails, the
/// stream ends early and the node rejects the truncated backup.
fn pieces(file: Arc<File>, token: String) -> impl Stream<Item = BackupPiece> {
    let rest = std::iter::from_fn(move || {
        let mut bytes = Vec::new();
        if let Err(error) = (&*file).take(PIECE).read_to_end(&mut bytes) {
            log::error!("cannot read the backup: {error}");
            return None;
        }
        (!bytes.is_empty()).then(|| BackupPiece { bytes: bytes.into(), ..BackupPiece::default() })
    });
    stream::iter(std::iter::once(BackupPiece { token, ..BackupPiece::default() }).chain(rest))
}

impl Bootstrap {
    /// The bootstrap token of a node, if we have it. The node names the file, so we only ever send
    /// what it has proved to know already.
    fn token_for(&self, node: &InitialMembersResponse) -> Option<String> {
        let file = Path::new(&node.token_file);
        let is_token = file.ends_with(BOOTSTRAP_TOKEN) && file.is_file();
        let read = is_token.then(|| std::fs::read_to_string(file).ok()).flatten();
        let mut tokens = self.bootstrap_token.iter().cloned().chain(read);
        tokens.find(|token| sha256(token) == node.token_sha256)
    }
}

/// Asks the nodes that the operator has named for their lists of initial members. The list that
/// covers most of them comes first. They need not agree: kubeadm only tells each node about those
/// that joined before it.
async fn ask_for_initial_members(
    client: &Client, bootstrap: &Bootstrap,
) -> Vec<(Client, InitialMembersResponse)> {
    let ask = client.each().map(async |node| {
        let mut quick = node.clone();
        quick.timeout = quick.timeout.min(STATUS_TIMEOUT);
        let list =
            quick.call(Repeat::Yes, Empty {}, OperatorClient::new, OperatorClient::initial_members);
        Some((node, list.await.ok()?))
    });
    let mut answers: Vec<_> = join_all(ask).await.into_iter().flatten().collect();
    answers.retain(|(_, list)| list.initial_members.contains(&list.id));
    let named: Vec<u64> = answers.iter().map(|(_, list)| list.id).collect();
    let missing = |ids: &[u64]| named.iter().filter(|id| !ids.contains(id)).count();
    answers.sort_by_key(|(_, list)| {
        (missing(&list.initial_members), bootstrap.token_for(list).is_none())
    });
    answers
}

pub(crate) async fn bootstrap(
    client: &Client, output: Output, bootstrap: Bootstrap,
) -> Result<(), Failure> {
    let mut backup = None;
    if let Some(path) = &bootstrap.from {
        let unreadable = |error| Failure::usage(format!("{}: {error}", path.display()));
        backup = Some(Arc::new(File::open(path).map_err(unreadable)?));
    }
    // A restore may take an hour, but we should not wait that long for a node to answer at all.
    client
        .call(Repeat::Yes, CheckRequest::default(), HealthClient::new, HealthClient::check)
        .await?;
    let answers = ask_for_initial_members(client, &bootstrap).await;
    let is_short =
        |list: &InitialMembersResponse| list.initial_members.len() < client.each().count();
    if answers.first().is_some_and(|(_, list)| list.may_be_partial && is_short(list)) {
        let advice = "start all of these nodes, and list them all in one node's --initial-cluster";
        return Err(Failure::usage(format!("the cluster would lack a member: {advice}")));
    }
    let client = answers.first().map_or(client, |(node, _)| node);
    let progress = spinner("{spinner} bootstrapping");
    let token = answers.first().and_then(|(_, list)| bootstrap.token_for(list)).unwrap_or_default();
    if backup.is_some() && !token.is_empty() {
        client.check_can_send_secrets()?;
    }
    let send = async |node: &mut OperatorClient<_>, request: Request<Option<Arc<File>>>| {
        let token = token.clone();
        let upload = move |file| pieces(file, token.clone());
        node.bootstrap(request.map(|backup| stream::iter(backup).flat_map(upload))).await
    };
    let result = client.patient().call(Repeat::No, backup, OperatorClient::new, send).await;
    progress.finish_and_clear();
    result?;
    let text = || match &bootstrap.from {
        Some(path) => format!("the cluster is running with the data from {}", path.display()),
        None => "the cluster is running".into(),
    };
    Ok(output.print(&json!({ "backup": bootstrap.from }), text)?)
}
