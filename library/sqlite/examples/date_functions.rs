//! Measures the date functions beside those of a plain connection, on 500,000 rows:
//!
//! ```text
//! cargo run --release -p little_raft_sqlite --example date_functions
//! ```

use little_raft_methods::StoreResult;
use little_raft_sqlite::Database;
use little_raft_sqlite::rusqlite::Connection;
use std::time::{Duration, Instant};

const EVENTS: &str = "CREATE TABLE events AS
    WITH RECURSIVE n (i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n WHERE i < 500000)
    SELECT datetime(i * 600, 'unixepoch') AS at FROM n";

const QUERIES: [&str; 3] = [
    "SELECT count(*) FROM events WHERE date(at) = '1975-01-01'",
    "SELECT count(*) FROM events WHERE unixepoch(at, '+1 day') = unixepoch('now')",
    "SELECT count(DISTINCT strftime('%Y-%m', at)) FROM events",
];

fn main() -> StoreResult<()> {
    let replicated = Database::in_memory(&[EVENTS])?;
    let plain = Connection::open_in_memory()?;
    plain.execute_batch(EVENTS)?;
    for query in QUERIES {
        // The two take turns, and the fastest run of each counts, because noise only ever adds
        // time.
        let mut ours = Duration::MAX;
        let mut theirs = Duration::MAX;
        for _ in 0..9 {
            let began = Instant::now();
            replicated.query_row(query, [], |_| Ok(()))?;
            ours = ours.min(began.elapsed());
            let began = Instant::now();
            plain.query_row(query, [], |_| Ok(()))?;
            theirs = theirs.min(began.elapsed());
        }
        println!("{ours:.0?} here, {theirs:.0?} in plain SQLite: {query}");
    }
    Ok(())
}
