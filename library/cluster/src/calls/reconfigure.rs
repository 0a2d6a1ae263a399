//! The leader's side of changes. Each time that a caller asks for a change, we compare the core's
//! status with what the caller wants, and take one step towards that goal. A `Reconfigurer` lasts
//! for one term.

use super::handover::{Handover, HandoverStep, READY_TIMEOUT_FRACTION};
use crate::api::address::Address;
use crate::api::error::AddressError;
use crate::api::phase::Phase;
use crate::protocol::discovery::Newcomer;
use crate::protocol::entry::Transition;
use crate::protocol::message::{Change, ChangeError, ChangeID, Output, PeerMessage};
use crate::protocol::meta::Addresses;
use crate::protocol::nomination::{Nomination, Nominations, Nominees};
use crate::protocol::stats::GroupHealth;
use little_raft::{Index, Membership, Progress, RejectionReason, ReplicaID, Request, Role, Status};
use little_raft_system as system;
use little_raft_system::simulator::Action;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

#[derive(Default)]
pub(crate) struct Reconfigurer {
    /// The session of each replica that asks for changes, keyed by its incarnation.
    sessions: HashMap<u64, Session>,
    /// The changes that callers have asked for since the last status.
    change_requests: Vec<ChangeRequest>,
    /// The request that the core has yet to accept or reject, and the ID of the change that it is
    /// for.
    request: Option<(Option<ChangeID>, Request)>,
    /// What we have yet to propose.
    proposals: Vec<Transition>,
    /// Whether somebody has asked for us to be the leader.
    is_chosen: bool,
    /// Whether somebody has asked for a consistency check.
    wants_check: bool,
    nominations: Nominations,
    /// Whether we have proposed other nominees, which are not committed yet.
    is_nominating: bool,
    /// The learners that we have promoted.
    promoted: BTreeSet<ReplicaID>,
}

/// A caller's request for a change, which it repeats until it gets the result.
pub(crate) struct ChangeRequest {
    pub(crate) caller: ReplicaID,
    pub(crate) id: ChangeID,
    /// As in [`PeerMessage::Change`].
    pub(crate) oldest: u64,
    pub(crate) change: Change,
}

/// If we forgot a change while its caller still asks for it, we could make it twice, or make it and
/// also refuse it. So the caller tells us which changes we may forget (thesis §6.3).
#[derive(Default)]
struct Session {
    /// The lowest number that the caller may still ask for. We ignore late messages below it.
    oldest: u64,
    /// The changes that we remember, by their numbers.
    records: BTreeMap<u64, ChangeRecord>,
}

/// What we remember about a change, so that a repeated message does not repeat a step.
struct ChangeRecord {
    caller: ReplicaID,
    /// The commit index at the change's first step. A new voter must have applied the log up to
    /// this index.
    first_commit: Index,
    /// The members at the change's first step, or `None` if another change was under way then.
    first_members: Option<Arc<Membership>>,
    /// Once we have proposed a probe, an index that was not committed yet at that time.
    probe: Option<Index>,
    handover: Handover,
    stage: ChangeStage,
}

/// How far a change has got.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ChangeStage {
    Begun,
    /// We have proposed to nominate the learner.
    Proposed,
    /// The new membership is in the log. We must not append it again if somebody else undoes it.
    Appended,
    Finished(Result<(), ChangeError>),
}

/// What a change needs next.
enum Step {
    Wait,
    Probe,
    SetNominees(Nominees),
    Transfer(ReplicaID),
    ChangeMembers(Membership),
    Finish(Result<(), ChangeError>),
}

impl Reconfigurer {
    /// Queues a request. As for a read, the core must first have confirmed that we still lead.
    /// Otherwise we could answer from a membership that is out of date.
    pub(crate) fn on_change_request(&mut self, asked: ChangeRequest) {
        Action::AcceptsChange(asked.id.sent_by(asked.caller)).observe();
        self.change_requests.push(asked);
    }

    pub(crate) fn on_nominations(&mut self, committed: &Nominations) {
        if committed.index != self.nominations.index {
            self.nominations = committed.clone();
            self.is_nominating = false;
        }
    }

    /// Takes the next step of the changes that were asked for. The core handles one request at a
    /// time, so once `request` is set, the remaining callers have to ask again. `election` is the
    /// longest election timeout.
    pub(crate) fn on_status(
        &mut self, status: &Status, addresses: &Addresses, group_health: &GroupHealth,
        election: Duration, now: Instant, output: &mut Output,
    ) {
        for asked in take(&mut self.change_requests) {
            self.remember(&asked, status, election, now);
            self.take_step(asked, status, addresses, group_health, output);
        }
    }

    /// Updates the record of a change, and drops the records of changes that its caller is done
    /// with. Even a change that has to wait needs a record, so that we notice if another change
    /// alters the members first.
    fn remember(
        &mut self, asked: &ChangeRequest, status: &Status, election: Duration, now: Instant,
    ) {
        let ChangeRequest { caller, id, oldest, .. } = *asked;
        let session = self.sessions.entry(id.incarnation).or_default();
        session.oldest = session.oldest.max(oldest);
        session.records = session.records.split_off(&session.oldest);
        if id.number < session.oldest {
            log::debug!("ignoring a late request of replica {caller} for a change that is over");
            return;
        }
        let record = session.records.entry(id.number).or_insert_with(|| ChangeRecord {
            caller,
            first_commit: status.commit,
            first_members: settled_members(status),
            probe: None,
            handover: Handover::new(status, election / READY_TIMEOUT_FRACTION, now),
            stage: ChangeStage::Begun,
        });
        record.handover.on_status(status, now);
    }

    fn take_step(
        &mut self, asked: ChangeRequest, status: &Status, addresses: &Addresses,
        group_health: &GroupHealth, output: &mut Output,
    ) {
        let ChangeRequest { caller, id, change, .. } = asked;
        let session = self.sessions.get_mut(&id.incarnation);
        let Some(record) = session.and_then(|it| it.records.get_mut(&id.number)) else { return };
        if self.request.is_some() {
            return;
        }
        // Only changes to the nominees wait for our `Nominate` entry, because a leader whose store
        // hangs may never append that entry.
        if self.is_nominating && change.concerns_nominees() {
            return;
        }
        let nominees = &self.nominations.nominees;
        match next_step(&change, record, status, addresses, nominees, group_health) {
            Step::Wait => {}
            Step::SetNominees(mut nominees) => {
                if matches!(change, Change::Nominate(_)) {
                    record.stage = ChangeStage::Proposed;
                }
                nominees.retain(|id, _| status.membership.learners.contains(id));
                self.is_nominating = true;
                self.proposals.push(Transition::Nominate(nominees));
            }
            Step::Probe => {
                record.probe = Some(status.commit + 1);
                self.proposals.push(Transition::Noop);
            }
            Step::Transfer(to) => {
                self.request = Some((Some(id), Request::TransferLeadership(to)));
            }
            Step::ChangeMembers(Membership { voters, learners, .. }) => {
                self.promoted.extend(voters.difference(&status.membership.voters));
                Action::ChangesMembers(id.sent_by(caller)).observe();
                self.request = Some((Some(id), Request::ChangeMembers { voters, learners }));
            }
            // The nominee may have had its vote for a while, without this caller noticing.
            Step::Finish(Err(ChangeError::WrongAddress(AddressError::Removed))) if matches!(&change, Change::Promote(new) if self.promoted.contains(&new.id)) =>
            {
                self.finish(id, Err(ChangeError::OutcomeUnknown), output);
            }
            Step::Finish(result) => {
                self.wants_check |= change == Change::Check;
                self.is_chosen |= result.is_ok() && matches!(change, Change::Transfer(_));
                self.finish(id, result, output);
            }
        }
    }

    pub(crate) fn take_proposals(&mut self) -> Vec<Transition> {
        take(&mut self.proposals)
    }

    pub(crate) fn take_wants_check(&mut self) -> bool {
        take(&mut self.wants_check)
    }

    pub(crate) fn is_chosen(&self) -> bool {
        self.is_chosen
    }

    /// Transfers the leadership although no caller has asked for that, unless we are busy.
    pub(crate) fn hand_over(&mut self, to: ReplicaID) {
        self.request.get_or_insert((None, Request::TransferLeadership(to)));
    }

    pub(crate) fn request(&self) -> Option<Request> {
        self.request.as_ref().map(|(_, request)| request.clone())
    }

    pub(crate) fn on_request_result(
        &mut self, result: Result<(), RejectionReason>, output: &mut Output,
    ) {
        let Some((Some(id), request)) = self.request.take() else { return };
        let Some(record) = self.record(id) else { return };
        match (result, request) {
            (Ok(()), Request::ChangeMembers { .. }) => record.stage = ChangeStage::Appended,
            (Err(RejectionReason::NoQuorum), _) => {
                self.finish(id, Err(ChangeError::NotReady(None)), output);
            }
            // The other rejections are temporary, and the caller will ask again.
            _ => {}
        }
    }

    fn record(&mut self, id: ChangeID) -> Option<&mut ChangeRecord> {
        self.sessions.get_mut(&id.incarnation)?.records.get_mut(&id.number)
    }

    fn finish(&mut self, id: ChangeID, result: Result<(), ChangeError>, output: &mut Output) {
        if let Some(record) = self.record(id) {
            record.stage = ChangeStage::Finished(result);
            output.send(record.caller, PeerMessage::Changed { id, result });
        }
    }
}

fn next_step(
    change: &Change, record: &mut ChangeRecord, status: &Status, addresses: &Addresses,
    nominees: &Nominees, group_health: &GroupHealth,
) -> Step {
    if let ChangeStage::Finished(result) = record.stage {
        return Step::Finish(result);
    }
    let Role::Leader { peers, transferee, .. } = &status.role else { return Step::Wait };
    if let Change::Set { voters, learners } = change
        && record.stage != ChangeStage::Appended
        && would_undo(listed(voters, learners, status, addresses), record, status, nominees)
    {
        return Step::Finish(Err(ChangeError::ChangeInProgress));
    }
    if transferee.is_some() || status.is_changing {
        return Step::Wait;
    }
    // No change is in progress, so a membership that we have appended is committed.
    if record.stage == ChangeStage::Appended {
        return Step::Finish(Ok(()));
    }
    let current = &status.membership;
    let mut wanted = Membership::clone(current);
    match change {
        Change::Check | Change::KeepGroup => return Step::Finish(Ok(())),
        Change::Probe => {
            let Some(probe) = record.probe else { return Step::Probe };
            let could_restart =
                |id| group_health.member(id).is_some_and(|it| it.files_checked >= probe);
            let is_done = current
                .voters
                .iter()
                .all(|id| has_stored(*id, probe, status, peers) && could_restart(*id));
            return if is_done { Step::Finish(Ok(())) } else { Step::Wait };
        }
        Change::Transfer(address) => {
            let voter = member_at(address, &current.voters, addresses);
            return step_to_leader(voter, &mut record.handover, status, group_health);
        }
        Change::Nominate(new) => return step_to_nominee(new, record.stage, current, nominees),
        Change::Add(new) | Change::AddLearner(new) | Change::Promote(new)
            if current.voters.contains(&new.id) =>
        {
            // A delayed join request may have added a replica that used to run at this address.
            wanted.learners.retain(|id| !(new.may_replace && new.replaces(*id, addresses)));
        }
        // Only a replica's own join request can be blocked, and nobody reads its result.
        Change::Add(new) | Change::AddLearner(new) | Change::Promote(new)
            if new.is_blocked_by(current.members(), addresses) =>
        {
            return Step::Finish(Err(ChangeError::WrongAddress(AddressError::Removed)));
        }
        Change::Add(new) | Change::AddLearner(new) if !new.is_initialized => {
            wanted.learners.retain(|id| !new.replaces(*id, addresses));
            wanted.learners.insert(new.id);
        }
        Change::Add(new) | Change::AddLearner(new) | Change::Promote(new)
            if !current.learners.contains(&new.id) =>
        {
            return Step::Finish(Err(ChangeError::WrongAddress(AddressError::Removed)));
        }
        Change::Add(_) | Change::AddLearner(_) => {}
        Change::Promote(new) if !nominees.contains_key(&new.id) => {
            return Step::Finish(Err(ChangeError::WrongAddress(AddressError::Removed)));
        }
        Change::Promote(new) => {
            wanted.learners.remove(&new.id);
            wanted.voters.retain(|id| !new.replaces(*id, addresses));
            wanted.voters.insert(new.id);
        }
        Change::Remove(address) if !addresses.values().any(|known| known == address) => {
            return Step::Finish(Err(ChangeError::WrongAddress(AddressError::Unknown)));
        }
        Change::Remove(address) => {
            wanted.voters.retain(|id| addresses.get(id) != Some(address));
            wanted.learners.retain(|id| addresses.get(id) != Some(address));
        }
        Change::Demote(address) if member_at(address, &current.members(), addresses).is_none() => {
            return Step::Finish(Err(ChangeError::WrongAddress(AddressError::Unknown)));
        }
        Change::Demote(address) => {
            let demoted = wanted.voters.extract_if(.., |id| addresses.get(id) == Some(address));
            wanted.learners.extend(demoted);
        }
        Change::Set { voters, learners } => {
            let Some(list) = listed(voters, learners, status, addresses) else {
                return Step::Finish(Err(ChangeError::WrongAddress(AddressError::Unknown)));
            };
            wanted = list;
        }
    }
    // A voter whose store is behind soon takes no more entries, and would hold up the quorum (thesis
    // §4.2.1). The report is a moment old, so it has to show entries that are as recent as the call.
    for &id in wanted.voters.difference(&current.voters) {
        let Some(member) = group_health.member(id) else { return Step::Wait };
        let is_nominee = matches!(change, Change::Promote(_));
        if is_nominee && member.phase.needs_operator() {
            return Step::Finish(Err(ChangeError::NotPromoted(member.phase)));
        }
        if !is_nominee && !member.is_ready() {
            return Step::Finish(Err(ChangeError::NotReady(Some(member.phase))));
        }
        if !member.is_ready() || member.applied.min(member.stored) < record.first_commit {
            return Step::Wait;
        }
    }
    let remaining = nominees_after(change, current, &wanted, addresses, nominees);
    match step_to_members(wanted, record, status, peers, group_health) {
        Step::ChangeMembers(_) | Step::Finish(Ok(())) if remaining != *nominees => {
            Step::SetNominees(remaining)
        }
        step => step,
    }
}

/// The current members, or `None` during a membership change. A new leader's first entry repeats
/// the membership. The core counts that entry as a change, but we don't, because the members stay
/// the same.
fn settled_members(status: &Status) -> Option<Arc<Membership>> {
    let is_new = matches!(status.role, Role::Leader { since, .. } if status.commit < since);
    (is_new || !status.is_changing).then(|| status.membership.clone())
}

/// The membership that a `Change::Set` asks for, or `None` if it lists an address that is not a
/// member.
fn listed(
    voters: &BTreeSet<Address>, learners: &BTreeSet<Address>, status: &Status,
    addresses: &Addresses,
) -> Option<Membership> {
    let mut list = Membership::default();
    list.voters = members_at(voters, &status.membership, addresses)?;
    list.learners = &members_at(learners, &status.membership, addresses)? - &list.voters;
    Some(list)
}

/// Whether a `Change::Set` could undo another change. Suppose that two callers each list all
/// members but one, and leave out different voters. Both changes wait for their probes, and then
/// the first list is committed. The second list still names the voter that the first has dropped,
/// and would bring it back.
///
/// A list that matches the latest members undoes nothing. It may be the very change that is under
/// way, if its caller has timed out or has asked an earlier leader.
fn would_undo(
    list: Option<Membership>, record: &ChangeRecord, status: &Status, nominees: &Nominees,
) -> bool {
    let current = &status.membership;
    let is_overtaken = record.first_members.as_ref() != Some(current);
    let Some(list) = list else { return is_overtaken };
    let is_latest = list.voters == current.voters && list.learners == current.learners;
    let is_called_off = |id| current.learners.contains(id) && !list.voters.contains(id);
    (is_overtaken && !is_latest) || nominees.keys().any(is_called_off)
}

/// If `new` is no learner, the `Promote` that follows finds out why.
fn step_to_nominee(
    new: &Newcomer, stage: ChangeStage, current: &Membership, nominees: &Nominees,
) -> Step {
    let is_nominee = nominees.get(&new.id).is_some_and(|it| it.may_replace || !new.may_replace);
    if is_nominee || stage == ChangeStage::Proposed || !current.learners.contains(&new.id) {
        return Step::Finish(Ok(()));
    }
    let nomination = Nomination { made_at: system::unix_time(), may_replace: new.may_replace };
    let mut nominees = nominees.clone();
    nominees.insert(new.id, nomination);
    Step::SetNominees(nominees)
}

/// The nominees that remain after `change`. A nominee loses its nomination if the change explicitly
/// names it as a learner, or turns it back into a learner.
fn nominees_after(
    change: &Change, current: &Membership, wanted: &Membership, addresses: &Addresses,
    nominees: &Nominees,
) -> Nominees {
    let is_withdrawn = |id: &ReplicaID| match change {
        Change::Demote(address) if addresses.get(id) == Some(address) => true,
        Change::AddLearner(new) => new.id == *id,
        _ => !current.learners.contains(id),
    };
    let mut remaining = nominees.clone();
    remaining.retain(|id, _| !(wanted.learners.contains(id) && is_withdrawn(id)));
    remaining
}

/// If a change gives up a healthy voter, and leaves no quorum that is ready, returns the phase of a
/// voter that is not ready. Removing a broken voter makes nothing worse, so such a change never has
/// to wait.
fn unready_in_quorum(
    current: &Membership, wanted: &Membership, group_health: &GroupHealth,
) -> Option<Phase> {
    // After an election or a restart, a healthy voter needs a moment to get back to `Serving`.
    let is_healthy = |id: &&ReplicaID| match group_health.phase_of(**id) {
        Phase::Loading => group_health.member(**id).is_some_and(|member| member.applied > 0),
        phase => matches!(phase, Phase::Serving | Phase::Leaderless),
    };
    let lost = current.voters.difference(&wanted.voters).filter(is_healthy).count();
    let gained = wanted.voters.difference(&current.voters).count();
    if lost <= gained || wanted.reached_by_quorum(|id| group_health.is_ready(id)) {
        return None;
    }
    let unready = wanted.voters.iter().find(|id| !group_health.is_ready(**id))?;
    Some(group_health.phase_of(*unready))
}

/// Whether the member `id` has stored the log up to `index`. We are not among the `peers`, so for
/// ourselves we use the commit index, because we only commit what we have written.
fn has_stored(
    id: ReplicaID, index: Index, status: &Status, peers: &BTreeMap<ReplicaID, Progress>,
) -> bool {
    peers.get(&id).map_or(status.commit, |peer| peer.matched) >= index
}

fn member_at(
    address: &Address, members: &BTreeSet<ReplicaID>, addresses: &Addresses,
) -> Option<ReplicaID> {
    members.iter().copied().find(|id| addresses.get(id) == Some(address))
}

/// `None` unless there is a member at each of the `wanted` addresses. If a learner is replacing a
/// voter at one of these addresses, it is the learner that runs there.
fn members_at(
    wanted: &BTreeSet<Address>, current: &Membership, addresses: &Addresses,
) -> Option<BTreeSet<ReplicaID>> {
    let find = |address| {
        let learner = member_at(address, &current.learners, addresses);
        learner.or_else(|| member_at(address, &current.voters, addresses))
    };
    wanted.iter().map(find).collect()
}

fn step_to_leader(
    voter: Option<ReplicaID>, handover: &mut Handover, status: &Status, group_health: &GroupHealth,
) -> Step {
    let Some(wanted) = voter else {
        return Step::Finish(Err(ChangeError::WrongAddress(AddressError::NotVoter)));
    };
    if status.leader == Some(wanted) {
        return Step::Finish(Ok(()));
    }
    let is_ready = group_health.is_ready(wanted);
    match handover.step_to(wanted, status, &|_, _| is_ready) {
        HandoverStep::Transfer(to) => Step::Transfer(to),
        HandoverStep::GiveUp => Step::Finish(Err(ChangeError::TransferFailed)),
        HandoverStep::Wait if is_ready => Step::Wait,
        HandoverStep::Wait => {
            Step::Finish(Err(ChangeError::NotReady(Some(group_health.phase_of(wanted)))))
        }
    }
}

fn step_to_members(
    wanted: Membership, record: &mut ChangeRecord, status: &Status,
    peers: &BTreeMap<ReplicaID, Progress>, group_health: &GroupHealth,
) -> Step {
    if wanted == *status.membership {
        return Step::Finish(Ok(()));
    }
    // The core goes by the number of entries that a voter lacks, but a snapshot can take minutes.
    let is_available = |id| {
        let awaits_snapshot = peers.get(&id).is_some_and(|it| it.snapshot_sent_at.is_some());
        !awaits_snapshot && group_health.phase_of(id) != Phase::Unreachable
    };
    if !wanted.reached_by_quorum(is_available) {
        return Step::Finish(Err(ChangeError::NotReady(None)));
    }
    if let Some(phase) = unready_in_quorum(&status.membership, &wanted, group_health) {
        return Step::Finish(Err(ChangeError::NotReady(Some(phase))));
    }
    // In an idle group, a voter whose disk has hung still answers heartbeats. If the new quorum
    // needed that voter, we could neither commit the change nor take it back. So the new voters
    // first have to write an entry, which we call a *probe*.
    if wanted.voters != status.membership.voters {
        let Some(probe) = record.probe else { return Step::Probe };
        if !wanted.reached_by_quorum(|id| has_stored(id, probe, status, peers)) {
            return Step::Wait;
        }
    }
    if status.leader.is_some_and(|us| wanted.voters.contains(&us)) {
        return Step::ChangeMembers(wanted);
    }
    // A leader that removed itself would leave the group leaderless for an election timeout. So we
    // hand over to a voter that stays, which then removes us (thesis §4.2.2). If none takes over, we
    // remove ourselves after all.
    match record.handover.step_down(&wanted, status, &|id, _| group_health.is_ready(id)) {
        HandoverStep::Wait => Step::Wait,
        HandoverStep::Transfer(to) => Step::Transfer(to),
        HandoverStep::GiveUp => Step::ChangeMembers(wanted),
    }
}
