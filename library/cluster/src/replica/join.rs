//! What a replica's thread does until it is a member: it runs an [`Joiner`]. The core is not
//! started yet, and the log is not even opened, so nothing that arrives can change our data.

use super::apply::applier::write_snapshot;
use super::lifecycle::Stage;
use super::shared::Shared;
use crate::api::address::Address;
use crate::api::config::Bootstrap;
use crate::api::error::{FenceReason, NotMemberReason};
use crate::api::snapshot_writer::Encoder;
use crate::membership::joiner::{Decision, Joiner};
use crate::protocol::discovery::BootstrapOffer;
use crate::protocol::message::PeerMessage;
use crate::protocol::meta::{GroupID, MemberMeta, ORIGIN, ReplicaMeta};
use crate::storage::replica_storage::{OpenLog, ReplicaStorage, begin_log, cannot_store};
use crate::transport::inbox::Received;
use crate::transport::sender::PacketSender;
use crate::util::stack::with_large_stack;
use little_raft::Status;
use little_raft_system as system;
use little_raft_system::thread;
use std::io;
use std::time::{Duration, Instant};

/// How often an applicant looks into its inbox. It is arbitrary, and short enough that founding
/// hardly takes longer than the first election.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A binding and its log. The binding is stored along with our first incarnation.
pub(super) struct Joined {
    pub(super) member_meta: MemberMeta,
    pub(super) log: OpenLog,
}

/// Returns once we belong to a group at our address, or `None` if the replica has to stop first.
pub(super) fn join_group(
    shared: &Shared, sender: &mut PacketSender, storage: &mut ReplicaStorage, mut meta: ReplicaMeta,
) -> io::Result<Option<Joined>> {
    let snapshot_bytes = shared.config.snapshot_bytes;
    if let ReplicaMeta::Initialized(member_meta) = &mut meta
        && shared.config.bootstrap == Bootstrap::Restore
    {
        keep_instead_of_restoring(shared, member_meta);
    }
    let previous = meta.member_meta();
    if let Some(reason) = previous.and_then(|member_meta| member_meta.fenced) {
        shared.fence(reason);
        return Ok(None);
    }
    if let Some(member_meta) = previous.filter(|it| it.address == shared.mailbox.address).cloned() {
        let log = storage.open_log(&member_meta, snapshot_bytes)?;
        return Ok(Some(Joined { member_meta, log }));
    }
    let has_had_data =
        storage.has_had_data() || shared.state.inspect(|store| store.position())?.is_some();
    let offer = prepare_offer(shared, &meta)?;
    let mut joiner = Joiner::new(
        shared.mailbox.id,
        shared.mailbox.address.clone(),
        previous.cloned(),
        &shared.config,
        shared.seeds.clone(),
        offer,
        has_had_data,
    );
    joiner.presume_deleted(storage.left_groups(), system::now());
    let group_id = previous.map(|member_meta| member_meta.group);
    let mut join = Join { shared, sender, joiner, group_id, ask_at: None };
    let (member_meta, is_bootstrapping) = match join.run() {
        Outcome::Join(member_meta) => (member_meta, false),
        Outcome::Bootstrap(member_meta) => (member_meta, true),
        Outcome::Halted => return Ok(None),
    };
    shared.enter(Stage::CatchingUp);
    if previous.is_none() {
        storage.create_log(&member_meta)?;
    }
    let mut log = storage.open_log(&member_meta, snapshot_bytes)?;
    if is_bootstrapping {
        let result = begin_log(&mut log.log_storage, &member_meta.joined_in, || {
            let writer = shared.state.inspect(|store| store.snapshot())?;
            let files = log.files.clone();
            let write = || write_snapshot(shared, files, ORIGIN, writer, Encoder::Buffered);
            Ok(with_large_stack(write)??.data)
        });
        // Stopping cuts the export short. Our seat is still blank, so we have founded nothing.
        if shared.mailbox.should_halt() {
            return Ok(None);
        }
        result?;
    }
    let action = if is_bootstrapping { "founds" } else { "joins" };
    log::info!(
        "{} {action} the group, with the ID {}",
        shared.mailbox.logger.name(),
        member_meta.id
    );
    Ok(Some(Joined { member_meta, log }))
}

/// A restore never replaces data. It is also how the operator decides for a superseded group.
fn keep_instead_of_restoring(shared: &Shared, member_meta: &mut MemberMeta) {
    shared.mailbox.logger.warn(
        "has data, and keeps it: switch `restoring` off if the restore is done, and only erase \
         the data if the backup has yet to replace it",
    );
    member_meta.bootstrapped_alone = false;
    member_meta.fenced.take_if(|reason| *reason == FenceReason::Superseded);
}

/// If we are a founder, returns our offer.
fn prepare_offer(shared: &Shared, meta: &ReplicaMeta) -> io::Result<Option<BootstrapOffer>> {
    let is_listed = shared.seeds.contains(&shared.mailbox.address);
    if shared.config.bootstrap == Bootstrap::Never || !is_listed || meta.member_meta().is_some() {
        return Ok(None);
    }
    let is_restore = shared.config.bootstrap == Bootstrap::Restore;
    if is_restore {
        shared.state.inspect(|store| store.check_complete())?;
    }
    // This runs on a short-lived thread, so that the allocator can release its temporary copies.
    let digest = with_large_stack(|| match shared.state.inspect(|store| store.digest())? {
        Some(digest) => Ok(digest),
        None => shared.state.inspect(|store| store.snapshot())?.fingerprint().map_err(cannot_store),
    })??;
    Ok(Some(BootstrapOffer { initial_members: shared.seeds.clone(), digest, is_restore }))
}

struct Join<'a> {
    shared: &'a Shared,
    sender: &'a mut PacketSender,
    joiner: Joiner,
    group_id: Option<GroupID>,
    /// When we ask next. `None` before the first time.
    ask_at: Option<Instant>,
}

enum Outcome {
    Join(MemberMeta),
    Bootstrap(MemberMeta),
    Halted,
}

impl Join<'_> {
    fn run(&mut self) -> Outcome {
        while !self.shared.mailbox.should_halt() {
            let now = system::now();
            for packet in self.sender.receive_packets() {
                self.handle(packet, now);
            }
            self.sender.take_events();
            self.joiner.forget_deleted_groups(now);
            match self.joiner.decide(now) {
                Decision::Wait(reason) => self.publish(reason, now),
                Decision::Join(member_meta) => return Outcome::Join(member_meta),
                Decision::Bootstrap(member_meta) => return Outcome::Bootstrap(member_meta),
            }
            if self.ask_at.is_none_or(|at| now >= at) {
                self.ask_at = Some(now + self.shared.config.heartbeat_interval);
                for address in self.joiner.whom_to_ask() {
                    self.send(address, PeerMessage::DiscoveryRequest(self.joiner.request()));
                }
            }
            thread::sleep(POLL_INTERVAL);
        }
        Outcome::Halted
    }

    fn handle(&mut self, Received { from, group_id, bytes }: Received, now: Instant) {
        let Ok((header, message)) = PeerMessage::from_packet(bytes.into()) else { return };
        self.joiner.on_packet(&from, group_id, &header, &message, now);
        match message {
            PeerMessage::DiscoveryRequest(request) => {
                let response = self.joiner.on_request(&from, &request, now);
                self.send(&from, PeerMessage::DiscoveryResponse { response, leadership: None });
            }
            PeerMessage::DiscoveryResponse { response, .. } => {
                self.joiner.on_response(from, group_id, &header, response, now);
            }
            _ => {}
        }
    }

    fn send(&self, to: &Address, message: PeerMessage) {
        // We repeat our questions, and so does everybody else.
        if let Ok(packet) = message.into_packet(self.group_id, &self.joiner.header()) {
            let _ = self.sender.send_packet(to, packet);
        }
    }

    /// Tells our callers and the log why we are waiting.
    fn publish(&self, reason: NotMemberReason, now: Instant) {
        let shared = self.shared;
        shared.mailbox.logger.warn_of_waiting(&format!("is not a member yet: {reason}"));
        shared.enter(Stage::NotMember(reason));
        let timeout = shared.config.shortest_election_timeout();
        shared.status.edit(|status| status.set_core(Status::default(), now, timeout));
    }
}
