//! The SQL that migration tools and real applications write. Unless a test says otherwise, what it
//! describes was seen in SQLite 3.55.0.

use crate::replicas::{Migrations, Replica, Replicas, statements};
use little_raft_sqlite::rusqlite::Connection;
use little_raft_sqlite::{Database, ErrorKind};
use std::time::Duration;

const TEAMS: &str = "CREATE TABLE teams (id INTEGER PRIMARY KEY, name);
    CREATE TABLE players (name, team REFERENCES teams ON DELETE CASCADE ON UPDATE CASCADE);
    INSERT INTO teams (name) VALUES ('red'), ('blue');
    INSERT INTO players VALUES ('ann', 1), ('bo', 2)";
const LINEUP: &str = "SELECT players.name, teams.name FROM players JOIN teams ON id = team";

fn after_teams(second: &str) -> Migrations {
    vec![TEAMS, second.to_string().leak()].leak()
}

#[track_caller]
fn migrated(second: &str) -> Replicas {
    let mut replicas = Replicas::new(after_teams(second));
    replicas.migrate(2).unwrap();
    replicas
}

#[track_caller]
fn assert_fails(second: &str, reason: &str) {
    let error = Database::in_memory(after_teams(second)).expect_err(second).to_string();
    assert!(error.contains(reason), "{error}");
}

/// drizzle-kit 0.31.11 selects a new column from the old table when it rebuilds one.
#[test]
fn a_quoted_column_that_does_not_exist_is_an_error_unless_a_migration_opts_in() {
    let rename = r#"UPDATE teams SET name = "colour""#;
    assert_fails(rename, "no such column");
    assert_fails(r#"CREATE INDEX by_colour ON teams ("colour")"#, "no such column");
    assert_fails(r#"ALTER TABLE main.teams ADD size CHECK ("sise" > 0)"#, "no such column");
    migrated(r#"ALTER TABLE "teams" ADD size CHECK ("size" > length("teams"."name"))"#);
    let mut replicas = migrated(&format!("PRAGMA little_raft_quoted_strings; {rename}"));
    assert_eq!(
        replicas.error_of(r#"DELETE FROM "teams" WHERE "gone" IS NOT NULL"#),
        ErrorKind::Sql
    );
    assert_eq!(replicas.call("SELECT name FROM teams"), "colour colour");
}

#[test]
fn a_delete_cascades_if_the_migration_asks_for_it() {
    let delete = "DELETE FROM teams WHERE name = 'blue'";
    let replace = format!("{delete}; INSERT INTO teams (name) VALUES ('green')");
    assert_eq!(migrated(&format!("PRAGMA foreign_keys = ON; {replace}")).call(LINEUP), "ann|red");
    assert_eq!(
        migrated(&format!("PRAGMA foreign_keys=off; {replace}")).call(LINEUP),
        "ann|red bo|green"
    );
    for ambiguous in [
        delete,
        &replace,
        "INSERT INTO teams VALUES (3, 'green'); UPDATE teams SET id = id - 1",
        "REPLACE INTO teams VALUES (1, 'green')",
        &format!("BEGIN; PRAGMA foreign_keys = OFF; PRAGMA foreign_keys = ON; {replace}; COMMIT"),
    ] {
        assert_fails(ambiguous, "depends on whether foreign keys cascade");
    }
    let protect =
        "CREATE TABLE cups (team REFERENCES teams ON DELETE RESTRICT); INSERT INTO cups VALUES (2)";
    assert_fails(&format!("PRAGMA foreign_keys = ON; {protect}; {replace}"), "FOREIGN KEY");
    let by_hand = format!(
        "{delete}; DELETE FROM players WHERE team = 2; {replace}; CREATE TABLE t AS SELECT random()"
    );
    assert_eq!(migrated(&by_hand).call(LINEUP), "ann|red");
}

/// drizzle-kit 0.31.11 switches the keys back on after the first of several rebuilds.
#[test]
fn a_rebuild_keeps_the_children_even_if_foreign_keys_are_on() {
    let mut replicas = migrated(
        "PRAGMA foreign_keys = ON; PRAGMA defer_foreign_keys = ON;
         INSERT INTO players VALUES ('cy', 3);
         CREATE TABLE next (id INTEGER PRIMARY KEY, name NOT NULL);
         INSERT INTO next SELECT * FROM teams UNION VALUES (3, 'green');
         DROP TABLE teams;
         ALTER TABLE next RENAME TO teams",
    );
    assert_eq!(replicas.call(LINEUP), "ann|red bo|blue cy|green");
    assert_eq!(replicas.error_of("INSERT INTO players VALUES ('di', 4)"), ErrorKind::ForeignKey);
}

#[test]
fn random_numbers_in_a_migration_differ_between_clusters() {
    const DRAW: &str = "CREATE TABLE installation AS SELECT hex(randomblob(16))";
    assert!(Database::in_memory(&[DRAW]).unwrap_err().to_string().contains("every cluster"));
    let [first, second] = [0, 1].map(|later| {
        let mut replicas = Replicas::new(&["", DRAW]);
        replicas.time += Duration::from_micros(later);
        replicas.migrate(2).unwrap();
        replicas.call("SELECT * FROM installation")
    });
    assert_ne!(first, second);
}

#[test]
fn what_would_fail_at_every_write_fails_the_migration() {
    let trigger = |event: &str, body: &str| {
        format!("CREATE TRIGGER x AFTER {event} ON teams BEGIN {body}; END")
    };
    assert_fails("CREATE TABLE t (at DEFAULT (datetime('now', 'LocalTime')))", "time zones");
    assert_fails("CREATE TABLE t (a DEFAULT (total_changes()))", "total_changes()");
    assert_fails("CREATE TABLE t (a DEFAULT (uuid()))", "uuid");
    assert_fails("CREATE TABLE t (a REFERENCES nowhere)", "nowhere");
    assert_fails("CREATE TABLE t (a CHECK (a < strftime('%s')))", "reads the clock");
    assert_fails(
        "CREATE TABLE t (a); CREATE INDEX i ON t (a) WHERE a > date('now')",
        "reads the clock",
    );
    assert_fails(r#"CREATE VIEW v AS SELECT "colour" FROM teams"#, "no such column");
    assert_fails(&trigger("INSERT", "SELECT date(trim(new.name, ','), 'utc')"), "time zones");
    assert_fails(
        &trigger("UPDATE OF name", r#"UPDATE players SET name = "moved""#),
        "no such column",
    );
    assert_fails(&trigger("DELETE", "DELETE FROM little_raft_state"), "belong to the node");
    assert_fails(
        "CREATE VIEW v AS SELECT 1 AS a;
         CREATE TRIGGER x INSTEAD OF UPDATE ON v BEGIN SELECT total_changes(); END",
        "total_changes()",
    );
}

/// Since SQLite 3.26, renaming a table takes its children along, which broke many an old migration.
#[test]
fn an_old_migration_may_leave_something_for_a_later_one_to_repair() {
    let mut replicas = Replicas::new(&[
        "CREATE TABLE child (a REFERENCES parent)",
        "CREATE TABLE parent (id INTEGER PRIMARY KEY)",
    ]);
    replicas.migrate(2).unwrap();
    replicas.call("INSERT INTO child VALUES (NULL)");
}

#[test]
fn an_index_on_a_date_function_leaves_its_other_uses_alone() {
    let mut replicas = migrated(
        "CREATE TABLE t (zone DEFAULT ('UTC'), at DEFAULT (strftime('%s', 'now', 'utc')));
         CREATE INDEX by_month ON t (strftime('%Y-%m', at, 'unixepoch'))",
    );
    assert_eq!(replicas.call("INSERT INTO t DEFAULT VALUES RETURNING at"), "1800000000");
}

#[test]
fn the_usual_output_of_migration_tools_is_accepted() {
    let change = "UPDATE teams SET name = name || ';'";
    assert_fails("-- +goose Down\nDELETE FROM players", "none marks");
    for file in [
        format!("\u{feff}BEGIN; {change}; COMMIT;"),
        format!("COMMIT TRANSACTION; PRAGMA foreign_keys = OFF; BEGIN IMMEDIATE; {change}; END; BEGIN"),
        format!("PRAGMA journal_mode = WAL; {change};; VACUUM; PRAGMA optimize -- done; really"),
        format!("-- +goose Up\n{change};\n-- +goose Down\nDROP TABLE players;"),
        format!("-- migrate:down\nDROP TABLE players;\n-- migrate:up\n{change}"),
        format!(
            "CREATE TEMP TABLE kept AS SELECT * FROM players; CREATE INDEX by_team ON kept (team);
             DELETE FROM players; {change}; INSERT INTO players SELECT * FROM kept; DROP TABLE kept"
        ),
        format!(
            "CREATE TEMP TRIGGER x AFTER DELETE ON players BEGIN SELECT CASE 1 WHEN 1 THEN 1 END; {change}; END;
             INSERT INTO players VALUES ('cy', 1); DELETE FROM players WHERE name = 'cy'; DROP TRIGGER x"
        ),
        format!(
            "PRAGMA legacy_alter_table = ON; ALTER TABLE teams RENAME TO old;
             CREATE TABLE teams (id INTEGER PRIMARY KEY, name);
             INSERT INTO teams SELECT * FROM old; DROP TABLE old; {change}"
        ),
    ] {
        let mut replicas = migrated(&file);
        // This makes one of the replicas run the migration again.
        replicas.error_of("INSERT OR ROLLBACK INTO teams VALUES (1, '')");
        assert_eq!(replicas.call(LINEUP), "ann|red; bo|blue;", "{file}");
    }
}

#[test]
fn a_rename_with_legacy_alter_table_updates_the_references_if_the_keys_are_on() {
    let mut replicas = migrated(
        "PRAGMA foreign_keys = ON; PRAGMA legacy_alter_table = ON; ALTER TABLE teams RENAME TO clubs;
         CREATE TABLE teams (id INTEGER PRIMARY KEY); INSERT INTO teams SELECT id FROM clubs",
    );
    assert_eq!(replicas.call("DELETE FROM teams; SELECT count(*) FROM players"), "2");
    assert_eq!(replicas.call("DELETE FROM clubs; SELECT count(*) FROM players"), "0");
}

#[test]
fn temporary_objects_that_a_migration_leaves_behind_are_dropped() {
    let mut replicas = migrated(
        "CREATE TEMP TABLE players (id INTEGER PRIMARY KEY AUTOINCREMENT, name UNIQUE);
         INSERT INTO players (name) VALUES ('cy'); CREATE TEMP VIEW \"all of them\" AS SELECT * FROM players;
         CREATE VIRTUAL TABLE temp.words USING fts5 (text)",
    );
    assert_eq!(replicas.call(LINEUP), "ann|red bo|blue");
}

#[test]
fn a_commit_in_a_migration_that_fails_later_keeps_nothing() {
    let mut replicas = Replicas::new(after_teams("BEGIN; DELETE FROM players; COMMIT; ROLLBACK"));
    replicas.migrate(2).unwrap_err();
    assert_eq!(replicas.call(LINEUP), "ann|red bo|blue");
}

/// All that SQLite says here is "constraint failed".
#[test]
fn an_error_names_the_migration_and_the_statement() {
    assert_fails(
        "ALTER TABLE teams ADD coach;\n-- Everybody has one.\nALTER TABLE teams\n  ALTER coach SET NOT NULL",
        "migration 2: line 3 (ALTER TABLE teams ALTER coach SET NOT NULL)",
    );
}

/// Django declares all of its keys like this.
const DEFERRED: Migrations = &["CREATE TABLE p (id INTEGER PRIMARY KEY);
    CREATE TABLE c (p REFERENCES p DEFERRABLE INITIALLY DEFERRED)"];

#[test]
fn a_deferred_foreign_key_is_checked_at_the_end_of_each_call() {
    let mut replicas = Replicas::new(DEFERRED);
    replicas.call("INSERT INTO c VALUES (1); INSERT INTO p VALUES (1)");
    for orphan in ["INSERT INTO c VALUES (2)", "DELETE FROM p"] {
        let result = replicas.both(|state| state.run_carelessly(statements(orphan)));
        assert_eq!(result.unwrap_err().kind(), ErrorKind::ForeignKey);
    }
    replicas.steady.checkpoint();
    assert_eq!(replicas.call("SELECT * FROM p, c"), "1|1");
}

/// Seen in 3.40.1 and 3.46.1 too. From 3.51.3 on, a negative count also fails the commit.
#[test]
fn a_call_that_repairs_an_old_orphan_does_not_excuse_a_new_one() {
    let mut replica = Replica::new(DEFERRED);
    let plant = "PRAGMA foreign_keys = OFF; INSERT INTO c VALUES (1), (2)";
    replica.restart(|file| Connection::open(file).unwrap().execute_batch(plant).unwrap());
    replica.sql.run(statements("INSERT INTO c VALUES (1); INSERT INTO p VALUES (1)")).unwrap();
    let error = replica.sql.run(statements("INSERT INTO c VALUES (3)")).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ForeignKey);
    replica.sql.run(statements("INSERT INTO c VALUES (2); INSERT INTO p VALUES (2)")).unwrap();
    replica.checkpoint();
}

#[test]
fn a_schema_that_a_snapshot_cannot_copy_or_a_check_cannot_compare_is_refused() {
    assert_fails("CREATE INDEX i ON teams (name) WHERE 1 OR raise(ignore)", "uses raise()");
    assert_fails("CREATE TABLE t (a CHECK (1 OR RAISE (ABORT, 'no')))", "uses raise()");
    assert_fails("CREATE TABLE t (_ROWID_)", "a column named _rowid_");
    assert_fails("CREATE TABLE t (a, [_rowid_] AS (a))", "a column named _rowid_");

    let mut replicas = migrated(
        "CREATE TABLE raise (raise DEFAULT 'raise(ignore)', rowid);
         CREATE TRIGGER t BEFORE DELETE ON raise BEGIN SELECT raise(abort, 'no'); END",
    );
    replicas.call("INSERT INTO raise DEFAULT VALUES");
    assert_eq!(replicas.steady.copy().sql.digest(), replicas.steady.sql.digest());
}

#[test]
fn an_index_that_would_lose_rows_which_are_set_from_json_is_refused() {
    for key in
        ["json_array(name)", "json_object('n', coalesce(name, 1))", "jsonb_set('{}', '$.n', name)"]
    {
        assert_fails(&format!("CREATE INDEX i ON teams ({key})"), "would lose rows");
    }
    assert_fails("CREATE INDEX i ON teams (id) WHERE json_quote(name) > '['", "would lose rows");
    let column = "ALTER TABLE teams ADD list AS (json_array(name))";
    assert_fails(&format!("{column}; CREATE INDEX i ON teams (list)"), "would lose rows");
    assert!(Database::in_memory(&["CREATE TABLE t (a, b AS (json_array(a)) UNIQUE)"]).is_err());

    Database::in_memory(after_teams(column)).unwrap();
    for key in
        ["json_array(json(name))", "json_array(name || '', id * 1, -1)", "json_object(name, 'x')"]
    {
        let index =
            format!("DELETE FROM players; DELETE FROM teams; CREATE INDEX i ON teams ({key})");
        let mut replicas = migrated(&index);
        replicas.call("INSERT INTO teams VALUES (7, json('[1]'))");
        let query = format!(
            "SELECT id FROM teams INDEXED BY i WHERE {key} = (SELECT {key} FROM teams NOT INDEXED)"
        );
        assert_eq!(replicas.call(&query), "7");
    }
    let repaired = &["CREATE TABLE t (a); CREATE INDEX i ON t (json_array(a))", "DROP INDEX i"];
    Database::in_memory(repaired).unwrap();
}
