//! Logs each change of the leader or of the members, so that the log of any one replica shows what has
//! happened to its group.

use super::shared::Shared;
use crate::membership::member::LocalMember;
use crate::monitor::announcements::Announcements;
use crate::protocol::message::TermLeader;
use little_raft::{ReplicaID, Status};
use std::sync::Arc;

pub(super) struct Announcer {
    shared: Arc<Shared>,
    announcements: Announcements,
}

impl Announcer {
    pub(super) fn new(shared: Arc<Shared>) -> Announcer {
        Announcer { shared, announcements: Announcements::default() }
    }

    pub(super) fn on_status(
        &mut self, status: &Status, leadership: Option<TermLeader>, local_member: &LocalMember,
    ) {
        let name = self.shared.mailbox.logger.name();
        let own_id = self.shared.mailbox.id();
        let address = |id: ReplicaID| {
            local_member.addresses().get(&id).map_or_else(|| id.to_string(), ToString::to_string)
        };
        if let Some(TermLeader { leader, term }) = leadership
            && self.announcements.on_leader(name, own_id, leader, term, address)
        {
            self.shared.counters.leader_changes.add(1);
        }
        self.announcements.on_members(name, status, address);
    }
}
