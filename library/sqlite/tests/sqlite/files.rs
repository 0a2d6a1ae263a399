//! Snapshots, and conversion between a backup and a plain database.

use crate::cluster::{v1, v2};
use crate::replicas::{Replica, Sql, statements};
use crate::space::shrink;
use crate::support::Cluster;
use little_raft_methods::Service;
use little_raft_methods::macros::{Durable, Records};
use little_raft_methods::offline::{pack, try_migration, unpack};
use little_raft_sqlite::rusqlite::Connection;
use little_raft_sqlite::{ErrorKind, macros};
use std::fs;
use std::path::Path;
use std::time::UNIX_EPOCH;
use tempfile::TempDir;

#[test]
fn a_snapshot_and_a_view_stay_at_their_checkpoint_even_if_the_directory_is_deleted() {
    let mut replica = Replica::new(&["CREATE TABLE t (a)"]);
    replica.sql.run(statements("INSERT INTO t VALUES (1)")).unwrap();
    replica.sql.checkpoint(&Records::from([(vec![1], vec![2])])).unwrap();
    let snapshot = replica.sql.snapshot().unwrap();
    let view = replica.sql.view().unwrap();
    replica.sql.run(statements("INSERT INTO t VALUES (2)")).unwrap();
    replica.checkpoint();
    drop(replica);

    assert_eq!(view.query("SELECT * FROM t").unwrap(), "1");
    assert_eq!(view.query("DELETE FROM t").unwrap_err().kind(), ErrorKind::Refused);
    let mut bytes = Vec::new();
    snapshot(&mut bytes).unwrap();
    let mut copy = Replica::new(&["CREATE TABLE t (a)"]);
    copy.sql.restore(&mut &bytes[..]).unwrap();
    assert_eq!(copy.sql.query("SELECT * FROM t").unwrap(), "1");
    assert_eq!(copy.sql.records().unwrap(), Records::new());
}

#[test]
fn a_restore_is_not_spoiled_by_the_log_of_the_database_that_it_replaces() {
    let mut replica = Replica::new(&["CREATE TABLE t (a)"]);
    replica.sql.run(statements("INSERT INTO t VALUES (1)")).unwrap();
    let mut copy = Replica::new(&["CREATE TABLE t (a)"]);
    // Like a disk error, a second connection keeps SQLite from deleting its log.
    let _view = copy.sql.view().unwrap();
    copy.sql.restore(&mut &replica.snapshot()[..]).unwrap();
    assert_eq!(copy.sql.query("SELECT * FROM t").unwrap(), "1");
}

#[test]
fn a_closed_database_can_be_copied_over_an_earlier_copy() {
    const MIGRATIONS: &[&str] = &["CREATE TABLE t (a)"];
    let target = TempDir::new().unwrap();
    let copy = |dir: &Path| {
        for file in fs::read_dir(dir).unwrap().flatten() {
            fs::copy(file.path(), target.path().join(file.file_name())).unwrap();
        }
    };
    let mut replica = Replica::new(MIGRATIONS);
    copy(replica.dir.path());
    replica.sql.run(statements("INSERT INTO t VALUES (1)")).unwrap();
    replica.restart(|file| copy(file.parent().unwrap()));
    let copied = Sql { db: macros::open(target.path(), MIGRATIONS).unwrap() };
    assert_eq!(copied.query("SELECT * FROM t").unwrap(), "1");
}

#[test]
fn the_log_starts_over_once_it_is_long() {
    let mut replica = Replica::new(&["CREATE TABLE t (a)"]);
    for _ in 0..12 {
        replica.sql.run(statements("INSERT INTO t VALUES (zeroblob(1000000))")).unwrap();
        replica.checkpoint();
    }
    let log = fs::metadata(replica.dir.path().join("db.sqlite-wal")).unwrap();
    assert!(log.len() < 6_000_000, "{}", log.len());
}

#[test]
fn a_rollback_gives_back_its_space_and_keeps_the_last_commit() {
    let mut replica = Replica::new(&["CREATE TABLE t (a)"]);
    replica.sql.run(statements("INSERT INTO t VALUES ('apple')")).unwrap();
    replica.checkpoint();
    let log = replica.dir.path().join("db.sqlite-wal");
    let length = || fs::metadata(&log).unwrap().len();
    let committed = length();
    while length() == committed {
        replica.sql.run(statements("INSERT INTO t VALUES (zeroblob(1000000))")).unwrap();
    }
    replica.sql.roll_back().unwrap();
    assert_eq!(length(), committed);
    assert_eq!(replica.copy().sql.query("SELECT a FROM t").unwrap(), "apple");
}

#[test]
fn pages_that_the_disk_lost_are_recovered_from_the_log_although_a_reader_stays_connected() {
    let mut replica = Replica::new(&["CREATE TABLE t (a)"]);
    let file = replica.dir.path().join("db.sqlite");
    replica.sql.run(statements("INSERT INTO t VALUES ('apple')")).unwrap();
    replica.checkpoint();
    let reader = Connection::open(&file).unwrap();
    reader.execute_batch("BEGIN").unwrap();
    reader.query_row("SELECT a FROM t", [], |_| Ok(())).unwrap();
    // This makes the log long enough for a backfill, which stops at the reader's snapshot.
    let records = (0..5).map(|key| (vec![key], vec![0; 1_000_000])).collect();
    replica.sql.checkpoint(&records).unwrap();
    reader.execute_batch("COMMIT").unwrap();

    replica.restart(damage_apple);
    assert_eq!(replica.sql.query("SELECT a FROM t").unwrap(), "apple");
}

/// After a failed fsync, that log may only exist in the page cache.
#[test]
fn the_log_of_the_previous_process_is_written_again_before_it_is_used() {
    let replica = Replica::new(&["CREATE TABLE t (a)"]);
    let crashed = TempDir::new().unwrap();
    let log = crashed.path().join("db.sqlite-wal");
    fs::copy(replica.dir.path().join("db.sqlite-wal"), &log).unwrap();
    let content = fs::read(&log).unwrap();
    fs::File::options().write(true).open(&log).unwrap().set_modified(UNIX_EPOCH).unwrap();
    // SQLite cannot open a directory, so it never gets to touch the log itself.
    fs::create_dir(crashed.path().join("db.sqlite")).unwrap();
    assert!(macros::open(crashed.path(), &[""]).is_err());
    assert!(fs::metadata(&log).unwrap().modified().unwrap() > UNIX_EPOCH);
    assert!(fs::read(&log).unwrap() == content);
}

#[test]
fn a_damaged_index_or_primary_key_yields_no_snapshot() {
    for (schema, complaint) in [
        (&["CREATE TABLE t (a UNIQUE)"], "missing from index"),
        (&["CREATE TABLE t (a PRIMARY KEY) WITHOUT ROWID"], "not in PRIMARY KEY order"),
    ] {
        let mut replica = Replica::new(schema);
        replica.sql.run(statements("INSERT INTO t VALUES ('almond'), ('apple')")).unwrap();
        replica.restart(damage_apple);
        let error = replica.sql.snapshot().unwrap()(&mut Vec::new()).unwrap_err();
        assert!(error.to_string().contains(complaint), "{error}");
    }
}

#[test]
fn many_violated_constraints_do_not_hide_damage() {
    let mut replica = Replica::new(&["CREATE TABLE t (a); CREATE INDEX by_a ON t (a)"]);
    replica.restart(|file| {
        let nulls = "INSERT INTO t VALUES (NULL);".repeat(150);
        let sql = format!(
            "BEGIN; {nulls} INSERT INTO t VALUES ('apple'); PRAGMA writable_schema = ON;
            UPDATE sqlite_schema SET sql = 'CREATE TABLE t (a NOT NULL)' WHERE name = 't';
            COMMIT"
        );
        Connection::open(file).unwrap().execute_batch(&sql).unwrap();
        damage_apple(file);
    });
    let error = replica.sql.snapshot().unwrap()(&mut Vec::new()).unwrap_err();
    assert!(error.to_string().contains("missing from index"), "{error}");
}

#[test]
fn a_database_whose_check_cannot_even_start_yields_no_snapshot() {
    // Without a pending migration, the restart would already notice the damage.
    let mut replica = Replica::new(&["CREATE VIRTUAL TABLE boxes USING rtree (id, low, high)", ""]);
    replica.restart(|file| {
        Connection::open(file).unwrap().execute_batch("DELETE FROM boxes_node").unwrap();
    });
    let error = replica.sql.snapshot().unwrap()(&mut Vec::new()).unwrap_err();
    assert!(error.to_string().contains("damaged"), "{error}");
}

#[test]
fn indexes_stay_sound_when_a_new_column_changes_the_meaning_of_their_expressions() {
    let mut replica = Replica::new(&[r#"PRAGMA little_raft_quoted_strings;
        CREATE TABLE t (a, b AS (a = "done") UNIQUE);
        CREATE INDEX with_condition ON t (a) WHERE a != "done";
        CREATE INDEX with_expression ON t (a = "done");
        INSERT INTO t VALUES ('done');
        ALTER TABLE t ADD done DEFAULT 0"#]);
    assert_eq!(replica.copy().sql.query("SELECT a FROM t").unwrap(), "done");
}

#[test]
fn rebuilding_an_index_does_not_hide_what_a_migration_did_wrong() {
    let migrations = &["CREATE TABLE t (id INTEGER PRIMARY KEY, a);
        CREATE INDEX computed ON t (lower(a));
        INSERT INTO t VALUES (9223372036854775807, '')"];
    let error = macros::open(TempDir::new().unwrap().path(), migrations).unwrap_err();
    assert!(error.to_string().contains("at random"), "{error}");
}

/// Changes the first "apple" in a database file to "Apple".
fn damage_apple(file: &Path) {
    let mut bytes = fs::read(file).unwrap();
    let offset = bytes.windows(5).position(|text| text == b"apple").unwrap();
    bytes[offset] = b'A';
    fs::write(file, bytes).unwrap();
}

#[test]
fn a_column_that_cannot_be_computed_is_not_mistaken_for_damage() {
    let mut replica = Replica::new(&["CREATE TABLE t (a); INSERT INTO t VALUES ('no JSON');
        ALTER TABLE t ADD COLUMN b TEXT AS (a ->> 'b')"]);
    assert_eq!(replica.copy().sql.query("SELECT a FROM t").unwrap(), "no JSON");
}

#[test]
fn what_is_not_a_snapshot_is_not_loaded() {
    for bytes in [&b""[..], b"the state of another program"] {
        let dir = TempDir::new().unwrap();
        assert!(Sql::open(dir.path()).unwrap().restore(&mut &bytes[..]).is_err());
    }
}

#[test]
fn a_release_that_has_edited_a_migration_does_not_start() {
    let dir = TempDir::new().unwrap();
    macros::open(dir.path(), &["CREATE TABLE t (a)"]).unwrap();
    macros::open(dir.path(), &["CREATE TABLE t (a)", "DROP TABLE t"]).unwrap();
    let error = macros::open(dir.path(), &["CREATE TABLE t ( a )"]).unwrap_err().to_string();
    assert!(error.contains("migration 1 was edited"), "{error}");
}

#[test]
fn an_edited_migration_changes_its_checksum_and_the_later_ones() {
    let checksums = macros::checksums(&["first one", "second", "third"]);
    assert_eq!(macros::checksums(&["first one", "second"]), checksums[..2]);
    assert_ne!(macros::checksums(&["first  one"]), checksums[..1]);
    let edited = macros::checksums(&["first one", "edited", "third"]);
    assert_eq!([0, 1, 2].map(|index| edited[index] == checksums[index]), [true, false, false]);
    assert_eq!(v2::Notes::migration_checksums()[..1], macros::checksums(&[v1::SCHEMA]));
}

fn create(file: &Path, sql: &str) {
    let connection = Connection::open(file).unwrap();
    connection.execute_batch(&format!("PRAGMA foreign_keys = OFF; {sql}")).unwrap();
}

#[test]
fn an_existing_database_becomes_a_cluster_whose_backup_becomes_a_database() {
    let cluster = Cluster::new(1);
    let path = |name: &str| cluster.dir.path().join(name);
    create(&path("old.sqlite"), &format!("{}; INSERT INTO notes VALUES (7, 'milk')", v1::SCHEMA));
    pack::<v2::Notes>(path("old.sqlite"), path("first.backup")).unwrap();

    let (_restored, node) = Cluster::restore::<v2::Notes>(&path("first.backup"));
    assert_eq!(node.client().add("eggs").wait(), Ok(Ok(8)));
    node.handle().write_backup(path("second.backup")).unwrap();
    unpack::<v2::Notes>(path("second.backup"), path("new.sqlite")).unwrap();

    let plain = Connection::open(path("new.sqlite")).unwrap();
    let text = |sql| plain.query_row(sql, [], |row| row.get::<_, String>(0)).unwrap();
    assert_eq!(text("SELECT group_concat(id || text || stars) FROM notes"), "7milk0,8eggs1");
    assert_eq!(text("SELECT group_concat(name) FROM sqlite_schema WHERE type = 'table'"), "notes");
    assert_eq!(text("PRAGMA integrity_check"), "ok");
    // It remembers its version, so its migration does not run a second time.
    pack::<v2::Notes>(path("new.sqlite"), path("third.backup")).unwrap();
    let error = pack::<v1::Notes>(path("new.sqlite"), path("fourth.backup")).unwrap_err();
    assert!(error.to_string().contains("the database's user_version is 2"), "{error}");

    assert!(unpack::<v2::Notes>(path("second.backup"), path("old.sqlite")).is_err());
    fs::write(path("deleted.sqlite-wal"), "left behind").unwrap();
    assert!(unpack::<v2::Notes>(path("second.backup"), path("deleted.sqlite")).is_err());
    fs::remove_file(path("deleted.sqlite-wal")).unwrap();
    let mut damaged = fs::read(path("second.backup")).unwrap();
    *damaged.last_mut().unwrap() ^= 1;
    fs::write(path("second.backup"), damaged).unwrap();
    assert!(unpack::<v2::Notes>(path("second.backup"), path("damaged.sqlite")).is_err());
    assert_eq!(fs::read_dir(path("")).unwrap().count(), 5, "two databases, three backups");
}

#[test]
fn a_database_that_would_cause_trouble_later_is_not_packed() {
    for (change, reason) in [
        ("DROP TABLE notes", "the database lacks the table notes"),
        ("ALTER TABLE notes RENAME text TO body", "the database lacks the column notes.text"),
        ("PRAGMA user_version = 2", "the database lacks the index once"),
        ("CREATE TABLE c (n REFERENCES notes); INSERT INTO c VALUES (1)", "refers to no row"),
        ("CREATE TABLE c (a, b AS (round(a, 2)) STORED)", "c.b is STORED"),
        ("CREATE VIRTUAL TABLE pages USING dbstat", "uses dbstat"),
        ("INSERT INTO notes VALUES (9223372036854775807, '')", "at random"),
        (
            "CREATE TABLE c (n CHECK (n)); PRAGMA ignore_check_constraints = ON;
             INSERT INTO c VALUES (0)",
            "the database is damaged",
        ),
    ] {
        let dir = TempDir::new().unwrap();
        create(&dir.path().join("old.sqlite"), &format!("{}; {change}", v1::SCHEMA));
        let packed = pack::<v2::Notes>(dir.path().join("old.sqlite"), dir.path().join("backup"));
        let error = packed.unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}

/// Rows of all sizes in random order, so that SQLite keeps moving them between pages.
const MAILS: &str = "WITH RECURSIVE n (i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n WHERE i < 3000)
    INSERT INTO mails (rowid, body) SELECT i * 7919 % 10007,
        replace(hex(zeroblob(iif(i % 40, i % 9 + 1, 700))), '00', iif(i % 3, 'secret', 'public')) FROM n";
const MAIL_SCHEMA: &[&str] =
    &["CREATE TABLE mails (body); CREATE INDEX by_body ON mails (body)", "DROP TABLE mails"];
const PURGE: &str = "DELETE FROM mails WHERE body GLOB 's*'";

fn count_secrets(file: &[u8]) -> usize {
    file.windows(6).filter(|text| text == b"secret").count()
}

/// Seen in 3.55.0, where even `secure_delete` leaves some behind.
#[test]
fn a_snapshot_has_no_trace_of_deleted_rows() {
    let mut replica = Replica::new(MAIL_SCHEMA);
    replica.sql.run(statements(MAILS)).unwrap();
    assert!(count_secrets(&replica.snapshot()) > 2000);
    let reuse = "INSERT INTO mails SELECT zeroblob(4500) FROM mails LIMIT 50";
    replica.sql.run(statements(&format!("{PURGE}; {reuse}"))).unwrap();
    assert_eq!(count_secrets(&replica.snapshot()), 0);
    assert_eq!(replica.copy().copy().sql.digest(), replica.sql.digest());
}

#[test]
fn a_snapshot_is_about_as_large_as_the_data_and_keeps_the_rowids() {
    let mut replica = Replica::new(&["CREATE TABLE jobs (payload)"]);
    let fill = "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c WHERE x < 5000)
        INSERT INTO jobs (rowid, payload) SELECT 3 * x, zeroblob(1000) FROM c";
    replica.sql.run(statements(fill)).unwrap();
    assert!(replica.snapshot().len() > 5_000_000);
    replica.sql.run(statements("UPDATE jobs SET payload = NULL")).unwrap();
    assert!(replica.snapshot().len() < 100_000);
    assert_eq!(replica.copy().sql.query("SELECT max(rowid) FROM jobs").unwrap(), "15000");
}

/// With this index, `VACUUM INTO` of SQLite 3.55.0 numbers the rows from 1.
#[test]
fn a_snapshot_fails_rather_than_changing_a_rowid() {
    let mut replica = Replica::new(&["CREATE TABLE t (a); INSERT INTO t (rowid) VALUES (5), (9)"]);
    // A migration would refuse it.
    replica.restart(|file| create(file, "CREATE INDEX i ON t (a) WHERE 1 OR raise(ignore)"));
    let error = replica.sql.snapshot().unwrap()(&mut Vec::new()).unwrap_err();
    assert!(error.to_string().contains("would change the row IDs of t"), "{error}");
}

/// `VACUUM INTO` of SQLite 3.55.0 changes both.
#[test]
fn a_snapshot_keeps_the_order_of_the_schema_and_an_unused_sequence_table() {
    let mut replica = Replica::new(&["CREATE TABLE gone (id INTEGER PRIMARY KEY AUTOINCREMENT);
        CREATE VIEW v AS SELECT 1; CREATE TABLE a (x UNIQUE, y); CREATE INDEX i ON a (y);
        CREATE TABLE b (x); DROP TABLE gone"]);
    let copy = replica.copy();
    let query = "SELECT group_concat(rowid || name) FROM sqlite_schema";
    assert_eq!(copy.sql.query(query).unwrap(), replica.sql.query(query).unwrap());
    assert_eq!(copy.sql.digest(), replica.sql.digest());
}

#[test]
fn the_file_shrinks_while_the_node_runs_even_if_it_was_packed() {
    for mode in ["NONE", "FULL", "INCREMENTAL"] {
        let mut replica = Replica::new(MAIL_SCHEMA);
        let plain = replica.dir.path().join("plain.sqlite");
        let gap = "INSERT INTO mails VALUES (zeroblob(2e6));
            CREATE TABLE t (a); INSERT INTO t (rowid) VALUES (7)";
        create(
            &plain,
            &format!("PRAGMA auto_vacuum = {mode}; {}; {MAILS}; {PURGE}; {gap}", MAIL_SCHEMA[0]),
        );
        replica.sql.adopt(&plain).unwrap();
        assert_eq!(count_secrets(&replica.snapshot()), 0);
        let file = replica.dir.path().join("db.sqlite");
        let before = fs::metadata(&file).unwrap().len();
        macros::migrate(&mut replica.sql.db, 2).unwrap();
        shrink(&mut replica);
        assert!(fs::metadata(&file).unwrap().len() < before / 4);
        assert_eq!(replica.sql.query("SELECT rowid FROM t").unwrap(), "7");
    }
}

#[test]
fn the_command_in_the_readme_turns_a_schema_into_a_first_migration() {
    let (_, command) =
        include_str!("../../README.md").split_once("sqlite3 existing.sqlite \"").unwrap();
    let (query, _) = command.split_once('"').unwrap();
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("existing.sqlite");
    create(
        &file,
        "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, a UNIQUE);
        CREATE VIRTUAL TABLE words USING fts5 (text); INSERT INTO words VALUES ('milk');
        CREATE VIEW v AS SELECT * FROM t; ANALYZE",
    );
    let existing = Connection::open(&file).unwrap();
    let mut statement = existing.prepare(query).unwrap();
    let schema: String =
        statement.query_map([], |row| row.get::<_, String>(0)).unwrap().flatten().collect();
    let mut replica = Replica::new(vec![&*schema.leak()].leak());
    replica.sql.adopt(&file).unwrap();
    assert_eq!(replica.sql.query("SELECT * FROM words('milk')").unwrap(), "milk");
}

#[test]
fn a_table_that_nobody_could_write_is_found_by_pack_or_else_by_the_trial_of_the_next_migration() {
    for (column, reason) in [
        ("DEFAULT (date('now', 'localtime'))", "time zones"),
        ("CHECK (a < total_changes())", "total_changes()"),
    ] {
        let dir = TempDir::new().unwrap();
        let file = dir.path().join("old.sqlite");
        let backup = dir.path().join("backup");
        create(&file, &format!("{}; CREATE TABLE c (a {column})", v1::SCHEMA));
        assert!(pack::<v1::Notes>(&file, &backup).unwrap_err().to_string().contains(reason));
        pack::<v2::Notes>(&file, &backup).unwrap();
        assert!(try_migration::<v2::Notes>(&backup).unwrap_err().to_string().contains(reason));
    }
}

#[test]
fn pack_refuses_a_table_whose_row_ids_are_hidden() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("old.sqlite");
    create(&file, &format!("{}; CREATE TABLE c (_rowid_)", v1::SCHEMA));
    let error = pack::<v2::Notes>(&file, dir.path().join("backup")).unwrap_err();
    assert!(error.to_string().contains("a column named _rowid_"), "{error}");
}
