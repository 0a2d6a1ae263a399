//! Converts the transitions and the snapshot in one of the core's types, between the user's own
//! types and their bytes.

use little_raft::{Body, Entry, Index, LogUpdate, Message, Snapshot};
use little_raft_codec::CodecError;
use std::sync::Arc;

/// Converts an update to other types. `transitions` converts the transitions of the entry at an
/// index, and `state` the data of a snapshot.
pub(crate) fn convert_update<T, D, NewT, NewD>(
    update: LogUpdate<T, D>,
    transitions: impl FnMut(Index, &Entry<T>) -> Result<Vec<NewT>, CodecError>,
    state: impl FnOnce(D) -> Result<NewD, CodecError>,
) -> Result<LogUpdate<NewT, NewD>, CodecError> {
    let LogUpdate { term, voted_for, base, membership, first, entries, snapshot } = update;
    let entries = convert_entries(first, entries, transitions)?;
    let snapshot = snapshot.map(|snapshot| convert_snapshot(snapshot, state)).transpose()?;
    Ok(LogUpdate { term, voted_for, base, membership, first, entries, snapshot })
}

/// Like [`convert_update`], for a message.
pub(crate) fn convert_message<T, D, NewT, NewD>(
    message: Message<T, D>,
    transitions: impl FnMut(Index, &Entry<T>) -> Result<Vec<NewT>, CodecError>,
    state: impl FnOnce(D) -> Result<NewD, CodecError>,
) -> Result<Message<NewT, NewD>, CodecError> {
    let body = match message.body {
        Body::Append { prev, entries, commit, sent_at } => {
            let entries = convert_entries(prev.index.wrapping_add(1), entries, transitions)?;
            Body::Append { prev, entries, commit, sent_at }
        }
        Body::InstallSnapshot { snapshot, membership, sent_at } => {
            let snapshot = convert_snapshot(snapshot, state)?;
            Body::InstallSnapshot { snapshot, membership, sent_at }
        }
        Body::RequestVote { last, pre_vote, early } => Body::RequestVote { last, pre_vote, early },
        Body::Vote { pre_vote } => Body::Vote { pre_vote },
        Body::AppendResponse { success, last, commit, sent_at } => {
            Body::AppendResponse { success, last, commit, sent_at }
        }
        Body::TimeoutNow => Body::TimeoutNow,
        Body::NewerTerm => Body::NewerTerm,
        Body::Recover { nonce } => Body::Recover { nonce },
        Body::Recovered { nonce, floor } => Body::Recovered { nonce, floor },
        _ => return Err("it is an unknown kind of message".to_string().into()),
    };
    Ok(Message::new(message.from_id, message.to_id, message.term, body))
}

pub(crate) fn convert_snapshot<D, NewD>(
    snapshot: Snapshot<D>, state: impl FnOnce(D) -> Result<NewD, CodecError>,
) -> Result<Snapshot<NewD>, CodecError> {
    let Snapshot { last_included_index, last_included_term, data } = snapshot;
    Ok(Snapshot { last_included_index, last_included_term, data: state(data)? })
}

fn convert_entries<T, NewT>(
    first: Index, entries: Vec<Entry<T>>,
    mut convert: impl FnMut(Index, &Entry<T>) -> Result<Vec<NewT>, CodecError>,
) -> Result<Vec<Entry<NewT>>, CodecError> {
    let mut converted = Vec::new();
    for entry in entries {
        let transitions = Arc::new(convert(first.wrapping_add(converted.len()), &entry)?);
        converted.push(Entry { term: entry.term, transitions, membership: entry.membership });
    }
    Ok(converted)
}
