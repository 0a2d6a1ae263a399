//! Answers the questions that a moment raises, such as why there is no leader.
//!
//! Each answer is computed from the present state of the world, so none can be stale. Unlike a
//! replica, we see all of that state, and know which entries are committed.

use super::action::LinkState;
use super::explain::Explanation;
use super::node::{Node, Replica};
use super::words::{content, majorities, named};
use super::world::World;
use little_raft::{Body, LogId, Message, ReplicaID, Role};
use std::collections::BTreeSet;

/// The questions that this moment raises, with their answers.
pub fn answers(world: &World) -> Vec<Explanation> {
    let leader = world.leader();
    let mut answers = Vec::from_iter(leader.is_none().then(|| why_no_leader(world)));
    for other in world.leaders() {
        answers.extend(leader.filter(|it| it.id != other.id).map(|it| why_two_leaders(it, other)));
    }
    for node in &world.nodes {
        answers.extend(why_not_committed(world, node));
        answers.extend(why_read_waits(world, node));
        answers.extend(why_not_elected(world, node));
    }
    answers.extend(leader.map(|leader| why_this_leader(world, leader)));
    // Several logs may have the same entry.
    let mut titles = BTreeSet::new();
    answers.retain(|answer| titles.insert(answer.title.clone()));
    answers
}

fn answer(question: String, text: Vec<String>, section: &str) -> Explanation {
    Explanation { title: question, text, section: section.into() }
}

/// Names those of these replicas that are down or paused.
fn stopped(world: &World, ids: &BTreeSet<ReplicaID>) -> Vec<String> {
    let nodes = world.nodes.iter().filter(|node| ids.contains(&node.id) && !node.is_working());
    let state = |node: &Node| if node.is_paused { "paused" } else { "down" };
    nodes.map(|node| format!("Replica {} is {}.", node.id, state(node))).collect()
}

/// Names the links between a replica and these others that are cut.
fn cut_links(world: &World, id: ReplicaID, others: &BTreeSet<ReplicaID>) -> Vec<String> {
    let is_cut = |from, to| world.link(from, to) == LinkState::Cut;
    let directions = [
        ((true, true), "is cut off from"),
        ((true, false), "cannot send to"),
        ((false, true), "cannot hear"),
    ];
    let describe = |(wanted, words)| {
        let has_it = |other: &ReplicaID| (is_cut(id, *other), is_cut(*other, id)) == wanted;
        let ids = BTreeSet::from_iter(others.iter().copied().filter(has_it));
        (!ids.is_empty()).then(|| format!("Replica {id} {words} {}.", named("replica", &ids)))
    };
    directions.into_iter().filter_map(describe).collect()
}

/// What stands between a replica and the voters from which it has yet to hear.
fn obstacles(world: &World, raft: &Replica, have: &BTreeSet<ReplicaID>) -> Vec<String> {
    let mut missing = &raft.log.membership().all_voters() - have;
    let mut text = cut_links(world, raft.id, &missing);
    for other in world.running().filter(|it| missing.contains(&it.id) && it.term > raft.term) {
        text.push(format!("Replica {} is in the later term {}.", other.id, other.term));
    }
    missing.insert(raft.id);
    text.extend(stopped(world, &missing));
    text
}

fn why_no_leader(world: &World) -> Explanation {
    let works = |id| world.node(id).is_some_and(Node::is_working);
    let reaches = |from, to| {
        let links = [world.link(from, to), world.link(to, from)];
        works(to) && !links.contains(&LinkState::Cut)
    };
    // The voters that can reach a quorum, and whether any of them would also get its votes.
    let mut connected = BTreeSet::new();
    let mut can_elect = false;
    for raft in world.running().filter(|raft| works(raft.id) && may_campaign(raft)) {
        let members = raft.log.membership();
        if members.reached_by_quorum(|id| reaches(raft.id, id)) {
            connected.insert(raft.id);
        }
        let is_ahead =
            |id| world.running().any(|it| it.id == id && it.log.last() > raft.log.last());
        can_elect |= members.reached_by_quorum(|id| reaches(raft.id, id) && !is_ahead(id));
    }
    let summary = if connected.is_empty() {
        "No voter can reach a quorum, so none can be elected.".into()
    } else if !can_elect {
        let logs = if connected.len() == 1 { "its log is" } else { "their logs are" };
        let replicas = named("replica", &connected);
        format!("Only {replicas} can reach a quorum, and {logs} too old to win an election.")
    } else if world.running().any(|raft| works(raft.id) && campaign_of(raft).is_some()) {
        "An election is under way.".into()
    } else {
        "All wait. When a voter's timer ends, and it has heard no leader, it campaigns.".into()
    };
    let mut ids = BTreeSet::from_iter(world.nodes.iter().map(|node| node.id));
    let mut text = [vec![summary], stopped(world, &ids)].concat();
    while let Some(id) = ids.pop_first() {
        text.extend(cut_links(world, id, &ids));
    }
    answer("Why is there no leader?".into(), text, "§5.2")
}

/// A voter that is being removed still campaigns until it knows that this is committed (thesis §4.2.2).
pub(crate) fn may_campaign(raft: &Replica) -> bool {
    raft.log.memberships_from(raft.commit).any(|members| members.all_voters().contains(&raft.id))
}

/// If a replica is asking for votes, returns whether they are pre-votes, and those that it has.
fn campaign_of(raft: &Replica) -> Option<(bool, &BTreeSet<ReplicaID>)> {
    let Role::Candidate { pre_vote, votes, .. } = &raft.role else { return None };
    may_campaign(raft).then_some((*pre_vote, votes))
}

fn why_not_elected(world: &World, node: &Node) -> Option<Explanation> {
    let (id, raft) = (node.id, node.raft.as_ref()?);
    let (pre_vote, votes) = campaign_of(raft)?;
    let kind = if pre_vote { "pre-vote" } else { "vote" };
    let share = majorities(raft.log.membership(), votes);
    let mut text =
        vec![format!("It has the {kind} of {}. That is {share}.", named("replica", votes))];
    if !votes.contains(&id) {
        text.push("Its own vote only counts once it has persisted it.".into());
    }
    if world.leader().is_some_and(|leader| !leader.log.membership().all_voters().contains(&id)) {
        text.push(
            "It is no voter in the leader's configuration, but cannot be sure of that.".into(),
        );
    }
    text.extend(obstacles(world, raft, votes));
    let missing = &raft.log.membership().all_voters() - votes;
    for voter in world.nodes.iter().filter(|it| it.id != id && missing.contains(&it.id)) {
        // A real vote may follow a handover, for which a leader is no reason to refuse.
        let body = Body::RequestVote { last: raft.log.last(), pre_vote, early: !pre_vote };
        let reason = voter.refusal(&Message::new(id, voter.id, raft.term, body), world.now);
        text.extend(reason.map(|it| format!("Replica {} would refuse, because {it}.", voter.id)));
    }
    let section = if pre_vote { "thesis §9.6" } else { "§5.2, §5.4.1" };
    Some(answer(format!("Why has replica {id} not won the {kind}?"), text, section))
}

fn why_this_leader(world: &World, leader: &Replica) -> Explanation {
    let ballots = world.ballots.iter().filter(|((term, _), _)| *term == leader.term);
    let voters = ballots.filter(|(_, candidate)| **candidate == leader.id).map(|((_, id), _)| *id);
    let mut text = vec![format!(
        "In term {}, {} voted for it. Each replica has one vote in a term, so no other replica can \
         have a quorum in that term.",
        leader.term,
        named("replica", &voters.chain([leader.id]).collect())
    )];
    text.extend(obstacles(world, leader, &BTreeSet::new()));
    answer(format!("Why does replica {} lead?", leader.id), text, "§5.2")
}

fn why_two_leaders(leader: &Replica, old: &Replica) -> Explanation {
    let text = format!(
        "A quorum has elected replica {} for term {}. Replica {} has not heard of that, and still \
         leads term {}. It can append to its own log, but no quorum follows it any more, so it \
         commits no new write, and answers no new read.",
        leader.id, leader.term, old.id, old.term
    );
    answer(format!("Why does replica {} lead too?", old.id), vec![text], "§5.1, §5.2")
}

fn why_read_waits(world: &World, node: &Node) -> Option<Explanation> {
    let (raft, confirmed) = (node.raft.as_ref()?, node.confirmers_of_read()?);
    let mut text = vec![format!(
        "There may be a newer leader that it does not know of, and then its state is stale. So it \
         waits until a quorum has answered a message that it sent after the read began \
         (ReadIndex). So far, it has {}.",
        majorities(raft.log.membership(), &confirmed)
    )];
    if matches!(raft.role, Role::Leader { since, .. } if raft.applied < since) {
        text.push(
            "It also has to apply its own first entry, or it might lack older writes.".into(),
        );
    }
    text.extend(obstacles(world, raft, &confirmed));
    Some(answer(format!("Why does replica {} not answer the read?", node.id), text, "thesis §6.4"))
}

/// Explains the first entry in a log that is not committed, preferring one that has a letter.
fn why_not_committed(world: &World, node: &Node) -> Option<Explanation> {
    let raft = node.known();
    let ids = (raft.commit + 1..=raft.log.last().index).filter_map(|index| raft.log.id(index));
    let letter = |id: &LogId| Some(raft.log.entry(id.index)?.transitions.concat());
    let is_empty = |id: &LogId| letter(id).is_none_or(|it| it.is_empty());
    let id = ids.filter(|id| !world.is_committed(*id)).min_by_key(is_empty)?;
    let name = if is_empty(&id) { name_of(id).to_lowercase() } else { letter(&id)? };
    Some(answer(format!("Why is {name} not committed?"), why_waits(world, id), "§5.3, §5.4.2"))
}

fn name_of(id: LogId) -> String {
    format!("Entry {} of term {}", id.index, id.term)
}

/// Explains what has to happen before an entry can be committed.
fn why_waits(world: &World, id: LogId) -> Vec<String> {
    let last = world.monitor.invariants.last_committed().id;
    if id.index <= last.index || id.term < last.term {
        return vec![format!(
            "The log is committed up to {}, without this entry. So it can never be committed.",
            name_of(last).to_lowercase()
        )];
    }
    let leader = world.leaders().filter(|it| it.log.contains(id)).max_by_key(|it| it.term);
    let Some((leader, Role::Leader { since, peers, .. })) = leader.map(|it| (it, &it.role)) else {
        let text = "Only a leader commits entries, and no leader has this one. If a replica that has \
                    it is elected, it may still be committed.";
        return vec![text.into()];
    };
    let matched = peers.iter().map(|(id, peer)| (*id, peer.matched));
    let matched = matched.chain([(leader.id, leader.log.durable)]);
    let have = matched.filter(|(_, index)| *index >= id.index).map(|(id, _)| id).collect();
    let mut text = vec![format!(
        "As far as replica {} knows, it is on the disk of {}. That is {}.",
        leader.id,
        named("replica", &have),
        majorities(leader.log.membership(), &have)
    )];
    if id.index < *since {
        text.push(format!(
            "It is of an older term. A leader only counts the copies of its own entries, here from \
             entry {since} on, and commits the older ones along with them."
        ));
    }
    text.extend(obstacles(world, leader, &have));
    text
}

/// Explains an entry that is or was in a replica's log: what it is, and how safe it is.
pub fn why_entry(world: &World, node: &Node, id: LogId) -> Explanation {
    let raft = node.known();
    let entry = raft.log.entry(id.index).filter(|entry| entry.term == id.term);
    let is_committed = world.is_committed(id);
    let progress = match entry {
        None if is_committed && id.index <= raft.log.base.index => "only has it in its snapshot",
        None => "does not have it",
        Some(_) if node.raft.is_none() => "is down, and has it on its disk",
        Some(_) if id.index > raft.log.durable => {
            "has yet to persist it, and would lose it in a crash"
        }
        Some(_) if id.index <= raft.applied => "has applied it",
        Some(_) if id.index <= raft.commit => "knows that it is committed, and applies it next",
        Some(_) => "has persisted it, but has not heard that it is committed",
    };
    let mut text = vec![format!("Replica {} {progress}.", node.id)];
    if is_committed {
        text.push("It is committed, so it can never be lost.".into());
    } else if world.nodes.iter().any(|other| other.known().log.contains(id)) {
        text.push("It is not committed.".into());
        text.extend(why_waits(world, id));
    }
    let content = entry.map(|entry| format!(": {}", content(entry))).unwrap_or_default();
    answer(name_of(id) + &content, text, "§5.3, §5.4")
}
