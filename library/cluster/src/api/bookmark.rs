//! What a client takes from one replica to the next, so that it never reads an older state.

use little_raft::Index;
use serde::{Deserialize, Serialize};
use std::str::FromStr;
use std::{fmt, io};

/// A position in the log of one group, for [`Handle::read_at`](crate::Handle::read_at). An index alone
/// would not do, because a restored group counts its entries from the beginning.
///
/// Later bookmarks are greater, and the default is the beginning of any log. As text, a bookmark
/// fits into a cookie or a header:
///
/// ```
/// # use little_raft_cluster::Bookmark;
/// let bookmark: Bookmark = "68c617140035d2a4-4711".parse()?;
/// assert_eq!(bookmark.to_string(), "68c617140035d2a4-4711");
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Bookmark {
    pub(crate) group: u64,
    pub(crate) index: Index,
}

impl fmt::Display for Bookmark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{}", self.group, self.index)
    }
}

impl FromStr for Bookmark {
    type Err = io::Error;

    fn from_str(text: &str) -> io::Result<Bookmark> {
        let (group, index) = text.split_once('-').unwrap_or_default();
        let (Ok(group), Ok(index)) = (u64::from_str_radix(group, 16), index.parse()) else {
            let error = format!("{text:?} is not a bookmark: pass it on unchanged");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, error));
        };
        Ok(Bookmark { group, index })
    }
}
