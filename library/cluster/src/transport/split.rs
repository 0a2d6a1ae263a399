//! Cuts long messages into short ones.
//!
//! The protocol limits a message by its number of transitions, because it cannot know how many
//! bytes they will take on the wire. The transport does know, so this is a job for the transport.

use little_raft::{Body, Entry, LogId, Message};
use std::iter;

/// Splits a message into several that have the same effect if they arrive in order. As with any
/// message, it does no harm if they do not.
///
/// The entries of each part take at most `max_bytes`, as measured by `size_of`. An entry that is
/// larger than that on its own gets a part to itself, and a snapshot is not split either. The entries
/// are only measured as you take the parts, so stop once your transport has enough to do. The leader
/// sends the rest again.
pub fn split_message<T, D>(
    message: Message<T, D>, max_bytes: usize, size_of: impl Fn(&Entry<T>) -> usize,
) -> impl Iterator<Item = Message<T, D>> {
    let mut rest = Some(message);
    iter::from_fn(move || {
        let mut part = rest.take()?;
        // Nearly all messages have one entry or none, and we need not measure those.
        if let Body::Append { prev, entries, commit, sent_at } = &mut part.body
            && entries.len() > 1
        {
            let count = count_fitting(entries, max_bytes, &size_of).max(1);
            if count < entries.len() {
                let prev = LogId { term: entries[count - 1].term, index: prev.index + count };
                let entries = entries.split_off(count);
                let body = Body::Append { prev, entries, commit: *commit, sent_at: *sent_at };
                rest = Some(Message::new(part.from_id, part.to_id, part.term, body));
            }
        }
        Some(part)
    })
}

/// How many of the first entries fit into `max_bytes` together.
fn count_fitting<E>(entries: &[E], max_bytes: usize, size_of: impl Fn(&E) -> usize) -> usize {
    let mut bytes = 0;
    for (count, entry) in entries.iter().enumerate() {
        bytes += size_of(entry);
        if bytes > max_bytes {
            return count;
        }
    }
    entries.len()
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
        let parts = split_message(message, 10, |entry| entry.transitions[0]);
        assert_eq!(Vec::from_iter(parts), expected);
    }
}
