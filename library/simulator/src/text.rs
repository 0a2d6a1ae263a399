//! What happens in a run, as text.

use little_raft::{Body, Entry, Index, LogId, LogUpdate, Message};

fn id(id: LogId) -> String {
    format!("{}@{}", id.index, id.term)
}

/// Entries as `index@term`, with the number of their transitions.
fn entries<T>(first: Index, entries: &[Entry<T>]) -> String {
    let mut texts = Vec::new();
    for (index, entry) in (first..).zip(entries) {
        let content = match &entry.membership {
            Some(membership) => format!("{membership:?}"),
            None => format!("{}", entry.transitions.len()),
        };
        texts.push(format!("{index}@{}: {content}", entry.term));
    }
    texts.join(", ")
}

/// An update in one line.
pub(crate) fn update<T, D>(update: &LogUpdate<T, D>) -> String {
    let vote = update.voted_for.map_or("no vote".into(), |id| format!("vote for {id}"));
    let mut text = format!("term {}, {vote}, base {}", update.term, id(update.base));
    text += &format!(", from {} [{}]", update.first, entries(update.first, &update.entries));
    if let Some(snapshot) = &update.snapshot {
        text += &format!(", snapshot {}", id(snapshot.last()));
    }
    text
}

/// A message in one line.
pub(crate) fn message<T, D>(message: &Message<T, D>) -> String {
    let body = match &message.body {
        Body::RequestVote { pre_vote, early, last } => {
            let kind = if *pre_vote { "RequestPreVote" } else { "RequestVote" };
            let early = if *early { ", early" } else { "" };
            format!("{kind} last {}{early}", id(*last))
        }
        Body::Vote { pre_vote: true } => "PreVote".into(),
        Body::Vote { pre_vote: false } => "Vote".into(),
        Body::Append { prev, entries: new, commit, sent_at } => {
            let new = entries(prev.index + 1, new);
            format!("Append after {} [{new}] commit {commit} sent at {sent_at:?}", id(*prev))
        }
        Body::InstallSnapshot { snapshot, sent_at, .. } => {
            format!("InstallSnapshot {} sent at {sent_at:?}", id(snapshot.last()))
        }
        Body::AppendResponse { success, last, commit, sent_at } => {
            let verdict = if *success { "Accepts" } else { "Rejects" };
            format!("{verdict} last {} commit {commit} sent at {sent_at:?}", id(*last))
        }
        Body::TimeoutNow => "TimeoutNow".into(),
        Body::NewerTerm => "NewerTerm".into(),
        Body::Recover { nonce } => format!("Recover {nonce:x}"),
        Body::Recovered { nonce, floor } => format!("Recovered {nonce:x} floor {}", id(*floor)),
        _ => "an unknown message".into(),
    };
    format!("{body} in term {}", message.term)
}
