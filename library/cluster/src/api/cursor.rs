//! A reader's place in a feed.

use serde::{Deserialize, Serialize};
use std::str::FromStr;
use std::{fmt, io};

/// The place between two events of a [`Feed`](crate::feed::Feed). It also names the group, because a
/// restored group uses the numbers after its backup again. The default is the place before the very
/// first event, in any group. A cursor does not name its feed, so don't mix up those of two feeds.
///
/// As text, a cursor fits into a file, a URL or a header:
///
/// ```
/// # use little_raft_cluster::feed::Cursor;
/// let cursor: Cursor = "68c617140035d2a4.4711".parse()?;
/// assert_eq!(cursor.to_string(), "68c617140035d2a4.4711");
/// assert_eq!(cursor.number(), 4711);
/// assert!("4711".parse::<Cursor>().is_err());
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
    /// The number of the event that follows.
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
        write!(f, "{:x}.{}", self.group, self.number)
    }
}

impl FromStr for Cursor {
    type Err = io::Error;

    /// Ignores the byte order mark and the line break that a file may have.
    fn from_str(text: &str) -> io::Result<Cursor> {
        let bare = text.trim_start_matches('\u{feff}').trim();
        let (group, number) = bare.split_once('.').unwrap_or_default();
        let (Ok(group), Ok(number)) = (u64::from_str_radix(group, 16), number.parse()) else {
            let error = format!("{text:?} is not a cursor: pass it on unchanged");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, error));
        };
        Ok(Cursor { group, number })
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
