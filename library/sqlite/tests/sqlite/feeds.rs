//! A feed in a table gives its readers each event once, or says why it cannot.

use crate::replicas::{Migrations, Replicas, statements};
use crate::support::{Cluster, start_for_fixtures, wait_for, wait_until_enabled};
use little_raft_methods::macros::Durable;
use little_raft_methods::offline::{pack, unpack};
use little_raft_methods::testing::TestCluster;
use little_raft_methods::{CallError, Cursor, Error, Replicated, Service, replicated};
use little_raft_sqlite::macros::HasDatabase;
use little_raft_sqlite::{Database, ErrorKind, Feed, Result};
use std::collections::BTreeSet;
use std::fs;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::Duration;
use test_support::fixtures;

const NUMBERS: Feed<u64> = Feed::new("Numbers");
const PATIENCE: Duration = Duration::from_secs(60);

pub struct Numbers {
    db: Database,
}

#[replicated(sqlite = ["PRAGMA little_raft_feed = Numbers"])]
impl Numbers {
    pub fn push(&mut self, count: u64, kept: u64) -> Result<()> {
        for _ in 0..count {
            let number = NUMBERS.end(&self.db)?;
            NUMBERS.push(&mut self.db, number)?;
        }
        NUMBERS.keep_last(&mut self.db, kept)
    }

    pub fn push_and_run(&mut self, sql: &str) -> Result<usize> {
        self.push(1, u64::MAX)?;
        self.db.execute(sql, [])
    }
}

fn events(node: &Replicated<Numbers>, from: u64) -> Result<Vec<u64>, CallError> {
    Ok(NUMBERS.follow(node, node.cursor_at(from)?, 3, PATIENCE).wait()?.events)
}

fn trimmed(node: &Replicated<Numbers>, oldest: u64) -> Result<Vec<u64>, CallError> {
    Err(Error::Trimmed { oldest: node.cursor_at(oldest)? }.into())
}

#[test]
fn a_reader_goes_on_after_restarts_and_an_empty_feed_keeps_its_numbers() -> Result<(), CallError> {
    let mut cluster = TestCluster::<Numbers>::new(3);
    let waiting = NUMBERS.follow(cluster.node(1), Cursor::default(), 3, PATIENCE);
    let waiting = std::thread::spawn(|| waiting.wait());
    cluster.client()?.push(5, 100).wait()?.unwrap();
    let first = waiting.join().unwrap()?;
    assert_eq!(first.events, [0, 1, 2]);
    cluster.restart_all();
    assert_eq!(NUMBERS.follow(cluster.node(2), first.next, 3, PATIENCE).wait()?.events, [3, 4]);

    let node = cluster.node(3);
    node.client().push(0, 0).wait()?.unwrap();
    assert_eq!(events(node, 3), trimmed(node, 5));
    assert_eq!(
        NUMBERS.follow(node, node.cursor_at(u64::MAX)?, usize::MAX, Duration::ZERO).wait()?.events,
        [0; 0]
    );
    node.client().push(1, 100).wait()?.unwrap();
    assert_eq!(events(node, 5)?, [5]);
    Ok(())
}

fn cursor_of_another_group(number: u64) -> Cursor {
    let cluster = TestCluster::<Numbers>::new(1);
    cluster.client().unwrap().push(number, number).wait().unwrap().unwrap();
    NUMBERS.cursor_in(cluster.node(1), number).unwrap()
}

#[test]
fn no_statement_makes_a_reader_miss_an_event_in_silence() -> Result<(), CallError> {
    let cluster = TestCluster::<Numbers>::new(1);
    let node = cluster.node(1);
    let run = |sql| node.client().push_and_run(sql).wait().unwrap();
    node.client().push(4, 100).wait()?.unwrap();
    for sql in ["UPDATE numbers SET event = 7", "REPLACE INTO numbers VALUES (1, 7)"] {
        assert!(run(sql).unwrap_err().to_string().contains("a feed"));
    }
    assert_eq!(run("DELETE FROM numbers WHERE event = 2"), Ok(1));
    assert_eq!(events(node, 0)?, [0, 1]);
    assert_eq!(events(node, 2), trimmed(node, 3));
    assert_eq!(events(node, 3)?, [3, 4]);
    let foreign = cursor_of_another_group(2);
    let error = NUMBERS.follow(node, foreign, 3, PATIENCE).wait().unwrap_err();
    assert_eq!(error, Error::Restored { oldest: node.cursor_at(0)? }.into());

    assert_eq!(run("INSERT INTO numbers (event) VALUES (NULL)"), Ok(1));
    assert_eq!(events(node, 4)?, [4, 5]);
    assert!(events(node, 6).unwrap_err().to_string().contains("cursor_in(node, 7)"));

    let unknown = Feed::<u64>::new("other").follow(node, Cursor::default(), 1, PATIENCE).wait();
    assert!(matches!(unknown, Err(CallError::Invalid(text)) if text.contains("no such table")));
    Ok(())
}

#[test]
fn the_feed_of_every_release_goes_on_and_has_the_table_that_we_would_create() {
    let write = |dir: &Path| {
        let node = start_for_fixtures::<Numbers>(&dir.join("data"), None);
        node.client().push(4, 2).wait().unwrap().unwrap();
        fs::write(dir.join("cursor"), NUMBERS.cursor_in(&node, 3).unwrap().to_string()).unwrap();
    };
    let schema = |node: &Replicated<Numbers>| {
        let query = "SELECT sql FROM sqlite_schema WHERE tbl_name = 'numbers' ORDER BY name";
        node.query(query).wait().unwrap().rows
    };
    let new = TestCluster::<Numbers>::new(1);
    for dir in fixtures("sqlite-feed", write) {
        let node = start_for_fixtures::<Numbers>(&dir.path().join("data"), None);
        node.client().push(1, 100).wait().unwrap().unwrap();
        let cursor = fs::read_to_string(dir.path().join("cursor")).unwrap().parse().unwrap();
        assert_eq!(NUMBERS.follow(&node, cursor, 3, PATIENCE).wait().unwrap().events, [3, 4]);
        assert_eq!((schema(&node).len(), schema(&node)), (3, schema(new.node(1))));

        let has_mark = |cursor: Cursor| cursor.to_string().contains('-');
        wait_for("the new rules", || NUMBERS.cursor_in(&node, 3).ok().filter(|it| has_mark(*it)));
        node.execute("DELETE FROM numbers").wait().unwrap();
        node.execute("DELETE FROM sqlite_sequence").wait().unwrap();
        node.client().push(1, 100).wait().unwrap().unwrap();
        assert_eq!(events(&node, 5).unwrap(), [5]);
    }
}

/// Replicas whose gate has opened.
fn numbered(migrations: Migrations) -> Replicas {
    let mut replicas = Replicas::new(migrations);
    replicas.both(|state| state.raise_rules(3).unwrap());
    replicas
}

const ALL: &str = "SELECT number, event FROM numbers ORDER BY number";
const UNIQUE: &str =
    "PRAGMA little_raft_feed = numbers; CREATE UNIQUE INDEX once ON numbers (event)";

#[test]
fn the_numbers_are_those_of_release_0_4_until_the_gate_opens() {
    let mut replicas = Replicas::new(&[UNIQUE]);
    replicas.both(|state| state.raise_rules(2).unwrap());
    replicas.call("INSERT OR IGNORE INTO numbers (event) VALUES ('a'), ('a'), ('b')");
    let import = "INSERT OR FAIL INTO numbers (event) VALUES ('c'), ('c')";
    replicas.both(|state| state.run_carelessly(statements(import))).unwrap();
    assert_eq!(replicas.call(ALL), "1|a 3|b 4|c");
    assert_eq!(replicas.both(|state| NUMBERS.end(&state.db)), Ok(3));
    assert_eq!(replicas.call("SELECT 1 FROM sqlite_schema WHERE name GLOB '*marks*'"), "");

    replicas.both(|state| state.raise_rules(3).unwrap());
    assert_eq!(replicas.both(|state| NUMBERS.end(&state.db)), Ok(4));
    replicas.call("INSERT OR IGNORE INTO numbers (event) VALUES ('d'), ('d'), ('e')");
    assert_eq!(replicas.call(ALL), "1|a 3|b 4|c 5|d 6|e");
}

#[test]
fn a_method_does_not_notice_that_we_correct_the_numbers() {
    let mut replicas = numbered(&["
        PRAGMA little_raft_feed = numbers; CREATE UNIQUE INDEX once ON numbers (event);
        CREATE TABLE notes (id INTEGER PRIMARY KEY, text); CREATE TABLE updates (number);
        CREATE TRIGGER added AFTER INSERT ON notes BEGIN
            INSERT OR IGNORE INTO numbers (event) VALUES (new.text); END;
        CREATE TRIGGER moved AFTER UPDATE ON numbers BEGIN INSERT INTO updates VALUES (1); END"]);
    let import = "INSERT INTO notes VALUES (7, 'a'), (8, 'a'), (9, 'b'), (10, 'b');
        SELECT changes(), last_insert_rowid(), (SELECT count(*) FROM updates)";
    assert_eq!(replicas.call(import), "4|10|0");
    let push =
        |event| format!("INSERT OR IGNORE INTO numbers (event) VALUES ({event}) RETURNING number");
    assert_eq!([1, 1, 2].map(|event| replicas.call(&push(event))), ["3", "", "4"]);
    assert_eq!(replicas.error_of("UPDATE numbers SET event = 0"), ErrorKind::Constraint);
}

#[test]
fn a_call_fails_as_a_whole_if_its_events_cannot_be_moved() {
    let mut replicas = numbered(&[
        "
        PRAGMA little_raft_feed = numbers; CREATE UNIQUE INDEX once ON numbers (event);
        CREATE TABLE jobs (number REFERENCES numbers);
        CREATE TRIGGER job AFTER INSERT ON numbers BEGIN INSERT INTO jobs VALUES (new.number); END",
    ]);
    replicas.call("INSERT INTO numbers (event) VALUES ('a')");
    let import = "INSERT OR IGNORE INTO numbers (event) VALUES ('a'), ('b')";
    let error = replicas.both(|state| state.run_carelessly(statements(import))).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ForeignKey);
    replicas.call("INSERT INTO numbers (event) VALUES ('c')");
    assert_eq!(replicas.call(ALL), "1|a 2|c");
}

#[test]
fn a_push_that_a_panic_interrupts_uses_no_number() {
    let mut replicas = numbered(&["PRAGMA little_raft_feed = numbers"]);
    replicas.both(|state| {
        let savepoint = state.db.begin_write();
        let push = "INSERT INTO numbers (event) VALUES ('lost') RETURNING number";
        let run = || state.db.query_row::<()>(push, [], |_| panic!("while converting a row"));
        catch_unwind(AssertUnwindSafe(run)).unwrap_err();
        state.db.end_write(savepoint, Ok(Result::<()>::Ok(()))).unwrap_err();
    });
    replicas.call("INSERT INTO numbers (event) VALUES ('a')");
    assert_eq!(replicas.call(ALL), "1|a");
}

#[test]
fn a_migration_gets_consecutive_numbers_too_and_a_failed_one_uses_none() {
    let mut replicas = numbered(&[
        UNIQUE,
        "INSERT OR IGNORE INTO numbers (event) VALUES ('b'), ('b'), ('c');
        ALTER TABLE numbers RENAME TO aside; DELETE FROM aside; DELETE FROM sqlite_sequence;
        INSERT INTO aside (event) VALUES ('d'); ALTER TABLE aside RENAME TO numbers;
        CREATE TABLE parents (id INTEGER PRIMARY KEY);
        CREATE TABLE children (id REFERENCES parents ON DELETE CASCADE); DELETE FROM parents",
        "INSERT INTO numbers (event) VALUES ('lost'); DROP TABLE numbers; SELECT nonsense",
    ]);
    replicas.call("INSERT INTO numbers (event) VALUES ('a')");
    replicas.migrate(2).unwrap();
    replicas.migrate(3).unwrap_err();
    replicas.call("INSERT INTO numbers (event) VALUES ('e')");
    assert_eq!(replicas.call(ALL), "4|d 5|e");
}

/// Each note becomes an event. The last two schemas' triggers interfere with some of the events.
const SCHEMAS: [Migrations; 4] = {
    macro_rules! schema {
        ($more:literal) => {
            &[concat!(
                "PRAGMA little_raft_feed = numbers; CREATE TABLE notes (text UNIQUE);
                CREATE TRIGGER added AFTER INSERT ON notes BEGIN
                    INSERT INTO numbers (event) VALUES (new.text); END;",
                $more
            )]
        };
    }
    [
        schema!(""),
        schema!("CREATE UNIQUE INDEX once ON numbers (event)"),
        schema!(
            "CREATE TRIGGER skip BEFORE INSERT ON numbers WHEN new.event % 11 = 0 BEGIN
                SELECT raise(IGNORE); END;
            CREATE TRIGGER stop AFTER INSERT ON numbers BEGIN
                SELECT raise(IGNORE) WHERE new.event % 5 = 0;
                SELECT raise(FAIL, 'no') WHERE new.event % 7 = 0; END"
        ),
        schema!(
            "ALTER TABLE numbers ADD extra CHECK (event % 5 != 0);
            CREATE TRIGGER reset AFTER DELETE ON notes BEGIN DELETE FROM sqlite_sequence; END"
        ),
    ]
};

fn roll(seed: u64, step: u64, which: u64) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((seed, step, which))
}

/// A statement whose events are greater than those of all earlier steps, except for duplicates.
fn random_statement(seed: u64, step: u64) -> String {
    let dice = |which: u64, below: u64| roll(seed, step, which) % below;
    let rule = ["ABORT", "FAIL", "IGNORE", "REPLACE", "ROLLBACK"][dice(0, 5) as usize];
    let value = |row| match dice(10 + row, 3) {
        0 => format!("({})", 10 * step.saturating_sub(1 + dice(20 + row, 2)) + row),
        // `REPLACE` would delete the statement's own first event, which is no fault of the numbers.
        1 if rule != "REPLACE" && dice(30 + row, 2) == 0 => format!("({})", 10 * step),
        _ => format!("({})", 10 * step + row),
    };
    let rows = Vec::from_iter((0..=dice(1, 4)).map(value)).join(", ");
    match dice(2, 14) {
        0..4 => format!("INSERT OR {rule} INTO notes VALUES {rows}"),
        4..8 => format!("INSERT OR {rule} INTO numbers (event) VALUES {rows}"),
        8 => format!("INSERT INTO numbers (event) VALUES {rows} ON CONFLICT DO NOTHING"),
        9 => format!("INSERT INTO numbers (number, event) VALUES (-1, {})", 10 * step),
        10 => "DELETE FROM numbers".into(),
        11 => "DELETE FROM notes".into(),
        12 => "DELETE FROM SQLITE_SEQUENCE".into(),
        _ => {
            format!("UPDATE sqlite_sequence SET seq = {}", [0, 1000, i64::MAX][dice(3, 3) as usize])
        }
    }
}

#[test]
fn whatever_the_statements_new_events_get_the_next_numbers_and_old_ones_keep_theirs() {
    for seed in 0..8 {
        let mut replicas = numbered(SCHEMAS[seed as usize % SCHEMAS.len()]);
        let (mut end, mut rows) = (0, BTreeSet::new());
        for step in 0..60 {
            // After `OR ROLLBACK`, this replica repeats its calls since the checkpoint.
            if step == 20 {
                replicas.steady.checkpoint();
            }
            let sql = random_statement(seed, step);
            // The outer call goes on after any error, and an inner one may be undone.
            let _ = replicas.both(|state| match roll(seed, step, 4) % 5 {
                0 => state.run(vec![sql.clone(), "SELECT nonsense".into()]).map(drop),
                1 => {
                    let outer = state.db.begin_write();
                    let _ = state.run(vec![sql.clone(), "SELECT nonsense".into()]);
                    let result = state.run_carelessly(vec![sql.clone()]);
                    state.db.end_write(outer, Ok(result))
                }
                _ => state.run_carelessly(vec![sql.clone()]),
            });
            let read = |db: &Database| db.query_all(ALL, [], |row| <(u64, u64)>::try_from(row));
            let now = replicas.both(|state| read(&state.db)).unwrap();
            let new_end = replicas.both(|state| NUMBERS.end(&state.db)).unwrap();
            let added = now.iter().filter(|row| !rows.contains(*row)).map(|(number, _)| *number);
            let is_right = new_end >= end && added.eq(end + 1..=new_end);
            assert!(is_right, "seed {seed}: {sql} at {end} gave {now:?} up to {new_end}");
            (end, rows) = (new_end, BTreeSet::from_iter(now));
        }
        assert!(end > 5, "seed {seed} has only pushed {end} events");
    }
}

const WEST: Feed<u64> = Feed::new("west");
const EAST: Feed<u64> = Feed::new("east");
const TWO_FEEDS: &str = "PRAGMA little_raft_feed = west; PRAGMA little_raft_feed = east;
    INSERT INTO west (event) VALUES (0); INSERT INTO east (event) VALUES (0)";

pub struct Twins {
    db: Database,
}

#[replicated(sqlite = [TWO_FEEDS])]
impl Twins {
    /// Pushes the same events to both feeds.
    pub fn push(&mut self, from: u64, to: u64) -> Result<()> {
        for event in from..to {
            WEST.push(&mut self.db, event)?;
            EAST.push(&mut self.db, event)?;
        }
        Ok(())
    }
}

/// The next release, which replaces a feed with one that has the same event.
pub struct Recreated {
    db: Database,
}

#[replicated(sqlite = [
    TWO_FEEDS,
    "DROP TABLE west; PRAGMA little_raft_feed = west; INSERT INTO west (event) VALUES (0)",
])]
impl Recreated {
    pub fn push(&mut self, from: u64, to: u64) -> Result<()> {
        (from..to).try_for_each(|event| WEST.push(&mut self.db, event))
    }
}

fn follow<S: Service + HasDatabase>(
    feed: &Feed<u64>, node: &Replicated<S>, cursor: Cursor,
) -> Result<Vec<u64>, Error> {
    match feed.follow(node, cursor, 1000, Duration::ZERO).wait() {
        Ok(page) => Ok(page.events),
        Err(CallError::Replica(error)) => Err(error),
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn a_cursor_fits_neither_another_feed_nor_a_recreated_one() {
    let cluster = Cluster::new(1);
    let node = cluster.start::<Twins>(0);
    node.client().push(1, 4).wait().unwrap().unwrap();
    let cursors = [0, 1, 2, 4].map(|number| WEST.cursor_in(&node, number).unwrap());
    for cursor in cursors {
        assert_eq!(WEST.number_in(&node, cursor), node.number_of(cursor));
        assert!(matches!(follow(&EAST, &node, cursor), Err(Error::Restored { .. })));
        assert!(EAST.number_in(&node, cursor).is_err());
    }
    let of_east = EAST.cursor_in(&node, 2).unwrap();

    let node: Replicated<Recreated> = cluster.upgrade(node);
    wait_until_enabled(&node);
    for end in [1, 6] {
        node.client().push(1, end).wait().unwrap().unwrap();
        for cursor in cursors {
            let unseen = follow(&WEST, &node, cursor).unwrap_err().first_unseen().unwrap();
            assert_eq!(follow(&WEST, &node, unseen), Ok(Vec::from_iter(0..end)));
        }
    }
    assert_eq!(follow(&EAST, &node, of_east), Ok(vec![2, 3]));
}

#[test]
fn all_nodes_give_the_same_cursors_whenever_they_checkpoint_and_whatever_is_trimmed() {
    let cursors = |node: &Replicated<Twins>, from: u64| {
        node.handle().read_barrier().wait().unwrap();
        let start = WEST.cursor_in(node, from).unwrap();
        let page = WEST.follow(node, start, 1000, Duration::ZERO).wait().unwrap();
        let cursors = [start].into_iter().chain(page.with_cursors().map(|(_, cursor)| cursor));
        Vec::from_iter(cursors.map(|cursor| cursor.to_string()))
    };
    let mut cluster = TestCluster::<Twins>::new(3);
    cluster.client().unwrap().push(1, 70).wait().unwrap().unwrap();
    cluster.restart(2);
    let node = cluster.node(1);
    node.client().push(70, 200).wait().unwrap().unwrap();
    // This takes the open transaction with it, so each node repeats its latest calls.
    let roll_back = "INSERT OR ROLLBACK INTO west (number, event) VALUES (-1, 0), (-1, 0)";
    node.execute(roll_back).wait().unwrap_err();
    let expected = cursors(node, 0);
    assert_eq!(expected.len(), 201);
    assert!(expected.iter().all(|cursor| cursor.contains('-')), "each has a mark");
    for start in [0, 65, 150, 200] {
        cluster
            .node(1)
            .execute(&format!("DELETE FROM west WHERE number <= {start}"))
            .wait()
            .unwrap();
        cluster.restart(3);
        for id in 1..=3 {
            assert_eq!(cursors(cluster.node(id), start), expected[start as usize..]);
        }
    }
}

#[test]
fn after_a_restore_a_reader_goes_on_where_the_histories_part() {
    let cluster = Cluster::new(1);
    let node = cluster.start::<Twins>(0);
    node.client().push(1, 5).wait().unwrap().unwrap();
    node.handle().write_backup(cluster.path("backup")).unwrap();
    node.client().push(5, 8).wait().unwrap().unwrap();
    let [behind, ahead] = [3, 7].map(|number| WEST.cursor_in(&node, number).unwrap());
    unpack::<Twins>(cluster.path("backup"), cluster.path("plain")).unwrap();
    pack::<Twins>(cluster.path("plain"), cluster.path("packed")).unwrap();

    let unseen = |backup| {
        let (_cluster, node) = Cluster::restore::<Twins>(&cluster.path(backup));
        node.client().push(15, 18).wait().unwrap().unwrap();
        [behind, ahead].map(|cursor| {
            let error = follow(&WEST, &node, cursor).unwrap_err();
            assert!(matches!(error, Error::Restored { .. }), "{error}");
            follow(&WEST, &node, error.first_unseen().unwrap()).unwrap()
        })
    };
    assert_eq!(unseen("backup"), [vec![3, 4, 15, 16, 17], vec![15, 16, 17]]);
    // Somebody may have edited the plain file, so the reader begins again.
    assert_eq!(unseen("packed"), [[0, 1, 2, 3, 4, 15, 16, 17]; 2]);
}

#[test]
fn a_feed_without_events_keeps_its_numbers_in_a_plain_file() {
    let cluster = Cluster::new(1);
    let node = cluster.start::<Numbers>(0);
    node.client().push(4, 0).wait().unwrap().unwrap();
    node.execute("DELETE FROM sqlite_sequence").wait().unwrap();
    node.handle().write_backup(cluster.path("backup")).unwrap();
    unpack::<Numbers>(cluster.path("backup"), cluster.path("plain")).unwrap();
    pack::<Numbers>(cluster.path("plain"), cluster.path("packed")).unwrap();
    let (_cluster, node) = Cluster::restore::<Numbers>(&cluster.path("packed"));
    node.client().push(1, 100).wait().unwrap().unwrap();
    assert_eq!(events(&node, 4).unwrap(), [4]);
}
