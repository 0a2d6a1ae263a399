//! A replica depends on nothing but its disk and its peers.

use crate::support::*;
use little_raft_cluster::{Config, Error, Handle, State};
use std::collections::HashSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

fn value_at(replica: &Handle<Sum>) -> i64 {
    insist(|| replica.read(|sum| sum.value).wait())
}

pub(crate) fn files_with(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir.join("groups/main")).unwrap().map(|file| file.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|found| found == extension)).collect()
}

#[test]
fn the_initial_state_reaches_a_new_member_and_an_initial_member_that_restarts_without_it() {
    let mut disks = Disks::new(2, 1);
    disks.config.snapshot_bytes = usize::MAX;
    let initial_members = [1, 2].map(|id| disks.try_start(id, Sum { value: 1000 }).unwrap());
    assert_eq!(initial_members.each_ref().map(value_at), [1000; 2]);
    drop(initial_members);
    let [first, second] = [1, 2].map(|id| disks.start::<Sum>(id));
    assert_eq!(first.submit(1).wait(), Ok(1001));
    let joiner = disks.start::<Sum>(3);
    assert!(matches!(joiner.read_stale(|sum| sum.value), Err(Error::NotMember(_))));
    insist(|| first.add_voter(joiner.address()).wait());
    drop(second);
    assert_eq!([value_at(&joiner), value_at(&disks.start(2))], [1001, 1001]);
}

#[test]
fn initial_members_agree_on_equal_states_whose_bytes_differ() {
    #[derive(Clone, serde::Serialize, serde::Deserialize)]
    struct Numbers(HashSet<u32>);

    impl State for Numbers {
        type Command = ();
        type Outcome = ();

        fn apply(&mut self, (): ()) {}
    }

    let disks = Disks::new(2, 0);
    let replicas = [1, 2].map(|id| disks.try_start(id, Numbers((0..100).collect())).unwrap());
    assert_eq!(replicas[0].read(|Numbers(numbers)| numbers.len()).wait(), Ok(100));
}

#[test]
fn local_reads_never_go_back_after_a_restart_without_a_quorum() {
    let mut disks = Disks::new(2, 0).calm();
    disks.config.snapshot_bytes = usize::MAX;
    // A check would be followed by a snapshot.
    disks.config.consistency_check_interval = None;
    let replicas = [1, 2].map(|id| disks.start::<Sum>(id));
    replicas[0].submit(1).wait().unwrap();
    replicas[0].snapshot().wait().unwrap();
    for _ in 0..4 {
        replicas[0].submit(1).wait().unwrap();
    }
    let [first, second] = replicas;
    disks.kill(1, first);
    drop(second);
    let local = |replica: &Handle<Sum>| replica.read_stale(|sum| sum.value);
    let first = disks.start(1);
    assert_eq!(local(&first), Ok(5));
    disks.kill(1, first);

    // A power loss may destroy the record of what was applied.
    fs::write(disks.dir(1).join("groups/main/applied"), "").unwrap();
    let first = disks.start(1);
    assert_eq!(local(&first), Err(Error::NotCurrent));
    let _second = disks.start::<Sum>(2);
    assert_eq!(insist(|| local(&first)), 5);
}

#[test]
fn the_addresses_of_the_members_survive_a_restart() {
    let mut disks = Disks::new(1, 1);
    let initial_member = disks.start::<Sum>(1);
    let joiner = disks.start::<Sum>(2);
    insist(|| initial_member.add_voter(joiner.address()).wait());
    drop((initial_member, joiner));
    // Now neither is told where the other one is.
    disks.config.seeds.clear();
    let replicas = [1, 2].map(|id| disks.start::<Sum>(id));
    assert_eq!(replicas[0].submit(1).wait(), Ok(1));
}

#[test]
fn a_small_state_keeps_a_small_directory() {
    let mut disks = Disks::new(1, 0);
    disks.config = Config::new([disks.address(1)]).bootstrapping();
    disks.config.snapshot_bytes = 1 << 20;
    let replica = disks.start::<Text>(1);
    let size = |path: PathBuf| fs::metadata(path).map_or(0, |file| file.len());
    // In all, this is 20 MB.
    for number in 0..400 {
        replica.submit("x".repeat(50_000)).wait().unwrap();
        // On a busy machine, the replica's own snapshots could be far apart.
        if number % 20 == 19 {
            replica.snapshot().wait().unwrap();
        }
    }
    // Old segments are freed in the background, which a fast disk can outrun by many megabytes.
    wait_until("the directory is small", || {
        let files = ["segment", "state"].map(|extension| files_with(&disks.dir(1), extension));
        files.concat().into_iter().map(size).sum::<u64>() < 6 << 20
    });
}

/// A directory whose log is compacted, and its snapshot's file.
fn compacted() -> (Disks, PathBuf) {
    let mut disks = Disks::new(1, 0);
    disks.config.consistency_check_interval = None;
    let replica = disks.start::<Sum>(1);
    for _ in 0..3 {
        replica.submit(1).wait().unwrap();
        replica.snapshot().wait().unwrap();
    }
    replica.submit(1).wait().unwrap();
    disks.kill(1, replica);
    let mut files = files_with(&disks.dir(1), "state");
    assert_eq!(files.len(), 1);
    (disks, files.remove(0))
}

#[test]
fn a_damaged_or_missing_snapshot_fails_the_start() {
    let (disks, path) = compacted();
    let intact = fs::read(&path).unwrap();
    let host = disks.host(1);
    let start = || host.start("main", disks.config.clone(), Sum::default());
    for position in 0..intact.len() {
        let mut damaged = intact.clone();
        damaged[position] ^= 1;
        fs::write(&path, damaged).unwrap();
        assert_eq!(start().unwrap_err().kind(), ErrorKind::InvalidData);
    }
    fs::remove_file(&path).unwrap();
    assert_eq!(start().unwrap_err().kind(), ErrorKind::InvalidData);
    fs::write(&path, intact).unwrap();
    assert_eq!(value_at(&start().unwrap()), 4);
}

#[test]
fn a_snapshot_that_a_crash_kept_out_of_the_log_is_discarded() {
    let (disks, path) = compacted();
    let leftovers = ["000000000900-7.state", "000000000901-7.state.new"];
    let leftovers = leftovers.map(|name| path.with_file_name(name));
    for leftover in &leftovers {
        fs::write(leftover, "from the leader").unwrap();
    }
    assert_eq!(value_at(&disks.start(1)), 4);
    assert!(!leftovers.iter().any(|leftover| leftover.exists()));
}

#[test]
fn a_log_that_has_lost_applied_entries_fails_the_start() {
    let mut disks = Disks::new(1, 0);
    disks.config.snapshot_bytes = usize::MAX;
    disks.start::<Sum>(1).submit(1).wait().unwrap();
    let segment = files_with(&disks.dir(1), "segment").remove(0);
    let older = fs::read(&segment).unwrap();
    disks.start::<Sum>(1).submit(1).wait().unwrap();
    fs::write(&segment, older).unwrap();
    assert_eq!(disks.try_start(1, Sum::default()).unwrap_err().kind(), ErrorKind::InvalidData);
}

#[test]
fn the_first_snapshot_succeeds_even_if_the_state_needs_another_format() {
    #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    struct Patch(Option<Option<u8>>);

    impl little_raft_cluster::State for Patch {
        type Command = ();
        type Outcome = ();

        fn apply(&mut self, (): ()) {
            self.0 = Some(None);
        }
    }

    let disks = Disks::new(1, 0);
    let replica = disks.start::<Patch>(1);
    replica.submit(()).wait().unwrap();
    assert_eq!(replica.snapshot().wait(), Ok(()));
    drop(replica);
    assert_eq!(disks.start::<Patch>(1).read(|patch| patch.0).wait(), Ok(Some(None)));
}

#[test]
fn the_first_start_drops_a_skipped_field_just_like_every_later_one() {
    #[derive(Clone, serde::Serialize, serde::Deserialize)]
    struct Watched {
        #[serde(skip)]
        has_watcher: bool,
    }

    impl little_raft_cluster::State for Watched {
        type Command = ();
        type Outcome = bool;

        fn apply(&mut self, (): ()) -> bool {
            self.has_watcher
        }
    }

    let disks = Disks::new(1, 0);
    for _start in 0..2 {
        let replica = disks.try_start(1, Watched { has_watcher: true }).unwrap();
        assert_eq!(replica.submit(()).wait(), Ok(false));
    }
}
