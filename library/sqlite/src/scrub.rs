//! Removes the last traces of deleted rows from a copy of the database.
//!
//! With `auto_vacuum`, a committed database has no free pages, and with `secure_delete`, SQLite
//! overwrites a row that it deletes. But when it moves a row to another page, it may leave a copy
//! in the unused middle of the old one, and a page that it reuses for the end of a long value keeps
//! the rest of its earlier content. We overwrite both. `VACUUM INTO` would do that too, but it
//! cannot run in the transaction that keeps a snapshot at its checkpoint.
//!
//! The layout of a page is in <https://sqlite.org/fileformat2.html>, sections 1.6 and 1.7.

use rusqlite::Connection;
use std::io::{self, Read, Write};
use std::ops::Range;

const FILE_HEADER_BYTES: usize = 100;

#[derive(Clone, Copy, Debug)]
enum Page {
    Interior,
    Leaf,
    Overflow { unused: u16 },
    Other,
}

/// What each page of a database is used for.
pub(crate) struct Pages {
    size: usize,
    pages: Vec<Page>,
}

impl Pages {
    pub(crate) fn of(connection: &Connection) -> rusqlite::Result<Pages> {
        let pragma = |name| connection.pragma_query_value(None, name, |row| row.get(0));
        let mut pages = vec![Page::Other; pragma("page_count")?];
        let mut statement =
            connection.prepare("SELECT pageno - 1, pagetype, unused FROM dbstat")?;
        let mut rows = statement.query([])?;
        while let Some(row) = rows.next()? {
            let Some(page) = pages.get_mut(row.get::<_, usize>(0)?) else { continue };
            *page = match row.get::<_, String>(1)?.as_str() {
                "internal" => Page::Interior,
                "leaf" => Page::Leaf,
                "overflow" => Page::Overflow { unused: row.get(2)? },
                _ => Page::Other,
            };
        }
        Ok(Pages { size: pragma("page_size")?, pages })
    }

    /// Copies the file of that database, with zeros in the unused part of each page.
    pub(crate) fn copy_scrubbed(&self, mut from: impl Read, to: &mut dyn Write) -> io::Result<()> {
        let mut bytes = vec![0; self.size];
        for (index, page) in self.pages.iter().enumerate() {
            from.read_exact(&mut bytes)?;
            let start = if index == 0 { FILE_HEADER_BYTES } else { 0 };
            let unused = match page {
                Page::Interior => gap(&bytes, start..start + 12),
                Page::Leaf => gap(&bytes, start..start + 8),
                Page::Overflow { unused } => {
                    self.size.saturating_sub(usize::from(*unused))..self.size
                }
                Page::Other => 0..0,
            };
            bytes.get_mut(unused).ok_or_else(|| io::Error::other("a page is damaged"))?.fill(0);
            to.write_all(&bytes)?;
        }
        Ok(())
    }
}

/// The space between the cell pointers of a b-tree page and its cells.
fn gap(page: &[u8], header: Range<usize>) -> Range<usize> {
    let field = |at: usize| {
        usize::from(u16::from_be_bytes([page[header.start + at], page[header.start + at + 1]]))
    };
    let cells = field(3);
    let first_cell = if field(5) == 0 { 65_536 } else { field(5) };
    header.end + 2 * cells..first_cell
}
