//! Rolling upgrades and migrations.

use crate::seats::{only_three, three, three_by_mistake, two};
use crate::support::{
    Cluster, gauge, make_leader, wait_for, wait_for_phase, wait_for_warning, wait_until_enabled,
};
use little_raft_cluster::health::Phase;
use little_raft_methods::offline::try_migration;
use little_raft_methods::{
    CallError, Consistency, Error, Replicated, StoreResult, cli, replicated,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::thread;

#[test]
fn a_rule_changes_for_all_nodes_at_once_and_then_the_old_release_is_outdated() {
    let cluster = Cluster::new(2);
    let [replaced, old] = cluster.start_all::<two::Seats, 2>();
    old.client().hold("ann").wait().unwrap();
    drop(replaced);
    let new = cluster.start::<three::Seats>(0);
    make_leader(&new);
    assert_eq!([(); 2].map(|()| new.client().hold("ann").wait().unwrap()), [true, false]);

    drop(old);
    let last = cluster.start::<three::Seats>(1);
    wait_for("the version", || (last.version() == 2).then_some(()));
    assert_eq!([(); 2].map(|()| last.client().hold("ann").wait().unwrap()), [true, false]);

    drop(last);
    let rolled_back = cluster.start::<two::Seats>(1);
    let error = rolled_back.client().held("ann").wait();
    assert!(matches!(error, Err(CallError::Replica(Error::Outdated(_)))), "{error:?}");
    assert_eq!(new.client().held("ann").wait(), Ok(3));
}

#[test]
fn a_node_whose_rule_was_changed_by_mistake_diverges() {
    let cluster = Cluster::new(3);
    let wrong = cluster.start::<three_by_mistake::Seats>(0);
    let others = [1, 2].map(|id| cluster.start::<two::Seats>(id));
    for _ in 0..3 {
        others[0].client().hold("ann").wait().unwrap();
    }
    wait_for_phase(&wrong, Phase::Diverged);
    assert_eq!(others[1].client().held("ann").wait(), Ok(2));
}

/// The third of these calls would succeed under a later rule.
fn hold_three_times(cluster: &Cluster, node: &Replicated<two::Seats>) {
    // The first `Enable` is followed by a snapshot, which must not spare anybody the replay.
    wait_for_snapshot(cluster, 2);
    assert_eq!([(); 3].map(|()| node.client().hold("ann").wait().unwrap()), [true, true, false]);
}

#[test]
fn a_new_rule_does_not_change_the_calls_from_before_a_clean_stop() {
    let cluster = Cluster::new(1);
    let old = cluster.start::<two::Seats>(0);
    hold_three_times(&cluster, &old);
    let new: Replicated<only_three::Seats> = cluster.upgrade(old);
    wait_until_enabled(&new);
    assert_eq!(new.client().held("ann").wait(), Ok(2));
}

#[test]
fn the_release_after_next_can_delete_an_old_rule() {
    let mut cluster = Cluster::new(2);
    cluster.config = cluster.config.joining();
    // This way, the library takes no snapshot of its own.
    cluster.config.consistency_check_interval = None;
    let [first, old] = cluster.start_all::<two::Seats, 2>();
    wait_for_snapshot(&cluster, 2);
    let leader: Replicated<three::Seats> = cluster.upgrade(first);
    make_leader(&leader);
    // This leaves the leader with a snapshot on offer that is followed by calls under the old rule.
    let early = cluster.join::<three::Seats>();
    wait_for_phase(&early, Phase::Serving);
    hold_three_times(&cluster, &old);
    let index = old.handle().applied_index();
    let _last: Replicated<three::Seats> = cluster.upgrade(old);
    wait_for_snapshot(&cluster, index);

    let late = cluster.join::<only_three::Seats>();
    assert_eq!(late.client().held("ann").wait(), Ok(2));
    let restarted: Replicated<only_three::Seats> = cluster.upgrade(leader);
    assert_eq!(restarted.client().held("ann").wait(), Ok(2));
}

#[test]
fn the_command_line_has_the_commands_for_a_divergence() {
    for command in ["check", "replace-data", "recover"] {
        let code = cli::main::<two::Seats>(["seats", command, "--help"], |_| Ok(()));
        assert_eq!(code, std::process::ExitCode::SUCCESS);
    }
}

/// Waits until node 0 has a snapshot that reaches this index.
fn wait_for_snapshot(cluster: &Cluster, index: usize) {
    wait_for("a snapshot", || latest_snapshot(&cluster.path(0)).filter(|last| *last >= index));
}

fn latest_snapshot(path: &Path) -> Option<usize> {
    if let Ok(entries) = path.read_dir() {
        return entries.filter_map(|entry| latest_snapshot(&entry.ok()?.path())).max();
    }
    let (index, _term) = path.file_name()?.to_str()?.strip_suffix(".state")?.split_once('-')?;
    index.parse().ok()
}

mod old {
    use super::*;

    #[derive(Clone, Default, Serialize, Deserialize)]
    pub struct Users {
        names: BTreeSet<String>,
    }

    #[replicated]
    impl Users {
        pub fn toggle(&mut self, name: &str) {
            if !self.names.remove(name) {
                self.names.insert(name.into());
            }
        }
    }
}

/// The second release of `Users`, which calls `$hook` at the start of its migration.
macro_rules! new_users {
    ($hook:expr) => {
        #[derive(Clone, Default, Serialize, Deserialize)]
        pub struct Users {
            names: BTreeSet<String>,
        }

        #[allow(dead_code)] // Each test only needs some of the client's methods.
        #[replicated(version = 2, migrate = Self::migrate)]
        impl Users {
            pub fn toggle(&mut self, name: &str) {
                if !self.names.remove(name) {
                    self.names.insert(name.into());
                }
            }

            pub fn clear(&mut self) {
                self.names.clear();
            }

            pub fn names(&self) -> Vec<String> {
                self.names.iter().cloned().collect()
            }

            fn migrate(&mut self, _version: u32) -> StoreResult<()> {
                $hook;
                for name in std::mem::take(&mut self.names) {
                    assert_ne!(name, "panic");
                    if !self.names.insert(name.to_lowercase()) {
                        return Err(format!("there are two users called {name}").into());
                    }
                }
                Ok(())
            }
        }
    };
}

new_users!({});

/// Returns a stopped cluster whose old release has these users, and has written `backup`.
fn cluster_with<const COUNT: usize>(names: &[&str]) -> Cluster {
    let cluster = Cluster::new(COUNT);
    let nodes = cluster.start_all::<old::Users, COUNT>();
    for name in names {
        nodes[0].client().toggle(name).wait().unwrap();
    }
    nodes[0].handle().write_backup(cluster.path("backup")).unwrap();
    cluster
}

#[test]
fn new_methods_wait_until_all_nodes_have_them_and_have_migrated() {
    let cluster = cluster_with::<2>(&["Ann"]);
    let new = cluster.start::<Users>(0);
    let old = cluster.start::<old::Users>(1);
    make_leader(&new);
    assert!(matches!(new.client().clear().wait(), Err(CallError::NotDone(_))));
    assert!(matches!(new.client().names().wait(), Err(CallError::NotDone(_))));
    wait_for_warning(&new, &format!("until {}", old.handle().address()));
    drop(old);
    let last = cluster.start::<Users>(1);
    assert_eq!(wait_for("the new read", || last.client().names().wait().ok()), ["ann"]);
}

#[test]
fn a_migration_fails_on_the_backup_and_in_the_cluster_until_the_data_is_repaired() {
    let cluster = cluster_with::<1>(&["Ann", "ann", "panic"]);
    let backup = cluster.path("backup");
    assert!(try_migration::<Users>(&backup).unwrap_err().to_string().contains("two users"));
    let node = cluster.start::<Users>(0);
    wait_for_warning(&node, "two users called ann");
    drop(node);

    cluster.start::<old::Users>(0).client().toggle("ann").wait().unwrap();
    let node = cluster.start::<Users>(0);
    let error = node.migrate().wait().unwrap_err();
    assert!(matches!(&error, CallError::Invalid(text) if text.contains("panicked")), "{error}");
    node.client().toggle("panic").wait().unwrap();
    node.handle().write_backup(&backup).unwrap();
    assert_eq!(try_migration::<Users>(&backup).unwrap().from_version, 1);
    assert_eq!(node.version(), 1, "only the operator tries again");
    node.migrate().wait().unwrap();
    assert_eq!(node.client().names().wait().unwrap(), ["ann"]);
    assert_eq!(node.migration_error(), None);
}

#[test]
fn nobody_sees_a_restored_state_before_its_migration_even_if_that_fails() {
    let (_cluster, node) = Cluster::restore::<Users>(&cluster_with::<1>(&["Ann"]).path("backup"));
    assert_eq!(node.read(Consistency::Stale, Users::names).wait().unwrap(), ["ann"]);

    let old = cluster_with::<1>(&["Ann", "ann"]);
    let (cluster, node) = Cluster::restore::<Users>(&old.path("backup"));
    let error = node.read(Consistency::Stale, Users::names).wait().unwrap_err();
    assert!(matches!(&error, CallError::NotDone(text) if text.contains("two users")), "{error}");
    drop(node);
    assert_eq!(cluster.start::<old::Users>(0).client().toggle("ann").wait(), Ok(()));
}

#[test]
fn trying_a_migration_on_something_other_than_a_backup_names_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("users.sqlite");
    std::fs::write(&file, "This is some other kind of file.").unwrap();
    let error = try_migration::<Users>(&file).unwrap_err();
    assert!(error.to_string().contains("users.sqlite"), "{error}");
}

/// Lets a test hold a trial for as long as it likes.
struct Gate {
    arrivals: AtomicU32,
    is_open: AtomicBool,
}

impl Gate {
    const fn new() -> Gate {
        Gate { arrivals: AtomicU32::new(0), is_open: AtomicBool::new(false) }
    }

    fn pass(&self) {
        self.arrivals.fetch_add(1, SeqCst);
        wait_for("the gate", || self.is_open.load(SeqCst).then_some(()));
    }

    /// Upgrades a cluster of three, and returns once node 0 is in its trial.
    fn begin_trial<S: little_raft_methods::Service>(&self) -> (Cluster, [Replicated<S>; 3]) {
        let cluster = cluster_with::<3>(&["Ann"]);
        let [first, second] = cluster.start_all::<S, 2>();
        let old = cluster.start::<old::Users>(2);
        make_leader(&first);
        drop(old);
        let third = cluster.start(2);
        wait_for("the trial", || (self.arrivals.load(SeqCst) > 0).then_some(()));
        (cluster, [first, second, third])
    }
}

#[test]
fn no_call_runs_between_the_trial_and_the_migration_even_if_the_leader_changes() {
    static GATE: Gate = Gate::new();
    new_users!(GATE.pass());
    let (_cluster, nodes) = GATE.begin_trial::<Users>();
    make_leader(&nodes[1]);
    let before = nodes[2].handle().health().commit;
    // If this ran now, the real migration would fail.
    let write = nodes[2].client().toggle("ann");
    let write = thread::spawn(|| write.wait());
    wait_for("its first attempt", || (nodes[2].handle().health().applied > before).then_some(()));
    GATE.is_open.store(true, SeqCst);
    write.join().unwrap().unwrap();
    for node in &nodes {
        assert_eq!(node.client().names().wait(), Ok(Vec::new()));
    }
    assert_eq!(GATE.arrivals.load(SeqCst), 4, "one trial, and one migration on each node");
}

#[test]
fn every_node_says_that_a_migration_is_running() {
    static TRIAL: Gate = Gate::new();
    static REAL_RUN: Gate = Gate::new();
    new_users!(if TRIAL.is_open.load(SeqCst) { REAL_RUN.pass() } else { TRIAL.pass() });
    let (_cluster, nodes) = TRIAL.begin_trial::<Users>();
    for node in &nodes {
        wait_for("the trial to show", || {
            let gauges = node.handle().health().gauges;
            (gauges.get("little_raft_is_migrating") == Some(&1)).then_some(())
        });
    }
    TRIAL.is_open.store(true, SeqCst);
    for node in &nodes {
        wait_for("the migration", || {
            node.handle()
                .health()
                .gauges
                .get("little_raft_is_migrating")
                .copied()
                .filter(|it| *it == 1)
        });
        wait_for_phase(node, Phase::Loading);
        assert!(gauge(node, "migration_age_seconds") > 0);
        assert_eq!(gauge(node, "release_is_enabled"), 0);
    }
    REAL_RUN.is_open.store(true, SeqCst);
    wait_until_enabled(&nodes[0]);
    let names = ["is_migrating", "release_is_enabled", "cluster_version"];
    assert_eq!(names.map(|name| gauge(&nodes[0], name)), [0, 1, 2]);
}

#[test]
fn a_trial_that_ends_its_node_is_not_repeated_by_the_next() {
    static GATE: Gate = Gate::new();
    new_users!(GATE.pass());
    let (_cluster, [runner, second, _third]) = GATE.begin_trial::<Users>();
    // This only returns once the trial has, but the node falls silent at once.
    let stopping = thread::spawn(move || drop(runner));
    second.client().toggle("Bo").wait().unwrap();
    assert!(second.migration_error().unwrap().contains("has stopped"));
    assert_eq!((second.version(), GATE.arrivals.load(SeqCst)), (1, 1));
    GATE.is_open.store(true, SeqCst);
    stopping.join().unwrap();
}

#[test]
fn a_node_that_is_rolled_back_during_the_trial_calls_the_migration_off() {
    static GATE: Gate = Gate::new();
    new_users!(GATE.pass());
    let (cluster, [runner, _second, third]) = GATE.begin_trial::<Users>();
    drop(third);
    let old = cluster.start::<old::Users>(2);
    let has_seen_it = || {
        let notes = runner.handle().notes();
        let old_note = old.handle().notes().remove(&old.handle().id())?;
        (notes.get(&old.handle().id())?.bytes == old_note.bytes).then_some(())
    };
    wait_for("the note", has_seen_it);
    GATE.is_open.store(true, SeqCst);
    old.client().toggle("Bo").wait().unwrap();
    assert_eq!((old.version(), old.migration_error()), (1, None));
}
