//! A reader's place in a feed.

use serde::{Deserialize, Serialize};
use std::str::FromStr;
use std::{fmt, io};

/// The place between two events of a [`Feed`](crate::feed::Feed). It also names the group, because a
/// restored group uses the numbers after its backup again. The default is the place before the very
/// first event, in any group. A cursor does not name its feed, so don't mix up those of two feeds.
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
}

/// Consecutive events of a feed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Page<E> {
    /// Oldest first. There are none if the wait has timed out.
    pub events: Vec<E>,
    /// The place after those events, from which you get the next page.
    pub next: Cursor,
}

impl Cursor {
    /// Not part of the public API. The number only has a meaning in the cursor's own group, which
    /// `Handle::number_of` checks.
    #[doc(hidden)]
    pub fn number(self) -> u64 {
        self.number
    }
}

impl<E> Page<E> {
    /// Each event with the place after it, for a reader that stores its cursor after every event.
    pub fn with_cursors(self) -> impl Iterator<Item = (E, Cursor)> {
        let Cursor { group, number: end } = self.next;
        let numbers = end.saturating_sub(self.events.len() as u64)..end;
        self.events.into_iter().zip(numbers.map(move |it| Cursor { group, number: it + 1 }))
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = format!("{:x}.{}", self.group, self.number);
        write!(f, "{place}.{:08x}", crc32fast::hash(place.as_bytes()))
    }
}

impl FromStr for Cursor {
    type Err = io::Error;

    /// Ignores the byte order mark and the line break that a file may have.
    fn from_str(text: &str) -> io::Result<Cursor> {
        let bare = text.trim_start_matches('\u{feff}').trim();
        let parse = || {
            let (group, rest) = bare.split_once('.')?;
            let (number, _checksum) = rest.split_once('.')?;
            Some(Cursor {
                group: u64::from_str_radix(group, 16).ok()?,
                number: number.parse().ok()?,
            })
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
