//! Numbers the events of the feeds without gaps or repeats, and gives each one a mark.
//!
//! A feed's table has `AUTOINCREMENT`, but that promises too little. A row that `OR IGNORE` skips
//! uses up a number. A statement that `OR FAIL` stops keeps its rows, but does not update the
//! counter in `sqlite_sequence`. And any statement may edit that counter. A trigger of ours could
//! not repair this, because the user's triggers run first, and can end the statement with
//! `raise()`.
//!
//! So we count for ourselves. SQLite's update hook tells us which rows a statement has inserted,
//! and [`settle`](Numbering::settle) compares them with our count. Nearly always, SQLite has chosen
//! the right numbers, and we run no SQL. Otherwise we renumber the rows, and correct
//! `sqlite_sequence`. So between statements, that table always has each feed's last number, which
//! `Feed::end` and `pack` rely on.
//!
//! All this starts with version 3 of the rules, when [`begin`](Numbering::begin) creates the table
//! of marks. Until then we track no feeds, and SQLite chooses the numbers, as in release 0.4.

use crate::digest::hash_row;
use crate::lexer::quote;
use crate::marks::{self, Marks};
use crate::own::Own;
use crate::schema::{self, FeedTable};
use little_raft_codec::structure::mix_bytes;
use little_raft_methods::macros::Mark;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, OptionalExtension, Result};
use std::mem::take;

/// The feeds of one connection. This caches data from the open transaction, so call
/// [`reload`](Self::reload) after a rollback.
#[derive(Debug, Default)]
pub(crate) struct Numbering {
    feeds: Vec<NumberedFeed>,
}

#[derive(Debug)]
struct NumberedFeed {
    table: String,
    /// See [`FeedTable::may_lose_count`].
    may_lose_count: bool,
    marks: Marks,
    /// The feed's end at the beginning of each call that is running.
    savepoints: Vec<u64>,
}

/// What we know about a statement that has just ended.
#[derive(Clone, Copy)]
pub(crate) struct Ended {
    pub(crate) has_failed: bool,
    pub(crate) may_edit_sequence: bool,
}

impl Numbering {
    /// Makes us number the events of feeds from now on, instead of leaving that to `AUTOINCREMENT`.
    /// Call [`reload`](Self::reload) afterwards.
    pub(crate) fn begin(connection: &Connection) -> Result<()> {
        connection.execute_batch(marks::CREATE_TABLE)?;
        connection.execute_own("UPDATE little_raft_state SET format = 2", [])
    }

    /// Reads the feeds from the database, and forgets the marks that were not saved. A feed that is
    /// new gets its first mark, and a feed that was dropped loses all its marks.
    pub(crate) fn reload(&mut self, connection: &Connection) -> Result<()> {
        let previous = take(&mut self.feeds);
        if has_rules_3(connection)? {
            for table in schema::feeds(connection)? {
                self.feeds.push(NumberedFeed::open(connection, table)?);
            }
            for NumberedFeed { marks, .. } in previous {
                if self.feeds.iter().all(|feed| feed.marks.feed() != marks.feed()) {
                    connection.keeping_counters(|| marks.delete(connection))?;
                }
            }
        }
        Ok(())
    }

    /// Writes the new marks to the database. No call may be running.
    pub(crate) fn save(&mut self, connection: &Connection) -> Result<()> {
        self.feeds.iter_mut().try_for_each(|feed| feed.marks.save(connection))
    }

    /// Like [`save`](Self::save), but also drops the marks of trimmed events.
    pub(crate) fn checkpoint(&mut self, connection: &Connection) -> Result<()> {
        self.save(connection)?;
        self.feeds.iter().try_for_each(|feed| feed.marks.trim(connection, &feed.table))
    }

    pub(crate) fn begin_call(&mut self) {
        for feed in &mut self.feeds {
            feed.savepoints.push(feed.marks.end());
        }
    }

    pub(crate) fn end_call(&mut self, keeps_changes: bool) {
        for feed in &mut self.feeds {
            let end_before = feed.savepoints.pop();
            if !keeps_changes && let Some(end) = end_before {
                feed.marks.truncate(end);
            }
        }
    }

    /// Numbers and marks the events that a statement has pushed. After an error, the caller must
    /// roll the transaction back. `rowids_of(i)` returns the rowids that the statement has inserted
    /// into the table at position `i` of [`tables`](Self::tables).
    pub(crate) fn settle(
        &mut self, connection: &Connection, rowids_of: impl Fn(usize) -> Vec<i64>, statement: Ended,
    ) -> Result<()> {
        for (position, feed) in self.feeds.iter_mut().enumerate() {
            feed.settle(connection, &rowids_of(position), statement)?;
        }
        Ok(())
    }

    pub(crate) fn tables(&self) -> impl Iterator<Item = &str> {
        self.feeds.iter().map(|feed| feed.table.as_str())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.feeds.is_empty()
    }

    /// Returns `None` unless we number the events in this table.
    pub(crate) fn marks(&self, table: &str) -> Option<&Marks> {
        let feed = self.feeds.iter().find(|feed| feed.table.eq_ignore_ascii_case(table))?;
        Some(&feed.marks)
    }
}

/// Whether [`Numbering::begin`] has run, which means that version 3 of the rules is in force.
pub(crate) fn has_rules_3(connection: &Connection) -> Result<bool> {
    connection
        .prepare_own("SELECT 1 FROM sqlite_schema WHERE name = 'little_raft_marks'")?
        .exists([])
}

impl NumberedFeed {
    fn open(connection: &Connection, table: FeedTable) -> Result<NumberedFeed> {
        let FeedTable { name: table, id, may_lose_count } = table;
        let create = || {
            // Under earlier rules, `OR FAIL` may have left `sqlite_sequence` below the highest row
            // number, so we take the maximum of both.
            let query = format!(
                "SELECT max(0, coalesce(max(CAST(seq AS INTEGER)), 0),
                    coalesce((SELECT max(number) FROM main.{}), 0))
                FROM main.sqlite_sequence WHERE name = ?",
                quote(&table)
            );
            let end = connection.query_row(&query, [&table], |row| row.get(0))?;
            correct_sequence(connection, &table, end)?;
            // We hash the feed's ID, so that two feeds that one command creates get different
            // marks.
            let mark = Mark::next(None, 0, mix_bytes(id.as_bytes()));
            Marks::create(connection, &id, end, mark)
        };
        let marks = match Marks::load(connection, &id)? {
            Some(marks) => marks,
            None => connection.keeping_counters(create)?,
        };
        Ok(NumberedFeed { table, may_lose_count, marks, savepoints: Vec::new() })
    }

    /// Numbers and marks the events that a statement has pushed to this feed. `rowids` has the
    /// rowids that SQLite gave them, in the order of insertion.
    fn settle(&mut self, connection: &Connection, rowids: &[i64], statement: Ended) -> Result<()> {
        // The update hook also reports rows that were rolled back when the statement failed. SQLite
        // rolls back either all of them or none, so we check whether any still exists.
        let is_undone = statement.has_failed && !self.has_any(connection, rowids)?;
        let rowids = if is_undone { &[] } else { rowids };
        let first = self.marks.end().cast_signed().wrapping_add(1);
        let is_misnumbered = rowids.iter().zip(0..).any(|(id, at)| *id != first.wrapping_add(at));
        if is_misnumbered {
            connection.keeping_counters(|| self.renumber(connection, rowids, first))?;
        }
        for _ in rowids {
            self.mark_next(connection)?;
        }
        let Ended { has_failed, may_edit_sequence } = statement;
        if is_misnumbered || has_failed || may_edit_sequence || self.may_lose_count {
            correct_sequence(connection, &self.table, self.marks.end())?;
        }
        Ok(())
    }

    fn has_any(&self, connection: &Connection, rowids: &[i64]) -> Result<bool> {
        let query = format!("SELECT 1 FROM main.{} WHERE number = ?", quote(&self.table));
        for rowid in rowids {
            if connection.prepare_own(&query)?.exists([rowid])? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Gives the rows consecutive numbers from `first` on. A row that the statement has inserted
    /// and then deleted still uses up a number, so that readers see a gap.
    fn renumber(&self, connection: &Connection, rowids: &[i64], first: i64) -> Result<()> {
        let sql = format!("UPDATE main.{} SET number = ? WHERE number = ?", quote(&self.table));
        let move_rows = || {
            let mut update = connection.prepare(&sql)?;
            // We first move all rows to temporary negative numbers, because a row's new number may
            // still belong to another row.
            for (rowid, position) in rowids.iter().zip(0..) {
                update.execute([i64::MIN + position, *rowid])?;
            }
            for position in 0..rowids.len() as i64 {
                update.execute([first.saturating_add(position), i64::MIN + position])?;
            }
            Ok(())
        };
        // We turn triggers off, because the feed's own trigger would refuse our update, and the
        // user's triggers must not see the update.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false)?;
        let result = move_rows();
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, true)?;
        result
    }

    fn mark_next(&mut self, connection: &Connection) -> Result<()> {
        let number = self.marks.end();
        // Only the marks of rows 1, 2, 4, 8 and so on cover the event's content, because reading
        // every event back would make a push noticeably slower.
        let is_sampled = (number + 1).is_power_of_two();
        let content = if is_sampled { self.hash_event(connection, number + 1)? } else { 0 };
        self.marks.push(Mark::next(Some(self.marks.last()), number, content));
        Ok(())
    }

    fn hash_event(&self, connection: &Connection, rowid: u64) -> Result<u64> {
        let query = format!("SELECT * FROM main.{} WHERE number = ?", quote(&self.table));
        let hash = connection.query_row(&query, [rowid], hash_row).optional()?;
        Ok(hash.unwrap_or_default())
    }
}

/// Sets the table's counter in `sqlite_sequence` to `end`, so that the next row gets `end + 1`.
fn correct_sequence(connection: &Connection, table: &str, end: u64) -> Result<()> {
    let query =
        "SELECT name = ?1 AND seq IS ?2 FROM main.sqlite_sequence WHERE name = ?1 COLLATE NOCASE";
    let mut check = connection.prepare_own(query)?;
    let verdicts: Vec<bool> =
        check.query_map((table, end), |row| row.get(0))?.collect::<Result<_>>()?;
    if verdicts == [true] || (verdicts.is_empty() && end == 0) {
        return Ok(());
    }
    connection.keeping_counters(|| {
        let delete = "DELETE FROM main.sqlite_sequence WHERE name = ? COLLATE NOCASE";
        connection.execute_own(delete, [table])?;
        connection.execute_own("INSERT INTO main.sqlite_sequence VALUES (?, ?)", (table, end))
    })
}
