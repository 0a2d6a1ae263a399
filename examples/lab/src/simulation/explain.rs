//! What a message says and why it was sent, for readers who do not know the paper yet.

use little_raft::{Body, Entry, LogId, Message};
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

fn content<T>(entry: &Entry<T>, text: impl Fn(&T) -> String) -> String {
    let texts: Vec<String> = entry.transitions.iter().map(text).collect();
    let text = texts.join(" ");
    match (text.is_empty(), &entry.membership) {
        (false, _) => text,
        (true, Some(_)) if entry.transitions.is_empty() => "a new configuration".into(),
        _ => "the empty first entry of a leader".into(),
    }
}

/// Explains a message.
pub fn explain<T, D>(message: &Message<T, D>, text: impl Fn(&T) -> String) -> Explanation {
    let Message { from_id: from, to_id: to, term, body, .. } = message;
    let (title, says, why, section) = match body {
        Body::RequestVote { last, pre_vote: true, .. } => (
            "Would you vote for me?",
            format!(
                "My log ends with {}. Would I get your vote in term {}?",
                entry_name(*last),
                term + 1
            ),
            format!(
                "Replica {from} has heard no leader for an election timeout. Before it starts a \
                 new term, it asks whether it would win, because a new term would disrupt a leader \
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
                "Replica {from} has won the pre-vote, so it has started term {term} and voted for \
                 itself. With a majority of the votes it leads."
            ),
            "§5.2",
        ),
        Body::Vote { pre_vote: true } => (
            "I would vote for you",
            format!("You would get my vote in term {}.", term + 1),
            format!(
                "Replica {from} hears no leader either, and its log is not more up-to-date than \
                 that of replica {to}. This promises nothing."
            ),
            "thesis §9.6",
        ),
        Body::Vote { pre_vote: false } => (
            "You have my vote",
            format!("I vote for you in term {term}."),
            format!(
                "Replica {from} has not voted for another replica in term {term}, and its log is \
                 not more up-to-date than that of replica {to}. The vote is persisted, so it \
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
                "Replica {from} leads. If the others do not hear it for a while, they elect \
                 another leader."
            ),
            "§5.2",
        ),
        Body::Append { prev, entries, commit, .. } => {
            let contents: Vec<String> = entries.iter().map(|entry| content(entry, &text)).collect();
            (
                "New entries",
                format!(
                    "After {} comes: {}. The log is committed up to entry {commit}.",
                    entry_name(*prev),
                    contents.join(", ")
                ),
                format!(
                    "Replica {to} does not have these entries yet, as far as the leader knows. It \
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
                "Replica {to} needs entries that the leader has already compacted, so it gets the \
                 state that they led to."
            ),
            "§7",
        ),
        Body::AppendResponse { success: true, last, .. } => (
            "I have that",
            format!("My log is the same as yours up to {}, and it is durable.", entry_name(*last)),
            format!(
                "Replica {to} counts such acknowledgements. What a quorum has persisted is \
                 committed."
            ),
            "§5.3",
        ),
        Body::AppendResponse { last, commit, .. } => (
            "Something is missing",
            format!(
                "I do not have the entry before these. My log ends with {}, and is committed up to \
                 entry {commit}.",
                entry_name(*last)
            ),
            format!(
                "Replica {to} now looks for the index up to which both logs are the same, and goes \
                 on from there."
            ),
            "§5.3",
        ),
        Body::TimeoutNow => (
            "Take over",
            "Start an election at once.".into(),
            format!(
                "Replica {from} transfers its leadership to replica {to}, which has the whole log."
            ),
            "thesis §3.10",
        ),
        Body::NewerTerm => (
            "Your term is over",
            format!("There is already term {term}."),
            format!(
                "Replica {to} has sent something in an older term. Now it knows the newer one, and \
                 follows."
            ),
            "§5.1",
        ),
        _ => unreachable!("the lab must explain every kind of message"),
    };
    let text = vec![format!("“{says}”"), why];
    Explanation { title: title.into(), text, section: section.into() }
}
