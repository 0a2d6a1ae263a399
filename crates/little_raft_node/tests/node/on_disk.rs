//! States that keep their own data: the two examples of the guide, and their mistakes.

#[path = "../../docs/on-disk/with_redb.rs"]
mod with_redb;
#[path = "../../docs/on-disk/with_sqlite.rs"]
mod with_sqlite;

use crate::support::{Cluster, error_of, restore, wait_for};
use little_raft_check::check;
use little_raft_node::Inspection;
use little_raft_node::{
    Client, Connect, Consistency, Durable, ErrorKind, Export, Node, NodeBuilder, NodeID, Records,
    Service, StoreResult, inspect, recover, replicated,
};
use std::fs;
use std::io::Read;
use std::panic::catch_unwind;
use std::path::Path;
use std::time::Duration;

const MAX_LOG: usize = 300_000;

fn open<S: Service>(cluster: &Cluster, id: NodeID) -> NodeBuilder<S> {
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

/// The node has exactly so many notes.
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

/// Adds more notes after `count` than the log may have.
fn add_many(notes: &Client, mut count: u64) -> u64 {
    // Compaction waits for the divergence check of each second.
    for _ in 0..3 {
        for _ in 0..20 {
            count += 1;
            add(notes, count);
        }
        let committed = || notes.status().wait().unwrap().best().map(|best| best.committed);
        let before = committed();
        wait_for("a check", || (committed() > before).then_some(()));
    }
    count
}

fn survives_crashes_and_is_exported_only_for_others<S: Service<Client: Connect>>() {
    let cluster = Cluster::prepare(3, None);
    let start = |id| open::<S>(&cluster, id).start().unwrap();
    let mut nodes = [start(1), start(2), start(3)];
    let notes = client(&cluster);
    let once = notes.with_key("the first", Duration::from_secs(3600));
    add(&once, 1);
    nodes[2].halt().unwrap();
    let mut count = 1;
    // The log begins with the last checkpoint but one.
    let mut first_checkpoint = None;
    loop {
        count = add_many(&notes, count);
        let checkpoints = [1, 2].map(|id| {
            nodes[id - 1].halt().unwrap();
            assert!(files(&cluster.directory(id).join("snapshots")).is_empty());
            match inspect::<S>(cluster.directory(id)).unwrap() {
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
    // A crash in the middle of an import has left this.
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
    recover::<S>(cluster.directory(1), &backups[1], None).unwrap();
    let other = Cluster::new(1, None);
    let foreign = other.directory.path().join("backup");
    other.client().draw("of another program").wait().unwrap();
    other.nodes[&1].backup(&foreign).unwrap();
    for backup in backups {
        inspect::<S>(&backup).unwrap();
        let restored = Cluster::prepare(1, None);
        let node = Node::<S>::open(restored.directory(1)).member(1, restored.addresses.clone());
        let node = node.start().unwrap();
        let refusal = restore(&node, &foreign).unwrap_err().to_string();
        assert!(refusal.contains("cannot import the backup"), "{refusal}");
        restore(&node, backup).unwrap();
        node.halt().unwrap();
        assert_has(&open::<S>(&restored, 1).start().unwrap(), count + 1);
    }
    assert_eq!(files(cluster.directory.path()).len(), 5, "three nodes, and two backups");

    let state = cluster.directory(1).join("state");
    let error = || open::<S>(&cluster, 1).start().err().unwrap().to_string();
    fs::write(state.join("current"), "0123").unwrap();
    assert!(error().contains("current is missing or corrupt"));
    assert_eq!(files(&state).len(), 2, "the store is still there");
    fs::remove_dir_all(&state).unwrap();
    assert!(error().contains("is missing, or older"));
}

#[test]
fn a_state_in_redb_survives_crashes_and_is_exported_only_for_others() {
    survives_crashes_and_is_exported_only_for_others::<with_redb::Notes>();
}

#[test]
fn a_state_in_sqlite_survives_crashes_and_is_exported_only_for_others() {
    survives_crashes_and_is_exported_only_for_others::<with_sqlite::Notes>();
}

#[test]
fn full_disks_under_the_store_stop_their_nodes_and_lose_nothing() {
    for full in [1..=1, 1..=2, 1..=3] {
        let cluster = Cluster::prepare(3, None);
        let start = |id| open::<with_sqlite::Notes>(&cluster, id).start().unwrap();
        let nodes = [start(1), start(2), start(3)];
        let notes = client(&cluster);
        add(&notes, 1);
        notes.make_leader(1).wait().unwrap();
        for id in full.clone() {
            assert_has(&nodes[id - 1], 1);
            let fill = |notes: &with_sqlite::Notes| {
                notes.database.query_row("PRAGMA max_page_count = 1", [], |_| Ok(()))
            };
            nodes[id - 1].read(fill).unwrap().unwrap();
        }
        let call = notes.command::<u64>("add", &(note(2),));
        let error = error_of(Ok(nodes[0].clone()));
        assert_eq!(error.kind(), ErrorKind::MachineFailed);
        assert!(error.to_string().contains("database or disk is full"), "{error}");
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
fn both_examples_pass_the_check() {
    check::<with_redb::Notes>(0..2);
    check::<with_sqlite::Notes>(0..2);
}

/// The example with SQLite, and a mistake.
macro_rules! mistaken {
    ($name:ident { $($methods:tt)* }) => {
        struct $name {
            notes: with_sqlite::Notes,
        }

        #[replicated(durable)]
        impl $name {
            $($methods)*
        }

        impl Durable for $name {
            fn open(dir: &Path) -> StoreResult<Self> {
                Ok($name { notes: Durable::open(dir)? })
            }
            fn records(&self) -> StoreResult<Records> {
                self.notes.records()
            }
            fn checkpoint(&mut self, changed: &Records, removed: &[Vec<u8>]) -> StoreResult<()> {
                self.notes.checkpoint(changed, removed)
            }
            fn export(&self) -> StoreResult<Export> {
                self.notes.export()
            }
            fn import(&mut self, from: &mut dyn Read) -> StoreResult<()> {
                self.notes.import(from)
            }
        }
    };
}

mistaken!(Commits {
    pub fn add(&mut self, text: &str) {
        self.notes.add(text);
        self.notes.database.execute_batch("COMMIT; BEGIN").unwrap();
    }
});

mistaken!(LacksMut {
    pub fn add(&mut self, text: &str) {
        self.notes.add(text);
    }

    pub fn add_without_mut(&self, text: &str) {
        self.notes.database.execute("INSERT INTO notes (text) VALUES (?)", [text]).unwrap();
    }
});

#[test]
fn the_check_finds_a_commit_between_checkpoints_and_a_write_without_mut() {
    let finding = |test: fn()| *catch_unwind(test).unwrap_err().downcast::<String>().unwrap();
    let text = finding(|| check::<Commits>(0..1));
    assert!(text.contains("`Commits` is not as of its checkpoint after a crash"), "{text}");
    let text = finding(|| check::<LacksMut>(0..1));
    assert!(text.contains("`LacksMut::add_without_mut` takes `&self`, but changes"), "{text}");
}
