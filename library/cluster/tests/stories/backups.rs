//! Backups, and the way out when a quorum is lost for good.

use crate::restarts::files_with;
use crate::support::*;
use little_raft_cluster::backup::{self, Recovery, recover};
use std::fs;
use std::io::ErrorKind;
use test_support::fixtures;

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
