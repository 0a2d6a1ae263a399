//! When the log is compacted, and which files stay on the disk.

use super::rig::{Rig, SECOND};
use super::snapshots::{is_digest, small_log};
use crate::proto::log::{FOUNDING, SnapshotFile};
use crate::server::io::{Action, Event, Purpose};

#[test]
fn the_log_is_compacted_up_to_the_previous_snapshot_whose_file_is_deleted() {
    let mut rig = Rig::cluster_with(1, small_log);
    rig.write_until(|rig| rig.snapshot_index(1) > 0);
    let first = rig.snapshot_index(1);
    assert_eq!(rig.base(1), 0);
    rig.write_until(|rig| rig.snapshot_index(1) > first);
    assert_eq!(rig.base(1), first);
    rig.advance(3 * SECOND);
    assert_eq!(rig.file_names(1), [rig.snapshot_name(1)]);
}

#[test]
fn a_large_state_is_written_less_often_unless_the_log_is_bounded() {
    let entries_between_snapshots = |is_log_bounded| {
        let mut rig = Rig::cluster_with(1, |config| {
            config.snapshot_growth = 300;
            config.is_log_bounded = is_log_bounded;
        });
        // Each session adds a dozen bytes to the state.
        for _ in 0..300 {
            rig.open_session(1);
        }
        for _ in 0..100 {
            rig.open_session(1);
            rig.advance(SECOND / 10);
        }
        rig.snapshot_index(1) - rig.base(1)
    };
    assert!(entries_between_snapshots(true) <= 2);
    assert!(entries_between_snapshots(false) >= 10);
}

#[test]
fn a_snapshot_is_kept_but_does_not_count_until_its_results_are_confirmed() {
    let mut rig = Rig::cluster_with(3, small_log);
    rig.hold_frames(|_, _, frame| is_digest(frame));
    rig.write_for(5);
    assert_eq!(rig.snapshot_index(1), 0);
    let written = rig.file_names(1);
    assert_eq!(written.len(), 1);
    rig.release_frames();
    rig.until(|rig| rig.snapshot_index(1) > 0);
    assert_eq!([rig.snapshot_name(1)], written[..]);
}

#[test]
fn a_snapshot_that_fails_raises_an_alert_until_the_next_one_succeeds() {
    let mut rig = Rig::cluster_with(1, small_log);
    rig.host(1).hold(|action| matches!(action, Action::WriteSnapshot(_)));
    rig.write_until(|rig| !rig.host(1).held.is_empty());
    rig.host(1).held.clear();
    rig.host(1).release();
    let result = Err("the disk is full".into());
    rig.event(1, Event::SnapshotWritten { purpose: Purpose::Checkpoint, result });
    rig.advance(10 * SECOND);
    assert_eq!(rig.status(1).snapshot_error.as_deref(), Some("the disk is full"));
    assert_eq!(rig.snapshot_index(1), 0);
    rig.write_until(|rig| rig.snapshot_index(1) > 0);
    assert_eq!(rig.status(1).snapshot_error, None);
}

#[test]
fn the_previous_snapshot_stays_until_the_wal_has_the_next() {
    let mut rig = Rig::cluster_with(1, small_log);
    rig.write_until(|rig| rig.snapshot_index(1) > 0);
    rig.advance(3 * SECOND);
    let previous = rig.snapshot_name(1);
    rig.host(1).hold(|action| matches!(action, Action::PersistLog(it) if it.snapshot.is_some()));
    let sum = (0..20).map(|_| rig.write(1, 1)).last();
    rig.until(|rig| rig.snapshot_name(1) != previous);
    rig.advance(SECOND);
    assert!(rig.file_names(1).contains(&previous));
    rig.restart(1);
    rig.until(|rig| rig.is_ready(1));
    assert_eq!(Some(rig.read(1)), sum);
}

#[test]
fn a_snapshot_stays_until_the_applier_has_imported_it() {
    let mut rig = Rig::with_follower_left_behind();
    rig.start(3);
    rig.host(3).hold(|action| matches!(action, Action::Restore(_) | Action::Apply(_)));
    rig.until(|rig| rig.snapshot_index(3) > 0);
    let first = rig.snapshot_name(3);
    rig.advance(SECOND);
    rig.isolate(3);
    rig.compact_all_so_far();
    rig.heal();
    rig.until(|rig| rig.snapshot_name(3) != first);
    rig.advance(SECOND);
    assert!(rig.file_names(3).contains(&first));
    rig.host(3).release();
    rig.until(|rig| rig.has_caught_up(3) && !rig.file_names(3).contains(&first));
}

#[test]
fn a_snapshot_of_its_own_is_dropped_when_the_leader_sends_a_newer_one() {
    let mut rig = Rig::cluster_with(3, small_log);
    rig.host(3).hold(|action| matches!(action, Action::Apply(_) | Action::WriteSnapshot(_)));
    rig.hold_frames(|_, _, frame| is_digest(frame));
    rig.write_for(3);
    rig.host(3).release();
    rig.until(|rig| !rig.file_names(3).is_empty());
    let unconfirmed = rig.file_names(3).remove(0);
    rig.isolate(3);
    rig.release_frames();
    rig.compact_all_so_far();
    rig.heal();
    rig.until(|rig| rig.has_caught_up(3) && !rig.file_names(3).contains(&unconfirmed));
}

#[test]
fn files_that_an_earlier_process_left_behind_are_deleted() {
    let mut rig = Rig::cluster_with(1, small_log);
    rig.compact_all_so_far();
    rig.crash(1);
    let files = &mut rig.host(1).disk.files;
    files.insert(SnapshotFile::name(FOUNDING, 1), Vec::new());
    files.insert(format!("{}.part", SnapshotFile::name(FOUNDING, 2)), Vec::new());
    rig.start(1);
    rig.advance(3 * SECOND);
    assert_eq!(rig.file_names(1), [rig.snapshot_name(1)]);
}

#[test]
fn a_snapshot_that_rots_is_replaced_even_if_nobody_writes() {
    let mut rig = Rig::cluster_with(1, |config| {
        small_log(config);
        config.timeouts.scrub = 2 * SECOND;
    });
    rig.compact_all_so_far();
    // The second time, the snapshot already ends with the last entry of the log.
    for _ in 0..2 {
        let rotten = rig.snapshot_name(1);
        rig.rot(1);
        rig.until(|rig| !rig.file_names(1).contains(&rotten));
    }
    rig.restart(1);
    rig.until(|rig| rig.is_ready(1));
}
