//! kv's own `Operator` service, which backs `kv bootstrap`, `kv backup` and `kv status`. Unlike
//! etcd's services, it also answers on a node that is not part of a cluster.

use crate::api::maintenance::Format;
use crate::api::{Client, ResponseStream, RpcResult, Server, client_of, sha256};
use crate::database::Failure;
use crate::proto::etcdserverpb::{Empty, SnapshotResponse, StatusResponse};
use crate::proto::kv::caller::Credential;
use crate::proto::kv::operator_server::Operator;
use crate::proto::kv::{BackupPiece, BackupRequest, InitialMembersResponse};
use crate::restore::check_upload;
use crate::store::Access;
use little_raft_cluster::store::create_dir;
use std::io;
use std::sync::Arc;
use tempfile::{NamedTempFile, TempPath};
use tokio::io::AsyncWriteExt;
use tonic::{Request, Response, Status, Streaming};

fn unusable(error: io::Error) -> Status {
    let message = format!("cannot use the backup, so nothing was done: {error}");
    match error.kind() {
        io::ErrorKind::InvalidData => Status::failed_precondition(message),
        _ => Status::internal(message),
    }
}

impl Server {
    /// For the commands that repair a node which cannot serve. They go by the users that it has.
    fn check_root_locally(&self, request: &Request<Empty>) -> Result<(), Status> {
        let store = self.database.any_store().ok_or(Failure::NotCurrent)?;
        Ok(store.access().check_root(&client_of(request)?.caller)?)
    }

    /// A client with several endpoints may have reached another node than it meant to.
    fn check_has_diverged(&self) -> Result<(), Status> {
        if self.database.has_diverged() {
            return Ok(());
        }
        let name = &self.database.own().name;
        Err(Status::failed_precondition(format!(
            "{name} has not diverged, so nothing was done; name only the node that has as the endpoint"
        )))
    }

    /// Whoever uploads a backup decides what the cluster contains, and who its users are.
    fn check_may_upload(&self, client: &Client, token: &str) -> Result<(), Status> {
        let is_root = client.caller.credential == Some(Credential::Root(true));
        // Comparing the hashes reveals nothing about the token through its timing.
        let has_token = self.database.bootstrap_token.as_deref().map(sha256) == Some(sha256(token));
        if is_root || client.has_certificate || has_token {
            return Ok(());
        }
        Err(Status::permission_denied(format!(
            "uploading a backup needs the root token, a client certificate, or access to the data \
             directory. Run this command on the node as a user who can read {}, or pass the content \
             of that file with --bootstrap-token",
            self.database.directory().bootstrap_token().display()
        )))
    }

    /// Stores an uploaded backup, and checks it. Returns `None` if the stream is empty, which asks
    /// for an empty cluster.
    async fn receive_backup(
        &self, client: &Client, mut pieces: Streaming<BackupPiece>,
    ) -> Result<Option<TempPath>, Status> {
        let Some(first) = pieces.message().await? else { return Ok(None) };
        self.check_may_upload(client, &first.token)?;
        let dir = self.database.directory().scratch();
        create_dir(&dir).map_err(unusable)?;
        let upload = NamedTempFile::new_in(dir).map_err(unusable)?;
        let mut file = tokio::fs::File::from_std(upload.reopen().map_err(unusable)?);
        file.write_all(&first.bytes).await.map_err(unusable)?;
        // The first piece may carry only the token. The file then begins in the second piece, so we
        // check the file's type there.
        if first.bytes.is_empty()
            && let Some(piece) = pieces.message().await?
        {
            file.write_all(&piece.bytes).await.map_err(unusable)?;
            file.flush().await.map_err(unusable)?;
            if !crate::snapshot::is_snapshot(upload.as_file()) {
                little_raft_cluster::backup::check_beginning(&piece.bytes[..]).map_err(unusable)?;
            }
        }
        while let Some(piece) = pieces.message().await? {
            file.write_all(&piece.bytes).await.map_err(unusable)?;
        }
        file.flush().await.map_err(unusable)?;
        drop(file);
        let database = self.database.clone();
        let checking = tokio::task::spawn_blocking(move || {
            check_upload(upload, database.config(), database.directory())
        });
        checking.await.map_err(|error| unusable(error.into()))?.map(Some).map_err(unusable)
    }
}

#[tonic::async_trait]
impl Operator for Arc<Server> {
    async fn status(&self, request: Request<Empty>) -> RpcResult<StatusResponse> {
        self.report_status(request).await
    }

    type BackupStream = ResponseStream<SnapshotResponse>;

    async fn backup(&self, request: Request<BackupRequest>) -> RpcResult<Self::BackupStream> {
        let format = Format::Kv { is_abridged: !request.get_ref().reads_version_2 };
        self.stream_backup(request.map(|_| Empty {}), format).await
    }

    async fn bootstrap(&self, request: Request<Streaming<BackupPiece>>) -> RpcResult<Empty> {
        let client = client_of(&request)?;
        // An empty node has no users yet, so the root token is the only thing we can check.
        Access::default().check_root(&client.caller)?;
        self.database.check_can_bootstrap()?;
        let backup = self.receive_backup(&client, request.into_inner()).await?;
        match self.database.bootstrap(backup).await {
            Ok(()) => Ok(Response::new(Empty {})),
            Err(Failure::Refused(reason)) => Err(Status::failed_precondition(reason)),
            // `kv bootstrap` recognizes this case by `Aborted`. With `Unavailable`, it would assume
            // that nothing was done, and go on to the next node.
            _ => Err(Status::aborted("the cluster may or may not exist now; see `kv status`")),
        }
    }

    async fn keep_cluster(&self, request: Request<Empty>) -> RpcResult<Empty> {
        self.check_root_locally(&request)?;
        self.database.keep_cluster().await?;
        Ok(Response::new(Empty {}))
    }

    async fn replace_data(&self, request: Request<Empty>) -> RpcResult<Empty> {
        self.check_root_locally(&request)?;
        self.check_has_diverged()?;
        self.database.replace_data().await?;
        Ok(Response::new(Empty {}))
    }

    async fn initial_members(&self, request: Request<Empty>) -> RpcResult<InitialMembersResponse> {
        Access::default().check_root(&client_of(&request)?.caller)?;
        let database = &self.database;
        let mut response = InitialMembersResponse {
            id: database.own().id,
            initial_members: database.config().initial_members().map(|node| node.id).collect(),
            may_be_partial: database.config().replaces_etcd,
            ..InitialMembersResponse::default()
        };
        if let Some(token) = &database.bootstrap_token
            && database.check_can_bootstrap().is_ok()
        {
            let file = std::path::absolute(database.directory().bootstrap_token())?;
            response.token_file = file.to_string_lossy().into();
            response.token_sha256 = sha256(token);
        }
        Ok(Response::new(response))
    }
}
