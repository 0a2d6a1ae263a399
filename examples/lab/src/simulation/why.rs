//! Answers questions about the current state, such as why there is no leader, using only what the
//! library reports about itself.

use super::explain::Explanation;
use super::view::{ReplicaView, RoleView};
use little_raft::{Index, Membership, ReplicaID};
use std::collections::{BTreeMap, BTreeSet};

/// A vote that was refused.
pub struct RefusedVote<'a> {
    /// The replica that refused.
    pub voter: ReplicaID,
    /// The replica that asked.
    pub candidate: ReplicaID,
    /// Whether it was a pre-vote.
    pub pre_vote: bool,
    /// The reason, phrased to fit into a sentence.
    pub reason: &'a str,
}

/// A read that is waiting on a leader.
pub struct WaitingRead {
    /// The leader.
    pub replica: ReplicaID,
    /// The replicas that have confirmed its leadership since the read began.
    pub confirmed: BTreeSet<ReplicaID>,
}

fn answer(question: String, text: Vec<String>, section: &str) -> Explanation {
    Explanation { title: question, text, section: section.into() }
}

/// Writes ids like "1, 2 and 4".
pub(crate) fn list(ids: &BTreeSet<ReplicaID>) -> String {
    let mut words: Vec<String> = ids.iter().map(ReplicaID::to_string).collect();
    let Some(last) = words.pop() else { return "none".into() };
    if words.is_empty() { last } else { format!("{} and {last}", words.join(", ")) }
}

/// "replica 1" or "replicas 1 and 2".
fn replicas(ids: &BTreeSet<ReplicaID>) -> String {
    format!("{} {}", if ids.len() == 1 { "replica" } else { "replicas" }, list(ids))
}

/// For each group of voters, says whether these replicas make up a majority of it.
fn majorities(members: &Membership, have: &BTreeSet<ReplicaID>) -> Vec<String> {
    let mut texts = Vec::new();
    let is_joint = !members.outgoing.is_empty();
    for (group, name) in [(&members.voters, "new voters"), (&members.outgoing, "old voters")] {
        if group.is_empty() {
            continue;
        }
        let name = if is_joint { name } else { "voters" };
        let needed = group.len() / 2 + 1;
        let count = group.intersection(have).count();
        texts.push(format!("{count} of the {} {name}; {needed} are needed", group.len()));
    }
    texts
}

/// The questions that the current state raises, with their answers.
pub fn answers(
    views: &[ReplicaView], refused: &[RefusedVote], reads: &[WaitingRead],
) -> Vec<Explanation> {
    let mut answers = Vec::new();
    let leaders: Vec<&ReplicaView> =
        views.iter().filter(|view| view.role == RoleView::Leader).collect();
    let latest = leaders.iter().max_by_key(|view| view.term).copied();
    match latest {
        None => answers.push(why_no_leader(views)),
        Some(leader) => {
            for other in leaders.iter().filter(|other| other.id != leader.id) {
                answers.push(why_two_leaders(leader, other));
            }
            if let Some(uncommitted) = why_not_committed(views, leader) {
                answers.push(uncommitted);
            }
        }
    }
    for read in reads {
        answers.extend(why_read_waits(views, read));
    }
    answers.extend(why_refused(refused));
    if let Some(leader) = latest {
        answers.push(why_this_leader(views, leader));
    }
    answers
}

fn why_read_waits(views: &[ReplicaView], read: &WaitingRead) -> Option<Explanation> {
    let leader = views.iter().find(|view| view.id == read.replica)?;
    let question = format!("Why does replica {} not answer the read?", read.replica);
    let text = format!(
        "There may be a newer leader that it does not know of, and then its state is stale. So it \
         waits until a quorum has answered a message that it sent after the read began \
         (ReadIndex). So far: {}.",
        majorities(&leader.members, &read.confirmed).join(", and ")
    );
    Some(answer(question, vec![text], "thesis §6.4"))
}

/// Explains the refused votes, one answer for each candidate.
fn why_refused(refused: &[RefusedVote]) -> Vec<Explanation> {
    let mut texts: BTreeMap<(ReplicaID, bool), Vec<String>> = BTreeMap::new();
    for RefusedVote { voter, candidate, pre_vote, reason } in refused {
        let text = format!("Replica {voter} refuses, because {reason}.");
        texts.entry((*candidate, *pre_vote)).or_default().push(text);
    }
    let mut answers = Vec::new();
    for ((candidate, pre_vote), mut text) in texts {
        text.push(
            "Little Raft refuses a vote by not answering, unless the term of the request is over."
                .into(),
        );
        let kind = if pre_vote { "pre-votes" } else { "votes" };
        let question = format!("Why does replica {candidate} not get all {kind}?");
        let section = if pre_vote { "thesis §9.6" } else { "§5.2, §5.4.1" };
        answers.push(answer(question, text, section));
    }
    answers
}

fn why_no_leader(views: &[ReplicaView]) -> Explanation {
    let question = "Why is there no leader?".to_string();
    // The most up-to-date log has the latest configuration.
    let Some(known) = views.iter().max_by_key(|view| (view.last(), view.term)) else {
        return answer(question, Vec::new(), "§5.2");
    };
    let mut running = BTreeSet::new();
    for view in views.iter().filter(|view| view.role != RoleView::Down) {
        running.insert(view.id);
    }
    let members = &known.members;
    let can_elect = members.reached_by_quorum(|id| running.contains(&id));
    if !can_elect {
        let text = format!(
            "Too few replicas run: {}. Restart one.",
            majorities(members, &running).join(", and ")
        );
        return answer(question, vec![text], "§5.2");
    }
    let mut text = Vec::new();
    for view in views {
        let kind = match view.role {
            RoleView::PreCandidate if members.all_voters().contains(&view.id) => "pre-votes",
            RoleView::Candidate => "votes",
            _ => continue,
        };
        text.push(format!(
            "Replica {} asks for {kind}, and has those of {}: {}.",
            view.id,
            replicas(&view.votes),
            majorities(members, &view.votes).join(", and ")
        ));
    }
    if text.is_empty() {
        text.push(
            "All wait. When the timer of a replica ends, and it has heard no leader, it campaigns."
                .into(),
        );
    }
    answer(question, text, "§5.2")
}

fn why_two_leaders(leader: &ReplicaView, old: &ReplicaView) -> Explanation {
    let question = "Why do two replicas lead?".to_string();
    if leader.term == old.term {
        let text = format!(
            "Replicas {} and {} both lead term {}. That must never happen, because they could \
             commit different things. In this run, Election Safety is violated.",
            old.id, leader.id, leader.term
        );
        return answer(question, vec![text], "§5.2");
    }
    let text = format!(
        "Replica {} leads term {}, and a quorum elected it. Replica {} led term {} before, and has \
         not heard of the newer term yet. It can still append to its own log, but it gets no \
         quorum, so it commits nothing and answers no reads.",
        leader.id, leader.term, old.id, old.term
    );
    answer(question, vec![text], "§5.1, §5.2")
}

fn entry_title(view: &ReplicaView, index: Index) -> String {
    match view.entry(index) {
        Some(entry) if !entry.text.is_empty() => entry.text.clone(),
        _ => format!("entry {index}"),
    }
}

/// Explains the leader's first uncommitted entry, preferring one that contains letters.
fn why_not_committed(views: &[ReplicaView], leader: &ReplicaView) -> Option<Explanation> {
    let waiting = leader.commit + 1..=leader.last().index;
    let has_text = |index: &Index| leader.entry(*index).is_some_and(|entry| !entry.text.is_empty());
    let index = waiting.clone().find(has_text).or(waiting.min())?;
    let title = format!("Why is {} not committed?", entry_title(leader, index));
    Some(answer(title, why_waits(views, leader, index), "§5.3, §5.4.2"))
}

/// Explains what still has to happen before the leader can commit an entry.
fn why_waits(views: &[ReplicaView], leader: &ReplicaView, index: Index) -> Vec<String> {
    let mut have = BTreeSet::new();
    if leader.durable >= index {
        have.insert(leader.id);
    }
    for peer in &leader.peers {
        if peer.matched >= index {
            have.insert(peer.id);
        }
    }
    let mut text = Vec::new();
    let known = match have.len() {
        0 => "no replica has persisted it yet".to_string(),
        1 => format!("only replica {} has persisted it", list(&have)),
        _ => format!("replicas {} have persisted it", list(&have)),
    };
    text.push(format!(
        "As far as the leader knows, {known}. That is {}.",
        majorities(&leader.members, &have).join(", and ")
    ));
    if let Some(start) = leader.term_start
        && index < start
    {
        text.push(format!(
            "It is also of an older term. A leader counts only entries of its own term, here from \
             entry {start} on. It commits the older ones together with them."
        ));
    }
    let mut down = BTreeSet::new();
    for view in views.iter().filter(|view| view.role == RoleView::Down) {
        if leader.members.all_voters().contains(&view.id) {
            down.insert(view.id);
        }
    }
    if !down.is_empty() {
        let verb = if down.len() == 1 { "is" } else { "are" };
        let text_down = replicas(&down);
        text.push(format!("{}{} {verb} down.", text_down[..1].to_uppercase(), &text_down[1..]));
    }
    text
}

/// Explains an entry in the log of a replica: what it is, how safe it is, and what is missing.
pub fn why_entry(views: &[ReplicaView], replica: ReplicaID, index: Index) -> Option<Explanation> {
    let view = views.iter().find(|view| view.id == replica)?;
    let entry = view.entry(index)?;
    let content = match &entry.members {
        _ if !entry.text.is_empty() => entry.text.clone(),
        Some(members) if entry.is_change && !members.outgoing.is_empty() => format!(
            "the voters {}, together with the former ones {}",
            list(&members.voters),
            list(&members.outgoing)
        ),
        Some(members) if entry.is_change => format!("the voters {}", list(&members.voters)),
        _ => "the empty first entry of a leader".into(),
    };
    let title = format!("Entry {index} of term {}: {content}", entry.term);
    let progress = if index <= view.applied {
        "has applied it. It can never be lost"
    } else if index <= view.commit {
        "knows that it is committed, and applies it next"
    } else if index <= view.durable {
        "has persisted it, but does not know yet whether it is committed"
    } else {
        "is still persisting it. A crash now would lose it there"
    };
    let mut text = vec![format!("Replica {replica} {progress}.")];
    let leader =
        views.iter().filter(|other| other.role == RoleView::Leader).max_by_key(|other| other.term);
    if let Some(leader) = leader
        && index > view.commit
    {
        match leader.entry(index) {
            Some(same) if same.term == entry.term && index <= leader.commit => text.push(format!(
                "The leader, replica {}, has committed it, and says so with its next message.",
                leader.id
            )),
            Some(same) if same.term == entry.term => text.extend(why_waits(views, leader, index)),
            None if index < leader.first => text.push(format!(
                "The leader, replica {}, may have another entry here. This part of its log is not \
                 shown.",
                leader.id
            )),
            _ => text.push(format!(
                "The leader of the latest term, replica {}, does not have this entry, and will \
                 replace it.",
                leader.id
            )),
        }
    }
    Some(answer(title, text, "§5.3, §5.4"))
}

fn why_this_leader(views: &[ReplicaView], leader: &ReplicaView) -> Explanation {
    let mut voters = BTreeSet::new();
    for view in views {
        if view.term == leader.term && view.voted_for == Some(leader.id) {
            voters.insert(view.id);
        }
    }
    let text = format!(
        "In term {}, {} voted for it. Each replica has one vote in a term, so no other replica can \
         have a quorum too.",
        leader.term,
        replicas(&voters)
    );
    answer(format!("Why does replica {} lead?", leader.id), vec![text], "§5.2")
}
