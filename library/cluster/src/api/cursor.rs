//! A reader's position in a feed.

use super::mark::Mark;
use serde::{Deserialize, Serialize};
use std::hash::{Hash, Hasher};
use std::str::FromStr;
use std::{fmt, io};

/// A position between two events of a [`Feed`](crate::feed::Feed). A cursor also has a fingerprint
/// of the events before it, so we notice if it is used with another feed, or if those events have
/// been undone. The default cursor points to the very first event of any feed. Two cursors are
/// equal if they have the same group and the same event number.
///
/// As text, a cursor fits into a file, a URL or a header. It has a checksum, because a damaged number
/// would skip events:
///
/// ```
/// # use little_raft_cluster::feed::Cursor;
/// let text = "68c617140035d2a4.4711.2374c11f";
/// assert_eq!(text.parse::<Cursor>()?.to_string(), text);
/// assert!(text.replace("4711", "4712").parse::<Cursor>().is_err());
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Cursor {
    pub(crate) group: u64,
    pub(crate) number: u64,
    mark: Uncompared<Option<Mark>>,
    /// Where the reader's history and the feed's diverge. Only set in the `oldest` cursor of
    /// [`Error::Restored`](crate::Error::Restored). We keep it here because a second field in that
    /// variant would break the programs that match on it.
    parting: Uncompared<Option<Parting>>,
}

/// The position at which the events that a reader has seen and the feed's events diverge.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Parting {
    pub(crate) is_other_group: bool,
    pub(crate) number: u64,
    pub(crate) mark: Option<Mark>,
}

/// Wraps a field so that `==` and `Hash` ignore it. One replica may have a mark for an event while
/// another does not, and their cursors must still be equal.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Uncompared<T>(pub(crate) T);

impl<T> PartialEq for Uncompared<T> {
    fn eq(&self, _: &Uncompared<T>) -> bool {
        true
    }
}

impl<T> Eq for Uncompared<T> {}

impl<T> Hash for Uncompared<T> {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

/// Consecutive events of a feed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Page<E> {
    /// The events, oldest first. Empty if the wait timed out.
    pub events: Vec<E>,
    /// The cursor after the last of `events`. Use it to get the next page.
    pub next: Cursor,
    /// The mark of each event. Empty if the page was deserialized.
    #[serde(skip)]
    pub(crate) marks: Uncompared<Vec<Option<Mark>>>,
}

impl Cursor {
    pub(crate) fn new(group: u64, number: u64, mark: Option<Mark>) -> Cursor {
        Cursor { group, number, mark: Uncompared(mark), parting: Uncompared(None) }
    }

    /// The mark of the last event that the reader has seen.
    pub(crate) fn mark(self) -> Option<Mark> {
        let Uncompared(mark) = self.mark;
        mark
    }

    pub(crate) fn with_parting(self, parting: Parting) -> Cursor {
        Cursor { parting: Uncompared(Some(parting)), ..self }
    }

    pub(crate) fn parting(self) -> Option<Parting> {
        let Uncompared(parting) = self.parting;
        parting
    }
}

impl<E> Page<E> {
    /// Pairs each event with the cursor after it, for a reader that stores its cursor after every
    /// event.
    pub fn with_cursors(self) -> impl Iterator<Item = (E, Cursor)> {
        let Page { events, next, marks: Uncompared(marks) } = self;
        let numbers = next.number.saturating_sub(events.len() as u64)..next.number;
        let cursor_after = move |number: u64| {
            let later_events = (next.number - number - 1) as usize;
            let mark = marks.iter().rev().nth(later_events).copied().flatten();
            if later_events == 0 { next } else { Cursor::new(next.group, number + 1, mark) }
        };
        events.into_iter().zip(numbers.map(cursor_after))
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut place = format!("{:x}.{}", self.group, self.number);
        if let Some([group, index, since, chain]) = self.mark().map(Mark::to_numbers) {
            place += &format!(".{group:x}-{index:x}-{since:x}-{chain:x}");
        }
        write!(f, "{place}.{:08x}", crc32fast::hash(place.as_bytes()))
    }
}

impl FromStr for Cursor {
    type Err = io::Error;

    /// Ignores the byte order mark and the line break that a file may have.
    fn from_str(text: &str) -> io::Result<Cursor> {
        let bare = text.trim_start_matches('\u{feff}').trim();
        let hexadecimal = |digits| u64::from_str_radix(digits, 16).ok();
        let parse = || {
            let (place, _checksum) = bare.rsplit_once('.')?;
            let mut parts = place.split('.');
            let group = hexadecimal(parts.next()?)?;
            let number = parts.next()?.parse().ok()?;
            let numbers = parts.flat_map(|mark| mark.split('-')).filter_map(hexadecimal);
            let mark = Vec::from_iter(numbers).try_into().ok().and_then(Mark::from_numbers);
            Some(Cursor::new(group, number, mark))
        };
        parse().filter(|cursor| cursor.to_string() == bare).ok_or_else(|| {
            let error = format!("{text:?} is not a cursor, or is damaged: pass it on unchanged");
            io::Error::new(io::ErrorKind::InvalidInput, error)
        })
    }
}

impl TryFrom<String> for Cursor {
    type Error = io::Error;

    fn try_from(text: String) -> io::Result<Cursor> {
        text.parse()
    }
}

impl From<Cursor> for String {
    fn from(cursor: Cursor) -> String {
        cursor.to_string()
    }
}
