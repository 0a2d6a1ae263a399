//! Functions, collations, extensions and steps that an application brings along.

use crate::calls::failure_in;
use crate::replicas::{Replica, Replicas, statements};
use little_raft_methods::check::Check;
use little_raft_methods::macros::Durable;
use little_raft_methods::{now, replicated};
use little_raft_sqlite::rusqlite::functions::{Aggregate, Context};
use little_raft_sqlite::rusqlite::{self, Connection};
use little_raft_sqlite::{Database, ErrorKind, Extensions, NativeExtension, Result, macros};
use std::panic::catch_unwind;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, UNIX_EPOCH};

struct Product;

impl Aggregate<i64, Option<i64>> for Product {
    fn init(&self, _: &mut Context<'_>) -> rusqlite::Result<i64> {
        Ok(1)
    }

    fn step(&self, context: &mut Context<'_>, product: &mut i64) -> rusqlite::Result<()> {
        *product *= context.get::<i64>(0)?;
        Ok(())
    }

    fn finalize(&self, _: &mut Context<'_>, product: Option<i64>) -> rusqlite::Result<Option<i64>> {
        Ok(product)
    }
}

fn extend(sqlite: &mut Extensions<'_>) -> rusqlite::Result<()> {
    sqlite.step("stamp", |migration| {
        let seconds = now().duration_since(UNIX_EPOCH)?.as_secs();
        for word in migration.query_all("SELECT a FROM t", [], |row| row.get::<_, String>(0))? {
            migration
                .execute("UPDATE t SET b = ? WHERE a = ?", (format!("{word}@{seconds}"), word))?;
        }
        Ok(())
    });
    sqlite.step("careless", |migration| {
        let _ = migration.execute("INSERT OR ROLLBACK INTO t (a) VALUES ('pear')", []);
        let _ = migration.execute("DELETE FROM t", []);
        Ok(())
    });
    sqlite.function("reverse", 1, |context| {
        Ok(context.get::<String>(0)?.chars().rev().collect::<String>())
    })?;
    sqlite.aggregate("product", 1, Product)?;
    sqlite.collation("by_length", |a, b| (a.len(), a).cmp(&(b.len(), b)))?;
    sqlite.load(NativeExtension::sqlite_vec())
}

const WORDS: &[&str] = &["CREATE TABLE t (a TEXT COLLATE by_length UNIQUE);
    CREATE INDEX by_ending ON t (reverse(a));
    INSERT INTO t VALUES ('pear'), ('banana')"];

#[test]
fn functions_and_collations_work_in_indexes_views_snapshots_and_packed_files() {
    let mut replicas = Replicas::extended(WORDS, extend);
    replicas.restless = replicas.restless.copy();
    let plain = replicas.steady.dir.path().join("plain.sqlite");
    macros::unpack(&mut &replicas.steady.snapshot()[..], &plain).unwrap();
    replicas.steady.sql.adopt(&plain).unwrap();
    assert_eq!(
        replicas.call("INSERT INTO t VALUES ('fig'); SELECT a FROM t ORDER BY a"),
        "fig pear banana"
    );
    assert_eq!(replicas.call("SELECT product(length(a)) FROM t"), "72");
    replicas.try_call("INSERT INTO t VALUES (NULL)").unwrap_err();
    let view = replicas.steady.sql.view().unwrap();
    assert_eq!(view.query("SELECT a FROM t WHERE reverse(a) = 'raep'").unwrap(), "pear");
}

#[test]
fn a_release_that_lacks_what_the_schema_needs_does_not_start() {
    let Replica { sql, dir, .. } = Replica::extended(WORDS, extend);
    drop(sql);
    let error = macros::open(dir.path(), WORDS).unwrap_err().to_string();
    assert!(error.contains("lost one of its extensions"), "{error}");
}

#[test]
fn a_step_in_rust_runs_between_the_statements_of_its_migration() {
    const MIGRATIONS: &[&str] = &[
        WORDS[0],
        "ALTER TABLE t ADD b; PRAGMA little_raft_step = stamp; UPDATE t SET b = upper(b)",
        "PRAGMA little_raft_step = careless",
    ];
    let mut replicas = Replicas::extended(MIGRATIONS, extend);
    replicas.migrate(2).unwrap();
    // One of the replicas runs the step again, at a later time.
    replicas.time += Duration::from_secs(5);
    replicas.error_of("INSERT OR ROLLBACK INTO t (a) VALUES ('pear')");
    assert!(replicas.migrate(3).unwrap_err().contains("UNIQUE"));
    assert_eq!(replicas.call("SELECT b FROM t"), "PEAR@1800000000 BANANA@1800000000");
    assert!(Database::in_memory(&["PRAGMA little_raft_step = stamp"]).is_err());
}

/// Seen in sqlite-vec 0.1.9, which only checks the type of `year` once it has written the vector.
#[test]
fn an_insert_that_fails_in_an_extension_leaves_no_half_written_row() {
    let schema =
        &["CREATE VIRTUAL TABLE films USING vec0 (plot float[2], year integer, +title text);
        CREATE TABLE t (a UNIQUE)"];
    let mut replicas = Replicas::extended(schema, extend);
    let inserts = statements(
        "INSERT INTO films (rowid, plot, year) VALUES (1, '[1, 1]', 1999);
         INSERT INTO films (rowid, plot, year) VALUES (2, '[2, 2]', 'unknown');
         INSERT INTO films (rowid, plot, year) VALUES (3, '[3, 3]', 2004);
         INSERT INTO films (rowid, plot, year, title) VALUES (4, '[4, 4]', 2019, 1917);
         INSERT OR FAIL INTO t VALUES (1), (1)",
    );
    replicas.both(|state| state.run_carelessly(inserts.clone())).unwrap();
    assert_eq!(replicas.error_of("INSERT OR ROLLBACK INTO t VALUES (1)"), ErrorKind::Duplicate);
    replicas.restless = replicas.restless.copy();
    assert_eq!(replicas.call("SELECT rowid FROM films WHERE plot MATCH '[4, 4]' AND k = 9"), "3 1");
}

const VECTORS: &str = "CREATE VIRTUAL TABLE v USING vec0 (a float[1])";

/// Seen in sqlite-vec 0.1.9, which leaves the tables behind `v` under their old names.
#[test]
fn a_rename_that_breaks_the_table_of_an_extension_fails_its_migration() {
    let error =
        Database::in_memory_with(&[VECTORS, "ALTER TABLE v RENAME TO w"], extend).unwrap_err();
    assert!(error.to_string().contains("SELECT would fail on w"), "{error}");
}

/// Seen in sqlite-vec 0.1.9, which reports it as an ordinary error.
#[test]
fn damage_that_an_extension_runs_into_stops_the_node() {
    let mut replica = Replica::extended(&[VECTORS], extend);
    replica.restart(|file| {
        let query = "SELECT (rootpage - 1) * 4096 FROM sqlite_schema WHERE name = 'v_chunks'";
        let offset: usize =
            Connection::open(file).unwrap().query_row(query, [], |row| row.get(0)).unwrap();
        let mut bytes = std::fs::read(file).unwrap();
        bytes[offset] = 0;
        std::fs::write(file, bytes).unwrap();
    });
    assert!(failure_in(&mut replica.sql, "INSERT INTO v VALUES (1, '[1]')").contains("malformed"));
}

pub struct Tickets {
    db: Database,
}

fn with_a_counter(sqlite: &mut Extensions<'_>) -> rusqlite::Result<()> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    sqlite.function("next_number", 0, |_| Ok(NEXT.fetch_add(1, Ordering::Relaxed)))
}

#[replicated(sqlite = ["CREATE TABLE tickets (number DEFAULT (next_number()))"], extensions = with_a_counter)]
impl Tickets {
    pub fn draw(&mut self) -> Result<usize> {
        self.db.execute("INSERT INTO tickets DEFAULT VALUES", [])
    }
}

#[test]
fn the_check_finds_a_function_that_is_not_deterministic() {
    let panic = catch_unwind(|| Check::<Tickets>::new().run(0..1)).unwrap_err();
    let report = panic.downcast_ref::<String>().unwrap();
    assert!(report.contains("deterministic"), "{report}");
}

/// rusqlite 0.44 builds SQLite without these.
#[test]
fn the_exact_math_functions_are_there() {
    let mut replicas = Replicas::new(&[""]);
    for (expression, expected) in [
        ("floor(-2.5), ceil(' 1.5'), ceiling(1.5), trunc(-2.5)", "-3|2|2|-2"),
        (
            "floor(9007199254740993), typeof(floor(2.0)), typeof(ceil('2'))",
            "9007199254740993|real|integer",
        ),
        ("sqrt(4), mod(-7.5, 2), degrees(pi()), radians(180) = pi()", "2|-1.5|180|1"),
        ("sqrt(-1), mod(1, 0), floor('inf'), floor('1x'), floor(NULL)", "NULL|NULL|NULL|NULL|NULL"),
    ] {
        assert_eq!(replicas.call(&format!("SELECT {expression}")), expected);
    }
}

#[test]
fn other_databases_of_the_process_keep_their_clock_and_their_time_zone() {
    Replicas::new(&[""]).assert_refused("SELECT date('now', 'localtime')");
    let query =
        "SELECT date('now') > '2000' AND date('2020-06-15', 'localtime') GLOB '2020-06-1[45]'";
    let other = Connection::open_in_memory().unwrap();
    assert_eq!(other.query_row(query, [], |row| row.get(0)), Ok(true));
}
