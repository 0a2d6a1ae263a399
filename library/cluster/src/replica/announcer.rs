//! Logs each change of the leader or of the members, so that the log of any one replica shows what has
//! happened to its group.

use super::shared::Shared;
use crate::membership::member::LocalMember;
use crate::protocol::message::Leadership;
use crate::util::subjects::{LEADER, MEMBERS};
use little_raft::{Membership, ReplicaID, Status, Term};
use std::collections::BTreeSet;
use std::sync::Arc;

pub(super) struct Announcer {
    shared: Arc<Shared>,
    /// The term of the latest leader that we have heard from.
    term: Option<Term>,
    /// The latest membership that we know to be committed.
    membership: Arc<Membership>,
}

impl Announcer {
    pub(super) fn new(shared: Arc<Shared>) -> Announcer {
        Announcer { shared, term: None, membership: Arc::default() }
    }

    pub(super) fn on_status(
        &mut self, status: &Status, leadership: Option<Leadership>, local_member: &LocalMember,
    ) {
        let name = self.shared.mailbox.logger.name();
        let list = |ids: &BTreeSet<ReplicaID>| {
            let address = |id| local_member.addresses().get(id).map(ToString::to_string);
            let mut names =
                Vec::from_iter(ids.iter().map(|id| address(id).unwrap_or(id.to_string())));
            names.sort();
            names.join(", ")
        };
        if let Some(Leadership { leader, term }) =
            leadership.filter(|it| Some(it.term) != self.term)
        {
            if self.term.replace(term).is_some() {
                self.shared.counters.leader_changes.add(1);
            }
            // If we won the election ourselves, the core has already logged that.
            if leader != self.shared.mailbox.id() {
                let leader = list(&[leader].into());
                log::info!(target: LEADER, "{name} follows {leader} in term {term}");
            }
        }
        if !status.is_changing && status.membership != self.membership {
            self.membership = status.membership.clone();
            let voters = list(&status.membership.voters);
            let learners = match list(&status.membership.learners) {
                none if none.is_empty() => "no learners".into(),
                learners => format!("the learners {learners}"),
            };
            log::info!(target: MEMBERS, "{name} has the voters {voters}, and {learners}");
        }
    }
}
