//! A feed of events, in a table of its own.
//!
//! It is an ordinary table, so the nodes compare it, triggers can append to it, and `unpack` keeps
//! it. Events are numbered from 0 but rows from 1, so a row has the number of the cursor that
//! follows it. `numbering.rs` keeps these numbers consecutive, and gives each row a *mark*, by
//! which we detect a cursor from another history.

use crate::database::Database;
use crate::error::{self, ErrorKind, Result};
use crate::lexer::quote;
use little_raft_methods::macros::{Boundary, Excerpt, Lookup, Mark};
use little_raft_methods::{Call, CallError, Cursor, Error, Page, Replicated, Service, version};
use rusqlite::ToSql;
use rusqlite::types::FromSql;
use std::marker::PhantomData;
use std::ops::RangeInclusive;
use std::time::Duration;

/// Like [`little_raft_methods::Feed`], but the events are in a table, which a migration creates
/// with `PRAGMA little_raft_feed = NAME`. Each event is one SQL value. The [front
/// page](crate#a-feed-of-events) has an example.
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
    /// Returns the struct's field `db`.
    fn database(&self) -> &Database;
}

#[allow(clippy::missing_errors_doc)]
impl<E> Feed<E> {
    /// Refers to the feed that a migration creates with `PRAGMA little_raft_feed = <table>`.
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

    /// How many events have been pushed. Pass the result to [`cursor_in`](Self::cursor_in) to
    /// follow only new events.
    pub fn end(&self, db: &Database) -> Result<u64> {
        let query =
            "SELECT coalesce(max(seq), 0) FROM sqlite_sequence WHERE name = ? COLLATE NOCASE";
        db.query_row(query, [self.table], |row| row.get(0))
    }

    /// Trims the feed to its latest `count` events. For a fixed limit, call this after each push.
    pub fn keep_last(&self, db: &mut Database, count: u64) -> Result<()> {
        self.trim_before(db, self.end(db)?.saturating_sub(count))
    }

    /// Drops the events whose numbers are below `number`. To drop those before a cursor, get the
    /// number from [`number_in`](Self::number_in).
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
        let read =
            move |state: &S, lookup| for_reader::<S, _>(feed.excerpt(state.database(), lookup));
        node.follow_with(read, cursor, max_events, timeout)
    }

    /// Returns the cursor just before the event with this number, in `node`'s current copy of the
    /// feed. To follow only new events, pass the [`end`](Self::end) that you have just read at that
    /// node.
    pub fn cursor_in<S: Service + HasDatabase>(
        &self, node: &Replicated<S>, number: u64,
    ) -> Result<Cursor, CallError> {
        node.cursor_with(|state| for_reader::<S, _>(self.boundary(state.database(), number)))
    }

    /// The number of the event that follows a cursor, as for [`trim_before`](Self::trim_before).
    /// Like [`Replicated::number_in`], this fails unless the cursor is from this feed, and `node`
    /// has caught up with it.
    pub fn number_in<S: Service + HasDatabase>(
        &self, node: &Replicated<S>, cursor: Cursor,
    ) -> Result<u64, CallError> {
        let read = |state: &S, lookup| for_reader::<S, _>(self.outline(state.database(), lookup));
        node.number_with(read, cursor)
    }

    fn boundary(&self, db: &Database, number: u64) -> Result<Boundary> {
        let lookup = Lookup { from: number, max_events: 0, other_group: None, applied: 0 };
        Ok(Boundary { number, mark: self.outline(db, lookup)?.mark })
    }

    /// Answers a reader's lookup with the feed's bounds and their marks, but without any events.
    fn outline(&self, db: &Database, lookup: Lookup) -> Result<Excerpt<()>> {
        let end = self.end(db)?;
        let start = self.next_event(db, 0)?.unwrap_or(end);
        let boundary = |number| -> Result<Boundary> {
            let marks = if number < start { Vec::new() } else { self.marks(db, number..=number)? };
            Ok(Boundary { number, mark: marks.first().copied() })
        };
        let next = self.next_event(db, lookup.from)?.unwrap_or(end);
        let end_of_gap = Some(next).filter(|next| *next > lookup.from);
        let numbering = db.sandbox.numbering.borrow();
        let end_of_other_group = match numbering.marks(self.table).zip(lookup.other_group) {
            Some((marks, tag)) => {
                marks.end_of_group(&db.sandbox.connection, tag).map_err(|it| db.sort(it))?
            }
            None => None,
        };
        Ok(Excerpt {
            start: boundary(start)?,
            end,
            mark: boundary(lookup.from)?.mark,
            events: Vec::new(),
            end_of_gap: end_of_gap.map(boundary).transpose()?,
            end_of_other_group: end_of_other_group
                .filter(|it| *it >= start)
                .map(boundary)
                .transpose()?,
        })
    }

    /// Answers a reader's lookup. The bounds and the marks come from a cache that all readers
    /// share, so each reader only has to query the events themselves.
    fn excerpt(&self, db: &Database, lookup: Lookup) -> Result<Excerpt<E>>
    where
        E: FromSql,
    {
        let total_changes = db.sandbox.connection.total_changes();
        let page =
            db.sandbox.pages.get(self.table, lookup, total_changes, || self.page(db, lookup))?;
        if page.events.is_empty() {
            return Ok(page.with_events(Vec::new()));
        }
        let table = quote(self.table);
        let query = format!(
            "SELECT number, event FROM {table} WHERE number > ? AND number <= ? ORDER BY number"
        );
        let range = [lookup.from, lookup.from + page.events.len() as u64].map(saturate);
        let rows =
            db.query_all(&query, range, |row| Ok((row.get::<_, u64>(0)?, row.get::<_, E>(1))))?;
        if let Some((number, Err(error))) = rows.first() {
            let text = format!(
                "{error}, in row {number}. To skip it, go on from `cursor_in(node, {number})`"
            );
            return Err(error::Error::new(ErrorKind::Conversion, text));
        }
        let events = rows.into_iter().zip(&page.events);
        let events = events.map_while(|((_, event), ((), mark))| Some((event.ok()?, *mark)));
        Ok(page.with_events(events.collect()))
    }

    /// Answers a reader's lookup with the marks of the events, but not their values. A method can
    /// delete any rows, so the answer ends at the first gap in the numbers.
    fn page(&self, db: &Database, lookup: Lookup) -> Result<Excerpt<()>> {
        let Lookup { from, max_events, other_group, .. } = lookup;
        let outline = self.outline(db, lookup)?;
        if outline.end_of_gap.is_some() || other_group.is_some() {
            return Ok(outline);
        }
        let table = quote(self.table);
        let query = format!("SELECT number FROM {table} WHERE number > ? ORDER BY number LIMIT +?");
        let range = [from, max_events as u64].map(saturate);
        let numbers = db.query_all(&query, range, |row| row.get::<_, u64>(0))?;
        let count =
            numbers.iter().zip(1..).take_while(|(number, at)| **number - from == *at).count();
        if count == 0 {
            return Ok(outline);
        }
        let mut marks = self.marks(db, from + 1..=from + count as u64)?.into_iter();
        Ok(outline.with_events((0..count).map(|_| ((), marks.next())).collect()))
    }

    /// The number of the oldest event from `from` on.
    fn next_event(&self, db: &Database, from: u64) -> Result<Option<u64>> {
        let query = format!("SELECT min(number) - 1 FROM {} WHERE number > ?", quote(self.table));
        db.query_row(&query, [saturate(from)], |row| row.get(0))
    }

    /// The marks of these rows. The result is empty before version 3 of the rules, which added
    /// marks.
    fn marks(&self, db: &Database, rows: RangeInclusive<u64>) -> Result<Vec<Mark>> {
        let numbering = db.sandbox.numbering.borrow();
        let Some(marks) = numbering.marks(self.table) else { return Ok(Vec::new()) };
        marks.get(&db.sandbox.connection, rows).map_err(|error| db.sort(error))
    }
}

/// Converts an error for a reader of the feed. While a migration is pending, the table may not
/// exist yet, so we return `NotCurrent`, which makes the reader wait.
fn for_reader<S: Service, T>(result: Result<T>) -> Result<T, Error> {
    result.map_err(|error| match version() < S::VERSION {
        true => Error::NotCurrent,
        false => Error::Invalid(format!("cannot read the feed: {error}")),
    })
}

fn saturate(number: u64) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}
