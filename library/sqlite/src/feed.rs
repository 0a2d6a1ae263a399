//! A feed of events, in a table of its own.
//!
//! It is an ordinary table, so the nodes compare it, triggers can append to it, and `unpack` keeps it.
//! The rows are numbered from 1, so each has the number of the cursor that follows it.

use crate::database::Database;
use crate::error::{self, ErrorKind, Result};
use crate::lexer::quote;
use little_raft_methods::macros::{Boundary, Excerpt, Lookup};
use little_raft_methods::{Call, Cursor, Error, Page, Replicated, Service, version};
use rusqlite::ToSql;
use rusqlite::types::FromSql;
use std::marker::PhantomData;
use std::time::Duration;

/// Like [`little_raft_methods::Feed`], but the events are in a table, which a migration creates with
/// `PRAGMA little_raft_feed = NAME`. Each event is one SQL value. The [front page](crate#a-feed-of-events)
/// has an example.
///
/// # Errors
/// The methods fail if no migration has created the table. See also [`Database`].
#[derive(Debug)]
pub struct Feed<E> {
    table: &'static str,
    event: PhantomData<fn(E) -> E>,
}

/// A struct with `#[replicated(sqlite = …)]`.
pub trait HasDatabase {
    /// Its field `db`.
    fn database(&self) -> &Database;
}

#[allow(clippy::missing_errors_doc)]
impl<E> Feed<E> {
    /// The feed that has this name in its pragma.
    pub const fn new(table: &'static str) -> Feed<E> {
        Feed { table, event: PhantomData }
    }

    /// Appends an event. `INSERT INTO NAME (event) …` does the same.
    pub fn push(&self, db: &mut Database, event: E) -> Result<()>
    where
        E: ToSql,
    {
        let insert = format!("INSERT INTO {} (event) VALUES (?)", quote(self.table));
        db.execute(&insert, [event]).map(drop)
    }

    /// How many events have been pushed. Pass that to [`Replicated::cursor_at`] to only get new ones.
    pub fn end(&self, db: &Database) -> Result<u64> {
        let query =
            "SELECT coalesce(max(seq), 0) FROM sqlite_sequence WHERE name = ? COLLATE NOCASE";
        db.query_row(query, [self.table], |row| row.get(0))
    }

    /// Trims the feed to its latest `count` events. For a fixed limit, call this after each push.
    pub fn keep_last(&self, db: &mut Database, count: u64) -> Result<()> {
        self.trim_before(db, self.end(db)?.saturating_sub(count))
    }

    /// Drops the events in front of a cursor. Get its number from [`Replicated::number_of`].
    pub fn trim_before(&self, db: &mut Database, number: u64) -> Result<()> {
        let delete = format!("DELETE FROM {} WHERE number <= ?", quote(self.table));
        db.execute(&delete, [saturate(number)]).map(drop)
    }

    /// Returns the next events, as [`Replicated::follow`] does for a feed in memory. While a migration
    /// has yet to create the table, the call waits.
    pub fn follow<S: Service + HasDatabase>(
        &self, node: &Replicated<S>, cursor: Cursor, max_events: usize, timeout: Duration,
    ) -> Call<Page<E>>
    where
        E: FromSql + Send + 'static,
    {
        let feed = Feed::new(self.table);
        let read = move |state: &S, lookup| match feed.excerpt(state.database(), lookup) {
            Ok(excerpt) => Ok(excerpt),
            Err(_) if version() < S::VERSION => Err(Error::NotCurrent),
            Err(error) => Err(Error::Invalid(format!("cannot read the feed: {error}"))),
        };
        node.follow_with(read, cursor, max_events, timeout)
    }

    /// A method can delete any rows, so an excerpt ends at the first gap, and begins after it if the
    /// reader is already there.
    fn excerpt(&self, db: &Database, Lookup { from, max_events, .. }: Lookup) -> Result<Excerpt<E>>
    where
        E: FromSql,
    {
        let table = quote(self.table);
        let query =
            format!("SELECT number, event FROM {table} WHERE number > ? ORDER BY number LIMIT ?");
        let range = [from, max_events.max(1) as u64].map(saturate);
        let rows =
            db.query_all(&query, range, |row| Ok((row.get::<_, u64>(0)?, row.get::<_, E>(1))))?;
        let end = self.end(db)?;
        let excerpt = |number, events| {
            let start = Boundary { number, mark: None };
            Excerpt { start, end, mark: None, events, end_of_other_group: None }
        };
        let next = rows.first().map_or(end, |(number, _)| number - 1);
        if next > from {
            return Ok(excerpt(next, Vec::new()));
        }
        let oldest = format!("SELECT min(number) - 1 FROM {table}");
        let start = db.query_row(&oldest, [], |row| row.get::<_, Option<u64>>(0))?.unwrap_or(end);
        if let Some((number, Err(error))) = rows.first() {
            let text =
                format!("{error}, in row {number}. To skip it, go on from `cursor_at({number})`");
            return Err(error::Error::new(ErrorKind::Conversion, text));
        }
        let events = rows.into_iter().zip(from..);
        let events = events
            .map_while(|((number, event), before)| event.ok().filter(|_| number - 1 == before));
        Ok(excerpt(start, events.map(|event| (event, None)).collect()))
    }
}

fn saturate(number: u64) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}
