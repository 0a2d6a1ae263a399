//! A list of events that a state keeps for its readers.

use serde::ser::{SerializeMap, SerializeStruct};
use serde::{Deserialize, Serialize, Serializer};
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;

/// After a clone, the next change copies up to this many events at either end, and the list of the
/// chunks. The value keeps both small, for large events and for a million of them.
const CHUNK: usize = 64;

/// The events that a state has produced, for readers that [`follow`](crate::Handle::follow) them. Keep
/// it in a field, and [`push`](Self::push) to it while you apply a command.
///
/// ```
/// use little_raft_cluster::feed::{Cursor, Feed};
/// use little_raft_cluster::{State, testing::TestCluster};
/// use std::time::Duration;
///
/// #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// struct Chat {
///     messages: Feed<String>,
/// }
///
/// impl State for Chat {
///     type Command = String;
///     type Outcome = ();
///
///     fn apply(&mut self, message: String) {
///         self.messages.push(message);
///         self.messages.keep_last(10_000);
///     }
/// }
///
/// let cluster = TestCluster::of(Chat::default(), 3);
/// cluster.submit("hello".into())?;
/// let timeout = Duration::from_secs(30);
/// let page = cluster.replica(2).follow(|chat| &chat.messages, Cursor::default(), 100, timeout);
/// assert_eq!(page.wait()?.events, ["hello"]);
/// # Ok::<(), little_raft_cluster::Error>(())
/// ```
///
/// The events are numbered from 0, and keep their numbers when older ones are trimmed. **Never replace
/// a feed with a new one,** which would use the numbers again. To empty it, call `keep_last(0)`.
///
/// The events are part of the state, so they take memory, and each snapshot writes them. But clones
/// share them, so the pause for a snapshot does not grow with the feed.
#[derive(Deserialize)]
#[serde(try_from = "Stored<E>", bound = "E: Clone + Deserialize<'de>")]
pub struct Feed<E> {
    start: u64,
    end: u64,
    /// None is empty, and all but the first and the last have [`CHUNK`] events.
    chunks: Arc<VecDeque<Arc<VecDeque<E>>>>,
}

/// Each event is stored under its number, so that the replicas' digests notice another order.
#[derive(Deserialize)]
struct Stored<E> {
    start: u64,
    events: BTreeMap<u64, E>,
}

impl<E> Feed<E> {
    /// The number of the oldest event that has not been trimmed.
    pub fn start(&self) -> u64 {
        self.start
    }

    /// The number that the next event gets.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// Whether no event was ever pushed. If a rolling upgrade adds a feed to a state, give the field
    /// `#[serde(default, skip_serializing_if = "Feed::is_unused")]`.
    pub fn is_unused(&self) -> bool {
        self.end == 0
    }

    /// The events that have not been trimmed, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &E> {
        self.iter_from(self.start)
    }

    /// Returns nothing unless we have the event with this number.
    pub(crate) fn iter_from(&self, number: u64) -> impl Iterator<Item = &E> {
        let (mut chunk, mut skipped) = (self.chunks.len(), 0);
        if (self.start..self.end).contains(&number) {
            let position = (number - self.start) as usize;
            (chunk, skipped) = match position.checked_sub(self.chunks[0].len()) {
                None => (0, position),
                Some(after_first) => (1 + after_first / CHUNK, after_first % CHUNK),
            };
        }
        self.chunks.range(chunk..).flat_map(|chunk| chunk.iter()).skip(skipped)
    }
}

impl<E: Clone> Feed<E> {
    /// Appends an event.
    pub fn push(&mut self, event: E) {
        let chunks = Arc::make_mut(&mut self.chunks);
        match chunks.back_mut() {
            Some(last) if last.len() < CHUNK => Arc::make_mut(last).push_back(event),
            _ => chunks.push_back(Arc::new(VecDeque::from([event]))),
        }
        self.end += 1;
    }

    /// Trims the feed to its latest `count` events. For a fixed limit, call this after each push.
    pub fn keep_last(&mut self, count: u64) {
        self.trim_before(self.end.saturating_sub(count));
    }

    /// Drops the events with lower numbers. To drop what a reader has handled, send the
    /// [`number_of`](crate::Handle::number_of) its cursor in a command.
    pub fn trim_before(&mut self, number: u64) {
        while self.start < number.min(self.end) {
            let chunks = Arc::make_mut(&mut self.chunks);
            let count = (number - self.start).min(chunks[0].len() as u64);
            if count == chunks[0].len() as u64 {
                chunks.pop_front();
            } else {
                Arc::make_mut(&mut chunks[0]).drain(..count as usize);
            }
            self.start += count;
        }
    }
}

impl<E: Clone> TryFrom<Stored<E>> for Feed<E> {
    type Error = &'static str;

    fn try_from(Stored { start, events }: Stored<E>) -> Result<Feed<E>, Self::Error> {
        if start > u64::MAX / 2 {
            return Err("a feed begins at a number that no feed can reach");
        }
        let mut feed = Feed { start, end: start, chunks: Arc::default() };
        for (number, event) in events {
            if number != feed.end {
                return Err("the events of a feed are not numbered consecutively");
            }
            feed.push(event);
        }
        Ok(feed)
    }
}

impl<E: Serialize> Serialize for Feed<E> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut fields = to.serialize_struct("Feed", 2)?;
        fields.serialize_field("start", &self.start)?;
        fields.serialize_field("events", &Numbered(self))?;
        fields.end()
    }
}

struct Numbered<'a, E>(&'a Feed<E>);

impl<E: Serialize> Serialize for Numbered<'_, E> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let Numbered(feed) = self;
        let mut map = to.serialize_map(Some((feed.end - feed.start) as usize))?;
        for (number, event) in (feed.start..feed.end).zip(feed.iter()) {
            map.serialize_entry(&number, event)?;
        }
        map.end()
    }
}

impl<E> Default for Feed<E> {
    fn default() -> Feed<E> {
        Feed { start: 0, end: 0, chunks: Arc::default() }
    }
}

impl<E> Clone for Feed<E> {
    fn clone(&self) -> Feed<E> {
        Feed { chunks: self.chunks.clone(), ..*self }
    }
}

impl<E: PartialEq> PartialEq for Feed<E> {
    fn eq(&self, other: &Feed<E>) -> bool {
        self.start == other.start && self.iter().eq(other.iter())
    }
}

impl<E: Eq> Eq for Feed<E> {}

impl<E: fmt::Debug> fmt::Debug for Feed<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries((self.start..self.end).zip(self.iter())).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use little_raft_codec::{decode, digest_of_state, encode, structure::mix};

    #[test]
    fn a_feed_is_a_list_without_its_beginning_and_its_clones_never_change() {
        let mut feed = Feed::default();
        let mut clones = Vec::new();
        for step in 0..600 {
            let dice = |below: u64| mix(step, below) % below;
            (0..dice(150)).for_each(|_| feed.push(feed.end()));
            let wanted_start = match dice(5) {
                0 => feed.end().saturating_sub(dice(300)),
                1 => feed.start() + dice(90),
                _ => 0,
            };
            let before = feed.start();
            feed.trim_before(wanted_start);
            assert_eq!(feed.start(), wanted_start.clamp(before, feed.end()));
            let from = (feed.start() + dice(400)).saturating_sub(9);
            let expected = if from < feed.start() { 0..0 } else { from..feed.end() };
            assert!(feed.iter_from(from).copied().eq(expected));
            if dice(7) == 0 {
                clones.push(feed.clone());
            }
            if dice(11) == 0 {
                feed = decode(&encode(&feed).unwrap(), &[]).unwrap();
            }
        }
        for clone in clones {
            assert!(clone.iter().copied().eq(clone.start()..clone.end()));
        }
    }

    #[test]
    fn replicas_notice_events_in_another_order() {
        let digest = |events: [u8; 2]| {
            let mut feed = Feed::default();
            events.into_iter().for_each(|event| feed.push(event));
            digest_of_state(&feed).unwrap().in_any_order
        };
        assert_ne!(digest([1, 2]), digest([2, 1]));
    }

    #[test]
    fn a_stored_feed_with_a_gap_is_refused() {
        let stored = Stored { start: 4, events: BTreeMap::from([(4, ()), (6, ())]) };
        assert!(Feed::try_from(stored).is_err());
    }
}
