//! What a replica tells its operator, and the limits that keep a host running.

use crate::operator::*;
use crate::rows::*;
use crate::support::*;
use little_raft_cluster::error::FenceReason;
use little_raft_cluster::health::{Phase, SnapshotTask};
use little_raft_cluster::testing::TestCluster;
use little_raft_cluster::{Config, Error, Handle, Host, Store};
use std::io::{ErrorKind, Write};
use std::process::Command;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use std::{env, fs};

#[track_caller]
fn wait_for_phase<S: Store>(replica: &Handle<S>, phase: Phase) {
    wait_until_eq(|| replica.health().phase, phase);
}

/// What one replica has heard of another.
fn phase_of<S: Store>(member: &Handle<S>, according_to: &Handle<S>) -> Option<Phase> {
    Some(according_to.health().members.iter().find(|it| it.id == member.id())?.phase)
}

#[test]
fn a_replica_says_why_it_does_not_serve_from_its_first_start_to_its_removal() {
    let disks = Disks::new(2, 1).calm();
    let first = disks.boot_with(1, disks.config.clone().joining());
    wait_until("the reason", || first.health().reason.contains(disks.address(2)));
    assert_eq!(first.health().phase, Phase::Waiting);
    let second = disks.boot(2);
    wait_for_phase(&first, Phase::Serving);
    assert_eq!(first.health().reason, "");

    drop(second);
    wait_for_phase(&first, Phase::Leaderless);
    assert!(first.health().members.iter().all(|member| member.phase == Phase::Unknown));
    let third = disks.boot_with(3, disks.listing(&[1]).joining());
    wait_for_phase(&third, Phase::Loading);
    let second = disks.boot(2);
    wait_for_voters(&[&first, &second, &third]);

    insist(|| first.remove_member(third.address()).wait());
    wait_for_phase(&third, Phase::Stopped);
    assert_eq!(third.health().fenced, Some(FenceReason::Removed));
    first.stop().unwrap();
    assert_eq!(first.health().phase, Phase::Stopped);
}

#[test]
#[allow(clippy::needless_late_init)]
fn a_voter_can_only_be_spared_once_the_one_that_was_restarted_has_loaded_its_snapshot() {
    let group = Group::new(3, 0, true);
    let [first, second, third] = group.bootstrap();
    wait_until("the health report", || second.health().can_spare_a_voter);
    let id = third.id();
    drop(third);
    let is_gone = || second.health().members.iter().any(|it| it.id == id && !it.is_ready());
    wait_until("the health report", is_gone);
    write_and_compact(&first);

    let restore = &group.machine(3).restore;
    // If an assertion fails, the gate has to open before this replica can stop.
    let third;
    let gate = restore.gate.lock();
    third = group.start(3);
    let is_restoring = |task: Option<SnapshotTask>| task == Some(SnapshotTask::Restoring);
    wait_until("the restore to show at another follower", || {
        let health = second.health();
        assert!(!health.can_spare_a_voter);
        health.members.iter().any(|it| is_restoring(it.progress.map(|it| it.task)))
    });
    assert_eq!(third.health().phase, Phase::Loading);
    assert_eq!(phase_of(&third, &first), Some(Phase::Loading));
    drop(gate);
    wait_until("the health report", || third.health().can_spare_a_voter);
    let commit = first.health().commit;
    wait_until("the progress", || second.health().members.iter().all(|it| it.applied >= commit));
}

#[test]
fn a_store_that_hangs_is_reported_by_its_replica_and_by_the_others() {
    let mut group = Group::new(3, 0, true);
    group.disks.config.election_timeout_range = Config::for_tests(3).election_timeout_range;
    let [first, second, third] = group.bootstrap();
    let gate = group.machine(3).apply.gate.lock();
    insist(|| first.submit("row".into()).wait());
    wait_until("the reason", || {
        third.health().reason.contains("this replica's store has not got past index")
    });
    wait_until_eq(|| phase_of(&third, &second), Some(Phase::Stuck));
    assert!(!second.health().can_spare_a_voter);
    drop(gate);
    wait_for_phase(&third, Phase::Serving);
}

#[test]
fn the_only_voter_is_stuck_while_its_disk_hangs() {
    let disk = TestDisk::new();
    let replica = disk.start_alone::<Sum>(Config::for_tests(1));
    replica.submit(1).wait().unwrap();
    let gate = disk.stall(|| drop(replica.submit(1)));
    wait_for_phase(&replica, Phase::Stuck);
    assert!(replica.health().reason.contains("a write to this replica's log"));
    drop(gate);
    wait_for_phase(&replica, Phase::Serving);
}

#[test]
fn a_read_that_does_not_return_only_stops_its_own_replica() {
    let cluster = TestCluster::of(Numbers::default(), 3);
    let leader = cluster.at_leader().unwrap();
    let other = cluster.running().find(|replica| replica.id() != leader.id()).unwrap();
    insist(|| {
        leader
            .read(|_| {
                write(other, 0..3);
                wait_for_phase(leader, Phase::Stuck);
                write(other, 3..6);
            })
            .wait()
    });
    assert_has(leader, 0..6);
}

#[test]
fn a_failed_snapshot_is_a_warning_until_the_next_one_succeeds() {
    let group = Group::new(1, 0, false);
    let [replica] = group.bootstrap();
    let is_warning = || replica.health().warnings.iter().any(|it| it.contains("on fire"));
    replica.submit("row".into()).wait().unwrap();
    wait_until("a failure", || {
        group.machine(1).snapshot.fails.store(true, SeqCst);
        replica.submit("row".into()).wait().unwrap();
        replica.snapshot().wait().is_err() && is_warning()
    });
    insist(|| replica.snapshot().wait());
    assert!(!is_warning());
}

#[test]
fn a_leader_takes_no_more_than_its_followers_can_apply() {
    let mut group = Group::new(3, 0, true);
    group.disks.config.consistency_check_interval = None;
    group.disks.config.snapshot_bytes = 1 << 20;
    group.disks.config.catch_up_bytes = 64 << 20;
    group.disks.config.call_timeout = Duration::from_secs(5);
    let [first, second, _third] = group.bootstrap();
    let gates = [2, 3].map(|id| group.machine(id).apply.gate.lock());
    // A follower's queue takes 16 MiB.
    let write = |_: &usize| first.submit("x".repeat(1 << 20)).wait().is_ok();
    let written = (0..40).take_while(write).count();
    assert!(written < 24, "it has taken {written} MiB");
    drop(gates);
    assert!(rows_at(&second) >= written);
}

#[test]
fn a_read_at_an_index_waits_for_that_write_and_needs_no_leader() {
    let mut config = calm(3);
    config.call_timeout = Duration::from_secs(3);
    let cluster = TestCluster::start(config, Numbers::default());
    let [one, two] = [1, 2].map(|id| cluster.replica(id));
    write(two, 0..1);
    let earlier = two.bookmark();
    cluster.partition([2]);
    write(one, 1..2);
    assert_eq!(two.read_at(earlier, Numbers::clone).wait(), Ok(numbers(0..1)));
    assert_eq!(two.read_at(one.bookmark(), Numbers::clone).wait(), Err(Error::Timeout));
    cluster.heal();
    assert_eq!(insist(|| two.read_at(one.bookmark(), Numbers::clone).wait()), numbers(0..2));
}

/// Runs an ignored test in a process of its own, at the end of a shell's command.
fn run_alone(launcher: &[&str], preparation: &str, test: &str) {
    let dir = tempfile::tempdir().unwrap();
    let script = format!("{preparation} && exec \"$0\" --ignored --exact health::{test}");
    let mut command = Command::new(launcher[0]);
    command.args(&launcher[1..]).args(["-c", &script]).arg(env::current_exe().unwrap());
    let output = command.env("DIR", dir.path()).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(text.contains("1 passed"), "{text}");
}

#[test]
#[cfg(unix)]
fn a_host_refuses_a_group_that_it_has_no_file_descriptors_for() {
    run_alone(&["sh"], "ulimit -n 200", "start_too_many_groups");
}

#[test]
#[ignore = "runs in a process of its own"]
fn start_too_many_groups() {
    let host = Host::open(env::var("DIR").unwrap(), CLUSTER, "127.0.0.1:0").unwrap();
    let mut config = Config::new([host.address()]).bootstrapping();
    config.snapshot_bytes = 0;
    config.call_timeout = DEADLINE;
    let mut groups = Vec::new();
    let refusal = loop {
        match host.start(&format!("g{}", groups.len()), config.clone(), Text::default()) {
            Ok(replica) => groups.push(replica),
            Err(error) => break error,
        }
    };
    assert_eq!((refusal.kind(), groups.len()), (ErrorKind::QuotaExceeded, 17));
    for _ in 0..5 {
        let writes = Vec::from_iter(groups.iter().map(|it| it.submit("x".repeat(100_000))));
        writes.into_iter().for_each(|write| write.wait().unwrap());
    }
    groups.pop();
    wait_until("room", || host.start("another", config.clone(), Text::default()).is_ok());
}

#[test]
#[cfg(target_os = "linux")]
fn a_replica_waits_for_file_descriptors_and_runs_in_a_gigabyte_of_address_space() {
    run_alone(&["sh"], "ulimit -n 200 && ulimit -v 1048576", "run_out_of_file_descriptors");
}

#[test]
#[ignore = "runs in a process of its own"]
fn run_out_of_file_descriptors() {
    let disks = Disks::new(1, 0).impatient();
    let [replica] = disks.bootstrap();
    let mut clients = Vec::new();
    // The replica may close a file just after we have taken the last descriptor.
    wait_until("a snapshot that has to wait", || {
        write(&replica, 0..5);
        while let Ok(client) = fs::File::open("/dev/null") {
            clients.push(client);
        }
        let result = replica.snapshot().wait();
        assert!(matches!(result, Ok(()) | Err(Error::OutcomeUnknown)), "{result:?}");
        result.is_err()
    });
    drop(clients);
    write(&replica, 5..10);
    insist(|| replica.snapshot().wait());
    replica.stop().unwrap();
}

#[test]
#[cfg(target_os = "linux")]
fn snapshots_and_backups_leave_the_log_its_space() {
    let launcher = ["unshare", "--map-root-user", "--mount", "sh"];
    let can_mount = Command::new("unshare").args(&launcher[1..3]).arg("true").status();
    if !can_mount.is_ok_and(|status| status.success()) {
        return test_support::skip("this user cannot mount a small disk");
    }
    run_alone(&launcher, "mount -t tmpfs -o size=64m none $DIR", "snapshot_to_a_small_disk");
}

#[test]
#[ignore = "runs in a process of its own"]
fn snapshot_to_a_small_disk() {
    const MIB: usize = 1 << 20;
    let dir = std::path::PathBuf::from(env::var("DIR").unwrap());
    let mut group = Group::new(1, 1, true);
    group.disks.config.consistency_check_interval = None;
    let host = Host::open(dir.join("host"), CLUSTER, group.disks.address(1)).unwrap();
    let leader = host.start("main", group.disks.config.clone(), group.machine(1).open()).unwrap();
    for _ in 0..24 {
        leader.submit("x".repeat(MIB)).wait().unwrap();
    }
    write_and_compact(&leader);
    // The figure in `health` may be an election timeout old, so we measure for ourselves.
    let free = || test_support::free_bytes(&dir) as usize;
    wait_until("the old segments to be deleted", || free() > 48 * MIB);
    let has_warning = |text| leader.health().warnings.iter().any(|it| it.contains(text));
    assert!(!has_warning("enlarge its disk"));
    let mut filler = tempfile::tempfile_in(&dir).unwrap();
    let mut leave_free = |bytes| filler.write_all(&vec![1; free().saturating_sub(bytes)]).unwrap();
    leave_free(20 * MIB);

    let error = leader.write_backup(dir.join("backup")).unwrap_err();
    assert!(error.to_string().contains("which we keep for the log"), "{error}");
    let follower = group.start(2);
    leader.add_learner(follower.address()).wait().unwrap();
    wait_until("the snapshot to fail", || has_warning("which we keep for the log"));
    leader.submit("row".into()).wait().unwrap();
    // The leader may still free a segment, or what it had written of the snapshot.
    wait_until("the warning", || {
        leave_free(14 * MIB);
        has_warning("enlarge its disk")
    });

    drop(filler);
    assert_eq!(rows_at(&follower), 27);
}

#[test]
fn health_and_the_log_show_each_change_as_soon_as_it_has_returned() {
    keep_warnings();
    let disks = Disks::new(3, 1).calm();
    let replicas: [Handle<Text>; 3] = disks.bootstrap();
    make_leader(&replicas[0]);
    let newcomer: Handle<Text> = disks.start(4);
    let has_vote = |caller: &Handle<Text>| {
        let members = caller.health().members;
        members.iter().find(|it| it.address == newcomer.address()).map(|it| it.is_voter)
    };
    let [leader, follower, _] = &replicas;
    let addresses = [1, 2, 3, 4].map(|id| disks.address(id));
    follower.add_learner(newcomer.address()).wait().unwrap();
    assert_eq!(has_vote(follower), Some(false));
    for caller in [leader, follower].repeat(3) {
        insist(|| caller.change_members(&addresses, &[]).wait());
        assert_eq!(has_vote(caller), Some(true));
        insist(|| caller.change_members(&addresses[..3], &addresses[3..]).wait());
        assert_eq!(has_vote(caller), Some(false));
    }
    leader.remove_member(newcomer.address()).wait().unwrap();
    assert_eq!(has_vote(leader), None);
    newcomer.wait_until_stopped().unwrap_err();
    let remaining = newcomer.health().members.into_iter().filter(|it| it.is_voter);
    assert_eq!(remaining.count(), 3);

    leader.write_backup(disks.dir(1).join("backup")).unwrap();
    let lines = |replica: &Handle<Text>, text: &str| {
        warnings_with(&format!("replica {} of main {text}", replica.address()))
    };
    assert_eq!(lines(leader, "has the voters"), 1 + 1 + 12 + 1);
    assert_eq!(lines(leader, "has written a backup"), 1);
    assert!(lines(follower, &format!("follows {}", leader.address())) > 0);
}

#[test]
fn health_has_the_indexes_of_the_latest_snapshot_and_of_the_start_of_the_log() {
    let mut disks = Disks::new(1, 0).calm();
    // A consistency check would add entries of its own, at any time.
    disks.config.consistency_check_interval = None;
    let [replica] = disks.bootstrap();
    let snapshots = [0..5, 5..10].map(|numbers| {
        write(&replica, numbers);
        replica.snapshot().wait().unwrap();
        assert_eq!(replica.health().snapshot_index, replica.applied_index());
        replica.applied_index()
    });
    wait_until_eq(|| replica.health().log_start, snapshots[0] + 1);
    assert_eq!(replica.health().statistics.writes.succeeded.count(), 10);
}

#[test]
fn replicas_warn_of_a_member_that_is_down_and_not_of_one_that_was_removed() {
    keep_warnings();
    let disks = Disks::new(5, 0).calm();
    let [one, two, three, follower, leader]: [Handle<Text>; 5] = disks.bootstrap();
    make_leader(&leader);
    for removed in [follower, leader] {
        insist(|| one.remove_member(removed.address()).wait());
        removed.wait_until_stopped().unwrap_err();
    }
    for address in [4, 5].map(|id| disks.address(id)) {
        for replica in [&one, &two, &three] {
            wait_for_warning(&format!("{} has stopped dialing {address}", replica.address()));
        }
        assert_eq!(warnings_with(&format!("cannot reach {address}")), 0);
    }

    // A follower has nothing to send to another follower, and warns all the same.
    make_leader(&one);
    drop(three);
    wait_for_warning(&format!("{} cannot reach {}", two.address(), disks.address(3)));
}
