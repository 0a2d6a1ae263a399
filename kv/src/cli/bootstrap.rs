//! `kv bootstrap`, which creates a cluster, either empty, from a backup, or from the data that its
//! nodes already have.

use crate::cli::client::{Client, Repeat};
use crate::cli::cluster::STATUS_TIMEOUT;
use crate::cli::failure::Failure;
use crate::cli::output::{Output, spinner};
use clap::Args;
use futures_util::future::join_all;
use futures_util::stream::{self, Stream, StreamExt};
use kv::proto::etcdserverpb::Empty;
use kv::proto::health::CheckRequest;
use kv::proto::health::health_client::HealthClient;
use kv::proto::kv::operator_client::OperatorClient;
use kv::proto::kv::{BackupPiece, FoundersResponse, InPlaceRequest};
use serde_json::json;
use std::fs::File;
use std::io::Read;
use std::path::PathBuf;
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
    /// Keep the data that the nodes already have, after a quorum has got new addresses. The old
    /// machines must stay off
    #[arg(long, conflicts_with = "from")]
    in_place: bool,
}

/// Streams a file in pieces. We always send an empty piece first, because a stream with no pieces
/// at all asks for an empty cluster, and an empty file must not do that. If reading fails, the
/// stream ends early and the node rejects the truncated backup.
fn pieces(file: Arc<File>) -> impl Stream<Item = BackupPiece> {
    let rest = std::iter::from_fn(move || {
        let mut bytes = Vec::new();
        if let Err(error) = (&*file).take(PIECE).read_to_end(&mut bytes) {
            log::error!("cannot read the backup: {error}");
            return None;
        }
        (!bytes.is_empty()).then(|| BackupPiece { bytes: bytes.into() })
    });
    stream::iter(std::iter::once(BackupPiece::default()).chain(rest))
}

/// Asks the nodes that the operator has named for their lists of founders. The list that covers most of
/// them comes first. They need not agree: kubeadm only tells each node about those that joined before it.
async fn ask_for_founders(client: &Client) -> Vec<(Client, FoundersResponse)> {
    let ask = client.each().map(async |node| {
        let mut quick = node.clone();
        quick.timeout = quick.timeout.min(STATUS_TIMEOUT);
        let list = quick.call(Repeat::Yes, Empty {}, OperatorClient::new, OperatorClient::founders);
        Some((node, list.await.ok()?))
    });
    let mut answers: Vec<_> = join_all(ask).await.into_iter().flatten().collect();
    answers.retain(|(_, list)| list.founders.contains(&list.id));
    let named: Vec<u64> = answers.iter().map(|(_, list)| list.id).collect();
    let missing = |ids: &[u64]| named.iter().filter(|id| !ids.contains(id)).count();
    answers.sort_by_key(|(_, list)| missing(&list.founders));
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
    let answers = ask_for_founders(client).await;
    let is_short = |list: &FoundersResponse| list.founders.len() < client.each().count();
    if answers.first().is_some_and(|(_, list)| list.may_be_partial && is_short(list)) {
        let advice = "start all of these nodes, and list them all in one node's --initial-cluster";
        return Err(Failure::usage(format!("the cluster would lack a member: {advice}")));
    }
    let client = answers.first().map_or(client, |(founder, _)| founder);
    let progress = spinner("{spinner} bootstrapping");
    let in_place = bootstrap.in_place;
    let send = async |node: &mut OperatorClient<_>, request: Request<Option<Arc<File>>>| {
        if in_place {
            let nodes = answers.iter().map(|(_, list)| list.clone()).collect();
            return node.bootstrap_in_place(request.map(|_| InPlaceRequest { nodes })).await;
        }
        node.bootstrap(request.map(|backup| stream::iter(backup).flat_map(pieces))).await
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
