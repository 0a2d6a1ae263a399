//! Valid SQL that loses writes or makes replicas differ, if one simply runs each call in a
//! savepoint. Each test names the versions of SQLite in which that was seen, where "all" stands
//! for 3.40.1, 3.46.1 and 3.55.0. The tests themselves run on the one that rusqlite bundles.

use crate::replicas::{Replica, Replicas, Sql, statements};
use little_raft_methods::macros::Durable;
use little_raft_sqlite::ErrorKind;
use little_raft_sqlite::rusqlite::functions::FunctionFlags;
use little_raft_sqlite::rusqlite::{self, Connection};
use std::time::Duration;

/// Seen in 3.55.0. Up to 3.54.1, only the statement was undone.
#[test]
fn a_value_that_is_too_big_fails_its_call_and_no_earlier_one() {
    let mut replicas = Replicas::new(&["CREATE TABLE t (a, b)"]);
    replicas.call("INSERT INTO t VALUES (random(), CURRENT_TIMESTAMP)");
    replicas.time += Duration::from_secs(5);
    // SQLite ends the transaction at the first two, and keeps it at the third.
    for too_big in [
        "INSERT INTO t VALUES (zeroblob(2e9), 0)",
        "INSERT INTO t VALUES (randomblob(2e9), 0)",
        "INSERT INTO t SELECT zeroblob(2e9), 0 FROM t",
    ] {
        let call = statements(&format!("DELETE FROM t WHERE a = 2; {too_big}; DELETE FROM t"));
        replicas.call("INSERT INTO t VALUES (2, 2)");
        let result = replicas.both(|state| state.run_carelessly(call.clone()));
        assert_eq!(result.unwrap_err().kind(), ErrorKind::TooBig);
    }
    assert_eq!(replicas.call("SELECT b FROM t"), "2027-01-15 08:00:00 2 2 2");
}

/// Seen in all. A quota and a budget of steps did the same, so a write can be given neither.
#[test]
fn a_table_without_keys_left_is_not_taken_for_a_full_disk() {
    let mut replicas =
        Replicas::new(&["CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, a CHECK (a > 0))"]);
    replicas.call("INSERT INTO t (a) VALUES (1)");
    // A row that is ignored uses up its key all the same.
    let last_key = "INSERT OR IGNORE INTO t VALUES (9223372036854775807, 0)";
    assert_eq!(replicas.error_of(&format!("{last_key}, (NULL, 2)")), ErrorKind::TooBig);
    replicas.call(last_key);
    assert_eq!(replicas.error_of("INSERT INTO t (a) VALUES (3)"), ErrorKind::TooBig);
    assert_eq!(replicas.call("SELECT * FROM t"), "1|1");
    replicas.assert_refused("PRAGMA max_page_count = 1");
}

/// Seen in all.
#[test]
fn rollback_as_a_conflict_rule_fails_its_call_and_no_earlier_one() {
    let mut replicas = Replicas::new(&[
        "CREATE TABLE t (a UNIQUE ON CONFLICT ROLLBACK, b UNIQUE);
         CREATE TRIGGER positive BEFORE INSERT ON t WHEN new.a < 0
         BEGIN SELECT RAISE(ROLLBACK, 'negative'); END",
        "ALTER TABLE t ADD c DEFAULT 7; UPDATE t SET c = random()",
    ]);
    replicas.call("INSERT INTO t VALUES (1, 1)");
    replicas.migrate(2).unwrap();
    // This statement fails, but keeps its first row.
    let partly = statements("INSERT OR FAIL INTO t (a, b) VALUES (2, 2), (3, 2)");
    replicas.both(|state| state.run_carelessly(partly.clone())).unwrap();
    for (conflict, kind) in [
        ("INSERT INTO t (a) VALUES (1)", ErrorKind::Duplicate),
        ("INSERT OR ROLLBACK INTO t (b) VALUES (1)", ErrorKind::Duplicate),
        ("INSERT INTO t (a) VALUES (-1)", ErrorKind::Constraint),
    ] {
        let call = statements(&format!("INSERT INTO t (a) VALUES (8); {conflict}; DELETE FROM t"));
        let result = replicas.both(|state| state.run_carelessly(call.clone()));
        assert_eq!(result.unwrap_err().kind(), kind);
    }
    assert_eq!(replicas.call("SELECT a FROM t ORDER BY a"), "1 2");
}

/// Seen in all.
#[test]
fn a_call_can_neither_end_the_transaction_nor_hold_it_up() {
    let mut replicas = Replicas::new(&["CREATE TABLE t (a)"]);
    for sql in ["COMMIT", "END", "ROLLBACK", "BEGIN", "SAVEPOINT s", "RELEASE little_raft_call"] {
        replicas.assert_refused(sql);
    }
    replicas.assert_refused("/* little_raft */RELEASE little_raft_call");
    assert_eq!(replicas.error_of("VACUUM"), ErrorKind::Sql);
    let insert = "INSERT INTO t VALUES (1), (2), (3) RETURNING a";
    let first = replicas.both(|state| state.first_number(insert));
    assert_eq!(first, Ok(1));
    assert_eq!(replicas.call("SELECT count(*) FROM t"), "3");
}

#[test]
fn an_immediate_foreign_key_is_checked_even_if_only_the_first_row_is_read() {
    let mut replicas = Replicas::new(&["CREATE TABLE p (id INTEGER PRIMARY KEY);
        CREATE TABLE c (p REFERENCES p, q REFERENCES p DEFERRABLE)"]);
    assert_eq!(replicas.error_of("INSERT INTO c VALUES (1, NULL)"), ErrorKind::ForeignKey);
    let returning =
        replicas.both(|it| it.first_number("INSERT INTO c VALUES (NULL, 1) RETURNING q"));
    assert_eq!(returning.unwrap_err().kind(), ErrorKind::ForeignKey);
}

/// Seen in all.
#[test]
fn no_pragma_outlives_its_call() {
    let mut replicas = Replicas::new(&[
        "CREATE TABLE p (id INTEGER PRIMARY KEY); CREATE TABLE c (p REFERENCES p);
         PRAGMA defer_foreign_keys = ON",
    ]);
    for sql in [
        "PRAGMA defer_foreign_keys = ON",
        "PRAGMA main.Recursive_Triggers = ON",
        "PRAGMA case_sensitive_like = ON",
        "PRAGMA user_version = 9",
        "SELECT * FROM pragma_database_list",
    ] {
        replicas.assert_refused(sql);
    }
    assert_eq!(replicas.error_of("INSERT INTO c VALUES (1)"), ErrorKind::ForeignKey);
    assert_eq!(replicas.call("SELECT name FROM pragma_table_info('c')"), "p");
    assert_eq!(replicas.call("PRAGMA user_version"), "1");
}

/// Seen in all.
#[test]
fn rebuilding_a_table_keeps_its_children() {
    let mut replicas = Replicas::new(&[
        "CREATE TABLE p (id INTEGER PRIMARY KEY); CREATE TABLE c (p REFERENCES p ON DELETE CASCADE)",
        "PRAGMA foreign_keys = OFF;
         CREATE TABLE n (id INTEGER PRIMARY KEY, name NOT NULL DEFAULT '');
         INSERT INTO n (id) SELECT id FROM p;
         DROP TABLE p;
         ALTER TABLE n RENAME TO p;
         PRAGMA foreign_keys = ON",
        "PRAGMA foreign_keys = OFF; DELETE FROM p",
    ]);
    replicas.call("INSERT INTO p VALUES (1); INSERT INTO c VALUES (1)");
    replicas.migrate(2).unwrap();
    assert_eq!(replicas.call("SELECT * FROM c"), "1");
    assert!(replicas.migrate(3).unwrap_err().contains("the table c has a row whose foreign key"));
    assert_eq!(replicas.call("DELETE FROM p; SELECT count(*) FROM c"), "0");
}

/// Seen in all.
#[test]
fn a_migration_that_passes_only_on_empty_tables_fails_and_changes_nothing() {
    const MIGRATIONS: &[&str] =
        &["CREATE TABLE t (a)", "CREATE TABLE u (b); ALTER TABLE t ADD x NOT NULL"];
    let mut replicas = Replicas::new(MIGRATIONS);
    replicas.call("INSERT INTO t VALUES (1)");
    assert!(replicas.migrate(2).unwrap_err().contains("NOT NULL"));
    assert_eq!(replicas.error_of("SELECT * FROM u"), ErrorKind::Sql);
    assert_eq!(replicas.call("DELETE FROM t RETURNING *"), "1");
    replicas.migrate(2).unwrap();
    assert_eq!(replicas.call("PRAGMA user_version"), "2");
}

/// Without statistics, the planner cannot know that the index on `y` is useless.
const POSITIONS: &str = "CREATE TABLE t (pos UNIQUE, x, y);
    CREATE INDEX by_x ON t (x); CREATE INDEX by_y ON t (y);
    WITH RECURSIVE n (i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n WHERE i < 200)
    INSERT INTO t SELECT i, i, 0 FROM n";
const PLAN: &str = "EXPLAIN QUERY PLAN SELECT * FROM t WHERE x = 1 AND y = 0";

fn plan(replicas: &mut Replicas) -> String {
    let plan = replicas.both(|state| state.query(PLAN)).unwrap();
    plan.split(' ').find(|word| word.starts_with("by_")).unwrap().to_string()
}

/// Seen in all.
#[test]
fn what_depends_on_the_plan_is_the_same_on_an_old_connection_and_a_new_one() {
    let mut replicas = Replicas::new(&[
        POSITIONS,
        "CREATE TABLE events (day, kind);
         CREATE INDEX by_day ON events (day); CREATE INDEX by_kind ON events (kind);
         INSERT INTO events SELECT date('2027-01-16', format('+%d hours', pos)), -pos FROM t;
         ANALYZE",
    ]);
    replicas.migrate(2).unwrap();
    // Until the change of the schema is committed, each failed call clears the cached plans.
    replicas.steady.checkpoint();
    // With SQLite's samples, the best index for this query changes as time passes.
    let query = "SELECT kind FROM events WHERE day < date('now') AND kind < -100 LIMIT 1";
    for _ in 0..2 {
        replicas.call(query);
        replicas.both(|state| state.query(&format!("EXPLAIN QUERY PLAN {query}"))).unwrap();
        let _ = replicas.try_call("UPDATE t SET pos = pos + 1 WHERE x > 0");
        replicas.call("SELECT group_concat(pos) FROM t WHERE x > 190 AND y = 0");
        replicas.time += Duration::from_secs(30 * 86_400);
    }
}

/// Seen in all.
#[test]
fn statistics_change_only_with_a_migration_that_succeeds() {
    let mut replicas = Replicas::new(&[
        POSITIONS,
        "ANALYZE; CREATE UNIQUE INDEX once ON t (y) WHERE pos > 1",
        "DELETE FROM sqlite_stat1",
    ]);
    assert_eq!(plan(&mut replicas), "by_y");
    replicas.assert_refused("ANALYZE");
    replicas.assert_refused("DROP INDEX by_x");
    replicas.migrate(2).unwrap_err();
    assert_eq!(plan(&mut replicas), "by_y");

    replicas.call("UPDATE t SET pos = -pos");
    replicas.migrate(2).unwrap();
    assert_eq!(plan(&mut replicas), "by_x");
    replicas.assert_refused("DELETE FROM sqlite_stat1");
    assert_eq!(replicas.call("SELECT DISTINCT tbl FROM sqlite_stat1"), "t");
    replicas.migrate(3).unwrap();
    assert_eq!(plan(&mut replicas), "by_y");
}

/// Seen in all.
#[test]
fn pragma_optimize_is_refused_in_a_method_and_does_nothing_in_a_migration() {
    let mut replicas = Replicas::new(&[POSITIONS, "PRAGMA optimize"]);
    replicas.steady.sql.query("SELECT * FROM t WHERE x = 1 AND y = 0").unwrap();
    replicas.assert_refused("PRAGMA optimize");
    replicas.assert_refused("SELECT * FROM pragma_optimize");
    replicas.migrate(2).unwrap();
    assert_eq!(plan(&mut replicas), "by_y");
}

/// Seen in all, and the setting of FTS5 up to 3.54.1.
#[test]
fn nothing_stays_in_the_connection_from_one_call_to_the_next() {
    let mut replicas = Replicas::new(&[
        "CREATE TABLE t (a, b DEFAULT (last_insert_rowid()));
         CREATE VIRTUAL TABLE words USING fts5 (title, body);
         INSERT INTO words VALUES ('milk', 'eggs'), ('eggs', 'milk milk')",
        "INSERT INTO t (a) VALUES (changes())",
        "CREATE TABLE temp.scratch (a)",
    ]);
    let counters = "SELECT changes(), last_insert_rowid()";
    assert_eq!(replicas.call(&format!("INSERT INTO t (a) VALUES (1), (2); {counters}")), "2|2");
    assert_eq!(replicas.call(counters), "0|0");
    assert_eq!(replicas.call("INSERT INTO t (a) VALUES (3) RETURNING b"), "0");
    replicas.migrate(2).unwrap();
    replicas.migrate(3).unwrap();
    assert_eq!(replicas.error_of("SELECT * FROM scratch"), ErrorKind::Sql);
    for sql in ["SELECT total_changes()", "CREATE TEMP TABLE x (a)", "ATTACH ':memory:' AS other"] {
        replicas.assert_refused(sql);
    }

    let rank = "INSERT INTO words (words, rank) VALUES ('rank', 'bm25(100.0, 1.0)')";
    assert_eq!(replicas.error_of(&format!("{rank}; SELECT json('{{')")), ErrorKind::Sql);
    assert_eq!(replicas.call("SELECT rowid FROM words('milk') ORDER BY rank"), "2 1");
}

#[test]
fn the_error_of_a_search_does_not_depend_on_earlier_searches() {
    let mut replicas = Replicas::new(&["CREATE VIRTUAL TABLE words USING fts5 (body)"]);
    let mut search = || replicas.try_call("SELECT bm25(words) FROM words('*id')").unwrap_err();
    assert_eq!(search(), search());
}

#[test]
fn a_migration_survives_a_call_that_ends_the_transaction_before_the_next_checkpoint() {
    const MIGRATIONS: &[&str] = &[
        "CREATE TABLE t (a INTEGER PRIMARY KEY, b); INSERT INTO t VALUES (1, 1);
         CREATE TABLE spent (id INTEGER PRIMARY KEY AUTOINCREMENT);
         INSERT INTO sqlite_sequence VALUES ('spent', 9223372036854775807)",
        "ALTER TABLE t ADD COLUMN c",
        "CREATE INDEX by_b ON t (b)",
        "ANALYZE",
        "ALTER TABLE t RENAME b TO d",
        "CREATE VIRTUAL TABLE words USING fts5 (body); INSERT INTO words VALUES ('milk')",
        "DROP TABLE words",
    ];
    for (failing, kind) in [
        ("INSERT OR ROLLBACK INTO t (a) VALUES (1)", ErrorKind::Duplicate),
        ("INSERT INTO spent DEFAULT VALUES", ErrorKind::TooBig),
    ] {
        let mut replicas = Replicas::new(MIGRATIONS);
        for version in 2..=MIGRATIONS.len() as u32 {
            replicas.migrate(version).unwrap();
            assert_eq!(replicas.error_of(failing), kind);
            assert_eq!(replicas.call("PRAGMA user_version"), version.to_string());
        }
    }
}

#[test]
fn a_migration_leaves_nothing_in_the_connection() {
    let mut replicas = Replicas::new(&[
        "CREATE TABLE t (a); CREATE TABLE audit (a)",
        "CREATE TEMP TRIGGER log AFTER INSERT ON t BEGIN INSERT INTO audit VALUES (new.a); END",
    ]);
    replicas.migrate(2).unwrap();
    assert_eq!(replicas.call("INSERT INTO t VALUES (1); SELECT count(*) FROM audit"), "0");
    replicas.assert_refused("PRAGMA temp.user_version");
}

/// Seen in 3.55.
#[test]
fn a_full_text_index_leaves_no_writes_for_the_next_call() {
    let mut replica = Replica::new(&["CREATE VIRTUAL TABLE words USING fts5 (text)"]);
    replica.sql.run(statements("INSERT INTO words VALUES ('milk')")).unwrap();
    assert_eq!(replica.sql.run(statements("SELECT changes()")).unwrap(), "0");
}

/// Seen in 3.55.
#[test]
fn a_full_text_index_with_too_many_segments_is_not_mistaken_for_a_full_disk() {
    // We blame the disk if SQLite's memory grows by much while we repeat the write. SQLite counts its
    // memory for the whole process, so the tests with huge values must not run beside this one.
    if !test_support::is_alone(&[], "") {
        return;
    }
    let mut replica = Replica::new(&["CREATE VIRTUAL TABLE words USING fts5 (text);
        CREATE VIRTUAL TABLE terms USING fts5vocab (words, row);
        INSERT INTO words (words, rank) VALUES ('automerge', 0), ('crisismerge', 2000)"]);
    let insert = |_| replica.sql.run(statements("INSERT INTO words VALUES ('milk')"));
    let mut results = (0..5000).map(insert).enumerate();
    let (inserted, result) = results.find(|(_, result)| result.is_err()).unwrap();
    assert_eq!(result.unwrap_err().kind(), ErrorKind::TooBig);
    let flush = statements("INSERT INTO words VALUES ('milk'); SELECT * FROM terms");
    assert_eq!(replica.sql.run(flush).unwrap_err().kind(), ErrorKind::Refused);
    let found = replica.copy().sql.query("SELECT count(*) FROM words('milk')").unwrap();
    assert_eq!(found, inserted.to_string());
}

/// Seen in 3.55.
#[test]
fn a_query_that_makes_a_full_text_index_write_fails_its_call() {
    let mut replicas = Replicas::new(&["CREATE VIRTUAL TABLE words USING fts5 (text);
        CREATE VIRTUAL TABLE terms USING fts5vocab (words, row)"]);
    replicas.assert_refused("INSERT INTO words VALUES ('eggs'); SELECT term FROM terms");
    let search = "INSERT INTO words VALUES ('milk'); SELECT * FROM words('milk') ORDER BY rank";
    assert_eq!(replicas.call(search), "milk");
    assert_eq!(replicas.call("SELECT term FROM terms"), "milk");
}

/// Seen in 3.55, where `snippet` claims to be out of memory if the query has no search terms.
#[test]
fn only_a_read_may_make_snippets_even_if_the_statement_is_cached() {
    let mut replicas = Replicas::new(&["CREATE VIRTUAL TABLE words USING fts5 (text)"]);
    replicas.call("INSERT INTO words VALUES ('milk')");
    let search = "SELECT snippet(words, 0, '[', ']', '', 9) FROM words('milk')";
    assert_eq!(replicas.steady.sql.query(search).unwrap(), "[milk]");
    replicas.assert_refused(search);
    replicas.assert_refused(&format!("/* little_raft *//* query */{search}"));
}

/// Seen in 3.55, which rolls back the transaction when it believes that it is out of memory.
#[test]
fn a_query_does_not_go_on_with_old_rows_after_an_inner_one_has_lost_the_transaction() {
    let mut replicas = Replicas::new(&["CREATE VIRTUAL TABLE words USING fts5 (text);
        CREATE TABLE t (a)"]);
    replicas.call("INSERT INTO words VALUES ('milk'); INSERT INTO t VALUES (1), (2), (3)");
    let sql = &replicas.steady.sql;
    let inner = "SELECT snippet(words, 0, '', '', '', 9) FROM words WHERE rowid = 1";
    let rows = sql.db.query_all("SELECT a FROM t", [], |_| Ok(sql.query(inner).ok()));
    // Earlier versions simply answer the inner query.
    let expected =
        if rusqlite::version_number() < 3_055_000 { Ok(3) } else { Err(ErrorKind::TooBig) };
    assert_eq!(rows.map(|rows| rows.len()).map_err(|error| error.kind()), expected);
    assert_eq!(sql.query("SELECT a FROM t").unwrap(), "1 2 3");
}

/// Seen in all. The authorizer misses the functions in a `DEFAULT` up to 3.53.4.
#[test]
fn time_and_random_numbers_are_the_same_everywhere_even_inside_the_schema() {
    let mut replicas = Replicas::new(&["
        CREATE TABLE t (
            number DEFAULT (random()), id DEFAULT (randomblob(11)), at DEFAULT CURRENT_TIMESTAMP,
            day DEFAULT (date()) CHECK (day = CURRENT_DATE));
        INSERT INTO t (number, id) VALUES (0, '')"]);
    replicas.call("INSERT INTO t DEFAULT VALUES; INSERT INTO t DEFAULT VALUES");
    // A read draws its numbers on one node only, which must not change those of the next write.
    replicas.steady.sql.query("SELECT random()").unwrap();
    replicas.restless = replicas.restless.copy();
    replicas.call("INSERT INTO t DEFAULT VALUES");
    let distinct = "SELECT count(DISTINCT number), count(DISTINCT id), max(length(id)) FROM t";
    assert_eq!(replicas.call(distinct), "4|4|11");
    assert_eq!(
        replicas.call("SELECT min(at), max(at) FROM t"),
        "1970-01-01 00:00:00|2027-01-15 08:00:00"
    );
    for (expression, expected) in [
        ("CURRENT_TIME", "08:00:00"),
        ("datetime('NOW', '+1 day')", "2027-01-16 08:00:00"),
        ("date(CAST('now' || char(0) || '!' AS BLOB))", "2027-01-15"),
        ("time('subsec')", "08:00:00.250"),
        ("unixepoch()", "1800000000"),
        ("unixepoch('now', 'subsec')", "1800000000.25"),
        ("round(julianday('now'))", "2461421"),
        ("strftime('%Y %f')", "2027 00.250"),
        ("strftime('now', '2020-01-01')", "now"),
        ("timediff('2027-01-16 08:00:00.250', 'now')", "+0000-00-01 00:00:00.000"),
        ("date(86400, 'unixepoch'), date('soon'), date(NULL)", "1970-01-02|NULL|NULL"),
    ] {
        assert_eq!(replicas.call(&format!("SELECT {expression}")), expected);
    }
}

/// SQLite refuses this itself in all, as long as nobody replaces its date functions.
#[test]
fn the_time_never_gets_into_an_index() {
    let mut replicas = Replicas::new(&[
        "CREATE TABLE t (a, b, c AS (\"time\" (b)), d DEFAULT (datetime('now')));
         CREATE INDEX by_day ON t (date(a))",
        "CREATE INDEX by_second ON t (unixepoch(d))",
    ]);
    assert_eq!(replicas.error_of("INSERT INTO t (a) VALUES ('now')"), ErrorKind::Sql);
    assert_eq!(replicas.error_of("INSERT INTO t (b) VALUES ('now')"), ErrorKind::Sql);
    replicas.call("INSERT INTO t (a) VALUES (CURRENT_TIMESTAMP)");
    assert_eq!(replicas.call("SELECT count(*) FROM t WHERE date(a) = date('now')"), "1");
    replicas.call("UPDATE t SET d = 'now'");
    assert!(replicas.migrate(2).unwrap_err().contains("unixepoch() in an index"));
}

/// Seen in all.
#[test]
fn time_zones_and_random_rowids_are_refused() {
    let mut replicas = Replicas::new(&["CREATE TABLE t (a); INSERT INTO t VALUES (1)"]);
    replicas.assert_refused("SELECT datetime('2027-01-01', 'localtime')");
    replicas.assert_refused("INSERT INTO t VALUES (strftime('%H', '2027-01-01', '+1 day', 'UTC'))");
    replicas.assert_refused("UPDATE t SET rowid = 9223372036854775807");
    replicas.call("UPDATE t SET rowid = 9223372036854775806");
    let insert = statements("INSERT INTO t VALUES (2), (3)");
    let result = replicas.both(|state| state.run_carelessly(insert.clone()));
    assert_eq!(result.unwrap_err().kind(), ErrorKind::Refused);
}

/// Seen in all.
#[test]
fn a_copy_keeps_the_rowids_and_the_order_of_the_triggers() {
    let mut replicas = Replicas::new(&["
        CREATE TABLE t (a); CREATE TABLE fired (name);
        CREATE TRIGGER m AFTER INSERT ON t BEGIN INSERT INTO fired VALUES ('m'); END;
        CREATE TRIGGER z AFTER INSERT ON t BEGIN INSERT INTO fired VALUES ('z'); END;
        CREATE TRIGGER a AFTER INSERT ON t BEGIN INSERT INTO fired VALUES ('a'); END"]);
    replicas.call("INSERT INTO t VALUES (1), (2); DELETE FROM t WHERE a = 1; DELETE FROM fired");
    replicas.restless = replicas.restless.copy();
    assert_eq!(replicas.call("INSERT INTO t VALUES (3); SELECT rowid FROM t"), "2 3");
    assert_eq!(replicas.call("SELECT name FROM fired"), "a z m");
}

/// Seen in all.
#[test]
fn replicas_are_compared_by_their_rows_and_no_call_sees_the_pages() {
    let mut replicas = Replicas::new(&["CREATE TABLE t (a)", "CREATE TABLE u (b)"]);
    let records = [(vec![1], vec![0; 50_000])].into();
    replicas.restless.sql.checkpoint(&records).unwrap();
    replicas.migrate(2).unwrap();
    assert_ne!(replicas.steady.snapshot(), replicas.restless.snapshot());
    replicas.call("SELECT * FROM sqlite_schema");
    for sql in [
        "SELECT count(*) FROM dbstat",
        "PRAGMA page_count",
        "EXPLAIN SELECT * FROM u",
        "SELECT count(*) FROM Little_Raft_Records",
        "DELETE FROM little_raft_state",
    ] {
        replicas.assert_refused(sql);
    }
    replicas.call("INSERT INTO t VALUES (1)");
    replicas.steady.sql.run(statements("UPDATE t SET rowid = 2")).unwrap();
    assert_ne!(replicas.steady.sql.digest(), replicas.restless.sql.digest());
}

/// Seen between 3.40.1, 3.46.1 and 3.55.0. The node's own tests show what it does with two engines.
/// If this fails after an update of rusqlite, say in the changelog that results have changed.
#[test]
fn a_node_names_its_version_of_sqlite_because_results_depend_on_it() {
    let engine = Sql::engine().unwrap();
    assert!(engine.starts_with(&format!("SQLite {} (build ", rusqlite::version())), "{engine}");
    assert!(!engine.contains("00000000"), "the options of the build count too");
    let mut replicas = Replicas::new(&[""]);
    let results = "SELECT CAST(1.1 * 3 AS TEXT), date('2023-02-31'), '[1,2,3]' ->> -1";
    assert_eq!(replicas.call(results), "3.3000000000000003|2023-03-03|3");
}

/// Seen between 3.40.1 and 3.55.0, which round 2.675 in different directions.
#[test]
fn indexes_are_rebuilt_when_another_version_of_sqlite_wrote_them() {
    let mut replica = Replica::new(&["CREATE TABLE t (v); CREATE INDEX i ON t (round(v, 2))"]);
    let mut snapshot = Vec::new();
    replica.restart(|file| {
        let old = Connection::open(file).unwrap();
        let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC;
        old.create_scalar_function("round", 2, flags, |_| Ok(2.68)).unwrap();
        old.execute("INSERT INTO t VALUES (2.675)", []).unwrap();
        old.execute("UPDATE little_raft_state SET engine = 'SQLite 3.40.1'", []).unwrap();
        drop(old);
        snapshot = std::fs::read(file).unwrap();
    });
    let mut copy = Replica::new(&["CREATE TABLE t (v); CREATE INDEX i ON t (round(v, 2))"]);
    copy.sql.restore(&mut &snapshot[..]).unwrap();
    for replica in [replica, copy] {
        let lookup = "SELECT v FROM t INDEXED BY i WHERE round(v, 2) = round(2.675, 2)";
        assert_eq!(replica.sql.query(lookup).unwrap(), "2.675");
    }
}

/// Seen in two builds of 3.40.1: that of Debian finds no match here, and ignores foreign keys.
#[test]
fn the_build_is_the_bundled_one_on_every_machine() {
    let mut replicas = Replicas::new(&["CREATE TABLE t (id INTEGER PRIMARY KEY, up REFERENCES t)"]);
    assert_eq!(rusqlite::version_number(), rusqlite::ffi::SQLITE_VERSION_NUMBER);
    assert_eq!(replicas.call("SELECT x'61' LIKE 'a'"), "1");
    replicas.assert_refused("SELECT sqlite_compileoption_get(1)");
    replicas.assert_refused("SELECT load_extension('other')");
    assert_eq!(replicas.error_of("INSERT INTO t VALUES (1, 2)"), ErrorKind::ForeignKey);
}

#[test]
fn full_text_indexes_and_r_trees_survive_migrations_and_lost_transactions() {
    let mut replicas = Replicas::new(&[
        "CREATE TABLE t (text UNIQUE); INSERT INTO t VALUES ('milk');
         CREATE VIRTUAL TABLE boxes USING rtree (id, low, high)",
        "CREATE VIRTUAL TABLE words USING fts5 (text, content = t);
         CREATE TRIGGER added AFTER INSERT ON t
         BEGIN INSERT INTO words (rowid, text) VALUES (new.rowid, new.text); END;
         INSERT INTO words (rowid, text) VALUES (1, 'milk')",
    ]);
    replicas.migrate(2).unwrap();
    assert_eq!(replicas.steady.sql.query("SELECT rowid FROM words('milk')").unwrap(), "1");
    replicas.call("INSERT INTO t VALUES ('more milk'); INSERT INTO boxes VALUES (1, 0, 9)");
    assert_eq!(replicas.call("SELECT rowid FROM words('milk')"), "1 2");
    let lost = "INSERT INTO t VALUES ('no milk'); INSERT OR ROLLBACK INTO t VALUES ('milk')";
    assert_eq!(replicas.error_of(lost), ErrorKind::Duplicate);
    assert_eq!(replicas.call("SELECT rowid FROM words('milk')"), "1 2");
    assert_eq!(replicas.call("SELECT id FROM boxes WHERE low < 5"), "1");
    // SQLite calls it corruption if the index and its table disagree, but no disk is to blame.
    replicas.call("DELETE FROM t");
    assert_eq!(replicas.error_of("SELECT text FROM words('milk')"), ErrorKind::Sql);
    assert_eq!(replicas.error_of("DELETE FROM words_data"), ErrorKind::Sql);
}
