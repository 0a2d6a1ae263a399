//! A list of events that a state keeps for its readers.

use super::excerpt::{Boundary, Excerpt, Lookup};
use super::mark::Mark;
use little_raft_codec::{digest_of_state, is_storing};
use serde::de::Error;
use serde::ser::{SerializeMap, SerializeStruct};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::{fmt, iter};

/// The number of events per chunk. Clones share their chunks, so the first change after a clone
/// copies the list of chunks, and a chunk at either end. 64 keeps both copies cheap, whether the
/// events are large or there are a million of them.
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
/// The events are numbered from 0, and keep their numbers when older ones are trimmed. If you replace
/// a feed with a new one, its readers get an error. To empty it without that, call `keep_last(0)`.
///
/// The events are part of the state, so they take memory, and each snapshot writes them. Clones
/// share them, so cloning a long feed is cheap.
pub struct Feed<E> {
    start: u64,
    end: u64,
    /// No chunk is empty, and all but the first and the last have [`CHUNK`] events.
    chunks: Arc<VecDeque<Arc<VecDeque<Event<E>>>>>,
    /// The mark of the last event that was trimmed.
    mark_at_start: Option<Mark>,
}

#[derive(Clone)]
struct Event<E> {
    value: E,
    mark: Option<Mark>,
}

/// A feed as it is serialized. Digests ignore the order of a list, so we store each event under its
/// number. That way, replicas notice if their events are in a different order.
#[derive(Deserialize)]
#[serde(rename = "Feed")]
struct Stored<E> {
    start: u64,
    events: BTreeMap<u64, E>,
}

/// A feed as our own codec stores it. Other serde formats get [`Stored`], without the marks,
/// because they may not support an optional field, or the user may hash their bytes.
#[derive(Deserialize)]
#[serde(rename = "Feed")]
struct StoredWithMarks<E> {
    start: u64,
    events: BTreeMap<u64, E>,
    /// The marks of the latest events, as four numbers each (see `Mark::to_numbers`). The first one
    /// may be `mark_at_start`.
    #[serde(default)]
    marks: Vec<u64>,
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

    /// Whether no event was ever pushed. If a rolling upgrade adds a feed to a state, give the
    /// field `#[serde(default, skip_serializing_if = "Feed::is_unused")]`, so that old replicas can
    /// read the state until you use the feed.
    pub fn is_unused(&self) -> bool {
        self.end == 0
    }

    /// The events that have not been trimmed, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &E> {
        self.iter_from(self.start).map(|event| &event.value)
    }

    /// The position before the event with this number.
    pub(crate) fn boundary(&self, number: u64) -> Boundary {
        let mark = match number.checked_sub(1) {
            _ if number == self.start => self.mark_at_start,
            before => before.and_then(|before| self.iter_from(before).next()?.mark),
        };
        Boundary { number, mark }
    }

    /// The mark of the last trimmed event, followed by the mark of each remaining event.
    fn marks(&self) -> impl DoubleEndedIterator<Item = Option<Mark>> {
        let events = self.chunks.iter().flat_map(|chunk| chunk.iter());
        [self.mark_at_start].into_iter().chain(events.map(|event| event.mark))
    }

    /// The events from `number` on. Empty if that event was trimmed, or does not exist yet.
    fn iter_from(&self, number: u64) -> impl Iterator<Item = &Event<E>> {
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
    pub fn push(&mut self, event: E)
    where
        E: Serialize,
    {
        let content = digest_of_state(&event).map_or(0, |digest| digest.in_any_order);
        let mark = Mark::next(self.marks().next_back().flatten(), self.end, content);
        self.append(Event { value: event, mark: Some(mark) });
    }

    fn append(&mut self, event: Event<E>) {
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

    /// Drops the events before `number`. To drop what a reader has handled, get the number from its
    /// cursor with [`number_in`](crate::Handle::number_in), and send that number in a command.
    pub fn trim_before(&mut self, number: u64) {
        while self.start < number.min(self.end) {
            let chunks = Arc::make_mut(&mut self.chunks);
            let count = (number - self.start).min(chunks[0].len() as u64);
            self.mark_at_start = chunks[0][count as usize - 1].mark;
            if count == chunks[0].len() as u64 {
                chunks.pop_front();
            } else {
                Arc::make_mut(&mut chunks[0]).drain(..count as usize);
            }
            self.start += count;
        }
    }

    /// Not part of the public API. Returns the events and the marks that a `Lookup` asks for.
    #[doc(hidden)]
    pub fn excerpt(&self, Lookup { from, max_events, other_group, .. }: Lookup) -> Excerpt<E> {
        let end_of = |group: u32| {
            let later = self.marks().rev().position(|it| it.is_some_and(|it| it.group == group))?;
            Some(self.boundary(self.end - later as u64))
        };
        let events = self.iter_from(from).take(max_events);
        Excerpt {
            start: self.boundary(self.start),
            end: self.end,
            mark: self.boundary(from).mark,
            events: events.map(|event| (event.value.clone(), event.mark)).collect(),
            end_of_gap: None,
            end_of_other_group: other_group.and_then(end_of),
        }
    }
}

impl<E: Clone> Feed<E> {
    fn load(start: u64, events: BTreeMap<u64, E>, marks: &[u64]) -> Result<Feed<E>, &'static str> {
        if start > u64::MAX / 2 {
            return Err("a feed begins at a number that no feed can reach");
        }
        let (marks, _) = marks.as_chunks();
        let unmarked = iter::repeat_n(None, (events.len() + 1).saturating_sub(marks.len()));
        let mut marks = unmarked.chain(marks.iter().copied().map(Mark::from_numbers));
        let mark_at_start = marks.next().flatten();
        let mut feed = Feed { start, end: start, chunks: Arc::default(), mark_at_start };
        for ((number, value), mark) in events.into_iter().zip(marks) {
            if number != feed.end {
                return Err("the events of a feed are not numbered consecutively");
            }
            feed.append(Event { value, mark });
        }
        Ok(feed)
    }
}

impl<'de, E: Clone + Deserialize<'de>> Deserialize<'de> for Feed<E> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Feed<E>, D::Error> {
        let feed = if is_storing() && from.is_human_readable() {
            let StoredWithMarks { start, events, marks } = Deserialize::deserialize(from)?;
            Feed::load(start, events, &marks)
        } else {
            let Stored { start, events } = Deserialize::deserialize(from)?;
            Feed::load(start, events, &[])
        };
        feed.map_err(D::Error::custom)
    }
}

impl<E: Serialize> Serialize for Feed<E> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let has_marks = is_storing() && to.is_human_readable();
        let mut fields = to.serialize_struct("Feed", 2 + usize::from(has_marks))?;
        fields.serialize_field("start", &self.start)?;
        fields.serialize_field("events", &Numbered(self))?;
        if has_marks {
            let numbers = self.marks().flatten().flat_map(Mark::to_numbers);
            fields.serialize_field("marks", &Vec::from_iter(numbers))?;
        }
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
        Feed { start: 0, end: 0, chunks: Arc::default(), mark_at_start: None }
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
    use crate::protocol::packet::encode_sized;
    use little_raft_codec::{decode, encode, structure::mix};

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
            assert!(feed.iter_from(from).map(|event| event.value).eq(expected));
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
    fn one_wrong_event_changes_all_later_marks() {
        let last_mark = |wrong: u64| {
            let mut feed = Feed::default();
            (0..30).for_each(|event| feed.push(event + u64::from(event == wrong)));
            feed.boundary(30).mark
        };
        assert!((0..30).all(|wrong| last_mark(wrong) != last_mark(30)));
    }

    #[test]
    fn a_stored_feed_with_a_gap_is_refused() {
        assert!(Feed::load(4, BTreeMap::from([(4, ()), (6, ())]), &[]).is_err());
    }

    #[test]
    fn only_our_own_formats_have_the_marks_and_release_0_4_skips_them() {
        #[derive(Serialize, Deserialize)]
        #[serde(rename = "Feed")]
        struct Old {
            start: u64,
            events: BTreeMap<u64, u8>,
        }
        let old = Old { start: 0, events: BTreeMap::from([(0, 1), (1, 2)]) };
        let mut feed: Feed<u8> = decode(&encode(&old).unwrap(), &[]).unwrap();
        (3..6).for_each(|event| feed.push(event));
        for start in 0..=5 {
            feed.trim_before(start);
            let bytes = little_raft_codec::encode_snapshot(&feed, &[]).unwrap().bytes;
            assert!(decode::<Feed<u8>>(&bytes, &[]).unwrap().marks().eq(feed.marks()));
            let old: Old = decode(&bytes, &[]).unwrap();
            let digests = [digest_of_state(&old), digest_of_state(&feed)];
            let [of_old, of_new] = digests.map(|digest| digest.unwrap().in_any_order);
            assert_eq!(of_old, of_new);
            assert_eq!(encode_sized(&old).unwrap(), encode_sized(&feed).unwrap());
        }
    }
}
