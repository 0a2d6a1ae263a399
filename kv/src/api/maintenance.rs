//! etcd's `Maintenance` service (status, alarms, hashes, backups and leadership transfer), and
//! gRPC's standard health check.
//!
//! Most of this file is about backups, which etcd calls snapshots. We write a backup to a temporary
//! file and then stream it, so it occupies disk space for as long as the client takes to read it.
//! To keep a slow client from filling the disk, we limit the number of backups, and abort one that
//! stalls or whose space is needed for something more important.

use crate::api::until;
use crate::api::{Client, NO_LEADER, ResponseStream, RpcResult, Server, client_of, run_blocking};
use crate::database::NodeStatus;
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::maintenance_server::Maintenance;
use crate::proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmResponse, AlarmType, Done};
use crate::proto::etcdserverpb::{DowngradeInfo, Empty, HashKvRequest, HashResponse};
use crate::proto::etcdserverpb::{MoveLeaderRequest, SnapshotResponse, StatusResponse};
use crate::proto::health::check_response::Status as Health;
use crate::proto::health::health_server::Health as HealthService;
use crate::proto::health::{CheckRequest, CheckResponse};
use crate::proto::kv::command::Action;
use crate::snapshot;
use crate::store::{Allowance, Span, Store, check_export_reserve};
use aws_lc_rs::digest::{Context, SHA256};
use bytes::{Bytes, BytesMut};
use futures_util::stream::{self, StreamExt};
use little_raft_cluster::backup::abridge_header;
use little_raft_cluster::health::{Phase, SnapshotProgress};
use prost::Message;
use std::collections::BTreeSet;
use std::io::{self, SeekFrom};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncSeekExt};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tonic::{Code, Request, Response, Status};

/// Each backup needs as much disk space as the data. We allow two, so that a slow scheduled backup
/// does not lock the operator out.
pub(super) const MAX_BACKUPS: usize = 2;
/// We abort a backup if its client reads nothing for this long. The number is arbitrary, but long
/// enough to ride out a hiccup in the network.
const BACKUP_STALL: Duration = Duration::from_secs(30);
/// How often a backup that is waiting for its client checks whether the disk needs its space. That
/// is about as often as `space.rs` measures the disk.
const DISK_CHECK: Duration = Duration::from_millis(200);
/// The size of each message of a backup, in bytes. etcd uses the same.
const PIECE: usize = 32 << 10;

/// Hashes the keys and values as of `revision`. All nodes get the same result.
fn hash(store: &Store, revision: i64) -> Result<u32, Status> {
    let mut context = Context::new(&SHA256);
    let keys = store.keys_at(revision, Span::ALL, &mut Allowance::new(0, usize::MAX))?;
    for (key, entry) in Span::ALL.of(&keys) {
        context.update(&store.key_value(key, entry)?.encode_length_delimited_to_vec());
    }
    let hash = context.finish();
    let first = hash.as_ref().first_chunk().copied().unwrap_or_default();
    // A hash of 0 would be left out of the response, like any field with its default value.
    Ok(u32::from_be_bytes(first).max(1))
}

impl Server {
    /// The members that have a `NOSPACE` alarm. When the store reaches the configured quota, all
    /// members are equally full, and we name only ourselves.
    pub(crate) fn alarms(&self, store: &Store) -> BTreeSet<u64> {
        let mut members = store.alarms();
        if store.size() >= self.database.config().limits.quota_bytes {
            members.insert(self.database.own().id);
        }
        members
    }

    /// The quota in force, in bytes, as far as this node knows.
    pub(crate) fn quota(&self) -> u64 {
        let configured = self.database.config().limits.quota_bytes;
        self.database.store().map_or(configured, |store| store.quota(configured))
    }

    /// Clears an alarm. Returns whether there was one. A member whose disk is still full raises it
    /// again, unless that member is down.
    async fn deactivate_alarm(&self, client: &Client, member: u64) -> Result<bool, Status> {
        let store = self.store_for_root(&client.caller).await?;
        if store.alarms().contains(&member) {
            self.change_only(client, Action::DeactivateAlarm(member)).await?;
            return Ok(true);
        }
        if self.alarms(&store).contains(&member) {
            let message = "the NOSPACE alarm clears automatically once there is space: free up the \
                           disk if it is full, and otherwise delete keys or raise `quota_bytes`";
            return Err(Status::failed_precondition(message));
        }
        Ok(false)
    }

    /// Reports this node's status, even if it cannot serve.
    pub(super) async fn report_status(&self, request: Request<Empty>) -> RpcResult<StatusResponse> {
        let caller = client_of(&request)?.caller.without_root_token();
        let mut alarms = BTreeSet::new();
        let mut revision = 0;
        // Tools divide by the size, so it must never be 0.
        let mut size = 1;
        // A node that is not current cannot check permissions. It tells anyone why it cannot serve,
        // but reveals nothing about the data.
        if self.database.store().is_ok() {
            let may_ask = |store: &Store| store.access().check_user(&caller);
            let store = self.own_store_for(&caller, may_ask).await?;
            may_ask(&store)?;
            alarms = self.alarms(&store);
            revision = store.revision();
            size = store.size_with_history().max(size);
        }
        let config = self.database.config();
        let node = self.database.node_status().unwrap_or_default();
        let mut errors = Vec::new();
        if node.leader.is_none() {
            errors.push(NO_LEADER.to_string());
        }
        errors.extend(self.database.notice());
        // This is how etcd prints an alarm, down to the trailing space.
        errors.extend(alarms.iter().map(|member| format!("memberID:{member} alarm:NOSPACE ")));
        Ok(Response::new(StatusResponse {
            notes: notes(&node),
            is_learner: node.is_learner(),
            // Why this node cannot export or store a snapshot (not about leadership transfer).
            transfer_error: node.health.snapshot_error.unwrap_or_default(),
            header: self.header(revision),
            version: config.etcd_version.clone(),
            db_size: size as i64,
            leader: node.leader.unwrap_or_default(),
            raft_index: node.health.commit as u64,
            raft_term: node.health.term as u64,
            raft_applied_index: node.health.applied as u64,
            errors,
            db_size_in_use: size as i64,
            storage_version: config.etcd_cluster_version(),
            db_size_quota: i64::try_from(self.quota()).unwrap_or(i64::MAX),
            downgrade_info: Some(DowngradeInfo::default()),
        }))
    }

    async fn hash_at(&self, store: Arc<Store>, revision: i64) -> RpcResult<HashResponse> {
        let wanted = if revision == 0 { store.revision() } else { revision };
        let header = self.header(store.revision());
        let compact_revision = store.compacted();
        let hash = run_blocking(&self.reading, move || hash(&store, wanted)).await??;
        Ok(Response::new(HashResponse { header, hash, compact_revision, hash_revision: wanted }))
    }
}

/// `kv backup` asks for our own format, and etcd's clients expect theirs.
#[derive(Clone, Copy)]
pub(super) enum Format {
    Kv { is_abridged: bool },
    Etcd,
}

/// Writes a snapshot in etcd's format. This blocks.
fn write_snapshot(server: &Server, store: &Store, path: &Path) -> io::Result<()> {
    let file = std::fs::File::create(path)?;
    let has_root_token = server.database.config().root_token_sha256.is_some();
    snapshot::write(store, has_root_token, &file, || check_export_reserve(path))
}

/// A backup that is being sent. Dropping it deletes the file.
struct Backup {
    file: File,
    remaining: u64,
    context: Context,
    _dir: TempDir,
}

impl Backup {
    async fn open(server: Arc<Server>, store: Arc<Store>, format: Format) -> io::Result<Backup> {
        let database = &server.database;
        let parent = database.directory().scratch();
        std::fs::create_dir_all(&parent)?;
        let dir = TempDir::new_in(parent)?;
        let path = dir.path().join("backup");
        let target = path.clone();
        match format {
            Format::Kv { .. } => database.backup(target).await?,
            Format::Etcd => {
                spawn_blocking(move || write_snapshot(&server, &store, &target)).await??
            }
        }
        let start = match format {
            Format::Kv { is_abridged: true } => abridge_header(&path)?,
            _ => 0,
        };
        let mut file = File::open(path).await?;
        file.seek(SeekFrom::Start(start)).await?;
        let remaining = file.metadata().await?.len() - start;
        Ok(Backup { file, remaining, context: Context::new(&SHA256), _dir: dir })
    }

    /// Reads the next piece, which is empty at the end.
    async fn next(&mut self) -> io::Result<Bytes> {
        let mut piece = BytesMut::with_capacity(PIECE);
        self.file.read_buf(&mut piece).await?;
        self.remaining = self.remaining.saturating_sub(piece.len() as u64);
        self.context.update(&piece);
        Ok(piece.freeze())
    }
}

impl Server {
    /// Streams a backup for `kv bootstrap --from`. The last message is its SHA-256.
    pub(super) async fn stream_backup(
        self: &Arc<Self>, request: Request<Empty>, format: Format,
    ) -> RpcResult<ResponseStream<SnapshotResponse>> {
        let client = client_of(&request)?;
        // This is a linearizable read, so the backup will include every acknowledged write.
        let store = self.store_for_root(&client.caller).await?;
        let permit = self.backups.clone().try_acquire_owned().map_err(|_| {
            Status::resource_exhausted("other backups are in progress; try again later")
        })?;
        // Writing the file cannot be cancelled. The task keeps the permit until the file is gone,
        // even if the client disconnects.
        let server = self.clone();
        let opened =
            tokio::spawn(async move { (Backup::open(server, store, format).await, permit) });
        let (backup, permit) = opened.await.map_err(|error| backup_failed(error.into()))?;
        let backup = backup.map_err(backup_failed)?;

        let interrupted = self.interrupted(&client);
        let server = self.clone();
        let (sender, mut receiver) = mpsc::channel(1);
        let sending = tokio::spawn(async move {
            let _permit = permit;
            server.send_backup(backup, &client, &sender).await
        });
        // The stream consists of the pieces, followed by the task's error if it has one.
        let failure = stream::once(sending).filter_map(async |sent| sent.ok()?.err().map(Err));
        let pieces = stream::poll_fn(move |context| receiver.poll_recv(context));
        Ok(Response::new(until(interrupted, pieces.map(Ok).chain(failure))))
    }

    /// Whether backups have to give up their disk space. Accepting puts matters more than a backup,
    /// and so does the snapshot that a follower needs in order to catch up.
    fn needs_space_of_backups(&self) -> bool {
        let node = self.database.node_status().unwrap_or_default();
        let is_crowded = node.health.snapshot_error.is_some()
            && node.replicas.iter().any(|member| member.phase == Phase::Loading);
        is_crowded || self.database.is_disk_short.load(Ordering::Relaxed)
    }

    /// Sends a backup piece by piece, followed by its SHA-256. This runs in its own task, because a
    /// response stream is not polled while its client is not reading, and so could never notice
    /// that it has to give the disk space back.
    async fn send_backup(
        &self, mut backup: Backup, client: &Client, to: &mpsc::Sender<SnapshotResponse>,
    ) -> Result<(), Status> {
        loop {
            let began = Instant::now();
            let room = loop {
                if self.needs_space_of_backups() {
                    let text = "aborted the backup because the disk is running short of space";
                    return Err(Status::resource_exhausted(text));
                }
                if began.elapsed() > BACKUP_STALL {
                    let text = "aborted the backup because the client stopped reading it";
                    return Err(Status::deadline_exceeded(text));
                }
                if let Ok(room) = timeout(DISK_CHECK, to.reserve()).await {
                    break room.map_err(|_| Status::cancelled("the client disconnected"))?;
                }
            };
            self.database.store()?.access().check_root(&client.caller)?;
            let blob = backup.next().await.map_err(backup_failed)?;
            let version = self.database.config().etcd_cluster_version();
            if blob.is_empty() {
                let blob = Bytes::copy_from_slice(backup.context.finish().as_ref());
                room.send(SnapshotResponse { blob, version, ..SnapshotResponse::default() });
                log::info!(target: "kv::backups", "has sent a backup to a client");
                self.database.metrics().on_backup();
                return Ok(());
            }
            let remaining_bytes = backup.remaining;
            room.send(SnapshotResponse { header: None, remaining_bytes, blob, version });
        }
    }
}

/// Notes for the operator about long-running work, and about problems that the node lives with.
fn notes(node: &NodeStatus) -> Vec<String> {
    let mut notes = Vec::new();
    let is_busy = |phase| matches!(phase, Phase::Loading | Phase::Stuck);
    for member in node.replicas.iter().filter(|member| node.is_leader && is_busy(member.phase)) {
        let work = member.progress.as_ref().map_or(member.phase.to_string(), describe);
        notes.push(format!("member {} is {work}", member.id));
    }
    notes.extend(node.health.progress.iter().map(describe));
    notes.extend(node.health.warnings.iter().cloned());
    notes
}

fn describe(progress: &SnapshotProgress) -> String {
    let SnapshotProgress { task, age, .. } = progress;
    let megabytes = |bytes: u64| bytes / 1_000_000;
    let total = progress.total.map_or(String::new(), |total| format!(" of {}", megabytes(total)));
    format!("{task}: {}{total} MB in {} s", megabytes(progress.bytes), age.as_secs())
}

fn backup_failed(error: io::Error) -> Status {
    let code = match error.kind() {
        io::ErrorKind::StorageFull => Code::ResourceExhausted,
        _ => Code::Internal,
    };
    Status::new(code, format!("cannot write the backup: {error}"))
}

#[tonic::async_trait]
impl Maintenance for Arc<Server> {
    async fn alarm(&self, request: Request<AlarmRequest>) -> RpcResult<AlarmResponse> {
        let client = client_of(&request)?;
        let request = request.into_inner();
        let member = request.member_id;
        let store = self.database.read().await?;
        store.access().check_user(&client.caller)?;
        let members = match (request.action(), request.alarm()) {
            (AlarmAction::Get, AlarmType::None | AlarmType::Nospace) => self.alarms(&store),
            (AlarmAction::Activate, AlarmType::Nospace) => {
                self.change_only(&client, Action::ActivateAlarm(member)).await?;
                BTreeSet::from([member])
            }
            (AlarmAction::Activate, AlarmType::Corrupt) => {
                let message = "kv has no CORRUPT alarm, because a node that finds corruption stops";
                return Err(Status::unimplemented(message));
            }
            (AlarmAction::Deactivate, AlarmType::Nospace) => {
                let was_active = self.deactivate_alarm(&client, member).await?;
                was_active.then_some(member).into_iter().collect()
            }
            _ => BTreeSet::new(),
        };
        let alarm = |member_id| AlarmMember { member_id, alarm: AlarmType::Nospace as i32 };
        let alarms = members.into_iter().map(alarm).collect();
        Ok(Response::new(AlarmResponse { header: self.header(store.revision()), alarms }))
    }

    async fn status(&self, request: Request<Empty>) -> RpcResult<StatusResponse> {
        // Scripts take the revision for `compact` from here, so we must not answer without one.
        let response = self.report_status(request).await?;
        if response.get_ref().header.is_none_or(|header| header.revision == 0) {
            return Err(self.cannot_serve());
        }
        Ok(response)
    }

    async fn defragment(&self, request: Request<Empty>) -> RpcResult<Done> {
        self.store_for_root(&client_of(&request)?.caller).await?;
        // There is nothing to defragment, because the file reuses its free space.
        Ok(Response::new(Done::default()))
    }

    async fn hash(&self, request: Request<Empty>) -> RpcResult<HashResponse> {
        let store = self.store_for_root(&client_of(&request)?.caller).await?;
        let mut response = self.hash_at(store, 0).await?;
        response.get_mut().compact_revision = 0;
        response.get_mut().hash_revision = 0;
        Ok(response)
    }

    async fn hash_kv(&self, request: Request<HashKvRequest>) -> RpcResult<HashResponse> {
        let store = self.store_for_root(&client_of(&request)?.caller).await?;
        self.hash_at(store, request.into_inner().revision).await
    }

    type SnapshotStream = ResponseStream<SnapshotResponse>;

    async fn snapshot(&self, request: Request<Empty>) -> RpcResult<Self::SnapshotStream> {
        self.stream_backup(request, Format::Etcd).await
    }

    async fn move_leader(&self, request: Request<MoveLeaderRequest>) -> RpcResult<Done> {
        self.store_for_root(&client_of(&request)?.caller).await?;
        let member = self.member(request.into_inner().target_id)?;
        self.database.transfer_leadership(member.id).await?;
        // etcd sends no header here, and one client's test suite checks for that.
        Ok(Response::new(Done::default()))
    }
}

#[tonic::async_trait]
impl HealthService for Arc<Server> {
    async fn check(&self, request: Request<CheckRequest>) -> RpcResult<CheckResponse> {
        if !request.get_ref().service.is_empty() {
            return Err(Status::not_found("unknown service"));
        }
        let is_alive = self.database.node_status().is_some_and(|it| !self.database.is_stuck(&it));
        let is_serving = is_alive && !*self.is_stopping.borrow();
        let status = if is_serving { Health::Serving } else { Health::NotServing };
        Ok(Response::new(CheckResponse { status: status as i32 }))
    }
}
