//! A replica depends on nothing but its disk and its peers.

use crate::support::*;
use little_raft::{LogUpdate, Storage};
use little_raft_cluster::{ChannelNetwork, Config, Error, Handle, SnapshotData, State, Transition};
use std::collections::HashSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

fn value_at(replica: &Handle<Sum>) -> i64 {
    insist(|| replica.read(|sum| sum.value).wait())
}

pub(crate) fn files_with(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir.join("groups/main")).unwrap().map(|file| file.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|found| found == extension)).collect()
}

#[test]
fn the_initial_state_reaches_a_new_member_and_a_founder_that_restarts_without_it() {
    let mut disks = Disks::new(2, 1);
    disks.config.snapshot_bytes = usize::MAX;
    // This founder is restarted before there has been a leader.
    drop(disks.try_start(1, Sum { value: 1000 }).unwrap());
    let first = disks.start::<Sum>(1);
    let second = disks.try_start(2, Sum { value: 1000 }).unwrap();
    assert_eq!(first.submit(1).wait(), Ok(1001));
    let joiner = disks.start::<Sum>(3);
    assert_eq!(joiner.read_stale(|sum| sum.value), Err(Error::NotCurrent));
    insist(|| first.add_voter(3).wait());
    drop(second);
    assert_eq!([value_at(&joiner), value_at(&disks.start(2))], [1001, 1001]);
}

#[test]
fn a_founder_that_lacks_the_backup_cannot_make_the_group_start_empty() {
    keep_warnings();
    let network = ChannelNetwork::default();
    let storages: [Memory; 3] = Default::default();
    let start = |id: usize, value, election_timeout| {
        let mut config = Config::for_tests(3);
        config.snapshot_bytes = usize::MAX;
        config.founders = [71, 72, 73].into();
        config.election_timeout_range = (election_timeout, 2 * election_timeout);
        Handle::start(config, network.endpoint(id), storages[id - 71].clone(), Sum { value })
            .unwrap()
    };
    // These two are a quorum, and only the empty one campaigns.
    let restored = start(71, 1000, 2 * DEADLINE);
    let empty = start(72, 0, Duration::from_millis(200));
    wait_until("the result of its campaign", || {
        warnings_with("replica 71 does not vote for 72") > 0 || empty.read_stale(|_| ()).is_ok()
    });
    let late = start(73, 1000, Duration::from_millis(200));
    assert_eq!([&restored, &empty, &late].map(value_at), [1000; 3]);
    assert!(warnings_with("replica 72 was given another initial state") > 0);
    // Now that it has the group's state, it is a voter like any other.
    make_leader(&empty);
    // That still holds after a restart, when nobody knows yet what is committed.
    drop((restored, empty, late));
    let quorum = [71, 72].map(|id| start(id, 0, Duration::from_millis(200)));
    assert_eq!(quorum[1].read(|sum| sum.value).wait(), Ok(1000));
}

/// A storage that cuts a link when it gets the initial state, so that this is never acknowledged.
struct CutAtFounding {
    network: ChannelNetwork,
    from: usize,
    to: usize,
}

impl Storage<Transition, SnapshotData> for CutAtFounding {
    fn load(&mut self) -> io::Result<Option<LogUpdate<Transition, SnapshotData>>> {
        Ok(None)
    }

    fn persist(&mut self, update: LogUpdate<Transition, SnapshotData>) -> io::Result<()> {
        let mut transitions = update.entries.iter().flat_map(|entry| entry.transitions.iter());
        if transitions.any(|transition| matches!(transition, Transition::InitialState(_))) {
            self.network.cut(self.from, self.to);
        }
        Ok(())
    }
}

/// Two founders store the initial state, but neither learns that it is committed. Then one of them
/// crashes, and the third founder starts with another state.
fn founding_survives_with(survivor: usize) {
    let network = ChannelNetwork::default();
    let start = |from, to, election_timeout| {
        let mut config = Config::for_tests(3);
        config.election_timeout_range = (election_timeout, 2 * election_timeout);
        let storage = CutAtFounding { network: network.clone(), from, to };
        Handle::start(config, network.endpoint(from), storage, Sum { value: 1000 }).unwrap()
    };
    let follower = start(2, 1, Duration::from_millis(300));
    let leader = start(1, 2, Duration::from_millis(50));
    wait_until("the initial state", || !network.is_connected(1, 2));
    let mut replicas = vec![leader, follower];
    replicas.retain(|replica| replica.id() == survivor);
    replicas[0].wait_for(|status| status.leader.is_none()).unwrap();
    let config = Config::for_tests(3);
    let empty = Handle::start(config, network.endpoint(3), Memory::default(), Sum::default());
    assert_eq!(empty.unwrap().read(|sum| sum.value).wait(), Ok(1000));
}

#[test]
fn an_outvoted_founder_elects_the_first_leader_again() {
    founding_survives_with(1);
}

#[test]
fn an_outvoted_founder_elects_a_follower_that_has_the_initial_state() {
    founding_survives_with(2);
}

#[test]
fn founders_agree_on_equal_states_whose_bytes_differ() {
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
    let mut disks = Disks::new(2, 0);
    disks.config = calm(2);
    disks.config.snapshot_bytes = usize::MAX;
    let replicas = [1, 2].map(|id| disks.start::<Sum>(id));
    replicas[0].submit(1).wait().unwrap();
    replicas[0].snapshot().wait().unwrap();
    for _ in 0..4 {
        replicas[0].submit(1).wait().unwrap();
    }
    drop(replicas);
    let local = |replica: &Handle<Sum>| replica.read_stale(|sum| sum.value);
    assert_eq!(local(&disks.start(1)), Ok(5));

    // A power loss may destroy the record of what was applied.
    fs::write(disks.dir(1).join("groups/main/applied"), "").unwrap();
    let first = disks.start(1);
    assert_eq!(local(&first), Err(Error::NotCurrent));
    let _second = disks.start::<Sum>(2);
    assert_eq!(insist(|| local(&first)), 5);
}

#[test]
fn a_learned_address_survives_a_restart() {
    let disks = Disks::new(1, 1);
    let founder = disks.start::<Sum>(1);
    let joiner = disks.start::<Sum>(2);
    insist(|| founder.add_voter(2).wait());
    drop((founder, joiner));
    // Now neither is told where the other one is.
    let start = |id: usize| {
        let own = [(id, disks.addresses[&id].clone())];
        Handle::open(disks.config.clone(), disks.dir(id), own, Sum::default()).unwrap()
    };
    let replicas = [1, 2].map(start);
    assert_eq!(replicas[0].submit(1).wait(), Ok(1));
}

#[test]
fn a_small_state_keeps_a_small_directory() {
    let mut disks = Disks::new(1, 0);
    disks.config = Config::new([1]);
    let replica = disks.start::<Text>(1);
    let size = |path: PathBuf| fs::metadata(path).map_or(0, |file| file.len());
    // In all, this is 20 MB.
    for number in 0..400 {
        replica.submit("x".repeat(50_000)).wait().unwrap();
        // However busy the machine is, the background thread keeps up with this.
        if number % 20 == 19 {
            replica.snapshot().wait().unwrap();
        }
    }
    replica.stop().unwrap();
    let files = [files_with(&disks.dir(1), "segment"), files_with(&disks.dir(1), "state")].concat();
    assert!(files.into_iter().map(size).sum::<u64>() < 6 << 20);
}

/// A directory whose log is compacted, and its snapshot's file.
fn compacted() -> (Disks, PathBuf) {
    let disks = Disks::new(1, 0);
    let replica = disks.start::<Sum>(1);
    for _ in 0..3 {
        replica.submit(1).wait().unwrap();
        replica.snapshot().wait().unwrap();
    }
    replica.submit(1).wait().unwrap();
    drop(replica);
    let mut files = files_with(&disks.dir(1), "state");
    assert_eq!(files.len(), 1);
    (disks, files.remove(0))
}

#[test]
fn a_damaged_or_missing_snapshot_fails_the_start() {
    let (disks, path) = compacted();
    let intact = fs::read(&path).unwrap();
    for position in 0..intact.len() {
        let mut damaged = intact.clone();
        damaged[position] ^= 1;
        fs::write(&path, damaged).unwrap();
        assert_eq!(disks.try_start(1, Sum::default()).unwrap_err().kind(), ErrorKind::InvalidData);
    }
    fs::remove_file(&path).unwrap();
    assert_eq!(disks.try_start(1, Sum::default()).unwrap_err().kind(), ErrorKind::InvalidData);
    fs::write(&path, intact).unwrap();
    assert_eq!(value_at(&disks.start(1)), 4);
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
