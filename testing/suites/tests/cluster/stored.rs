//! What each release has stored in less usual situations, and what today's code makes of it.

use crate::streams::{Plug, Switchboard};
use crate::support::*;
use little_raft_cluster::error::FenceReason;
use little_raft_cluster::feed::{Cursor, Feed};
use little_raft_cluster::transport::Transport;
use little_raft_cluster::{Error, Handle, Host, State};
use serde::{Deserialize, Deserializer, Serialize};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use test_support::fixtures;

/// The machines of a fixture. A directory belongs to its address, so those need no ports.
struct Machines<'a> {
    dir: &'a Path,
    board: Switchboard,
    initial_members: usize,
}

struct Running<S: State> {
    replica: Handle<S>,
    _plug: Plug,
}

impl Machines<'_> {
    fn new(dir: &Path, initial_members: usize) -> Machines<'_> {
        Machines { dir, board: Switchboard::default(), initial_members }
    }

    fn start<S: State + Default>(&self, id: usize) -> Running<S> {
        self.start_on(id, self.board.transport())
    }

    fn start_on<S: State + Default>(&self, id: usize, transport: Transport) -> Running<S> {
        let name = id.to_string();
        let host = Host::open_with(self.dir.join(&name), "fixture", &name, transport).unwrap();
        let _plug = self.board.plug(&host);
        let mut config = calm(self.initial_members);
        config.stop_timeout = DEADLINE;
        Running { replica: host.start("main", config, S::default()).unwrap(), _plug }
    }

    fn files(&self, id: usize, extension: &str) -> Vec<PathBuf> {
        let files = fs::read_dir(self.dir.join(format!("{id}/groups/main"))).unwrap();
        let paths = files.map(|file| file.unwrap().path());
        paths.filter(|path| path.extension().is_some_and(|it| it == extension)).collect()
    }
}

/// `STEP` stands for the build.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Count<const STEP: u64 = 1> {
    value: u64,
}

impl<const STEP: u64> State for Count<STEP> {
    type Command = ();
    type Outcome = ();

    fn apply(&mut self, (): ()) {
        self.value += STEP;
    }
}

fn count<const STEP: u64>(machine: &Running<Count<STEP>>) -> Result<u64, Error> {
    machine.replica.read(|count| count.value).wait()
}

fn wait_for_dispute<const STEP: u64>(machine: &Running<Count<STEP>>) {
    wait_until("the dispute", || matches!(count(machine), Err(Error::Disputed { .. })));
}

#[test]
fn a_dispute_of_every_release_lasts_until_the_operator_ends_it() {
    let write = |dir: &Path| {
        let machines = Machines::new(dir, 2);
        let first = machines.start::<Count>(1);
        let second = machines.start::<Count<2>>(2);
        insist(|| count(&second));
        first.replica.submit(()).wait().unwrap();
        wait_for_dispute(&first);
        wait_for_dispute(&second);
    };
    for dir in fixtures("dispute", write) {
        let machines = Machines::new(dir.path(), 2);
        let first = machines.start::<Count>(1);
        let second = machines.start::<Count<2>>(2);
        wait_for_dispute(&first);
        wait_for_dispute(&second);
        second.replica.replace_data().wait().unwrap();
        assert_eq!(insist(|| count(&second)), 1);
    }
}

#[test]
fn a_replica_that_any_release_has_fenced_stays_fenced() {
    let fenced = Err(Error::Fenced(FenceReason::Removed));
    let write = |dir: &Path| {
        let machines = Machines::new(dir, 2);
        let [first, second] = [1, 2].map(|id| machines.start::<Count>(id));
        insist(|| count(&second));
        insist(|| first.replica.remove_member("2").wait());
        wait_until_eq(|| count(&second), fenced.clone());
    };
    for dir in fixtures("fenced", write) {
        // It has no peer that could tell it again.
        assert_eq!(count(&Machines::new(dir.path(), 2).start::<Count>(2)), fenced);
    }
}

#[test]
fn a_snapshot_that_any_release_was_still_fetching_gets_in_nobodys_way() {
    // That makes three chunks, of which the first gets through.
    const BYTES: usize = 1_100_000;
    let write = |dir: &Path| {
        let machines = Machines::new(dir, 1);
        let sent = AtomicUsize::new(0);
        let swallow_the_end = move |_, bytes: &mut Vec<u8>| {
            if sent.fetch_add(bytes.len(), SeqCst) > 700_000 {
                bytes.clear();
            }
        };
        let transport = machines.board.filtering("2", Arc::new(swallow_the_end));
        let first = machines.start_on::<Text>(1, transport);
        first.replica.submit("y".repeat(BYTES)).wait().unwrap();
        // The leader must no longer have that entry.
        for _ in 0..3 {
            first.replica.probe_voters().wait().unwrap();
            first.replica.snapshot().wait().unwrap();
        }
        let _second = machines.start::<Text>(2);
        let _adding = first.replica.add_learner("2");
        let has_bytes = |path: &PathBuf| fs::metadata(path).unwrap().len() > 1000;
        wait_until("a chunk", || machines.files(2, "part").iter().any(has_bytes));
    };
    for dir in fixtures("partial-snapshot", write) {
        let machines = Machines::new(dir.path(), 1);
        assert_eq!(machines.files(2, "part").len(), 1);
        let [_first, second] = [1, 2].map(|id| machines.start::<Text>(id));
        assert!(insist(|| second.replica.read(|text| text.0 == "y".repeat(BYTES)).wait()));
        wait_until("the end of the partial file", || machines.files(2, "part").is_empty());
    }
}

/// A state that changes in its snapshots.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Name {
    #[serde(deserialize_with = "lowercase")]
    text: String,
}

fn lowercase<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    Ok(String::deserialize(from)?.to_lowercase())
}

impl State for Name {
    type Command = String;
    type Outcome = ();

    fn apply(&mut self, text: String) {
        self.text += &text;
    }
}

#[test]
fn a_snapshot_that_any_release_has_marked_as_lossy_raises_no_alarm() {
    let write = |dir: &Path| {
        let machine = Machines::new(dir, 1).start::<Name>(1);
        machine.replica.submit("Ann".into()).wait().unwrap();
        machine.replica.snapshot().wait().unwrap();
        wait_for_agreement(&machine.replica);
    };
    for dir in fixtures("lossy", write) {
        let machines = Machines::new(dir.path(), 1);
        let snapshot = fs::read(machines.files(1, "state").iter().max().unwrap()).unwrap();
        let data = snapshot.splitn(3, |byte| *byte == b'\n').last().unwrap();
        assert!(data.starts_with(&[0, 0]), "the fixture has no mark");

        let machine = machines.start::<Name>(1);
        machine.replica.submit("e".into()).wait().unwrap();
        wait_for_agreement(&machine.replica);
        assert_eq!(machine.replica.read(|name| name.text.clone()).wait().unwrap(), "anne");
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Events {
    feed: Feed<u64>,
}

impl State for Events {
    type Command = u64;
    type Outcome = ();

    fn apply(&mut self, event: u64) {
        self.feed.push(event);
    }
}

#[test]
fn a_cursor_of_every_release_goes_on_where_it_has_stopped() {
    let follow = |machine: &Running<Events>, cursor: Cursor| {
        machine.replica.follow(|events| &events.feed, cursor, 2, DEADLINE).wait().unwrap()
    };
    let write = |dir: &Path| {
        let machine = Machines::new(dir, 1).start::<Events>(1);
        for event in [10, 11, 12] {
            machine.replica.submit(event).wait().unwrap();
        }
        fs::write(dir.join("cursor"), follow(&machine, Cursor::default()).next.to_string())
            .unwrap();
    };
    for dir in fixtures("cursor", write) {
        let cursor = fs::read_to_string(dir.path().join("cursor")).unwrap().parse().unwrap();
        let machine = Machines::new(dir.path(), 1).start::<Events>(1);
        machine.replica.submit(13).wait().unwrap();
        assert_eq!(follow(&machine, cursor).events, [12, 13]);
    }
}
