//! Nodes on real file systems that have exactly the size which `limits.md` asks for.

use crate::support::{Cluster, wait_for};
use little_raft_node::offline::inspect;
use little_raft_node::testing::NodeExt;
use little_raft_node::{
    Client, Consistency, Durable, Export, Node, Records, StoreResult, replicated,
};
use std::env;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const MB: u64 = 1 << 20;
/// The size of the state. It is larger than the reserve, so a third copy fits nowhere.
const STATE: u64 = 300 * MB;
/// The log of this test never fills its first segment.
const WAL: u64 = 16 * MB;
const DISK: u64 = 2 * STATE + WAL + 256 * MB;

/// A store that is nothing but a large file, which costs little time to make and to copy.
struct Ballast {
    dir: PathBuf,
    size: u64,
    records: Records,
}

#[replicated(durable)]
impl Ballast {
    pub fn resize(&mut self, size: u64, _padding: &str) {
        self.size = size;
    }
}

impl Durable for Ballast {
    fn open(dir: &Path) -> StoreResult<Ballast> {
        let (size, records) = match fs::read(dir.join("checkpoint")) {
            Ok(bytes) => rmp_serde::from_slice(&bytes)?,
            Err(_) => (0, Records::new()),
        };
        Ok(Ballast { dir: dir.into(), size, records })
    }

    fn records(&self) -> StoreResult<Records> {
        Ok(self.records.clone())
    }

    fn checkpoint(&mut self, changed: &Records, removed: &[Vec<u8>]) -> StoreResult<()> {
        self.records.extend(changed.clone());
        self.records.retain(|key, _| !removed.contains(key));
        allocate(&self.dir.join("ballast"), self.size)?;
        let checkpoint = rmp_serde::to_vec(&(self.size, &self.records))?;
        Ok(fs::write(self.dir.join("checkpoint"), checkpoint)?)
    }

    fn export(&self) -> StoreResult<Export> {
        let mut ballast = File::open(self.dir.join("ballast"))?;
        Ok(Box::new(move |to| Ok(io::copy(&mut ballast, to).map(drop)?)))
    }

    fn import(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        self.size = io::copy(from, &mut File::create(self.dir.join("ballast"))?)?;
        Ok(())
    }
}

/// Makes a file take at least this much space.
fn allocate(path: &Path, size: u64) -> io::Result<()> {
    let file = File::options().create(true).append(true).open(path)?;
    Ok(rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, size.max(1))?)
}

#[test]
fn the_documented_space_is_enough_for_a_replacement_an_import_and_a_backup() {
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount"]);
        command
    };
    if !unshare().arg("true").status().is_ok_and(|status| status.success()) {
        return test_support::skip("this user cannot mount a small disk");
    }
    let arguments = ["--ignored", "--exact", "small_disks::on_disks_of_their_own"];
    let output = unshare().arg(env::current_exe().unwrap()).args(arguments).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("1 passed"), "{text}");
}

#[test]
#[ignore = "runs in a mount namespace of its own"]
fn on_disks_of_their_own() {
    let cluster = Cluster::prepare(3, None);
    let data = |id| cluster.directory(id).join("data");
    let start = |id| {
        let builder = Node::<Ballast>::open(data(id)).member(id, cluster.addresses.clone());
        builder.bootstrap().max_log(30_000).start().unwrap()
    };
    for id in 1..=3 {
        fs::create_dir(cluster.directory(id)).unwrap();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={DISK}"), "none"]);
        assert!(mount.arg(cluster.directory(id)).status().unwrap().success());
    }
    let mut nodes = [start(1), start(2), start(3)];
    let client = Client::connect(cluster.addresses.values().cloned());
    let client = client.with_timeout(Duration::from_secs(300));
    let write = || client.command::<()>("resize", &(STATE, "x".repeat(20_000))).wait().unwrap();
    let has_state = |node: &Node<Ballast>| {
        let size = || node.read_with(Consistency::Local, |it| it.size).wait().ok();
        assert_eq!(wait_for("the node catches up", size), STATE);
    };
    write();
    client.transfer_leadership(1).wait().unwrap();
    has_state(&nodes[2]);

    // A follower with a full store misses so much that it has to import another one.
    let store = || fs::read(data(3).join("state/current")).unwrap();
    nodes[2].stop().unwrap();
    let old_store = store();
    for _ in 0..4 {
        // Each write is followed by two entries of the divergence check, which compaction awaits.
        let before = nodes[0].status().committed;
        write();
        wait_for("a confirmation", || (nodes[0].status().committed >= before + 3).then_some(()));
    }
    nodes[2] = start(3);
    has_state(&nodes[2]);
    assert_ne!(store(), old_store);

    // It loses its disk, and is replaced.
    nodes[2].halt().unwrap();
    fs::remove_dir_all(data(3)).unwrap();
    nodes[2] = start(3);
    client.add_node(3, &cluster.addresses[&3]).wait().unwrap();
    has_state(&nodes[2]);

    let is_tidy = |id| fs::read_dir(data(id).join("snapshots")).unwrap().next().is_none();
    wait_for("the files are deleted", || (1..=3).all(is_tidy).then_some(()));
    let backup = cluster.directory.path().join("backup");
    client.backup(&backup).wait().unwrap();
    inspect::<Ballast>(&backup).unwrap();
    wait_for("the backup is deleted", || is_tidy(1).then_some(()));
    wait_for("no alert", || nodes[0].status().disk_alert.is_none().then_some(()));

    // With less space, the node reports the shortage and refuses a backup, but keeps running.
    client.transfer_leadership(1).wait().unwrap();
    allocate(&cluster.directory(1).join("something else"), 280 * MB).unwrap();
    wait_for("an alert", || nodes[0].status().disk_alert);
    let refusal = client.backup(&backup).wait().unwrap_err().to_string();
    assert!(refusal.contains("reserved"), "{refusal}");
    write();
    assert!(nodes.iter().all(Node::is_running));
}
