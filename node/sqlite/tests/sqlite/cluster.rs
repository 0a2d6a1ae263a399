//! Real nodes with two releases of a program, and the ordinary SQL that could stop them all.

use little_raft_node::testing::NodeExt;
use little_raft_node::{CallError, Client, Connect, Consistency, Node, Service};
use little_raft_node_simulator::check_upgrade;
use little_raft_node_sqlite::ErrorKind;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use test_support::free_address;

/// A generous timeout, for very busy machines.
const PATIENCE: Duration = Duration::from_secs(60);

pub mod v1 {
    use little_raft_node::replicated;
    use little_raft_node_sqlite::{Database, Result};

    pub const SCHEMA: &str = "CREATE TABLE notes (id INTEGER PRIMARY KEY, text TEXT UNIQUE)";

    pub struct Notes {
        db: Database,
    }

    #[replicated(sqlite = [SCHEMA])]
    impl Notes {
        pub fn add(&mut self, text: &str) -> Result<i64> {
            self.db.execute("INSERT INTO notes (text) VALUES (?)", [text])?;
            Ok(self.db.last_insert_rowid())
        }

        pub fn remove(&mut self, id: u64) -> Result<usize> {
            self.db.execute("DELETE FROM notes WHERE id = ?", [id])
        }

        pub fn get(&self, id: u64) -> Result<Option<String>> {
            self.db.query_optional("SELECT text FROM notes WHERE id = ?", [id], |row| row.get(0))
        }
    }
}

pub mod v2 {
    use little_raft_node::{replicated, version};
    use little_raft_node_sqlite::{Database, Result};

    const MIGRATIONS: &[&str] = &[
        super::v1::SCHEMA,
        "ALTER TABLE notes ADD stars NOT NULL DEFAULT 0;
         CREATE UNIQUE INDEX once ON notes (trim(text, '!'))",
    ];

    pub struct Notes {
        db: Database,
    }

    #[replicated(sqlite = MIGRATIONS)]
    impl Notes {
        pub fn add(&mut self, text: &str) -> Result<i64> {
            match version() {
                1 => self.db.execute("INSERT INTO notes (text) VALUES (?)", [text])?,
                _ => self.db.execute("INSERT INTO notes (text, stars) VALUES (?, 1)", [text])?,
            };
            Ok(self.db.last_insert_rowid())
        }

        pub fn remove(&mut self, id: u64) -> Result<usize> {
            self.db.execute("DELETE FROM notes WHERE id = ?", [id])
        }

        pub fn get(&self, id: u64) -> Result<Option<String>> {
            self.db.query_optional("SELECT text FROM notes WHERE id = ?", [id], |row| row.get(0))
        }

        pub fn stars(&self) -> Result<i64> {
            self.db.query_row("SELECT coalesce(sum(stars), 0) FROM notes", [], |row| row.get(0))
        }
    }
}

pub struct Cluster {
    pub dir: TempDir,
    pub addresses: BTreeMap<u64, String>,
}

impl Cluster {
    pub fn new(count: u64) -> Cluster {
        let addresses = (1..=count).map(|id| (id, free_address())).collect();
        Cluster { dir: TempDir::new().unwrap(), addresses }
    }

    fn start<S: Service>(&self, id: u64) -> Node<S> {
        let builder = Node::open(self.dir.path().join(id.to_string()));
        builder.member(id, self.addresses.clone()).bootstrap().start().unwrap()
    }

    fn start_all<S: Service>(&self) -> Vec<Node<S>> {
        self.addresses.keys().map(|id| self.start(*id)).collect()
    }

    fn client<C: Connect>(&self) -> C {
        C::with(Client::connect(self.addresses.values().cloned()).with_timeout(PATIENCE))
    }
}

fn wait_for<R>(what: &str, mut look: impl FnMut() -> Option<R>) -> R {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match look() {
            Some(result) => return result,
            None => assert!(Instant::now() < deadline, "waited in vain for {what}"),
        }
        thread::sleep(Duration::from_millis(5));
    }
}

fn halt_all<S: Service>(nodes: Vec<Node<S>>) {
    for node in nodes {
        node.halt().unwrap();
    }
}

#[test]
fn a_duplicate_key_and_a_number_that_sqlite_cannot_bind_stop_no_node() {
    let cluster = Cluster::new(3);
    let nodes = cluster.start_all::<v1::Notes>();
    let notes: v1::NotesClient = cluster.client();
    assert_eq!(notes.add("milk").wait(), Ok(Ok(1)));
    assert_eq!(notes.add("milk").wait().unwrap().unwrap_err().kind(), ErrorKind::Duplicate);
    assert_eq!(notes.get(1 << 63).wait().unwrap().unwrap_err().kind(), ErrorKind::Conversion);
    assert_eq!(notes.remove(1 << 63).wait().unwrap().unwrap_err().kind(), ErrorKind::Conversion);
    assert!(nodes[0].status().engine.unwrap().starts_with("SQLite 3."));

    halt_all(nodes);
    let nodes = cluster.start_all::<v1::Notes>();
    assert_eq!(notes.add("eggs").wait(), Ok(Ok(2)));
    for node in &nodes {
        let local = node.client().with_timeout(PATIENCE).with_consistency(Consistency::Local);
        assert_eq!(local.get(2).wait(), Ok(Ok(Some("eggs".into()))));
    }
}

#[test]
fn a_new_read_waits_for_the_migration_and_no_write_overtakes_it() {
    let cluster = Cluster::new(3);
    let upgraded = [1, 2].map(|id| cluster.start::<v2::Notes>(id));
    let old = cluster.start::<v1::Notes>(3);
    let notes: v2::NotesClient = cluster.client();
    notes.add("milk").wait().unwrap().unwrap();
    notes.client().transfer_leadership(1).wait().unwrap();
    assert!(matches!(notes.stars().wait(), Err(CallError::NotDone(_))));

    old.halt().unwrap();
    let _last = cluster.start::<v2::Notes>(3);
    let mut in_flight = VecDeque::new();
    let mut texts = (0_u64..).map(|number| number.to_string());
    // A call at version 2 that came before the migration would find no column `stars`.
    let deadline = Instant::now() + PATIENCE;
    while upgraded[0].status().version < 2 {
        assert!(Instant::now() < deadline, "the version was not raised");
        in_flight.extend(texts.by_ref().take(8 - in_flight.len()).map(|text| notes.add(&text)));
        in_flight.pop_front().unwrap().wait().unwrap().unwrap();
    }
    for call in in_flight.into_iter().chain([notes.add("eggs")]) {
        call.wait().unwrap().unwrap();
    }
    assert!(matches!(notes.stars().wait(), Ok(Ok(1..))));
    assert!(upgraded.iter().all(Node::is_running));
}

#[test]
fn after_a_migration_that_does_not_fit_the_data_both_releases_can_go_on() {
    let cluster = Cluster::new(3);
    let notes: v1::NotesClient = cluster.client();
    let old = cluster.start_all::<v1::Notes>();
    notes.add("milk").wait().unwrap().unwrap();
    notes.add("milk!").wait().unwrap().unwrap();

    halt_all(old);
    let new = cluster.start_all::<v2::Notes>();
    let error = wait_for("the migration to fail", || new[0].status().migration_error);
    assert!(error.contains("UNIQUE constraint failed"), "{error}");
    assert_eq!(notes.add("eggs").wait(), Ok(Ok(3)));

    halt_all(new);
    let old = cluster.start_all::<v1::Notes>();
    assert_eq!(notes.get(3).wait(), Ok(Ok(Some("eggs".into()))));
    assert_eq!(notes.remove(2).wait(), Ok(Ok(1)));

    halt_all(old);
    let new = cluster.start_all::<v2::Notes>();
    wait_for("a second attempt", || notes.client().migrate().wait().ok());
    assert_eq!(cluster.client::<v2::NotesClient>().stars().wait(), Ok(Ok(0)));
    halt_all(new);
}

#[test]
fn the_upgrade_passes_the_check() {
    check_upgrade::<v1::Notes, v2::Notes>(0..1);
}

mod slow {
    use super::*;
    use little_raft_node::replicated;
    use little_raft_node_sqlite::{Database, Result};

    /// How often `count_slowly` was started.
    static STARTS: AtomicU32 = AtomicU32::new(0);
    /// While this is set, `count_slowly` does not return.
    static IS_HELD: AtomicBool = AtomicBool::new(true);

    struct Rows {
        db: Database,
    }

    #[replicated(sqlite = ["CREATE TABLE t (a)"])]
    impl Rows {
        pub fn add(&mut self) -> Result<usize> {
            self.db.execute("INSERT INTO t VALUES (1)", [])
        }

        pub fn count(&self) -> Result<i64> {
            self.db.query_row("SELECT count(*) FROM t", [], |row| row.get(0))
        }

        pub fn count_slowly(&self) -> Result<i64> {
            STARTS.fetch_add(1, Ordering::Relaxed);
            // Each of these queries is quick, but together they are not.
            while IS_HELD.load(Ordering::Relaxed) {
                self.count()?;
            }
            self.count()
        }
    }

    #[test]
    fn a_slow_read_goes_on_beside_the_writes_and_sees_none_of_them() {
        let cluster = Cluster::new(1);
        let _node = cluster.start::<Rows>(1);
        let rows: RowsClient = cluster.client();
        rows.add().wait().unwrap().unwrap();
        let slow = rows.count_slowly();
        wait_for("the read to move", || (STARTS.load(Ordering::Relaxed) == 2).then_some(()));
        let writer: RowsClient = cluster.client();
        writer.add().wait().unwrap().unwrap();
        assert_eq!(writer.count().wait(), Ok(Ok(2)));
        IS_HELD.store(false, Ordering::Relaxed);
        assert_eq!(slow.wait(), Ok(Ok(1)));
    }
}
