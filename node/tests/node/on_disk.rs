//! States that keep their own data: the example of the guide, and the usual mistakes.

#[path = "../../docs/on-disk/with_redb.rs"]
mod with_redb;

use crate::support::{Cluster, error_of, keep_warnings, restore, wait_for, warning_with};
use little_raft_node::offline::{Inspection, inspect, recover};
use little_raft_node::testing::NodeExt;
use little_raft_node::{
    Client, Connect, Consistency, Durable, ErrorKind, Export, Node, NodeBuilder, OrStop, Records,
    Service, StoreResult, replicated,
};
use little_raft_node_simulator::check;
use std::cell::Cell;
use std::fs;
use std::io::Read;
use std::panic::catch_unwind;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use with_redb::Notes;

const MAX_LOG: usize = 300_000;

fn open<S: Service>(cluster: &Cluster, id: u64) -> NodeBuilder<S> {
    Node::open(cluster.directory(id))
        .member(id, cluster.addresses.clone())
        .bootstrap()
        .max_log(MAX_LOG)
}

fn client(cluster: &Cluster) -> Client {
    Client::connect(cluster.addresses.values().cloned()).with_timeout(Duration::from_secs(60))
}

fn note(id: u64) -> String {
    format!("{id:10000}")
}

fn add(notes: &Client, id: u64) {
    assert_eq!(notes.command("add", &(note(id),)).wait(), Ok(id));
}

/// Asserts that the node has exactly `count` notes.
fn assert_has<S: Service<Client: Connect>>(node: &Node<S>, count: u64) {
    wait_for("it has caught up", || node.read_with(Consistency::Local, |_| ()).wait().ok());
    let notes = node.client().client().with_consistency(Consistency::Local);
    for (id, expected) in [(1, Some(note(1))), (count, Some(note(count))), (count + 1, None)] {
        assert_eq!(notes.query("get", &(id,)).wait(), Ok(expected));
    }
}

fn files(dir: &Path) -> Vec<String> {
    let files = fs::read_dir(dir).unwrap();
    files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect()
}

/// Continuing from `count`, adds more notes than the log may hold.
fn add_many(notes: &Client, mut count: u64) -> u64 {
    // Compaction waits for the divergence check, which runs once a second.
    for _ in 0..3 {
        for _ in 0..19 {
            count += 1;
            add(notes, count);
        }
        // There is only a check after a change, so we have to look before we make the last one.
        let committed = || notes.status().wait().unwrap().best().map_or(0, |best| best.committed);
        let before = committed();
        count += 1;
        add(notes, count);
        wait_for("a check", || (committed() > before + 1).then_some(()));
    }
    count
}

#[test]
fn a_state_in_redb_survives_crashes_and_is_exported_only_for_others() {
    let cluster = Cluster::prepare(3, None);
    let start = |id| open::<Notes>(&cluster, id).start().unwrap();
    let mut nodes = [start(1), start(2), start(3)];
    let notes = client(&cluster);
    let once = notes.with_key("the first", Duration::from_secs(3600));
    add(&once, 1);
    nodes[2].halt().unwrap();
    let mut count = 1;
    // The log starts at the second-to-last checkpoint.
    let mut first_checkpoint = None;
    loop {
        count = add_many(&notes, count);
        let checkpoints = [1, 2].map(|id| {
            nodes[id as usize - 1].halt().unwrap();
            assert!(files(&cluster.directory(id).join("snapshots")).is_empty());
            match inspect::<Notes>(cluster.directory(id)).unwrap() {
                Inspection::DataDir(summary) => summary.snapshot_index,
                other => panic!("{other}"),
            }
        });
        let older = checkpoints[0].min(checkpoints[1]);
        if older > 0 && older > *first_checkpoint.get_or_insert(checkpoints[0].max(checkpoints[1]))
        {
            break;
        }
        nodes[0] = start(1);
        nodes[1] = start(2);
    }
    // Pretend that a crash during an import left this behind.
    fs::create_dir(cluster.directory(1).join("state/0123")).unwrap();
    let store = || fs::read(cluster.directory(3).join("state/current")).unwrap();
    let old_store = store();
    nodes = [start(1), start(2), start(3)];
    // The key is in the checkpoint, and its call is not in the log any more.
    add(&once, 1);
    add(&notes, count + 1);
    for node in &nodes {
        assert_has(node, count + 1);
    }
    assert_ne!(store(), old_store, "it needed an export");
    for id in 1..=3 {
        assert_eq!(files(&cluster.directory(id).join("state")).len(), 2, "the state, and its name");
    }

    let backups = ["online", "offline"].map(|name| cluster.directory.path().join(name));
    notes.backup(&backups[0]).wait().unwrap();
    nodes[0].halt().unwrap();
    recover::<Notes>(cluster.directory(1), &backups[1], None).unwrap();
    let again = recover::<Notes>(cluster.directory(1), &backups[1], None);
    assert!(again.is_err(), "it must not overwrite a backup");
    let other = Cluster::new(1, None);
    let foreign = other.directory.path().join("backup");
    other.client().draw("of another program").wait().unwrap();
    other.nodes[&1].backup(&foreign).unwrap();
    for backup in backups {
        inspect::<Notes>(&backup).unwrap();
        let restored = Cluster::prepare(1, None);
        let node = Node::<Notes>::open(restored.directory(1)).member(1, restored.addresses.clone());
        let node = node.start().unwrap();
        let refusal = restore(&node, &foreign).unwrap_err().to_string();
        assert!(refusal.contains("cannot import the backup"), "{refusal}");
        restore(&node, backup).unwrap();
        node.halt().unwrap();
        assert_has(&open::<Notes>(&restored, 1).start().unwrap(), count + 1);
    }
    assert_eq!(files(cluster.directory.path()).len(), 5, "three nodes, and two backups");

    let state = cluster.directory(1).join("state");
    let error = || open::<Notes>(&cluster, 1).start().err().unwrap().to_string();
    fs::write(state.join("current"), "0123").unwrap();
    assert!(error().contains("current is missing or corrupt"));
    assert_eq!(files(&state).len(), 2, "the store is still there");
    fs::remove_dir_all(&state).unwrap();
    assert!(error().contains("is missing, or older"));
}

#[test]
fn the_store_of_another_cluster_is_refused() {
    // Our log is longer, so it has the term and the index at which the other store ends.
    let [ours, other] = [50, 1].map(|count| {
        let cluster = Cluster::prepare(1, None);
        let node = open::<Notes>(&cluster, 1).max_log(1 << 30).start().unwrap();
        let notes = client(&cluster);
        (1..=count).for_each(|number| add(&notes, number));
        // A backup forces a checkpoint.
        node.backup(cluster.directory.path().join("backup")).unwrap();
        node.halt().unwrap();
        cluster
    });
    let state = ours.directory(1).join("state");
    fs::remove_dir_all(&state).unwrap();
    fs::rename(other.directory(1).join("state"), state).unwrap();

    let started = open::<Notes>(&ours, 1).start().map(drop);
    let recovered = recover::<Notes>(ours.directory(1), ours.directory.path().join("new"), None);
    for error in [started.unwrap_err(), recovered.unwrap_err()] {
        assert!(error.to_string().contains("belong to different clusters"), "{error}");
    }
}

#[test]
fn full_disks_under_the_store_stop_their_nodes_and_lose_nothing() {
    for full in [1..=1, 1..=2, 1..=3] {
        let cluster = Cluster::prepare(3, None);
        let start = |id| open::<Fillable>(&cluster, id).start().unwrap();
        let nodes = [start(1), start(2), start(3)];
        let notes = client(&cluster);
        add(&notes, 1);
        notes.transfer_leadership(1).wait().unwrap();
        for id in full.clone() {
            assert_has(&nodes[id - 1], 1);
            nodes[id - 1].read_stale(|notes| notes.is_full.set(true)).unwrap();
        }
        let call = notes.command::<u64>("add", &(note(2),));
        let error = error_of(Ok(nodes[0].clone()));
        assert_eq!(error.kind(), ErrorKind::MachineFailed);
        assert!(error.to_string().contains("the disk is full"), "{error}");
        for node in nodes {
            let _ = node.halt();
        }
        let nodes = [start(1), start(2), start(3)];
        assert_eq!(call.wait(), Ok(2));
        for node in &nodes {
            assert_has(node, 2);
        }
    }
}

#[test]
fn the_example_passes_the_check() {
    check::<Notes>(0..2);
}

/// The example with other methods. `exports_late` and `engine` change how it is stored.
macro_rules! variant {
    ($name:ident, exports_late: $exports_late:expr, engine: $engine:expr, { $($methods:tt)* }) => {
        struct $name {
            notes: Arc<Mutex<Notes>>,
            #[allow(dead_code)] // Only one variant looks at it.
            is_full: Cell<bool>,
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
                Ok($name { notes: Arc::new(Notes::open(dir)?.into()), is_full: false.into() })
            }
            fn records(&self) -> StoreResult<Records> {
                self.notes().records()
            }
            fn checkpoint(&mut self, changed: &Records, removed: &[Vec<u8>]) -> StoreResult<()> {
                self.notes().checkpoint(changed, removed)
            }
            fn export(&self) -> StoreResult<Export> {
                if !$exports_late {
                    return self.notes().export();
                }
                let notes = self.notes.clone();
                Ok(Box::new(move |to| notes.lock().unwrap().export()?(to)))
            }
            fn import(&mut self, from: &mut dyn Read) -> StoreResult<()> {
                self.notes().import(from)
            }
            fn engine() -> Option<&'static str> {
                Some($engine)
            }
        }
    };
    ($name:ident { $($methods:tt)* }) => {
        variant!($name, exports_late: false, engine: "redb 5", { $($methods)* });
    };
}

variant!(Fillable {
    pub fn add(&mut self, text: &str) -> u64 {
        if self.is_full.get() {
            return Err("the disk is full").or_stop();
        }
        self.notes().add(text)
    }

    pub fn get(&self, id: u64) -> Option<String> {
        self.notes().get(id)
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

variant!(ExportsLate, exports_late: true, engine: "redb 6", {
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
fn the_check_finds_a_late_export_and_an_or_stop_for_an_error_of_the_data() {
    let text = finding(|| check::<ExportsLate>(0..1));
    assert!(text.contains("`ExportsLate::export` takes its view too late"), "{text}");
    let text = finding(|| check::<StopsAtData>(0..1));
    assert!(text.contains("`StopsAtData::remove` stops every node"), "{text}");
    assert!(text.contains("there is no note"), "{text}");
}

#[test]
fn nodes_with_different_engines_say_so_and_go_on() {
    keep_warnings();
    let cluster = Cluster::prepare(2, None);
    let _first = open::<Fillable>(&cluster, 1).start().unwrap();
    let _second = open::<ExportsLate>(&cluster, 2).start().unwrap();
    let notes = client(&cluster);
    add(&notes, 1);
    notes.transfer_leadership(1).wait().unwrap();
    let mix = "node 2 runs redb 6, but node 1 runs redb 5";
    wait_for("the status", || {
        notes.status().wait().unwrap().to_string().contains(mix).then_some(())
    });
    wait_for("the warning", || warning_with(mix));
}
