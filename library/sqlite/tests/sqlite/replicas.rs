//! Two replicas without a cluster, whose lives are as different as those of two nodes can be.

use little_raft_methods::macros::{Durable, Records};
use little_raft_methods::macros::{Seed, with_seed};
use little_raft_methods::replicated;
use little_raft_methods::testing::at;
use little_raft_sqlite::rusqlite::types::Value;
use little_raft_sqlite::{Database, ErrorKind, Extend, Result, Row, macros, rusqlite};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tempfile::TempDir;

/// A state that runs any SQL.
pub struct Sql {
    pub db: Database,
}

#[replicated(sqlite = ["CREATE TABLE t (a)"])]
impl Sql {
    /// Stops at the first error, and returns the rows of the last statement.
    pub fn run(&mut self, statements: Vec<String>) -> Result<String> {
        let mut rows = String::new();
        for sql in statements {
            rows = self.db.query_all(&sql, [], show)?.join(" ");
        }
        Ok(rows)
    }

    /// Ignores all errors.
    pub fn run_carelessly(&mut self, statements: Vec<String>) -> Result<()> {
        for sql in statements {
            let _ = self.db.query_all(&sql, [], show);
        }
        Ok(())
    }

    /// Reads only the first row.
    pub fn first_number(&mut self, sql: &str) -> Result<i64> {
        self.db.query_row(sql, [], |row| row.get(0))
    }

    pub fn query(&self, sql: &str) -> Result<String> {
        Ok(self.db.query_all(sql, [], show)?.join(" "))
    }
}

impl Sql {
    pub fn digest(&self) -> u64 {
        macros::digest(&self.db, &|| false).unwrap()
    }
}

/// A row as `1|text|NULL`.
pub fn show(row: &Row<'_>) -> rusqlite::Result<String> {
    let mut columns = Vec::new();
    for index in 0..row.as_ref().column_count() {
        columns.push(match row.get(index)? {
            Value::Null => "NULL".into(),
            Value::Integer(integer) => integer.to_string(),
            Value::Real(real) => real.to_string(),
            Value::Text(text) => text,
            Value::Blob(blob) => format!("{blob:?}"),
        });
    }
    Ok(columns.join("|"))
}

/// Splits at `;`.
pub fn statements(sql: &str) -> Vec<String> {
    sql.split(';').map(String::from).collect()
}

pub type Migrations = &'static [&'static str];

pub struct Replica {
    pub sql: Sql,
    pub dir: TempDir,
    migrations: Migrations,
    extend: Extend,
}

impl Replica {
    pub fn new(migrations: Migrations) -> Replica {
        Replica::extended(migrations, |_| Ok(()))
    }

    pub fn extended(migrations: Migrations, extend: Extend) -> Replica {
        let dir = TempDir::new().unwrap();
        Replica {
            sql: Sql { db: macros::open_with(dir.path(), migrations, extend).unwrap() },
            dir,
            migrations,
            extend,
        }
    }

    pub fn checkpoint(&mut self) {
        self.sql.checkpoint(&Records::new()).unwrap();
    }

    /// Stops at a checkpoint, and starts again after `meanwhile` has had the files to itself.
    pub fn restart(&mut self, meanwhile: impl FnOnce(&std::path::Path)) {
        self.checkpoint();
        self.sql.db = Database::in_memory(&[""]).unwrap();
        meanwhile(&self.dir.path().join("db.sqlite"));
        self.sql.db = macros::open_with(self.dir.path(), self.migrations, self.extend).unwrap();
    }

    pub fn snapshot(&mut self) -> Vec<u8> {
        self.checkpoint();
        let mut bytes = Vec::new();
        self.sql.snapshot().unwrap()(&mut bytes).unwrap();
        bytes
    }

    /// A new replica that has loaded a snapshot of this one.
    pub fn copy(&mut self) -> Replica {
        let mut copy = Replica::extended(self.migrations, self.extend);
        copy.sql.restore(&mut &self.snapshot()[..]).unwrap();
        copy
    }
}

/// Every method asserts that both replicas return the same, and have the same rows afterwards.
pub struct Replicas {
    /// This replica never restarts, and runs all calls in one transaction.
    pub steady: Replica,
    /// This replica restarts before each call.
    pub restless: Replica,
    pub time: SystemTime,
}

impl Replicas {
    /// Runs only the first migration. The time is 2027-01-15 08:00:00.250.
    pub fn new(migrations: Migrations) -> Replicas {
        Replicas::extended(migrations, |_| Ok(()))
    }

    pub fn extended(migrations: Migrations, extend: Extend) -> Replicas {
        let time = UNIX_EPOCH + Duration::from_millis(1_800_000_000_250);
        Replicas {
            steady: Replica::extended(migrations, extend),
            restless: Replica::extended(migrations, extend),
            time,
        }
    }

    /// Opens the gate, as a cluster does once all of its members can follow these rules.
    pub fn with_rules(mut self, rules: u32) -> Replicas {
        self.both(|state| state.raise_rules(rules).unwrap());
        self
    }

    #[track_caller]
    pub fn both<R: PartialEq + std::fmt::Debug>(&mut self, run: impl Fn(&mut Sql) -> R) -> R {
        self.restless.restart(|_| {});
        let mut key = [0; 32];
        key[..16].copy_from_slice(
            &self.time.duration_since(UNIX_EPOCH).unwrap().as_micros().to_le_bytes(),
        );
        let seed = Some(Seed { key, calls: 0 });
        let result = at(self.time, || with_seed(seed, || run(&mut self.steady.sql)));
        assert_eq!(result, at(self.time, || with_seed(seed, || run(&mut self.restless.sql))));
        assert_eq!(self.steady.sql.digest(), self.restless.sql.digest());
        result
    }

    #[track_caller]
    pub fn try_call(&mut self, sql: &str) -> Result<String> {
        self.both(|state| state.run(statements(sql)))
    }

    #[track_caller]
    pub fn call(&mut self, sql: &str) -> String {
        self.try_call(sql).unwrap()
    }

    #[track_caller]
    pub fn error_of(&mut self, sql: &str) -> ErrorKind {
        self.try_call(sql).unwrap_err().kind()
    }

    #[track_caller]
    pub fn assert_refused(&mut self, sql: &str) {
        assert_eq!(self.try_call(sql).map_err(|it| it.kind()), Err(ErrorKind::Refused), "{sql}");
    }

    /// Like a leader, this makes a checkpoint first, and returns to it if the migration fails.
    #[track_caller]
    pub fn migrate(&mut self, version: u32) -> Result<(), String> {
        self.both(|state| {
            state.checkpoint(&Records::new()).unwrap();
            let result = macros::migrate(&mut state.db, version);
            if result.is_err() {
                state.roll_back().unwrap();
            }
            result.map_err(|error| error.to_string())
        })
    }
}
