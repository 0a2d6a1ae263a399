//! Cuts long messages into short ones.
//!
//! The protocol limits a message by its number of transitions, because it cannot know how many
//! bytes they will take on the wire. The transport does know, so this is a job for the transport.

use little_raft::{Body, Entry, LogId, Message};
use std::mem::take;

/// Splits a message into several that have the same effect if they arrive in order. As with any
/// message, it does no harm if they do not.
///
/// The entries of each part take at most `max_bytes`, as measured by `size_of`. An entry that is
/// larger than that on its own gets a part to itself, and a snapshot is not split either.
pub fn split_message<T, D>(
    message: Message<T, D>, max_bytes: usize, size_of: impl Fn(&Entry<T>) -> usize,
) -> Vec<Message<T, D>> {
    let Message { from_id, to_id, term, body, .. } = message;
    let with_body = |body| Message::new(from_id, to_id, term, body);
    match body {
        // Nearly all messages have one entry or none, and we need not measure those.
        Body::Append { mut prev, entries, commit, sent_at } if entries.len() > 1 => {
            let mut parts = Vec::new();
            for entries in group(entries, max_bytes, size_of) {
                let last_term = entries.last().map_or(prev.term, |entry| entry.term);
                let last = LogId { term: last_term, index: prev.index + entries.len() };
                parts.push(with_body(Body::Append { prev, entries, commit, sent_at }));
                prev = last;
            }
            parts
        }
        body => vec![with_body(body)],
    }
}

fn group<E>(entries: Vec<E>, max_bytes: usize, size_of: impl Fn(&E) -> usize) -> Vec<Vec<E>> {
    let mut groups = Vec::new();
    let mut current = Vec::new();
    let mut bytes = 0;
    for entry in entries {
        let size = size_of(&entry);
        if !current.is_empty() && bytes + size > max_bytes {
            groups.push(take(&mut current));
            bytes = 0;
        }
        bytes += size;
        current.push(entry);
    }
    groups.push(current);
    groups
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::time::Duration;

    /// An append after the entry `prev`, with entries of these terms and sizes.
    fn append(prev: (usize, usize), entries: &[(usize, usize)]) -> Message<usize> {
        let (term, index) = prev;
        let entry =
            |&(term, size)| Entry { term, transitions: Arc::new(vec![size]), membership: None };
        let entries = entries.iter().map(entry).collect();
        let body = Body::Append {
            prev: LogId { term, index },
            entries,
            commit: 9,
            sent_at: Duration::ZERO,
        };
        Message::new(1, 2, 4, body)
    }

    #[test]
    fn each_part_continues_where_the_previous_one_ends() {
        let message = append((1, 5), &[(1, 4), (2, 6), (3, 1), (3, 50), (4, 2)]);
        let expected = [
            append((1, 5), &[(1, 4), (2, 6)]),
            append((2, 7), &[(3, 1)]),
            append((3, 8), &[(3, 50)]),
            append((3, 9), &[(4, 2)]),
        ];
        assert_eq!(split_message(message, 10, |entry| entry.transitions[0]), expected);
    }
}
