//! When the log is compacted, and which files stay on the disk.

use super::log::has_entries;
use super::members::{add, start_new};
use super::rig::{Rig, SECOND, address};
use super::snapshots::{is_digest, small_log};
use crate::config::NodeID;
use crate::proto::frame::{Code, Kind};
use crate::proto::log::{Command, FOUNDING, SnapshotFile};
use crate::proto::message::AdminRequest;
use crate::server::io::{Action, DiskUsage, Event, Purpose};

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
fn a_snapshot_stays_and_no_other_is_fetched_until_the_applier_has_imported_it() {
    let mut rig = Rig::with_follower_left_behind();
    rig.start(3);
    rig.host(3).hold(|action| matches!(action, Action::Import(_) | Action::Apply(_)));
    rig.until(|rig| rig.snapshot_index(3) > 0);
    let first = rig.snapshot_name(3);
    rig.advance(SECOND);
    rig.isolate(3);
    rig.compact_all_so_far();
    rig.heal();
    rig.advance(20 * SECOND);
    assert_eq!(rig.file_names(3), [first.as_str()]);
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

fn entries(rig: &Rig, host: usize) -> usize {
    rig.server(host).raft().log.last().index - rig.base(host)
}

/// With `small_log`, about a hundred entries reach the limit.
const MAX_ENTRIES: usize = 120;

/// Writes at node 1 until a write is turned away. Returns whether that happens.
fn fill_log(rig: &mut Rig) -> bool {
    let session = rig.open_session(1);
    (0..3 * MAX_ENTRIES).any(|_| {
        let sent = rig.begin_write(1, session, 1);
        rig.advance(SECOND / 25);
        rig.reply(sent).is_some_and(|reply| reply.code == Code::Retry)
    })
}

#[test]
fn writes_wait_while_the_log_is_full_and_a_snapshot_is_being_written() {
    let mut rig = Rig::cluster_with(1, small_log);
    rig.host(1).hold(|action| matches!(action, Action::WriteSnapshot(_)));
    assert!(fill_log(&mut rig));
    assert!(entries(&rig, 1) < MAX_ENTRIES);
    rig.host(1).release();
    rig.advance(3 * SECOND);
    assert!(entries(&rig, 1) < MAX_ENTRIES / 2);
    rig.write(1, 1);
}

#[test]
fn a_follower_with_a_full_log_falls_behind_and_holds_nobody_up() {
    let mut rig = Rig::cluster_with(3, |config| {
        if config.node == NodeID(3) {
            small_log(config);
        }
    });
    rig.host(3).hold(|action| matches!(action, Action::WriteSnapshot(_)));
    assert!(!fill_log(&mut rig));
    assert!(entries(&rig, 3) < MAX_ENTRIES);

    // A new leader's entries are held back as well, and it sends none of them twice.
    assert_eq!(rig.admin(1, &AdminRequest::Transfer { to: NodeID(2) }).code, Code::Done);
    rig.write_for(2);
    assert!(entries(&rig, 3) < MAX_ENTRIES);
    rig.advance(3 * SECOND);
    rig.hold_frames(|_, to, frame| to == 3 && has_entries(frame));
    rig.host(3).release();
    rig.until(|rig| rig.has_caught_up(3));
}

#[test]
fn a_follower_stops_at_the_limit_of_its_log_however_fast_the_entries_arrive() {
    let mut rig = Rig::cluster_with(3, |config| match config.node {
        // The leader's window then holds about 150 entries.
        NodeID(1) => config.memory_budget = 64_000,
        NodeID(3) => small_log(config),
        _ => {}
    });
    rig.hold_frames(|_, to, frame| to == 3 && frame.kind == Kind::Raft);
    rig.host(3).hold(|action| matches!(action, Action::WriteSnapshot(_)));
    for _ in 0..50 {
        for _ in 0..10 {
            rig.write(1, 1);
        }
        rig.advance(SECOND / 10);
    }
    // No time passes here, so there is no tick.
    rig.release_frames();
    assert!(entries(&rig, 3) < 400, "{} of {}", entries(&rig, 3), entries(&rig, 1));
}

/// Lets the snapshots that a node has begun fail.
fn fail_snapshots(rig: &mut Rig, host: usize) -> usize {
    let failed = rig.host(host).held.drain(..).count();
    for _ in 0..failed {
        let result = Err("the disk is full".into());
        rig.event(host, Event::SnapshotWritten { purpose: Purpose::Checkpoint, result });
    }
    failed
}

#[test]
fn a_full_log_stays_full_while_snapshots_fail_and_they_are_tried_again_now_and_then() {
    let mut rig = Rig::cluster_with(1, small_log);
    rig.host(1).hold(|action| matches!(action, Action::WriteSnapshot(_)));
    let session = rig.open_session(1);
    assert!(fill_log(&mut rig));
    let mut attempts = 0;
    for _ in 0..200 {
        attempts += fail_snapshots(&mut rig, 1);
        rig.advance(SECOND / 10);
    }
    assert!((3..=7).contains(&attempts), "{attempts}");
    let sent = rig.begin_write(1, session, 1);
    assert_eq!(rig.wait(sent).code, Code::Retry);
    rig.host(1).release();
    rig.until(|rig| rig.snapshot_index(1) > 0);
    rig.write_until(|rig| rig.base(1) > 0);
}

#[test]
fn a_leader_whose_snapshot_stalls_while_its_log_is_full_says_so_and_resigns() {
    let mut rig = Rig::cluster_with(3, small_log);
    rig.host(1).hold(|action| matches!(action, Action::WriteSnapshot(_)));
    assert!(fill_log(&mut rig));
    rig.until(|rig| rig.leads(2) || rig.leads(3));
    rig.until(|rig| rig.status(1).snapshot_error.is_some());
}

/// Writes until a snapshot of this node has failed, and its peers know that.
fn break_snapshots(rig: &mut Rig, host: usize) {
    rig.host(host).hold(|action| matches!(action, Action::WriteSnapshot(_)));
    rig.write_until(|rig| fail_snapshots(rig, host) > 0);
    rig.advance(SECOND);
}

#[test]
fn a_learner_whose_snapshots_fail_does_not_become_the_second_voter() {
    let mut rig = Rig::cluster_with(2, small_log);
    let add = |votes| AdminRequest::Add { node: NodeID(2), address: address(2), votes };
    assert_eq!(rig.admin(1, &add(false)).code, Code::Done);
    break_snapshots(&mut rig, 2);
    rig.until(|rig| rig.admin_once(1, &add(true)).code == Code::InProgress);
    rig.advance(5 * SECOND);
    assert_eq!(rig.status(1).voters(), [NodeID(1)]);

    rig.host(2).release();
    rig.write_until(|rig| rig.status(1).voters().len() == 2);
}

#[test]
fn a_learner_without_room_for_its_next_checkpoint_gets_no_vote() {
    let mut rig = Rig::cluster(1);
    start_new(&mut rig, 2);
    let with_free = |free| Some(DiskUsage { free, size: 1 << 30, store: 0 });
    rig.host(2).disk.usage = with_free(1 << 20);
    rig.until(|rig| rig.admin_once(1, &add(2, 2)).code == Code::InProgress);
    rig.advance(5 * SECOND);
    assert_eq!(rig.status(1).voters(), [NodeID(1)]);
    rig.host(2).disk.usage = with_free(20 << 20);
    rig.until(|rig| rig.status(1).voters().len() == 2);
}

#[test]
fn a_leader_that_needs_a_full_follower_resigns_if_the_others_have_a_quorum_without_it() {
    let mut rig = Rig::cluster_with(5, small_log);
    break_snapshots(&mut rig, 3);
    rig.write_until(|rig| rig.server(3).compaction.is_full());
    rig.cut(1, 4);
    rig.cut(1, 5);
    rig.ask(1, Kind::Command, &Command::Open);
    rig.advance(10 * SECOND);
    rig.write(2, 1);
}

#[test]
fn a_leader_resigns_if_only_the_others_can_get_their_results_confirmed() {
    let mut rig = Rig::cluster_with(5, |config| config.memory_budget = 64 << 10);
    rig.hold_frames(|from, _, frame| from == 3 && is_digest(frame));
    rig.cut(1, 4);
    rig.cut(1, 5);
    rig.write(1, 1);
    rig.until(|rig| {
        rig.ask(1, Kind::Command, &Command::Open);
        rig.server(1).divergence.blocks_commands()
    });
    rig.advance(15 * SECOND);
    rig.write(2, 1);
}

#[test]
fn a_lost_voter_can_be_replaced_while_the_snapshots_of_another_fail() {
    let mut rig = Rig::cluster_with(3, small_log);
    break_snapshots(&mut rig, 2);
    rig.wipe(3);
    assert_eq!(rig.admin(1, &add(3, 3)).code, Code::Done);
}

#[test]
fn the_status_warns_as_soon_as_another_copy_of_the_state_would_not_fit() {
    let mut rig = Rig::cluster(1);
    let mut alert = |free: u64, size: u64, store: u64| {
        let usage = DiskUsage { free: free << 20, size: size << 20, store: store << 20 };
        rig.host(1).disk.usage = Some(usage);
        rig.advance(2 * SECOND);
        rig.status(1).disk_alert.is_some()
    };
    assert!(!alert(1_300, 10_000, 1_000));
    assert!(alert(1_200, 10_000, 1_000));
    assert!(!alert(60, 100, 1), "a small disk has a smaller reserve");
}

#[test]
fn the_reserve_has_room_for_the_next_snapshot_of_a_state_in_memory() {
    let mut rig = Rig::cluster_with(1, small_log);
    rig.host(1).disk.usage = Some(DiskUsage { free: 1 << 40, size: 1 << 40, store: 0 });
    rig.compact_all_so_far();
    let name = rig.snapshot_name(1);
    let size = rig.host(1).disk.files[&name].len() as u64;
    assert_eq!(rig.server(1).shared.disk.reserve(), (256 << 20) + size);
}

#[test]
fn an_export_that_outlasts_a_checkpoint_and_a_truncation_still_gets_its_roster() {
    let mut rig = Rig::cluster_with(3, small_log);
    rig.write_until(|rig| rig.base(1) > 0);
    rig.advance(5 * SECOND);
    let exported = rig.server(1).raft.log.base;
    rig.isolate(1);
    rig.ask(1, Kind::Command, &Command::Open);
    let uncommitted = rig.server(1).raft.log.last();
    rig.until(|rig| rig.leads(2) || rig.leads(3));
    rig.heal();
    rig.until(|rig| !rig.server(1).raft.log.contains(uncommitted));
    // Without a roster, the follower would take the export for the backup of another cluster.
    assert_eq!(rig.server(1).snapshot(exported, None).data.roster.replicas.len(), 3);
}
