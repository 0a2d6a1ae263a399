//! kv's own `Operator` service, which backs `kv bootstrap`, `kv backup` and `kv status`. Unlike
//! etcd's services, it also answers on a node that is not part of a cluster.

use crate::api::maintenance::Format;
use crate::api::{ResponseStream, RpcResult, Server, client_of};
use crate::config::NodeConfig;
use crate::proto::etcdserverpb::{Empty, SnapshotResponse, StatusResponse};
use crate::proto::kv::operator_server::Operator;
use crate::proto::kv::{BackupPiece, FoundersResponse, InPlaceRequest};
use crate::snapshot;
use crate::store::Access;
use little_raft_node::{Bootstrap, CallError};
use std::io;
use std::sync::Arc;
use tempfile::{NamedTempFile, TempPath};
use tokio::io::AsyncWriteExt;
use tokio::runtime::Handle;
use tonic::{Request, Response, Status, Streaming};

fn unusable(error: io::Error) -> Status {
    Status::internal(format!("cannot use the backup, so nothing was done: {error}"))
}

impl Server {
    async fn run_bootstrap(&self, bootstrap: Bootstrap) -> RpcResult<Empty> {
        match self.database.cluster().bootstrap(bootstrap).await {
            Ok(()) => Ok(Response::new(Empty {})),
            Err(CallError::NotDone(reason) | CallError::Invalid(reason)) => {
                Err(Status::failed_precondition(reason))
            }
            // The cluster may or may not exist now, which `kv bootstrap` recognizes by `Aborted`.
            // With `Unavailable`, it would assume that nothing was done, and go on to the next
            // node.
            Err(error) => Err(Status::aborted(format!("{error}; see `kv status`"))),
        }
    }

    /// Saves an uploaded backup to a temporary file. Returns `None` if the stream is empty,
    /// which asks for an empty cluster.
    async fn receive_backup(
        &self, mut pieces: Streaming<BackupPiece>,
    ) -> Result<Option<TempPath>, Status> {
        let Some(first) = pieces.message().await? else { return Ok(None) };
        let dir = self.database.scratch_dir();
        tokio::fs::create_dir_all(&dir).await.map_err(unusable)?;
        let backup = NamedTempFile::new_in(dir).map_err(unusable)?;
        let mut file = tokio::fs::File::from_std(backup.reopen().map_err(unusable)?);
        file.write_all(&first.bytes).await.map_err(unusable)?;
        while let Some(piece) = pieces.message().await? {
            file.write_all(&piece.bytes).await.map_err(unusable)?;
        }
        file.flush().await.map_err(unusable)?;
        if !snapshot::is_snapshot(backup.as_file()) {
            return Ok(Some(backup.into_temp_path()));
        }
        log::info!("converting the snapshot, with the help of a temporary one-node cluster");
        let data_dir = self.database.config().data_directory.clone();
        // Once the snapshot has been read, the backup takes its place.
        let converting = tokio::task::spawn_blocking(move || {
            let (file, path) = backup.into_parts();
            let revision = Handle::current().block_on(snapshot::convert(file, &path))?;
            snapshot::check_is_latest(&data_dir, revision)?;
            Ok(Some(path))
        });
        converting.await.map_err(|error| unusable(error.into()))?.map_err(unusable)
    }
}

#[tonic::async_trait]
impl Operator for Arc<Server> {
    async fn status(&self, request: Request<Empty>) -> RpcResult<StatusResponse> {
        self.report_status(request).await
    }

    type BackupStream = ResponseStream<SnapshotResponse>;

    async fn backup(&self, request: Request<Empty>) -> RpcResult<Self::BackupStream> {
        self.stream_backup(request, Format::Kv).await
    }

    async fn bootstrap(&self, request: Request<Streaming<BackupPiece>>) -> RpcResult<Empty> {
        // An empty node has no users yet, so the root token is the only thing we can check.
        Access::default().check_root(&client_of(&request)?.caller)?;
        // The node would refuse as well, but only after we had stored the backup. Without a root
        // token the check above lets everyone through, so a stranger could fill the disk of a
        // running cluster.
        if self.database.node_status().is_some_and(|status| !status.members.is_empty()) {
            return Err(Status::failed_precondition(
                "this node already belongs to a cluster, and `kv bootstrap` needs empty nodes. To \
                 bring an empty node into that cluster, use `kv members add`. If a quorum has new \
                 addresses, use `kv bootstrap --in-place`",
            ));
        }
        let backup = self.receive_backup(request.into_inner()).await?;
        let founders = self.database.config().nodes.iter().filter(|node| !node.joining);
        let mut bootstrap = Bootstrap::new().nodes(founders.map(|node| (node.id, &node.raft)));
        if let Some(backup) = &backup {
            bootstrap = bootstrap.from_backup(backup.to_path_buf());
        }
        self.run_bootstrap(bootstrap).await
    }

    async fn founders(&self, request: Request<Empty>) -> RpcResult<FoundersResponse> {
        Access::default().check_root(&client_of(&request)?.caller)?;
        let founders = self.database.config().nodes.iter().filter(|node| !node.joining);
        let founders = founders.map(|node| node.id).collect();
        let NodeConfig { id, raft, .. } = self.database.own().clone();
        let may_be_partial = self.database.config().replaces_etcd;
        Ok(Response::new(FoundersResponse { id, founders, raft, may_be_partial }))
    }

    async fn bootstrap_in_place(&self, request: Request<InPlaceRequest>) -> RpcResult<Empty> {
        // Without a leader, nobody can log in, and our store may not have the latest users.
        Access::default().check_root(&client_of(&request)?.caller)?;
        let nodes = self.database.config().nodes.iter().map(|node| {
            let answer = request.get_ref().nodes.iter().find(|it| it.raft == node.raft);
            (answer.map_or(node.id, |answer| answer.id), &node.raft)
        });
        self.run_bootstrap(Bootstrap::new().nodes(nodes).in_place()).await
    }
}
