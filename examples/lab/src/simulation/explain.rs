//! What a message says and why it was sent, for readers who do not know the paper yet.

use super::words::content;
use super::world::Packet;
use little_raft::{Body, LogId, Message};
use serde::{Deserialize, Serialize};

/// An explanation for the visitor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explanation {
    /// What it is about.
    pub title: String,
    /// The explanation itself, as a list of paragraphs.
    pub text: Vec<String>,
    /// The section of the paper or the thesis to read for more.
    pub section: String,
}

/// The kind of a message, which determines its colour on the page.
pub fn kind<T, D>(body: &Body<T, D>) -> &'static str {
    match body {
        Body::RequestVote { pre_vote: true, .. } => "pre-vote-request",
        Body::RequestVote { .. } => "vote-request",
        Body::Vote { .. } => "vote",
        Body::Append { entries, .. } if entries.is_empty() => "heartbeat",
        Body::Append { .. } => "append",
        Body::InstallSnapshot { .. } => "snapshot",
        Body::AppendResponse { success: true, .. } => "accept",
        Body::AppendResponse { .. } => "refuse",
        Body::TimeoutNow => "timeout-now",
        Body::NewerTerm => "newer-term",
        _ => "unknown",
    }
}

fn entry_name(id: LogId) -> String {
    if id.index == 0 {
        return "the beginning of the log".into();
    }
    format!("entry {} of term {}", id.index, id.term)
}

/// Explains a message. Its sender may have changed since, so the reasons are in the past tense.
pub fn explain(packet: &Packet) -> Explanation {
    let Message { from_id: from, to_id: to, term, body, .. } = &packet.message;
    let (title, says, why, section) = match body {
        Body::RequestVote { last, pre_vote: true, .. } => (
            "Would you vote for me?",
            format!(
                "My log ends with {}. Would I get your vote in term {}?",
                entry_name(*last),
                term + 1
            ),
            format!(
                "Replica {from} had heard no leader for an election timeout. Before a replica starts \
                 a new term, it asks whether it would win, because a new term would disrupt a leader \
                 that others still hear."
            ),
            "thesis §9.6",
        ),
        Body::RequestVote { last, early: true, .. } => (
            "Vote for me, the leader agrees",
            format!("My log ends with {}. Vote for me in term {term}.", entry_name(*last)),
            format!("The leader has asked replica {from} to take over."),
            "thesis §3.10",
        ),
        Body::RequestVote { last, .. } => (
            "Vote for me",
            format!("My log ends with {}. Vote for me in term {term}.", entry_name(*last)),
            format!(
                "Replica {from} had won the pre-vote, so it started term {term} and voted for itself. \
                 A candidate leads once it has a majority of the votes."
            ),
            "§5.2",
        ),
        Body::Vote { pre_vote: true } => (
            "I would vote for you",
            format!("You would get my vote in term {}.", term + 1),
            format!(
                "Replica {from} heard no leader either, and its log was not more up to date than \
                 that of replica {to}. This promises nothing."
            ),
            "thesis §9.6",
        ),
        Body::Vote { pre_vote: false } => (
            "You have my vote",
            format!("I vote for you in term {term}."),
            format!(
                "Replica {from} had not voted for another replica in term {term}, and its log was \
                 not more up to date than that of replica {to}. The vote is persisted, so it \
                 cannot vote again after a crash."
            ),
            "§5.2, §5.4.1",
        ),
        Body::Append { prev, entries, commit, .. } if entries.is_empty() => (
            "Heartbeat",
            format!(
                "I lead term {term}. The log is committed up to entry {commit}. Do you have {}?",
                entry_name(*prev)
            ),
            format!(
                "Replica {from} sent this as the leader. If followers don't hear their leader for a \
                 while, they elect another one."
            ),
            "§5.2",
        ),
        Body::Append { prev, entries, commit, .. } => {
            let contents: Vec<String> = entries.iter().map(content).collect();
            (
                "New entries",
                format!(
                    "After {} comes: {}. The log is committed up to entry {commit}.",
                    entry_name(*prev),
                    contents.join("; ")
                ),
                format!(
                    "Replica {to} did not have these entries, as far as the leader knew. It \
                     takes them only if it has the entry before them. So two logs with the same \
                     last entry are the same everywhere."
                ),
                "§5.3",
            )
        }
        Body::InstallSnapshot { snapshot, .. } => (
            "My whole state",
            format!(
                "This is the state after {}. Replace yours by it.",
                entry_name(snapshot.last())
            ),
            format!(
                "Replica {to} needed entries that the leader had already compacted, so it was sent the \
                 state that they led to."
            ),
            "§7",
        ),
        Body::AppendResponse { success: true, last, .. } => (
            "I have that",
            format!("My log is the same as yours up to {}, and it is durable.", entry_name(*last)),
            "A leader counts such acknowledgements, and commits an entry of its term once a quorum has \
             persisted it."
                .into(),
            "§5.3",
        ),
        Body::AppendResponse { last, commit, .. } => (
            "Something is missing",
            format!(
                "I do not have the entry before these. My log ends with {}, and is committed up to \
                 entry {commit}.",
                entry_name(*last)
            ),
            "A leader that hears this looks for the index up to which both logs are the same, and goes \
             on from there."
                .into(),
            "§5.3",
        ),
        Body::TimeoutNow => (
            "Take over",
            "Start an election at once.".into(),
            format!(
                "Replica {from} was handing over to replica {to}, which had its whole log."
            ),
            "thesis §3.10",
        ),
        Body::NewerTerm => (
            "Your term is over",
            format!("There is already term {term}."),
            format!(
                "Replica {to} had sent something in an older term. A replica that hears of a newer \
                 term adopts it, and becomes a follower."
            ),
            "§5.1",
        ),
        _ => unreachable!("the lab must explain every kind of message"),
    };
    let mut text = vec![format!("From replica {from} to replica {to}: “{says}”"), why];
    if packet.is_lost {
        text.push("It has met a cut link, so it will not arrive.".into());
    }
    Explanation { title: title.into(), text, section: section.into() }
}
