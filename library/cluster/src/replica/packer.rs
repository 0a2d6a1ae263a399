//! Puts a header on each of a member's packets.
//!
//! A full header has our stats, which cost more to handle than a small entry. So after a peer has
//! had a full header, the routine messages that follow get *brief* headers, without stats. Release
//! 0.4 would take the empty stats for real, so we only do that once all members have upgraded. Even
//! a brief header has the high-water marks, because any packet may be the last chance to notice
//! that a replica runs on an old copy of its directory.

use crate::membership::member::LocalMember;
use crate::protocol::discovery::{Header, Trailer};
use crate::protocol::message::PeerMessage;
use crate::protocol::packet::Packet;
use crate::protocol::stats::PeerStats;
use crate::transport::mailbox::Mailbox;
use crate::transport::sender::Dropped;
use crate::util::rollout::Rollout;
use crate::util::subjects::NETWORK;
use little_raft::{Body, Message, ReplicaID};
use little_raft_system as system;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) struct Packer {
    mailbox: Arc<Mailbox>,
    /// What our headers say about us.
    stats: PeerStats,
    pub(super) trailer: Trailer,
    /// The longest time between two headers with `stats` to the same peer. The headers in between
    /// leave them out, to save work.
    interval: Duration,
    /// When each peer next needs a header with `stats`.
    full_header_at: RefCell<BTreeMap<ReplicaID, Instant>>,
}

impl Packer {
    pub(super) fn new(mailbox: Arc<Mailbox>, rollout: Rollout, interval: Duration) -> Packer {
        Packer {
            mailbox,
            stats: PeerStats::default(),
            trailer: Trailer { rollout, is_idle: false },
            interval,
            full_header_at: RefCell::default(),
        }
    }

    pub(super) fn stats(&self) -> &PeerStats {
        &self.stats
    }

    /// Sets the stats for our headers. With `are_news`, each peer gets them with our next packet,
    /// rather than when its `interval` is over.
    pub(super) fn set_stats(&mut self, stats: PeerStats, are_news: bool) {
        self.stats = stats;
        if are_news {
            self.full_header_at.get_mut().clear();
        }
    }

    pub(super) fn pack(
        &self, member: &LocalMember, to: Option<ReplicaID>, message: PeerMessage,
    ) -> Result<Packet, Dropped> {
        let header = match to {
            Some(to) if message.is_routine() && !self.take_full_turn(to) => {
                member.header(Some(to), BTreeSet::new(), PeerStats::default())
            }
            _ => self.full_header(member, to, &message),
        };
        let header = Header { trailer: Some(self.trailer), ..header };
        message.into_packet(Some(member.group()), &header).map_err(|error| {
            self.mailbox.logger.warn(NETWORK, &format!("cannot encode a packet: {error}"));
            Dropped
        })
    }

    /// Whether our next header to this peer has to include the stats. If so, we assume that the
    /// caller sends them, and restart the peer's interval. Until all members have upgraded, the
    /// answer is always yes, because release 0.4 would take empty stats for real ones.
    fn take_full_turn(&self, to: ReplicaID) -> bool {
        let now = system::now();
        let mut full_header_at = self.full_header_at.borrow_mut();
        let is_due = full_header_at.get(&to).is_none_or(|at| now >= *at);
        if is_due {
            full_header_at.insert(to, now + self.interval);
        }
        is_due || self.trailer.rollout != Rollout::Complete
    }

    fn full_header(
        &self, member: &LocalMember, to: Option<ReplicaID>, message: &PeerMessage,
    ) -> Header {
        match message {
            PeerMessage::Raft(Message { body: Body::Append { entries, .. }, .. }) => {
                let memberships = entries.iter().filter_map(|entry| entry.membership.as_ref());
                member.header(to, memberships.flat_map(|it| it.members()).collect(), self.stats)
            }
            PeerMessage::Raft(Message {
                body: Body::InstallSnapshot { membership, .. }, ..
            }) => Header {
                nominations: Some(member.nominations().clone()),
                ..member.header(to, membership.members(), self.stats)
            },
            _ => member.header(to, BTreeSet::new(), self.stats),
        }
    }
}
