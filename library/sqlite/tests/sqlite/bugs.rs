//! SQL with which SQLite 3.55 corrupts an index. Each story first runs under rules 2, which shows
//! that the damage is real, and that old entries replay as they did.

use crate::replicas::{Migrations, Replica, Replicas, statements};
use little_raft_sqlite::rusqlite::{self, Connection};
use little_raft_sqlite::{Database, macros};

/// A draft, which was copied from the final document.
const TREE: &str = "
    CREATE TABLE t (id INTEGER PRIMARY KEY, name UNIQUE, parent REFERENCES t ON DELETE SET NULL);
    CREATE INDEX i ON t (parent);
    INSERT INTO t VALUES (1, 'final', NULL), (2, 'draft', 1)";
const RENAME: &str = "UPDATE OR REPLACE t SET name = 'final' WHERE id = 2";
const PLAIN_RENAME: &str = "UPDATE t SET name = 'final' WHERE id = 2";
/// The two documents are only linked through other tables.
const CHAIN: &str = "
    CREATE TABLE t (id INTEGER PRIMARY KEY, name UNIQUE, parent); CREATE INDEX i ON t (parent);
    CREATE TABLE a (id INTEGER PRIMARY KEY REFERENCES T ON DELETE CASCADE);
    CREATE TABLE b (id REFERENCES a ON DELETE SET NULL);
    INSERT INTO t VALUES (1, 'final', NULL), (2, 'draft', 1);
    INSERT INTO a VALUES (1); INSERT INTO b VALUES (1)";

fn migrations(texts: &[&str]) -> Migrations {
    texts.iter().map(|text| &*text.to_string().leak()).collect::<Vec<_>>().leak()
}

fn is_damaged(replica: &Replica) -> bool {
    replica.sql.query("PRAGMA integrity_check").unwrap() != "ok"
}

fn with_trigger(body: &str) -> String {
    format!(
        "{TREE}; CREATE TABLE jobs (a); CREATE TRIGGER run AFTER INSERT ON jobs BEGIN {body}; END"
    )
}

#[test]
fn an_update_that_replaces_a_row_whose_deletion_leads_back_is_refused() {
    let by_column = TREE.replace("UNIQUE", "UNIQUE ON CONFLICT REPLACE");
    let by_table = TREE
        .replace("name UNIQUE", "name")
        .replace("NULL);", "NULL, UNIQUE (name) ON CONFLICT REPLACE);");
    let by_expression = TREE.replace(" UNIQUE", "") + "; CREATE UNIQUE INDEX u ON t (lower(name))";
    let chain = format!(
        "{CHAIN}; CREATE TRIGGER g AFTER UPDATE OF id ON b BEGIN UPDATE t SET parent = NULL; END"
    );
    let quoted = TREE.replace(" t ", r#" "a ""t" "#);
    for (schema, sql) in [
        (TREE, RENAME),
        (TREE, "; WITH x AS (SELECT 1) update /**/ or Replace main.[T] SET name = 'final'"),
        (&TREE.replace("SET NULL);", "SET DEFAULT) WITHOUT ROWID;"), RENAME),
        (&by_column, PLAIN_RENAME),
        (&by_table, PLAIN_RENAME),
        (&by_expression, RENAME),
        (&chain, RENAME),
        (&quoted, r#"UPDATE OR REPLACE `a "t` SET name = 'final' WHERE id = 2"#),
        (&with_trigger(RENAME), "INSERT INTO jobs VALUES (1)"),
        (&with_trigger(PLAIN_RENAME), "REPLACE INTO jobs VALUES (1)"),
    ] {
        let run = |rules| {
            let mut replicas = Replicas::new(migrations(&[schema])).with_rules(rules);
            let result = replicas.both(|state| state.run(vec![sql.into()]));
            (result, is_damaged(&replicas.steady))
        };
        let (result, is_damaged) = run(2);
        assert!(result.is_ok() && is_damaged, "{schema}; {sql}: {result:?}");
        let (result, is_damaged) = run(3);
        assert_eq!(result.expect_err(sql).kind(), little_raft_sqlite::ErrorKind::Refused);
        assert!(!is_damaged);
    }
    // These only lose the action's change, which no check can find.
    let mut replicas = Replicas::new(&[TREE]).with_rules(3);
    replicas.assert_refused("UPDATE OR REPLACE t SET id = 1 WHERE id = 2");
    replicas.assert_refused("UPDATE OR REPLACE t SET rowid = 1 WHERE id = 2");
}

#[test]
fn a_replacement_that_cannot_corrupt_anything_runs() {
    let by_column = TREE.replace("UNIQUE", "UNIQUE ON CONFLICT REPLACE");
    // `REPLACE` does not fire the table's own triggers.
    let own_trigger = format!(
        "{CHAIN}; CREATE TRIGGER g AFTER DELETE ON t BEGIN UPDATE t SET parent = NULL; END"
    );
    for (schema, sql) in [
        (TREE, "DELETE FROM t WHERE id = 1; UPDATE t SET name = replace(name, 'draft', 'final')"),
        (TREE, "REPLACE INTO t VALUES (3, 'final', 2)"),
        (
            &TREE.replace("SET NULL);", "SET NULL) WITHOUT ROWID;"),
            "REPLACE INTO t VALUES (3, 'final', 2)",
        ),
        (TREE, "UPDATE OR REPLACE t SET parent = NULL"),
        (&by_column, "UPDATE t SET parent = 2"),
        (&by_column, "DELETE FROM t WHERE id = 1; UPDATE OR ABORT t SET name = 'final'"),
        (&by_column, "INSERT INTO t VALUES (2, '', 1) ON CONFLICT (id) DO UPDATE SET name = 'new'"),
        (&with_trigger("UPDATE t SET name = id"), "INSERT INTO jobs VALUES ('replace')"),
        (CHAIN, RENAME),
        (&own_trigger, RENAME),
    ] {
        let mut replicas = Replicas::new(migrations(&[schema])).with_rules(3);
        assert_eq!(replicas.try_call(sql), Ok(String::new()), "{schema}; {sql}");
        assert!(!is_damaged(&replicas.steady), "{sql}");
    }
}

#[test]
fn the_verdict_on_a_replacement_follows_the_schema_and_loses_no_other_write() {
    let trigger = "CREATE TRIGGER g AFTER DELETE ON a BEGIN UPDATE t SET parent = NULL; END";
    let mut replicas = Replicas::new(migrations(&[CHAIN, trigger, "DROP TRIGGER g"])).with_rules(3);
    let touch = "UPDATE OR REPLACE t SET name = name";
    replicas.call(touch);
    replicas.migrate(2).unwrap();
    let call = statements(&format!("INSERT INTO t (id) VALUES (3);{RENAME}; DELETE FROM b"));
    replicas.both(|state| state.run_carelessly(call.clone())).unwrap();
    assert_eq!(replicas.call("SELECT id FROM t ORDER BY id"), "1 2 3");
    replicas.restless = replicas.restless.copy();
    replicas.assert_refused(touch);
    replicas.migrate(3).unwrap();
    replicas.call(touch);
}

#[test]
fn a_migration_cannot_replace_such_a_row_either() {
    let rename = format!("PRAGMA foreign_keys = ON; {RENAME}");
    let trigger = "CREATE TRIGGER g AFTER DELETE ON a BEGIN UPDATE t SET parent = NULL; END";
    let schema = format!("{CHAIN}; {trigger}");
    let both = migrations(&[&schema, &rename]);
    Replicas::new(both).with_rules(2).migrate(2).unwrap();
    assert!(Replicas::new(both).with_rules(3).migrate(2).unwrap_err().contains("REPLACE"));
    let first = format!("{schema}; {rename}");
    assert!(Database::in_memory(migrations(&[&first])).is_err());
    Database::in_memory(migrations(&[&first, "REINDEX"])).unwrap();
}

#[test]
fn an_index_that_depends_on_a_json_call_in_any_way_is_refused() {
    for (columns, index) in [
        ("b AS (json_object('k', a)), c AS (b ->> 'k' || typeof(b) || b)", "(c)"),
        ("d AS (upper(c)), c AS ([B] || ''), b AS (json_array(a))", "(length(d))"),
        ("b AS (json_array(a)), c AS (b || '')", "(a) WHERE t.'c' = '[[1]]'"),
        ("b AS (json_array(a)), c AS (b || ''), UNIQUE (c)", "(a)"),
        ("stored AS (json_array(a))", "(stored)"),
        (r#""b""c" AS (json_array(a))"#, r#"(lower([b"c]))"#),
        ("b", r#"(json_array("coalesce"(a, 1)))"#),
        ("b", "(json_array(+ +a))"),
        ("b", "(subtype(a))"),
    ] {
        let schema = format!("CREATE TABLE t (a, {columns}); CREATE INDEX i ON t {index}");
        let both = migrations(&["", &schema]);
        let mut replicas = Replicas::new(both).with_rules(2);
        replicas.migrate(2).unwrap();
        replicas.call("INSERT INTO t (a) VALUES (json('[1]'))");
        // Before 3.55, SQLite keeps this partial index intact.
        let is_spared = index.contains("WHERE") && rusqlite::version_number() < 3_055_000;
        assert_eq!(is_damaged(&replicas.steady), !is_spared, "{schema}");

        let error = Replicas::new(both).with_rules(3).migrate(2).expect_err(&schema);
        assert!(error.contains("would lose rows"), "{error}");
        assert!(Database::in_memory(migrations(&[&schema])).is_err(), "{schema}");
    }
    let direct = &["", "CREATE TABLE t (a); CREATE INDEX i ON t (json_array(a))"];
    Replicas::new(direct).with_rules(2).migrate(2).unwrap_err();
}

#[test]
fn a_json_call_that_no_index_depends_on_is_allowed() {
    let schema =
        "CREATE TABLE t (a, b AS (json_array(a)), c AS (a ->> 'b'), d AS (json_array(json(a))));
        CREATE INDEX b ON t (c, d)";
    let mut replicas = Replicas::new(migrations(&["", schema])).with_rules(3);
    replicas.migrate(2).unwrap();
    replicas.call("INSERT INTO t (a) VALUES (json('[1]'))");
    assert!(!is_damaged(&replicas.steady));
}

#[test]
fn a_file_with_an_index_on_a_json_call_is_not_adopted() {
    let mut replica = Replica::new(&["CREATE TABLE t (a)"]);
    let file = replica.dir.path().join("plain.sqlite");
    let plain = Connection::open(&file).unwrap();
    plain.execute_batch("CREATE TABLE t (a); CREATE INDEX i ON t (json_array(a))").unwrap();
    assert!(macros::adopt(&mut replica.sql.db, &file).is_err());
    plain.execute_batch("DROP INDEX i").unwrap();
    macros::adopt(&mut replica.sql.db, &file).unwrap();
}
