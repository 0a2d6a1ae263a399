//! For operators: members, status, leadership, snapshots and health.

use crate::api::{Answer, Answers, NO_LEADER, Server};
use crate::database::backup_trailer;
use crate::proto::etcdserverpb::cluster_server::Cluster;
use crate::proto::etcdserverpb::maintenance_server::Maintenance;
use crate::proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, Done, Empty, HashKvRequest, HashResponse, Member,
    MemberAddRequest, MemberAddResponse, MemberChange, MembersResponse, MoveLeaderRequest,
    SnapshotResponse, StatusResponse,
};
use crate::proto::health::check_response::Status as Health;
use crate::proto::health::health_server::Health as HealthService;
use crate::proto::health::{CheckRequest, CheckResponse};
use crate::proto::kv::command::{Action, Caller};
use crate::status::MemberReport;
use crate::store::{COMPACTED, Span, Store, key_value};
use aws_lc_rs::digest::{Context, SHA256};
use bytes::{Bytes, BytesMut};
use futures_util::stream::{self, StreamExt};
use little_raft_node::{CallError, MemberState, NodeID};
use prost::Message;
use std::io;
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::fs::File;
use tokio::io::AsyncReadExt;
use tonic::{Request, Response, Status};

/// The version of etcd whose API this is.
pub(crate) const VERSION: &str = "3.4.23";
/// What a key needs in memory beside its own bytes and those of its value.
const KEY_OVERHEAD: u64 = 200;
/// Bytes of a snapshot in one message.
const PIECE: usize = 32 << 10;

impl Server {
    fn members(&self) -> Vec<Member> {
        let has_tls = |is_used: bool| if is_used { "https" } else { "http" };
        let tls = self.database.config().tls.as_ref();
        let raft_scheme = has_tls(tls.is_some());
        let http_scheme = has_tls(tls.is_some_and(|tls| tls.clients));
        let mut members = Vec::new();
        for member in self.status.report(None).members {
            let has_address = !member.http.is_empty();
            let client_url = has_address.then(|| format!("{http_scheme}://{}", member.http));
            members.push(Member {
                id: member.id as u64,
                name: member.name,
                peer_ur_ls: vec![format!("{raft_scheme}://{}", member.raft)],
                client_ur_ls: client_url.into_iter().collect(),
                is_learner: !member.is_voter,
            });
        }
        members
    }

    fn members_response(&self) -> MembersResponse {
        // As in etcd, this header has no revision.
        MembersResponse { header: self.header(0), members: self.members() }
    }

    fn member(&self, id: u64) -> Result<Member, Status> {
        let member = self.members().into_iter().find(|member| member.id == id);
        member.ok_or_else(|| Status::not_found("etcdserver: member not found"))
    }

    /// Adds a node, or changes its address or its part. This goes on when the client does not wait for it.
    async fn set_member(&self, id: u64, urls: &[String], is_learner: bool) -> Result<(), Status> {
        let address = address(urls)?;
        let client = self.database.cluster().clone();
        let raft = address.clone();
        let change = async move {
            match is_learner {
                true => client.add_learner(id as usize, address).await,
                false => client.add_node(id as usize, address).await,
            }
        };
        finish(tokio::spawn(change)).await?;
        let is_set = |member: &MemberReport| {
            member.id as u64 == id && member.raft == raft && member.is_voter != is_learner
        };
        wait_for_status(|| self.status.report(None).members.iter().any(is_set)).await;
        Ok(())
    }

    /// Another member that answers.
    fn reachable_peer(&self) -> Option<NodeID> {
        let status = self.database.node_status()?;
        let peer = status.members.iter().find(|(id, member)| {
            **id != status.id && matches!(member.state, MemberState::Leader | MemberState::Follower)
        });
        peer.map(|(id, _)| *id)
    }

    /// Removes another member, for a caller that has been checked.
    pub(super) async fn remove_member(&self, id: u64) -> Result<MembersResponse, Status> {
        let client = self.database.cluster().clone();
        finish(tokio::spawn(async move { client.remove_node(id as usize).await })).await?;
        self.change_only(Some(Caller::Root(true)), Action::Forget(id)).await?;
        wait_for_status(|| self.member(id).is_err()).await;
        Ok(self.members_response())
    }
}

async fn finish(change: tokio::task::JoinHandle<Result<(), CallError>>) -> Result<(), Status> {
    let result = change.await.map_err(|error| Status::internal(error.to_string()))?;
    result.map_err(|error| match error {
        CallError::NotDone(reason) => Status::failed_precondition(reason),
        error => Status::unavailable(error.to_string()),
    })
}

/// The status of this node shows a change of the members a little after it is complete, and the answer must contain it.
/// This gives up after a second, because another change may have followed.
async fn wait_for_status(shows_change: impl Fn() -> bool) {
    let began = Instant::now();
    while !shows_change() && began.elapsed() < Duration::from_secs(1) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// The address in the first of these URLs.
fn address(urls: &[String]) -> Result<String, Status> {
    let url = urls.first().map(String::as_str).unwrap_or_default();
    let address = url.split_once("://").map_or(url, |(_, address)| address).trim_end_matches('/');
    match address.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => {
            Ok(address.to_string())
        }
        _ => Err(Status::invalid_argument("etcdserver: given member URLs are invalid")),
    }
}

#[tonic::async_trait]
impl Cluster for Arc<Server> {
    /// Clients ask for this before they have a token, as they do for the status.
    async fn member_list(&self, request: Request<Empty>) -> Answer<MembersResponse> {
        self.database.wait_for_store().await?;
        let mut answer = self.members_response();
        let agent = request.metadata().get("user-agent");
        if agent.is_some_and(|agent| agent.as_bytes().starts_with(b"grpc-go/")) {
            // `etcdctl` takes what it gets here for the name of a host, and HTTP/2 permits no `http://` in one.
            for url in answer.members.iter_mut().flat_map(|member| &mut member.client_ur_ls) {
                *url = url.trim_start_matches("http://").to_string();
            }
        }
        Ok(Response::new(answer))
    }

    async fn member_add(&self, request: Request<MemberAddRequest>) -> Answer<MemberAddResponse> {
        self.store_for_root(&request).await?;
        let mut request = request.into_inner();
        if request.id == 0 {
            let address = address(&request.peer_ur_ls)?;
            let nodes = &self.database.config().nodes;
            let Some(node) = nodes.iter().find(|node| node.raft == address) else {
                let message = format!(
                    "the configuration of this node has no node at {address}; use `kv members add`, which names its id"
                );
                return Err(Status::invalid_argument(message));
            };
            request.id = node.id as u64;
        }
        self.set_member(request.id, &request.peer_ur_ls, request.is_learner).await?;
        let MembersResponse { header, members } = self.members_response();
        let member = members.iter().find(|member| member.id == request.id).cloned();
        Ok(Response::new(MemberAddResponse { header, member, members }))
    }

    async fn member_remove(&self, request: Request<MemberChange>) -> Answer<MembersResponse> {
        self.store_for_root(&request).await?;
        let id = request.into_inner().id;
        self.member(id)?;
        let is_own = id == self.database.own().id as u64;
        let answer = match self.reachable_peer().filter(|_| is_own) {
            Some(helper) => self.database.grpc().leave(id, helper).await?,
            None => self.remove_member(id).await?,
        };
        Ok(Response::new(MembersResponse { header: self.header(0), ..answer }))
    }

    async fn member_update(&self, request: Request<MemberChange>) -> Answer<MembersResponse> {
        self.store_for_root(&request).await?;
        let MemberChange { id, peer_ur_ls } = request.into_inner();
        let member = self.member(id)?;
        self.set_member(id, &peer_ur_ls, member.is_learner).await?;
        Ok(Response::new(self.members_response()))
    }

    async fn member_promote(&self, request: Request<MemberChange>) -> Answer<MembersResponse> {
        self.store_for_root(&request).await?;
        let member = self.member(request.into_inner().id)?;
        if !member.is_learner {
            let message = "etcdserver: can only promote a learner member";
            return Err(Status::failed_precondition(message));
        }
        self.set_member(member.id, &member.peer_ur_ls, false).await?;
        Ok(Response::new(self.members_response()))
    }
}

/// A checksum of the keys at a revision. It is the same at all nodes.
fn hash(store: &Store, revision: i64) -> Result<u32, Status> {
    let mut context = Context::new(&SHA256);
    let all = Span::new(&[], &[0]);
    for (key, entry) in &store.keys_at(revision, all)? {
        context.update(&key_value(key, entry).encode_length_delimited_to_vec());
    }
    let hash = context.finish();
    let first = hash.as_ref().first_chunk().copied().unwrap_or_default();
    Ok(u32::from_be_bytes(first).max(1))
}

impl Server {
    async fn hash_at(&self, store: Arc<Store>, revision: i64) -> Answer<HashResponse> {
        let wanted = if revision == 0 { store.revision() } else { revision };
        if revision != 0 && revision <= store.compacted() {
            return Err(Status::out_of_range(COMPACTED));
        }
        let header = self.header(store.revision());
        let compact_revision = store.compacted();
        let hashing = tokio::task::spawn_blocking(move || hash(&store, wanted));
        let hash = hashing.await.map_err(|error| Status::internal(error.to_string()))??;
        Ok(Response::new(HashResponse { header, hash, compact_revision }))
    }
}

/// A backup that is being sent. Its folder is deleted with it.
struct Backup {
    file: File,
    /// What follows the file, so that `etcdctl snapshot save` accepts it. See [`backup_trailer`].
    trailer: Vec<u8>,
    remaining: u64,
    context: Context,
    _folder: TempDir,
}

impl Backup {
    async fn open(server: &Server) -> io::Result<Backup> {
        let database = &server.database;
        let own = database.config().data_directory.join(&database.own().name);
        let folder = tempfile::Builder::new().prefix("backup-").tempdir_in(own)?;
        let path = folder.path().join("backup");
        database.backup(path.clone()).await?;
        let file = File::open(path).await?;
        let length = file.metadata().await?.len();
        let trailer = backup_trailer(length);
        let remaining = length + trailer.len() as u64;
        Ok(Backup { file, trailer, remaining, context: Context::new(&SHA256), _folder: folder })
    }

    /// The next piece. It is empty after the last one.
    async fn next(&mut self) -> io::Result<Bytes> {
        let mut piece = BytesMut::with_capacity(PIECE);
        if self.file.read_buf(&mut piece).await? == 0 {
            piece.extend_from_slice(&take(&mut self.trailer));
        }
        self.remaining = self.remaining.saturating_sub(piece.len() as u64);
        self.context.update(&piece);
        Ok(piece.freeze())
    }
}

#[tonic::async_trait]
impl Maintenance for Arc<Server> {
    async fn alarm(&self, _: Request<AlarmRequest>) -> Answer<AlarmResponse> {
        // A node without space refuses writes until it has some again. Nothing has to be switched off.
        Ok(Response::new(AlarmResponse::default()))
    }

    async fn status(&self, _: Request<Empty>) -> Answer<StatusResponse> {
        // A node that is not current reports that, with revision 0.
        let _ = self.own_store().await;
        let report = self.status.report(None);
        let size = report.bytes + KEY_OVERHEAD * (report.keys as u64 + 1);
        let mut errors = Vec::new();
        if report.leader.is_none() {
            errors.push(NO_LEADER.to_string());
        }
        errors.extend(report.notice);
        Ok(Response::new(StatusResponse {
            header: self.header(report.revision),
            version: VERSION.to_string(),
            db_size: size as i64,
            leader: report.leader.unwrap_or_default() as u64,
            raft_index: report.committed as u64,
            raft_term: report.term as u64,
            raft_applied_index: report.applied as u64,
            errors,
            db_size_in_use: size as i64,
            is_learner: report.role == "learner",
        }))
    }

    async fn defragment(&self, _: Request<Empty>) -> Answer<Done> {
        // There is nothing to do: snapshots contain no gaps.
        Ok(Response::new(Done::default()))
    }

    async fn hash(&self, request: Request<Empty>) -> Answer<HashResponse> {
        let store = self.store_for_root(&request).await?;
        let mut answer = self.hash_at(store, 0).await?;
        answer.get_mut().compact_revision = 0;
        Ok(answer)
    }

    async fn hash_kv(&self, request: Request<HashKvRequest>) -> Answer<HashResponse> {
        let store = self.store_for_root(&request).await?;
        self.hash_at(store, request.into_inner().revision).await
    }

    type SnapshotStream = Answers<SnapshotResponse>;

    /// Sends a backup for `kv restore`, and its SHA-256 in the last message.
    async fn snapshot(&self, request: Request<Empty>) -> Answer<Self::SnapshotStream> {
        // After this, the node has everything that was acknowledged before.
        self.store_for_root(&request).await?;
        let failed =
            |error: io::Error| Status::internal(format!("the backup was not written: {error}"));
        let backup = Backup::open(self).await.map_err(failed)?;
        let pieces = stream::unfold(Some(backup), move |backup| async move {
            let mut backup = backup?;
            match backup.next().await {
                Ok(blob) if blob.is_empty() => {
                    let blob = Bytes::copy_from_slice(backup.context.finish().as_ref());
                    Some((Ok(SnapshotResponse { blob, ..Default::default() }), None))
                }
                Ok(blob) => {
                    let remaining_bytes = backup.remaining;
                    let piece = SnapshotResponse { header: None, remaining_bytes, blob };
                    Some((Ok(piece), Some(backup)))
                }
                Err(error) => Some((Err(failed(error)), None)),
            }
        });
        Ok(Response::new(pieces.boxed()))
    }

    async fn move_leader(&self, request: Request<MoveLeaderRequest>) -> Answer<Done> {
        self.store_for_root(&request).await?;
        let member = self.member(request.into_inner().target_id)?;
        let client = self.database.cluster().with_timeout(self.database.config().request_timeout);
        let id = member.id as usize;
        finish(tokio::spawn(async move { client.make_leader(id).await })).await?;
        Ok(Response::new(Done { header: self.header(self.database.store()?.revision()) }))
    }
}

#[tonic::async_trait]
impl HealthService for Arc<Server> {
    async fn check(&self, request: Request<CheckRequest>) -> Answer<CheckResponse> {
        if !request.get_ref().service.is_empty() {
            return Err(Status::not_found("unknown service"));
        }
        let is_serving = self.database.is_running() && !*self.is_stopping.borrow();
        let status = if is_serving { Health::Serving } else { Health::NotServing };
        Ok(Response::new(CheckResponse { status: status as i32 }))
    }
}
