//! Real nodes with two releases of a program, and the ordinary SQL that could stop them all.

use crate::support::{Cluster, make_leader, wait_for, wait_for_warning};
use little_raft_methods::check::check_upgrade;
use little_raft_methods::{CallError, Error};
use little_raft_sqlite::ErrorKind;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;

pub mod v1 {
    use little_raft_methods::replicated;
    use little_raft_sqlite::{Database, Result};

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
    use little_raft_methods::{replicated, version};
    use little_raft_sqlite::{Database, Result};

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

#[test]
fn a_duplicate_key_and_a_number_that_sqlite_cannot_bind_stop_no_node() {
    let cluster = Cluster::new(3);
    let nodes = cluster.start_all::<v1::Notes, 3>();
    let notes = nodes[0].client();
    assert_eq!(notes.add("milk").wait(), Ok(Ok(1)));
    assert_eq!(notes.add("milk").wait().unwrap().unwrap_err().kind(), ErrorKind::Duplicate);
    assert_eq!(notes.get(1 << 63).wait().unwrap().unwrap_err().kind(), ErrorKind::Conversion);
    assert_eq!(notes.remove(1 << 63).wait().unwrap().unwrap_err().kind(), ErrorKind::Conversion);

    drop((nodes, notes));
    let nodes = cluster.start_all::<v1::Notes, 3>();
    assert_eq!(nodes[0].client().add("eggs").wait(), Ok(Ok(2)));
    for node in &nodes {
        assert_eq!(node.client().get(2).wait(), Ok(Ok(Some("eggs".into()))));
    }
}

#[test]
fn a_clean_stop_of_the_leader_finishes_or_refuses_each_call_and_hands_over() {
    const IN_FLIGHT: usize = 32;
    let cluster = Cluster::new(3);
    let [leader, others @ ..] = cluster.start_all::<v1::Notes, 3>();
    others.iter().for_each(|it| _ = it.client().get(0).wait().unwrap());
    make_leader(&leader);
    let notes = leader.client();
    let mut calls = (0_u64..).map(|number| notes.add(&number.to_string()));
    let mut in_flight = VecDeque::from_iter(calls.by_ref().take(IN_FLIGHT));
    let mut done = 0;
    thread::scope(|scope| {
        let stop = scope.spawn(|| leader.stop());
        while let Some(call) = in_flight.pop_front() {
            match call.wait() {
                Ok(result) => {
                    result.unwrap();
                    done += 1;
                    in_flight.extend(calls.next());
                }
                Err(error) => assert_eq!(error, Error::Stopped.into()),
            }
        }
        assert!(stop.join().unwrap().unwrap().has_saved);
    });
    // We don't wait here, because an election would also produce a leader.
    assert!(others.iter().any(|it| it.leading_term().is_some()));
    // Each call that succeeded has left a row, and no refused call has.
    assert!(done >= IN_FLIGHT as i64);
    assert_eq!(others[0].client().add("last").wait(), Ok(Ok(done + 1)));
}

#[test]
fn a_new_read_waits_for_the_migration_and_no_write_overtakes_it() {
    let cluster = Cluster::new(3);
    let [first, second, old] = cluster.start_all::<v1::Notes, 3>();
    old.client().add("milk").wait().unwrap().unwrap();
    drop((first, second));
    let upgraded = cluster.start_all::<v2::Notes, 2>();
    let notes = upgraded[0].client();
    make_leader(&upgraded[0]);
    assert!(matches!(notes.stars().wait(), Err(CallError::NotDone(_))));

    drop(old);
    let _last = cluster.start::<v2::Notes>(2);
    let mut in_flight = VecDeque::new();
    let mut texts = (0_u64..).map(|number| number.to_string());
    // A call at version 2 that came before the migration would find no column `stars`.
    wait_for("the version to be raised", || {
        in_flight.extend(texts.by_ref().take(8 - in_flight.len()).map(|text| notes.add(&text)));
        in_flight.pop_front().unwrap().wait().unwrap().unwrap();
        (upgraded[0].version() == 2).then_some(())
    });
    for call in in_flight.into_iter().chain([notes.add("eggs")]) {
        call.wait().unwrap().unwrap();
    }
    assert!(matches!(upgraded[1].client().stars().wait(), Ok(Ok(1..))));
}

#[test]
fn after_a_migration_that_does_not_fit_the_data_both_releases_can_go_on() {
    let cluster = Cluster::new(3);
    let old = cluster.start_all::<v1::Notes, 3>();
    old[0].client().add("milk").wait().unwrap().unwrap();
    old[0].client().add("milk!").wait().unwrap().unwrap();

    drop(old);
    let new = cluster.start_all::<v2::Notes, 3>();
    let error = wait_for("the migration to fail", || new[0].migration_error());
    assert!(error.contains("UNIQUE constraint failed"), "{error}");
    assert_eq!(new[0].client().add("eggs").wait(), Ok(Ok(3)));

    drop(new);
    let old = cluster.start_all::<v1::Notes, 3>();
    assert_eq!(old[1].client().get(3).wait(), Ok(Ok(Some("eggs".into()))));
    assert_eq!(old[1].client().remove(2).wait(), Ok(Ok(1)));

    drop(old);
    let new = cluster.start_all::<v2::Notes, 3>();
    new[2].migrate().wait().unwrap();
    assert_eq!(new[0].client().stars().wait(), Ok(Ok(0)));
}

#[test]
fn the_version_waits_until_all_nodes_have_the_same_migration() {
    use little_raft_methods::replicated;
    use little_raft_sqlite::Database;

    struct Draft {
        db: Database,
    }

    #[replicated(sqlite = [v1::SCHEMA, "CREATE TABLE tgas (name)"])]
    impl Draft {}

    struct Corrected {
        db: Database,
    }

    #[replicated(sqlite = [v1::SCHEMA, "CREATE TABLE tags (name)"])]
    impl Corrected {}

    let cluster = Cluster::new(2);
    let draft = cluster.start::<Draft>(0);
    let corrected = cluster.start::<Corrected>(1);
    wait_for_warning(&corrected, "has the same methods and migrations");
    assert_eq!(corrected.version(), 1);
    drop(draft);
    let _replaced = cluster.start::<Corrected>(0);
    corrected.migrate().wait().unwrap();
}

#[test]
fn the_upgrade_passes_the_check() {
    check_upgrade::<v1::Notes, v2::Notes>(0..1);
}

mod slow {
    use super::*;
    use little_raft_cluster::health::Note;
    use little_raft_methods::replicated;
    use little_raft_sqlite::{Database, Result};
    use std::time::{Duration, UNIX_EPOCH};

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

        pub fn today(&self) -> Result<String> {
            self.db.query_row("SELECT date('now')", [], |row| row.get(0))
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
        let rows = cluster.start::<Rows>(0).client();
        rows.add().wait().unwrap().unwrap();
        let slow = rows.count_slowly();
        let slow = thread::spawn(|| slow.wait());
        wait_for("the read to move", || (STARTS.load(Ordering::Relaxed) == 2).then_some(()));
        rows.add().wait().unwrap().unwrap();
        assert_eq!(rows.count().wait(), Ok(Ok(2)));
        IS_HELD.store(false, Ordering::Relaxed);
        assert_eq!(slow.join().unwrap(), Ok(Ok(1)));
    }

    #[test]
    fn only_a_read_that_uses_the_time_gets_a_recent_one() {
        static DAYS: AtomicU32 = AtomicU32::new(0);
        let clock = || UNIX_EPOCH + Duration::from_secs(86_400) * DAYS.load(Ordering::Relaxed);
        let mut cluster = Cluster::new(1);
        cluster.config.consistency_check_interval = None;
        let node = cluster.start_with::<Rows>(0, |store| store.with_clock(clock));
        let rows = node.client();
        rows.add().wait().unwrap().unwrap();
        DAYS.store(1, Ordering::Relaxed);
        wait_for("the next day", || {
            rows.today().wait().unwrap().ok().filter(|it| it == "1970-01-02")
        });

        let index = node.handle().applied_index();
        DAYS.store(2, Ordering::Relaxed);
        let note = node.handle().notes();
        let is_new = |(id, old): (_, &Note)| node.handle().notes()[id].bytes != old.bytes;
        wait_for("a reading of the clock", || note.iter().all(is_new).then_some(()));
        assert_eq!(rows.count().wait(), Ok(Ok(1)));
        assert_eq!(node.handle().applied_index(), index);
    }
}
