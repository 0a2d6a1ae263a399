//! States that keep their own data, and the usual mistakes in them.

use crate::support::{Cluster, wait_for, wait_for_warning};
use crate::with_redb::Notes;
use little_raft_cluster::health::Phase;
use little_raft_methods::check::check;
use little_raft_methods::{Consistency, ServiceStore, yield_to_writes};
use little_raft_methods::{Durable, OrStop, Records, StoreResult, WriteSnapshot, cli, replicated};
use std::fs;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::panic::catch_unwind;
use std::path::Path;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3600);

#[test]
fn a_state_in_redb_survives_restarts_a_lost_disk_and_a_recovery_with_its_keys() {
    let mut cluster = Cluster::new(3);
    cluster.config = cluster.config.replacing();
    let nodes = cluster.start_all::<Notes, 3>();
    assert_eq!(nodes[0].client().with_key("first", HOUR).add("first").wait(), Ok(1));
    for node in &nodes {
        node.client().get(1).wait().unwrap();
        node.handle().snapshot().wait().unwrap();
    }
    assert_eq!(nodes[0].client().add("after the checkpoint").wait(), Ok(2));
    drop(nodes);

    fs::remove_dir_all(cluster.path(2)).unwrap();
    let nodes = cluster.start_all::<Notes, 3>();
    let repeat = || nodes[2].client().with_key("first", HOUR).add("first").wait().ok();
    assert_eq!(wait_for("the new node", repeat), 1);
    assert_eq!(nodes[2].client().add("third").wait(), Ok(3));
    nodes[0].client().get(3).wait().unwrap();
    drop(nodes);

    let path = |name| cluster.path(name).display().to_string();
    let recover = ["notes", "recover", &path("backup"), &path("0"), "--accept-loss"];
    assert_eq!(cli::main::<Notes>(recover, |_| Ok(())), ExitCode::SUCCESS);
    let (_cluster, restored) = Cluster::restore::<Notes>(&cluster.path("backup"));
    assert_eq!(restored.client().with_key("first", HOUR).add("first").wait(), Ok(1));
    assert_eq!(restored.client().add("fourth").wait(), Ok(4));
    // The recovery has left the directory as it was.
    let nodes = cluster.start_all::<Notes, 3>();
    assert_eq!(nodes[0].client().get(3).wait(), Ok(Some("third".into())));
}

#[test]
fn a_full_disk_under_the_store_stops_its_node_and_loses_nothing() {
    let cluster = Cluster::new(1);
    let node = cluster.start::<Fillable>(0);
    node.client().add("first").wait().unwrap();
    IS_FULL.store(true, SeqCst);
    assert!(!node.client().add("second").wait().unwrap_err().is_definite());
    assert!(node.wait_until_stopped().unwrap_err().to_string().contains("the disk is full"));
    drop(node);
    assert_eq!(cluster.start::<Fillable>(0).client().get(2).wait(), Ok(Some("second".into())));
}

#[test]
fn a_slow_query_that_gets_no_view_fails_and_stops_nothing() {
    let cluster = Cluster::new(1);
    let node = cluster.start::<Notes>(0);
    let error = node.read(Consistency::Stale, |_| yield_to_writes()).wait().unwrap_err();
    assert!(error.to_string().contains("cannot get a view"), "{error}");
    assert_eq!(node.client().add("first").wait(), Ok(1));
}

#[test]
fn only_the_owner_can_enter_the_directory_of_a_state() {
    let dir = tempfile::tempdir().unwrap();
    ServiceStore::<Notes>::open(dir.path().join("state")).unwrap();
    assert_eq!(fs::metadata(dir.path().join("state")).unwrap().mode() & 0o077, 0);
}

#[test]
fn a_node_whose_data_differs_from_that_of_a_quorum_diverges() {
    let cluster = Cluster::new(3);
    let nodes = cluster.start_all::<Differs, 3>();
    nodes[0].client().add().wait().unwrap();
    wait_for("a divergence", || {
        nodes.iter().find(|it| it.handle().health().phase == Phase::Diverged)
    });
}

#[test]
fn nodes_with_different_engines_say_so() {
    let cluster = Cluster::new(2);
    let first = cluster.start::<LacksMut>(0);
    let second = cluster.start::<SnapshotsLate>(1);
    let address = second.handle().address();
    wait_for_warning(&first, &format!("runs redb 5, but {address} runs redb 6"));
}

#[test]
fn the_example_passes_the_check() {
    check::<Notes>(0..2);
}

/// The example with other methods. `is_late` and `engine` change how it is stored.
macro_rules! variant {
    ($name:ident, is_late: $is_late:expr, engine: $engine:expr, { $($methods:tt)* }) => {
        struct $name {
            notes: Arc<Mutex<Notes>>,
        }

        impl $name {
            fn notes(&self) -> MutexGuard<'_, Notes> {
                self.notes.lock().unwrap()
            }
        }

        #[replicated(durable)]
        impl $name {
            $($methods)*
        }

        impl Durable for $name {
            fn open(dir: &Path) -> StoreResult<Self> {
                Ok($name { notes: Arc::new(Notes::open(dir)?.into()) })
            }
            fn records(&self) -> StoreResult<Records> {
                self.notes().records()
            }
            fn checkpoint(&mut self, changed: &Records, removed: &[Vec<u8>]) -> StoreResult<()> {
                self.notes().checkpoint(changed, removed)
            }
            fn snapshot(&self) -> StoreResult<WriteSnapshot> {
                if !$is_late {
                    return self.notes().snapshot();
                }
                let notes = self.notes.clone();
                Ok(Box::new(move |to| notes.lock().unwrap().snapshot()?(to)))
            }
            fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
                self.notes().restore(from)
            }
            fn engine() -> Option<&'static str> {
                Some($engine)
            }
        }
    };
    ($name:ident { $($methods:tt)* }) => {
        variant!($name, is_late: false, engine: "redb 5", { $($methods)* });
    };
}

/// Whether the next write of any node fails.
static IS_FULL: AtomicBool = AtomicBool::new(false);

variant!(Fillable {
    pub fn add(&mut self, text: &str) -> u64 {
        if IS_FULL.swap(false, SeqCst) {
            return Err("the disk is full").or_stop();
        }
        self.notes().add(text)
    }

    pub fn get(&self, id: u64) -> Option<String> {
        self.notes().get(id)
    }
});

variant!(Differs {
    /// The first node to run this stores another note than the rest.
    pub fn add(&mut self) {
        static CALLS: AtomicU64 = AtomicU64::new(0);
        self.notes().add(if CALLS.fetch_add(1, SeqCst) == 0 { "first" } else { "later" });
    }
});

variant!(Commits {
    pub fn add(&mut self, text: &str) {
        self.notes().add(text);
        self.notes().checkpoint(&Records::new(), &[]).unwrap();
    }
});

variant!(LacksMut {
    pub fn add(&mut self, text: &str) {
        self.notes().add(text);
    }

    pub fn add_without_mut(&self, text: &str) {
        self.notes().add(text);
    }
});

variant!(StopsAtData {
    pub fn remove(&mut self, id: u64) {
        let removed = self.notes().remove(id);
        removed.or_stop();
    }
});

variant!(SnapshotsLate, is_late: true, engine: "redb 6", {
    pub fn add(&mut self, text: &str) -> u64 {
        self.notes().add(text)
    }
});

fn finding(test: fn()) -> String {
    *catch_unwind(test).unwrap_err().downcast::<String>().unwrap()
}

#[test]
fn the_check_finds_a_commit_between_checkpoints_and_a_write_without_mut() {
    let text = finding(|| check::<Commits>(0..1));
    assert!(text.contains("`Commits` does not return to its checkpoint after a crash"), "{text}");
    let text = finding(|| check::<LacksMut>(0..1));
    assert!(text.contains("`LacksMut::add_without_mut` takes `&self`, but changes"), "{text}");
}

#[test]
fn the_check_finds_a_late_snapshot_and_an_or_stop_for_an_error_of_the_data() {
    let text = finding(|| check::<SnapshotsLate>(0..1));
    assert!(text.contains("`SnapshotsLate::snapshot` takes its view too late"), "{text}");
    let text = finding(|| check::<StopsAtData>(0..1));
    assert!(text.contains("`StopsAtData::remove` stops every node"), "{text}");
    assert!(text.contains("there is no note"), "{text}");
}
