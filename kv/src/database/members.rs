//! Changes the membership.
//!
//! Adding, replacing or moving a member takes several steps, and the member may not even be running
//! yet. So the store holds a *plan* in the member's record, an [`UnstartedMember`]. Whoever leads
//! works on it, and the member ends it by announcing itself once it has what the plan says.
//!
//! A plan covers what the library cannot know: a member that has not started, and its ID in kv. Once
//! the right node is there, it is the library that waits until it is ready, and gives it its vote.

use crate::config::{dialable, is_same_address};
use crate::database::{Database, Failure, TICK};
use crate::proto::kv::command::Action;
use crate::proto::kv::{NodeRecord, UnstartedMember};
use crate::store::own_command;
use little_raft_cluster::Error;
use little_raft_cluster::error::AddressError;
use little_raft_cluster::health::{MemberHealth, Phase};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

/// How long the leader waits before it works on the same plan again. The number is arbitrary.
const RETRY: Duration = Duration::from_secs(1);

/// Clients take any `Unavailable` to mean that nothing was done, and would just try the next node.
fn change_failure(error: Error) -> Failure {
    let reason = match error {
        Error::WrongAddress(AddressError::NoAnswer) => {
            "no node answers at this address; start it first, with an empty data directory"
        }
        Error::WrongAddress(AddressError::OtherGroup) => {
            "the node at this address belongs to another cluster; check the address, or start it \
             with an empty data directory"
        }
        error if error.is_definite() => return Failure::Refused(error.to_string()),
        _ => return Failure::OutcomeUnknown,
    };
    Failure::Refused(reason.into())
}

impl Database {
    /// The change for this member that is not complete yet, if there is one.
    pub(crate) fn planned(&self, id: u64) -> Result<Option<UnstartedMember>, Failure> {
        Ok(self.store()?.nodes().get(&id).and_then(|node| node.unstarted.clone()))
    }

    /// The action that gives a member a plan.
    pub(crate) fn plan(&self, id: u64, plan: UnstartedMember) -> Result<Action, Failure> {
        let mut record = self.store()?.nodes().get(&id).cloned().unwrap_or_default();
        // We must still recognize the replica that is going to be replaced.
        let status = self.node_status().unwrap_or_default();
        if let Some(old) =
            status.replicas_of(id).find(|it| !is_same_address(&it.address, &plan.raft))
        {
            record.raft = old.address.clone();
        }
        Ok(Action::Announce(NodeRecord { id, unstarted: Some(plan), ..record }))
    }

    /// Adds a running node, or changes its address or whether it votes, and waits until that is
    /// done.
    pub(crate) async fn set_member(&self, id: u64, plan: UnstartedMember) -> Result<(), Failure> {
        let action = self.plan(id, plan.clone())?;
        if plan.is_learner {
            self.take_vote(id, &plan.raft).await?;
        }
        if self.planned(id)?.is_some_and(|old| old != plan) {
            // Otherwise the leader would keep looking for the member at the old plan's address, or
            // give it the old plan's role.
            self.write(&own_command(Action::Forget(id)), None).await?;
        }
        // This fails if the node is not running, and then we leave no plan behind.
        self.replica
            .call(|handle| handle.add_learner(&dialable(&plan.raft)))
            .await
            .map_err(change_failure)?;
        self.write(&own_command(action), None).await.map_err(|_| Failure::OutcomeUnknown)?;
        tokio::select! {
            result = self.wait_for_plan(id, &plan) => result,
            () = self.cut_off() => Err(Failure::OutcomeUnknown),
        }
    }

    async fn wait_for_plan(&self, id: u64, plan: &UnstartedMember) -> Result<(), Failure> {
        while self.planned(id).map_or(true, |current| current.as_ref() == Some(plan)) {
            if let Some(other) = self.claimed_id(&plan.raft).filter(|claimed| *claimed != id) {
                self.make_own_call(Action::Forget(id)).await;
                return Err(Failure::Refused(format!(
                    "the node there has the ID {other}, so it has only become a learner; add it \
                     under that ID, or remove it"
                )));
            }
            if let Some(nominee) = self.nominee_at(&plan.raft)
                && nominee.phase.needs_operator()
            {
                return Err(Failure::Refused(Error::NotPromoted(nominee.phase).to_string()));
            }
            sleep(TICK).await;
            if !self.is_running() {
                return Err(Failure::OutcomeUnknown);
            }
        }
        let status = self.node_status().unwrap_or_default();
        let member = status.replicas_of(id).find(|it| is_same_address(&it.address, &plan.raft));
        match member {
            Some(member) if member.is_voter != plan.is_learner => Ok(()),
            _ => Err(Failure::Refused("another change has overtaken this one".into())),
        }
    }

    /// If the member is a voter, makes it a learner.
    async fn take_vote(&self, id: u64, raft: &str) -> Result<(), Failure> {
        let replicas = self.node_status().unwrap_or_default().replicas;
        let Some(voter) = replicas.iter().find(|member| member.id == id && member.is_voter) else {
            return Ok(());
        };
        if !is_same_address(&voter.address, raft) || !self.notes().contains_key(&voter.replica) {
            let reason = "a voter can only become a learner while it runs at its address; remove it, \
                          and add it again";
            return Err(Failure::Refused(reason.into()));
        }
        self.replica
            .call(|handle| handle.demote_voter(&voter.address))
            .await
            .map_err(change_failure)
    }

    /// Removes a member, but leaves its records in the store.
    pub(crate) async fn remove_member(&self, id: u64) -> Result<(), Failure> {
        let status = self.node_status().unwrap_or_default();
        let mut addresses = Vec::from_iter(status.replicas_of(id).map(|it| it.address.clone()));
        if let Some(plan) = self.planned(id)? {
            // Drop the plan first, or the leader would add the member right back.
            self.write(&own_command(Action::Forget(id)), None).await?;
            addresses.push(dialable(&plan.raft));
        }
        for address in addresses {
            match self.replica.call(|handle| handle.remove_member(&address)).await {
                Ok(()) | Err(Error::WrongAddress(AddressError::Unknown)) => {}
                // A replica stops as soon as it is removed, and so may never get the answer.
                Err(_) if id == self.own.id && self.is_removed().await => break,
                Err(error) => return Err(change_failure(error)),
            }
        }
        Ok(())
    }

    async fn is_removed(&self) -> bool {
        timeout(2 * TICK, self.until_outsider(true)).await.is_ok()
    }

    /// Makes a member the leader.
    pub(crate) async fn transfer_leadership(&self, id: u64) -> Result<(), Failure> {
        let status = self.node_status().unwrap_or_default();
        let member = status
            .replicas_of(id)
            .next()
            .ok_or(Error::WrongAddress(AddressError::NotVoter))
            .map_err(change_failure)?;
        let transfer = self.replica.call(|handle| handle.transfer_leadership(&member.address));
        transfer.await.map_err(change_failure)
    }

    /// The learner at this address, if it is waiting for its vote.
    fn nominee_at(&self, address: &str) -> Option<MemberHealth> {
        let mut members = self.node_status()?.health.members.into_iter();
        members.find(|it| it.promotion.is_some() && is_same_address(&it.address, address))
    }

    /// The ID that the node at this address has in its configuration, once it tells us.
    fn claimed_id(&self, address: &str) -> Option<u64> {
        let notes = self.notes();
        let replicas = self.node_status()?.replicas;
        let mut there = replicas.iter().filter(|member| is_same_address(&member.address, address));
        there.find_map(|member| Some(notes.get(&member.replica)?.note.id))
    }

    /// Takes the steps of a plan. Each of them is safe to repeat, unless an operator has changed
    /// the plan in the meantime. So we confirm it with a linearizable read before each.
    async fn carry_out(&self, id: u64, plan: &UnstartedMember) -> Result<(), Error> {
        let is_wanted = async || {
            self.read().await.is_ok() && self.planned(id).is_ok_and(|it| it.as_ref() == Some(plan))
        };
        let replicas =
            || Vec::from_iter(self.node_status().unwrap_or_default().replicas_of(id).cloned());
        // A move keeps the member's role, and does not bring back one that was removed.
        if !is_wanted().await || (plan.is_move && replicas().is_empty()) {
            return Ok(());
        }
        let has_vote = replicas().iter().any(|member| member.is_voter);
        let gets_vote = if plan.is_move { has_vote } else { !plan.is_learner };
        // `add_learner` would call off a promotion that is under way.
        let nominee = self.nominee_at(&plan.raft).filter(|it| it.phase != Phase::Unreachable);
        if !gets_vote || nominee.is_none() {
            self.replica.call(|handle| handle.add_learner(&dialable(&plan.raft))).await?;
        }
        // With a mistyped address, we could otherwise replace a healthy member by another node.
        let identified = async {
            while self.claimed_id(&plan.raft) != Some(id) {
                sleep(TICK).await;
            }
        };
        if timeout(RETRY, identified).await.is_err() {
            return Ok(());
        }
        if gets_vote && is_wanted().await {
            self.replica.call(|handle| handle.add_voter(&dialable(&plan.raft))).await?;
        }
        for old in replicas().iter().filter(|it| !is_same_address(&it.address, &plan.raft)) {
            if is_wanted().await {
                self.replica.call(|handle| handle.remove_member(&old.address)).await?;
            }
        }
        Ok(())
    }
}

/// While this node is the leader, works on all plans at once, since some members may never start.
pub(super) async fn carry_out_plans(database: Arc<Database>) {
    let mut attempts = JoinSet::new();
    let mut running = HashMap::<(u64, UnstartedMember), AbortHandle>::new();
    loop {
        sleep(TICK).await;
        while attempts.try_join_next().is_some() {}
        running.retain(|_, attempt| !attempt.is_finished());
        if database.own_term().is_none() {
            continue;
        }
        let Ok(nodes) = database.store().map(|store| store.nodes().clone()) else { continue };
        for (id, plan) in nodes.into_iter().filter_map(|(id, node)| Some((id, node.unstarted?))) {
            let database = database.clone();
            running.entry((id, plan.clone())).or_insert_with(|| {
                attempts.spawn(async move {
                    if let Err(error) = database.carry_out(id, &plan).await {
                        log::info!("member {id} at {:?} is not ready yet: {error}", plan.raft);
                    }
                    sleep(RETRY).await;
                })
            });
        }
    }
}

/// Keeps this node's ID, name and addresses up to date in the store, so that the other nodes can
/// list them.
pub(super) async fn announce(database: Arc<Database>) {
    let own = &database.own;
    while let Some(status) = database.node_status() {
        if let Some(member) = status.own()
            && status.leader.is_some()
            && status.replicas_of(own.id).count() == 1
            && let Ok(known) = database.store().map(|store| store.nodes().get(&own.id).cloned())
        {
            // Announcing ends a plan, so we wait until our address and our vote match it.
            let plan = known.as_ref().and_then(|known| known.unstarted.as_ref());
            let is_done = plan.is_none_or(|plan| {
                is_same_address(&plan.raft, &own.raft)
                    && (plan.is_move || plan.is_learner || member.is_voter)
            });
            let record = NodeRecord {
                id: own.id,
                name: own.name.clone(),
                http: own.http.clone(),
                client_urls: own.client_urls.iter().map(ToString::to_string).collect(),
                raft: plan.map_or(&own.raft, |plan| &plan.raft).clone(),
                is_learner: !member.is_voter,
                unstarted: None,
            };
            if is_done && known.as_ref() != Some(&record) {
                database.make_own_call(Action::Announce(record)).await;
            }
        }
        sleep(TICK).await;
    }
}

/// While this node is the leader, deletes the store's records of former members. The node that
/// removes a member normally does that, but it may have crashed, or have removed itself.
pub(super) async fn forget_former_members(database: Arc<Database>) {
    loop {
        sleep(TICK).await;
        // The store must not be newer than the list of members.
        if database.own_term().is_some()
            && let Ok(store) = database.store()
            && let Some(status) = database.node_status().filter(|status| status.is_leader)
        {
            let is_former = |id: &u64| status.replicas_of(*id).next().is_none();
            let former = store.members_heard_from().find(is_former);
            drop(store);
            if let Some(id) = former {
                database.make_own_call(Action::ForgetFormer(id)).await;
            }
        }
    }
}
