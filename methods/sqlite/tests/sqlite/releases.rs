//! Good and bad releases, and rows that differ.

use crate::support::{Cluster, make_leader, wait_for, wait_for_phase, wait_until_enabled};
use little_raft_cluster::health::Phase;
use little_raft_methods::{
    CallError, Consistency, Error, Replicated, Service, replicated, version,
};
use little_raft_sqlite::{Database, Result, macros, rusqlite};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const SCHEMA: &str = "CREATE TABLE account (balance); INSERT INTO account VALUES (0)";
const NOTES: &str = "CREATE TABLE notes (text)";

macro_rules! bank {
    ($name:ident, $migrations:expr, fee: $fee:expr, refusal: $refusal:expr, { $($more:tt)* }) => {
        struct $name {
            db: Database,
        }

        #[allow(dead_code)] // Each test only needs some of the client's methods.
        #[replicated(sqlite = $migrations)]
        impl $name {
            pub fn deposit(&mut self, amount: i64) -> Result<(), String> {
                if amount <= 0 {
                    return Err($refusal.into());
                }
                let update = "UPDATE account SET balance = balance + ?";
                self.db.execute(update, [amount - $fee]).map(drop).map_err(|it| it.to_string())
            }

            pub fn balance(&self) -> Result<i64> {
                self.db.query_row("SELECT balance FROM account", [], |row| row.get(0))
            }

            $($more)*
        }
    };
}

/// A bank with a timer, which is due as soon as the balance is over 100, but only at version 1.
macro_rules! taxing_bank {
    ($name:ident, $migrations:expr) => {
        bank!($name, $migrations, fee: 0, refusal: "no", {
            pub fn unused(&mut self) -> Result<()> {
                Ok(())
            }

            fn next_tax(&self) -> Option<SystemTime> {
                (version() == 1 && self.balance().ok()? > 100).then_some(UNIX_EPOCH)
            }

            #[call_at(next_tax)]
            fn tax(&mut self) -> Result<usize> {
                self.db.execute("UPDATE account SET balance = 50", [])
            }
        });
    };
}

bank!(Plain, [SCHEMA], fee: 0, refusal: "no", {});
bank!(Greedy, [SCHEMA], fee: 1, refusal: "no", {});
bank!(Tidy, [SCHEMA, NOTES], fee: 0, refusal: "the amount must be positive", {});
taxing_bank!(Taxing, [SCHEMA]);
taxing_bank!(Silenced, [SCHEMA, NOTES]);

#[test]
fn a_bad_release_stops_at_its_first_node_and_going_back_repairs_that() {
    let cluster = Cluster::new(3);
    let [first, old, _third] = cluster.start_all::<Plain, 3>();
    first.client().deposit(10).wait().unwrap().unwrap();
    drop(first);
    old.client().deposit(10).wait().unwrap().unwrap();
    let bad = cluster.start::<Greedy>(0);
    let seen = bad.client().balance().wait();
    assert!(matches!(seen, Err(CallError::Replica(Error::ReleaseRejected { .. }))), "{seen:?}");
    let repaired: Replicated<Plain> = cluster.upgrade(bad);
    assert_eq!(repaired.client().balance().wait(), Ok(Ok(20)));
}

#[test]
fn two_nodes_with_a_bad_release_keep_the_quorum_and_going_back_repairs_both() {
    let cluster = Cluster::new(3);
    let [first, second, old] = cluster.start_all::<Plain, 3>();
    old.client().deposit(10).wait().unwrap().unwrap();
    let bad: [Replicated<Greedy>; 2] = [first, second].map(|node| cluster.upgrade(node));
    old.client().deposit(10).wait().unwrap().unwrap();
    bad.iter().for_each(|node| wait_for_phase(node, Phase::Rejected));
    old.client().deposit(10).wait().unwrap().unwrap();
    let repaired: [Replicated<Plain>; 2] = bad.map(|node| cluster.upgrade(node));
    for node in repaired.iter().chain([&old]) {
        assert_eq!(node.client().balance().wait(), Ok(Ok(30)));
    }
}

/// The new release rewords an error, retires a method and a dormant timer, and has a migration.
fn upgrade_well<const COUNT: usize>(is_all_at_once: bool) {
    let cluster = Cluster::new(COUNT);
    let old = cluster.start_all::<Taxing, COUNT>();
    old[0].client().deposit(200).wait().unwrap().unwrap();
    for node in &old {
        assert_eq!(node.client().balance().wait(), Ok(Ok(50)));
    }
    let call = |node: Replicated<Tidy>| {
        let with_key = node.client().with_key(node.handle().address(), Duration::from_secs(3600));
        assert!(with_key.deposit(0).wait().unwrap().is_err());
        node.client().deposit(1).wait().unwrap().unwrap();
        node
    };
    let new = if is_all_at_once {
        drop(old);
        cluster.start_all().map(call)
    } else {
        old.map(|node| call(cluster.upgrade(node)))
    };
    for node in &new {
        wait_until_enabled(node);
        assert_eq!(node.client().balance().wait(), Ok(Ok(50 + COUNT as i64)));
    }
}

#[test]
fn a_good_release_rolls_out_unattended() {
    upgrade_well::<3>(false);
}

#[test]
fn a_good_release_can_replace_all_nodes_at_once() {
    upgrade_well::<1>(true);
    upgrade_well::<3>(true);
}

#[test]
fn a_node_that_lacks_a_timer_is_outdated_once_that_fires_and_never_shows_what_it_has_skipped() {
    let mut cluster = Cluster::new(2);
    // Only the witness must tell it.
    cluster.config.consistency_check_interval = Some(Duration::from_secs(3600));
    let [witness, second] = cluster.start_all::<Taxing, 2>();
    witness.client().deposit(10).wait().unwrap().unwrap();
    let rolled_back: Replicated<Plain> = cluster.upgrade(second);
    rolled_back.client().deposit(10).wait().unwrap().unwrap();
    assert_eq!(rolled_back.client().balance().wait(), Ok(Ok(20)));

    let write = rolled_back.client().deposit(200);
    wait_for("the timer", || (witness.client().balance().wait() == Ok(Ok(50))).then_some(()));
    for consistency in [Consistency::Linearizable, Consistency::Stale] {
        let seen = rolled_back.client().with_consistency(consistency).balance().wait();
        assert!(matches!(seen, Err(CallError::Replica(Error::Outdated(_)))), "{seen:?}");
    }
    assert_eq!(write.wait(), Err(Error::OutcomeUnknown.into()));
    wait_for_phase(&rolled_back, Phase::Outdated);
    // This needs its vote.
    witness.client().deposit(1).wait().unwrap().unwrap();
    let restored: Replicated<Taxing> = cluster.upgrade(rolled_back);
    assert_eq!(restored.client().balance().wait(), Ok(Ok(51)));
}

#[test]
fn a_running_timer_is_silenced_by_one_release_and_deleted_by_the_next() {
    let cluster = Cluster::new(2);
    let nodes = cluster.start_all::<Taxing, 2>();
    nodes[0].client().deposit(200).wait().unwrap().unwrap();
    let nodes: [Replicated<Silenced>; 2] = nodes.map(|node| cluster.upgrade(node));
    nodes.iter().for_each(wait_until_enabled);
    nodes[0].client().deposit(200).wait().unwrap().unwrap();
    let nodes: [Replicated<Tidy>; 2] = nodes.map(|node| cluster.upgrade(node));
    assert_eq!(nodes[0].client().balance().wait(), Ok(Ok(250)));
}

/// Returns a cluster without routine checks, whose first node leads, and has a wrong row.
fn tampered_cluster() -> (Cluster, [Replicated<Plain>; 3]) {
    let mut cluster = Cluster::new(3);
    cluster.config.consistency_check_interval = Some(Duration::from_secs(3600));
    let [first, second, third] = cluster.start_all::<Plain, 3>();
    first.client().deposit(10).wait().unwrap().unwrap();
    // Only states that have been confirmed can outvote another.
    wait_for("a check", || {
        first.handle().check_consistency().wait().ok()?;
        let members = first.handle().health().members;
        members.iter().all(|it| it.last_check.is_some_and(|check| check.agrees)).then_some(())
    });
    // Otherwise a new member might replay the whole log, rather than get the leader's rows.
    first.handle().snapshot().wait().unwrap();
    drop((first, second, third));
    let entries = cluster.path("0/state/main").read_dir().unwrap();
    let file = entries.map(|it| it.unwrap().path().join("db.sqlite")).find(|it| it.exists());
    let connection = rusqlite::Connection::open(file.unwrap()).unwrap();
    connection.execute("UPDATE account SET balance = 99", []).unwrap();
    drop(connection);
    let nodes = cluster.start_all::<Plain, 3>();
    make_leader(&nodes[0]);
    nodes.iter().for_each(|node| wait_for_phase(node, Phase::Serving));
    assert_eq!(nodes[0].client().balance().wait(), Ok(Ok(99)));
    (cluster, nodes)
}

fn assert_diverges<S: Service>(node: &Replicated<S>) {
    wait_for_phase(node, Phase::Stopped);
    assert!(node.wait_until_stopped().unwrap_err().to_string().contains("differs"));
}

#[test]
fn a_row_that_was_changed_from_outside_is_found_when_the_operator_asks() {
    let (_cluster, nodes) = tampered_cluster();
    nodes[1].handle().check_consistency().wait().unwrap();
    assert_diverges(&nodes[0]);
}

#[test]
fn a_row_that_was_changed_from_outside_is_found_at_a_join_and_does_not_spread() {
    let (mut cluster, nodes) = tampered_cluster();
    let joined = cluster.join::<Plain>();
    assert_diverges(&nodes[0]);
    assert_eq!(wait_for("the join", || joined.client().balance().wait().ok()), Ok(10));
}

#[test]
fn the_digest_never_changes_and_can_be_cancelled() {
    const ROWS: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, a);
        INSERT INTO t (a) VALUES (NULL), (-1), (0.5), ('text'), (x'00ff')";
    const UNDONE: &str = "INSERT INTO t (a) VALUES (7); DELETE FROM t WHERE a = 7";
    let digest = |sql| macros::digest(&Database::in_memory(sql).unwrap(), &|| false).unwrap();
    assert_eq!(digest(&[ROWS]), 12_734_311_442_843_293_412);
    assert_eq!(digest(&[ROWS, "SELECT 1"]), digest(&[ROWS]), "our own tables don't count");
    assert_ne!(digest(&[ROWS, UNDONE]), digest(&[ROWS]), "`sqlite_sequence` counts");
    assert_ne!(digest(&[ROWS, "CREATE INDEX i ON t (a)"]), digest(&[ROWS]));
    assert!(macros::digest(&Database::in_memory(&[ROWS]).unwrap(), &|| true).is_err());
}

#[test]
fn a_database_that_is_deleted_under_its_node_is_saved_for_the_next_start() {
    let mut cluster = Cluster::new(1);
    cluster.config.consistency_check_interval = None;
    for (round, name) in (1..).zip(["db.sqlite", "db.sqlite-wal", ""]) {
        let node = cluster.start::<Plain>(0);
        node.client().deposit(10).wait().unwrap().unwrap();
        node.handle().snapshot().wait().unwrap();
        let mut entries =
            cluster.path("0/state/main").read_dir().unwrap().map(|it| it.unwrap().path());
        let path = entries.find(|it| it.is_dir()).unwrap().join(name);
        std::fs::remove_file(&path).or_else(|_| std::fs::remove_dir_all(&path)).unwrap();
        node.client().deposit(1).wait().unwrap().unwrap();
        node.handle().probe_voters().wait().unwrap();
        assert_eq!(node.client().balance().wait(), Ok(Ok(11 * round)));
    }
    assert_eq!(cluster.start::<Plain>(0).client().balance().wait(), Ok(Ok(33)));
}
