//! Stores the *mark* of each event in a feed. A cursor carries the mark of the event before it, so
//! that we can reject a cursor from another history, such as one from before a restore.
//!
//! A mark depends on the log position of the call that pushed the event, and `recover` replays calls
//! without their positions. So the marks are in a table of our own, which the digest leaves out.
//!
//! A second `INSERT` for each event would make a write noticeably slower. Instead, new marks wait
//! in memory for the next checkpoint, which writes them in chunks.

use crate::lexer::quote;
use crate::own::Own;
use little_raft_methods::macros::Mark;
use rusqlite::{Connection, OptionalExtension, Result, Row, ffi};
use std::ops::RangeInclusive;

/// Creates the table of marks. Each row has the marks of consecutive events from one Raft group,
/// and `number` is the number of the last of those events.
pub(crate) const CREATE_TABLE: &str = "
    CREATE TABLE little_raft_marks (
        feed TEXT NOT NULL, number INTEGER NOT NULL, group_tag INTEGER NOT NULL,
        marks BLOB NOT NULL, PRIMARY KEY (feed, number));
    CREATE INDEX little_raft_marks_by_group ON little_raft_marks (feed, group_tag, number);";

/// The maximum number of marks per row. Three full rows fit into a page. A reader always loads a
/// whole row, so rows should not be larger.
const CHUNK: usize = 64;

/// The marks of one feed, by the numbers of its rows.
///
/// There is always a mark for the feed's end, even if all events are trimmed. The first mark is
/// made when we begin to number the feed, and also stands for all events that the feed has by then.
#[derive(Debug)]
pub(crate) struct Marks {
    feed: String,
    /// The number of the last mark that is saved in `little_raft_marks`, and that mark.
    saved_end: u64,
    last_saved: Mark,
    /// The marks that follow `saved_end`.
    unsaved: Vec<Mark>,
}

impl Marks {
    /// Returns `None` if the table has no marks for this feed.
    pub(crate) fn load(connection: &Connection, feed: &str) -> Result<Option<Marks>> {
        let query = "SELECT * FROM little_raft_marks WHERE feed = ? ORDER BY number DESC LIMIT 1";
        let read = |row: &Row<'_>| {
            let saved_end = row.get("number")?;
            let last_saved = decode(row, 0)?;
            Ok(Marks { feed: feed.into(), saved_end, last_saved, unsaved: Vec::new() })
        };
        connection.prepare_own(query)?.query_row([feed], read).optional()
    }

    /// Writes the first mark of a feed that has had `end` events so far.
    pub(crate) fn create(
        connection: &Connection, feed: &str, end: u64, mark: Mark,
    ) -> Result<Marks> {
        insert(connection, feed, end, &[mark])?;
        Ok(Marks { feed: feed.into(), saved_end: end, last_saved: mark, unsaved: Vec::new() })
    }

    pub(crate) fn feed(&self) -> &str {
        &self.feed
    }

    /// How many events have been pushed.
    pub(crate) fn end(&self) -> u64 {
        self.saved_end + self.unsaved.len() as u64
    }

    pub(crate) fn last(&self) -> Mark {
        *self.unsaved.last().unwrap_or(&self.last_saved)
    }

    pub(crate) fn push(&mut self, mark: Mark) {
        self.unsaved.push(mark);
    }

    /// Goes back to an earlier [`end`](Self::end). We can only drop unsaved marks, so `save` must
    /// not have run since then.
    pub(crate) fn truncate(&mut self, end: u64) {
        self.unsaved.truncate((end - self.saved_end) as usize);
    }

    pub(crate) fn save(&mut self, connection: &Connection) -> Result<()> {
        let of_one_group = self.unsaved.chunk_by(|a, b| group_tag(*a) == group_tag(*b));
        for chunk in of_one_group.flat_map(|marks| marks.chunks(CHUNK)) {
            self.saved_end += chunk.len() as u64;
            insert(connection, &self.feed, self.saved_end, chunk)?;
        }
        self.last_saved = self.last();
        self.unsaved = Vec::new();
        Ok(())
    }

    /// Deletes the marks of events that were trimmed from `table`, but keeps the last such mark,
    /// which a cursor at the start of the feed needs. All marks must be saved.
    pub(crate) fn trim(&self, connection: &Connection, table: &str) -> Result<()> {
        debug_assert!(self.unsaved.is_empty());
        let trim = format!(
            "DELETE FROM little_raft_marks WHERE feed = ?1
                AND number < coalesce((SELECT min(number) - 1 FROM main.{}), ?2)",
            quote(table)
        );
        connection.execute_own(&trim, (&self.feed, self.saved_end))
    }

    pub(crate) fn delete(&self, connection: &Connection) -> Result<()> {
        connection.execute_own("DELETE FROM little_raft_marks WHERE feed = ?", [&self.feed])
    }

    /// The marks with these numbers, up to the feed's end. The range must not begin before the
    /// last event that was trimmed.
    pub(crate) fn get(
        &self, connection: &Connection, numbers: RangeInclusive<u64>,
    ) -> Result<Vec<Mark>> {
        let (mut next, last) = numbers.into_inner();
        let mut marks = Vec::new();
        while next <= last.min(self.saved_end) {
            let query = "SELECT * FROM little_raft_marks WHERE feed = ? AND number >= ?
                ORDER BY number LIMIT 1";
            connection.prepare_own(query)?.query_row((&self.feed, next), |row| {
                let end_of_chunk: u64 = row.get("number")?;
                while next <= last.min(end_of_chunk) {
                    marks.push(decode(row, end_of_chunk - next)?);
                    next += 1;
                }
                Ok(())
            })?;
        }
        let unsaved = next..=last.min(self.end());
        marks.extend(unsaved.map(|number| self.unsaved[(number - self.saved_end - 1) as usize]));
        Ok(marks)
    }

    /// The number of the last event that was pushed by the Raft group with this tag.
    pub(crate) fn end_of_group(&self, connection: &Connection, tag: u32) -> Result<Option<u64>> {
        if let Some(position) = self.unsaved.iter().rposition(|it| group_tag(*it) == u64::from(tag))
        {
            return Ok(Some(self.saved_end + 1 + position as u64));
        }
        let query = "SELECT max(number) FROM little_raft_marks WHERE feed = ? AND group_tag = ?";
        connection.prepare_own(query)?.query_row((&self.feed, tag), |row| row.get(0))
    }
}

fn group_tag(mark: Mark) -> u64 {
    let [tag, ..] = mark.to_numbers();
    tag
}

fn insert(connection: &Connection, feed: &str, number: u64, marks: &[Mark]) -> Result<()> {
    let mut bytes = Vec::with_capacity(marks.len() * size_of::<u128>());
    for mark in marks {
        let [_, index, since, chain] = mark.to_numbers();
        let bits = u128::from(index) | u128::from(since | chain << 32) << 64;
        bytes.extend_from_slice(&bits.to_le_bytes());
    }
    let row = (feed, number, group_tag(marks[0]), bytes);
    connection.execute_own("INSERT INTO little_raft_marks VALUES (?, ?, ?, ?)", row)
}

/// Decodes the mark that is `later` positions before the last one in `row`. If the row is too
/// short, returns its first mark.
fn decode(row: &Row<'_>, later: u64) -> Result<Mark> {
    let corrupt = || rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_CORRUPT), None);
    let (marks, _) = row.get_ref("marks")?.as_blob().map_err(|_| corrupt())?.as_chunks();
    let position = (marks.len() as u64).saturating_sub(later + 1);
    let bits = u128::from_le_bytes(*marks.get(position as usize).ok_or_else(corrupt)?);
    let since = u64::from((bits >> 64) as u32);
    let numbers = [row.get("group_tag")?, bits as u64, since, (bits >> 96) as u64];
    Mark::from_numbers(numbers).ok_or_else(corrupt)
}
