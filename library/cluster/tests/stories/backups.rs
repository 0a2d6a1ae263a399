//! Backups, and the way out when a quorum is lost for good.

use crate::restarts::files_with;
use crate::support::*;
use little_raft_cluster::backup::{self, Recovery, recover};
use little_raft_cluster::error::NotMemberReason;
use little_raft_cluster::{Config, Error, Handle};
use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use test_support::fixtures;

/// A group only writes these two once all its members can read them, so other fixtures lack them.
#[test]
fn the_compact_command_and_the_group_backup_of_every_release_are_read() {
    #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
    enum Command {
        Order { items: Vec<Item>, note: Option<String>, image: Vec<u8> },
    }
    #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
    struct Item {
        cents: i64,
        weight: f32,
    }
    let items = vec![Item { cents: -300, weight: 0.5 }, Item { cents: 7, weight: 2.0 }];
    let command = Command::Order { items, note: Some("a gift".into()), image: vec![0, 255] };
    let write = |dir: &Path| {
        fs::write(dir.join("command"), little_raft_codec::encode_compact(&command).unwrap())
            .unwrap();
        let replica = alone::<Sum>(Config::for_tests(1));
        replica.submit(42).wait().unwrap();
        wait_until("the gate", || replica.may_write_compact());
        replica.write_backup(dir.join("backup")).unwrap();
    };
    for dir in fixtures("behind-the-gate", write) {
        let bytes = fs::read(dir.path().join("command")).unwrap();
        assert_eq!(bytes[0], 3, "the compact format");
        assert_eq!(little_raft_codec::decode::<Command>(&bytes, &[]).unwrap(), command);
        let file = dir.path().join("backup");
        assert!(fs::read(&file).unwrap().starts_with(b"little_raft_cluster backup 2\n"));
        assert_eq!(backup::read::<Sum>(&file).unwrap().value, 42);
    }
}

#[test]
fn the_backup_of_every_release_is_read_unless_it_is_damaged_or_of_another_type() {
    for dir in fixtures("cluster-backup", |dir| {
        backup::write(dir.join("backup"), &Sum { value: 42 }).unwrap()
    }) {
        let file = dir.path().join("backup");
        assert_eq!(backup::read::<Sum>(&file).unwrap().value, 42);
        assert!(backup::read::<Text>(&file).is_err());
        let intact = fs::read(&file).unwrap();
        for position in 0..intact.len() {
            let mut flipped = intact.clone();
            flipped[position] ^= 1;
            for damaged in [&flipped, &intact[..position]] {
                fs::write(&file, damaged).unwrap();
                assert_eq!(
                    backup::read::<Sum>(&file).err().map(|error| error.kind()),
                    Some(ErrorKind::InvalidData)
                );
            }
        }
    }
}

#[test]
fn recovery_finds_every_acknowledged_write_on_a_survivor_that_has_stored_it() {
    for takes_snapshot in [false, true] {
        let mut disks = Disks::new(3, 0);
        disks.config.snapshot_bytes = usize::MAX;
        let replicas = [1, 2, 3].map(|id| disks.try_start(id, Sum { value: 1000 }).unwrap());
        replicas[0].submit(1).wait().unwrap();
        if takes_snapshot {
            replicas[0].snapshot().wait().unwrap();
        }
        let sum = replicas[0].submit(20).wait().unwrap();
        for replica in &replicas {
            replica.read(|_| ()).wait().unwrap();
        }
        let running =
            recover([disks.dir(1)], "main", Recovery::accepting_loss(), |_| Ok(Sum::default()));
        assert_eq!(running.err().map(|error| error.kind()), Some(ErrorKind::ResourceBusy));
        drop(replicas);
        for id in [1, 2, 3] {
            // As if this replica had never heard that the last write was committed.
            fs::remove_file(disks.dir(id).join("groups/main/applied")).unwrap();
            let recovered =
                recover(
                    [disks.dir(id)],
                    "main",
                    Recovery::accepting_loss(),
                    |_| Ok(Sum::default()),
                )
                .unwrap();
            assert_eq!(recovered.state.value, sum);
        }
        assert!(
            recover([disks.dir(1)], "other", Recovery::accepting_loss(), |_| Ok(Sum::default()))
                .is_err()
        );
    }
}

#[test]
fn recovery_notices_that_a_log_has_lost_its_end() {
    let mut disks = Disks::new(1, 0);
    disks.config.snapshot_bytes = usize::MAX;
    let replica = disks.start::<Sum>(1);
    replica.submit(1).wait().unwrap();
    let segment = files_with(&disks.dir(1), "segment").remove(0);
    let earlier = fs::read(&segment).unwrap();
    replica.submit(20).wait().unwrap();
    drop(replica);
    fs::write(segment, earlier).unwrap();
    assert_eq!(
        recover([disks.dir(1)], "main", Recovery::from_quorum(), |_| Ok(Sum::default()))
            .err()
            .map(|error| error.kind()),
        Some(ErrorKind::InvalidData)
    );
}

#[test]
fn an_initial_member_that_never_heard_from_a_leader_has_nothing_to_recover() {
    let disks = Disks::new(3, 0);
    drop(disks.try_start(1, Sum { value: 7 }).unwrap());
    assert_eq!(
        recover([disks.dir(1)], "main", Recovery::from_quorum(), |_| Ok(Sum::default()))
            .err()
            .map(|error| error.kind()),
        Some(ErrorKind::NotFound)
    );
}

#[cfg(unix)]
#[test]
fn only_the_owner_can_read_a_host_and_its_backups() {
    use std::os::unix::fs::PermissionsExt;

    let disks = Disks::new(1, 0);
    let replica = disks.start::<Sum>(1);
    replica.submit(1).wait().unwrap();
    replica.snapshot().wait().unwrap();
    let backup = disks.dir(1).with_file_name("backup");
    replica.write_backup(&backup).unwrap();
    drop(replica);
    let mut unvisited = vec![disks.dir(1), backup];
    while let Some(path) = unvisited.pop() {
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "{}", path.display());
        if path.is_dir() {
            unvisited.extend(fs::read_dir(path).unwrap().map(|file| file.unwrap().path()));
        }
    }
}

fn sums_in(dir: &Path) -> Vec<i64> {
    let sum_in = |file: fs::DirEntry| backup::read::<Sum>(file.path()).unwrap().value;
    let mut sums = Vec::from_iter(dir.read_dir().unwrap().map(|file| sum_in(file.unwrap())));
    sums.sort();
    sums
}

#[test]
fn a_restored_group_keeps_its_predecessors_backup_and_leaves_newer_and_unrelated_ones_alone() {
    let dir = tempfile::tempdir().unwrap();
    let nightly = dir.path().join("nightly");
    let disks = [(); 4].map(|()| Disks::new(1, 0));
    let restore = |disks: &Disks, file: &Path| {
        let config = disks.config.clone().restoring_from(&backup::verify(file).unwrap());
        let replica =
            disks.host(1).start("main", config, backup::read::<Sum>(file).unwrap()).unwrap();
        replica.submit(1).wait().unwrap();
        replica
    };
    let is_refused =
        |result: std::io::Result<()>| result.unwrap_err().kind() == ErrorKind::AlreadyExists;

    let production = disks[0].start::<Sum>(1);
    production.submit(100).wait().unwrap();
    production.write_backup(&nightly).unwrap();
    let staging = restore(&disks[1], &nightly);
    production.submit(42).wait().unwrap();
    production.write_backup(&nightly).unwrap();
    assert!(is_refused(staging.write_backup(&nightly)));
    production.write_backup(&nightly).unwrap();
    assert_eq!(sums_in(dir.path()), [142]);

    let successor = restore(&disks[2], &nightly);
    for _ in 0..2 {
        successor.write_backup(&nightly).unwrap();
        assert_eq!(sums_in(dir.path()), [142, 143]);
    }

    let other = dir.path().join("other");
    disks[3].start::<Sum>(1).write_backup(&other).unwrap();
    let elsewhere = Disks::new(1, 0);
    assert!(is_refused(restore(&elsewhere, &other).write_backup(&nightly)));
    assert_eq!(sums_in(dir.path()), [0, 142, 143]);
}

#[test]
fn a_group_remembers_that_all_members_can_read_the_new_backups() {
    let disks = Disks::new(3, 0);
    let file = disks.dir(1).with_file_name("backup");
    let is_new = |replica: &Handle<Sum>| {
        let is_written = replica.write_backup(&file).is_ok();
        is_written && fs::read(&file).unwrap().starts_with(b"little_raft_cluster backup 2")
    };
    let replicas = disks.bootstrap::<Sum, 3>();
    wait_until("the gate", || replicas.iter().all(is_new));
    drop(replicas);
    let quorum = [1, 2].map(|id| disks.start::<Sum>(id));
    insist(|| quorum[0].submit(1).wait());
    assert!(quorum.iter().all(is_new));
}

#[test]
fn a_waiting_replica_takes_no_part_in_the_restore_of_a_cluster_with_another_token() {
    let disks = Disks::new(2, 0);
    let file = disks.dir(1).with_file_name("backup");
    backup::write(&file, &Sum { value: 7 }).unwrap();
    let wait_with = |id, token: &str| {
        let mut config = Config::new(&disks.config.seeds).consenting();
        config.cluster_token = token.into();
        disks.host(id).start("main", config, Sum::default()).unwrap()
    };
    let staging = wait_with(1, "staging");
    for token in ["production", ""] {
        let other = wait_with(2, token);
        let reason = NotMemberReason::OtherToken { address: other.address().into() };
        assert_eq!(staging.bootstrap_from(&file), Err(Error::NotMember(reason.clone())));
        assert_eq!(staging.bootstrap(), Err(Error::NotMember(reason)));
    }
    let own = wait_with(2, "staging");
    staging.bootstrap_from(&file).unwrap();
    assert_eq!(insist(|| own.read(|sum| sum.value).wait()), 7);
}
