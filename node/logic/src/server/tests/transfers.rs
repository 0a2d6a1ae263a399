//! A follower needs compacted entries: the leader offers a file, and the follower fetches it.

use super::rig::{Rig, SECOND};
use super::snapshots::{UNLUCKY, fetched_offset, is_digest, small_log};
use crate::codec::values::pack_untyped;
use crate::config::NodeID;
use crate::proto::frame::{Code, Frame, Kind, write_frame, write_value};
use crate::proto::log::{Command, RaftMessage, SessionCall};
use crate::proto::message::AdminRequest;
use crate::proto::status::{CatchUpStep, MemberState, Progress};
use crate::server::SEGMENT_SUFFIX;
use crate::server::io::{Action, DiskUsage, Event, Purpose};
use little_raft::Body;
use std::mem::take;
use std::time::Duration;

fn is_offer(frame: Frame<'_>) -> bool {
    let message = frame.decode::<RaftMessage>().ok().filter(|_| frame.kind == Kind::Raft);
    message.is_some_and(|message| matches!(message.body, Body::InstallSnapshot { .. }))
}

/// Node 3 has fetched the first chunk of a snapshot, and its further requests are held.
fn stalled_download() -> Rig {
    let mut rig = Rig::with_follower_left_behind();
    rig.hold_frames(|_, _, frame| fetched_offset(frame) > Some(0));
    rig.start(3);
    rig.until(|rig| !rig.held.is_empty());
    rig
}

fn held_offsets(rig: &Rig) -> Vec<u64> {
    let frames = rig.held.iter().map(|held| Frame::read(&held.bytes).unwrap().unwrap());
    frames.filter_map(fetched_offset).collect()
}

fn catching_up(rig: &Rig) -> Option<(CatchUpStep, Progress)> {
    match rig.status(1).members[&NodeID(3)].state {
        MemberState::CatchingUp { step, progress } => Some((step, progress)),
        _ => None,
    }
}

fn archive(rig: &mut Rig) -> Vec<String> {
    let mut names = rig.file_names(1);
    names.retain(|name| name.ends_with(SEGMENT_SUFFIX));
    names
}

/// The leader has compacted the entries that follow the snapshot which node 3 is fetching. Also
/// returns the name of that snapshot.
fn download_behind_the_log() -> (Rig, String) {
    let mut rig = stalled_download();
    let offered = rig.snapshot_name(1);
    let index = rig.snapshot_index(1);
    rig.write_until(|rig| rig.base(1) > index);
    rig.write_for(4);
    assert!(archive(&mut rig).len() > 1);
    (rig, offered)
}

/// Lets node 3 catch up. Returns how many snapshots it imports for that.
fn imports_until_caught_up(rig: &mut Rig) -> usize {
    let mut imports = 0;
    rig.host(3).hold(|action| matches!(action, Action::Import(_) | Action::Apply(_)));
    rig.release_frames();
    rig.until(|rig| {
        let host = rig.host(3);
        imports += host.held.iter().filter(|it| matches!(it, Action::Import(_))).count();
        host.release();
        rig.settle();
        rig.host(3).hold(|action| matches!(action, Action::Import(_) | Action::Apply(_)));
        rig.has_caught_up(3)
    });
    rig.host(3).release();
    imports
}

/// The leader's snapshot is corrupt, and it does not get round to a new one. So it has to export
/// its state for node 3, as it would with a durable state.
fn prepare_export(rig: &mut Rig) {
    rig.host(1).hold(|action| matches!(action, Action::WriteSnapshot(Purpose::Checkpoint)));
    rig.rot(1);
    rig.event(1, Event::SnapshotCorrupt(rig.snapshot_name(1)));
}

#[test]
fn the_leader_verifies_its_file_when_a_follower_starts_over() {
    let mut rig = Rig::with_follower_left_behind();
    rig.rot(1);
    rig.start(3);
    rig.until(|rig| rig.has_caught_up(3));
}

#[test]
fn a_follower_fetches_the_latest_snapshot_with_several_chunks_in_flight() {
    let mut rig = stalled_download();
    assert_eq!(held_offsets(&rig), [64, 128]);
    assert_eq!(rig.snapshot_index(3), 0, "the core must not know of it yet");
    rig.release_frames();
    rig.advance(SECOND / 10);
    assert_eq!(rig.snapshot_name(3), rig.snapshot_name(1));
    assert_eq!(rig.read(3), rig.read(1));
}

#[test]
fn the_window_widens_while_replies_are_quick_and_narrows_when_they_queue_up() {
    let mut rig = Rig::cluster_with(3, small_log);
    rig.crash(3);
    // Each session adds a dozen bytes to the state.
    for _ in 0..60 {
        for _ in 0..5 {
            rig.open_session(1);
        }
        rig.advance(SECOND / 4);
    }
    rig.hold_frames(|_, _, frame| fetched_offset(frame).is_some());
    rig.start(3);
    rig.until(|rig| !rig.held.is_empty());
    let mut next_round_after = |delay| {
        rig.advance(delay);
        for request in take(&mut rig.held) {
            rig.deliver(request.to, &request.bytes);
        }
        rig.settle();
        rig.held.len()
    };
    let quick = [0, 0, 100].map(|millis| next_round_after(Duration::from_millis(millis)));
    assert_eq!(quick, [2, 4, 8], "a little jitter is no queue");
    assert_eq!(next_round_after(SECOND), 2);
}

#[test]
fn a_chunk_may_take_any_time_as_long_as_its_bytes_keep_arriving() {
    let mut rig = Rig::with_follower_left_behind();
    rig.hold_frames(|_, to, frame| to == 3 && frame.kind == Kind::Reply);
    rig.start(3);
    rig.until(|rig| !rig.held.is_empty());
    let reply = rig.held.remove(0);
    // Nothing can overtake the reply on its connection.
    rig.hold_frames(|from, to, frame| (from, to) == (1, 3) || fetched_offset(frame).is_some());
    for piece in reply.bytes.chunks(2) {
        rig.advance(SECOND);
        rig.deliver(reply.to, piece);
        // The keepalives on the other connection do arrive.
        for other in take(&mut rig.held).into_iter().filter(|held| held.to != reply.to) {
            rig.deliver(other.to, &other.bytes);
        }
    }
    rig.settle();
    assert!(rig.server(1).transfers.download(rig.server(3).raft().id).is_some());
    assert_eq!(held_offsets(&rig), [64, 128]);
}

#[test]
fn a_download_resumes_after_a_lost_connection_and_after_a_restart() {
    for interrupt in [|rig: &mut Rig| rig.reset(1, 3), |rig: &mut Rig| rig.restart(3)] {
        let mut rig = stalled_download();
        rig.held.clear();
        rig.hold_frames(|_, _, frame| fetched_offset(frame).is_some());
        interrupt(&mut rig);
        rig.advance(6 * SECOND);
        assert_eq!(held_offsets(&rig), [64]);
        rig.release_frames();
        rig.until(|rig| rig.has_caught_up(3));
    }
}

#[test]
fn a_request_that_gets_no_reply_is_made_again_but_not_at_each_offer() {
    let mut rig = stalled_download();
    rig.held.clear();
    rig.advance(20 * SECOND);
    assert!(rig.held.is_empty());
    rig.release_frames();
    rig.until(|rig| rig.has_caught_up(3));
}

#[test]
fn a_download_goes_on_after_the_disk_has_refused_a_chunk() {
    let mut rig = Rig::with_follower_left_behind();
    rig.start(3);
    rig.host(3).hold(|it| matches!(it, Action::StoreChunk { chunk, .. } if !chunk.is_empty()));
    rig.until(|rig| !rig.host(3).held.is_empty());
    rig.host(3).held.clear();
    rig.host(3).release();
    rig.event(3, Event::ChunkStored { is_upload: false, result: Err("the disk is full".into()) });
    rig.advance(SECOND / 10);
    assert!(rig.status(3).transfer_error.is_some());
    rig.advance(6 * SECOND);
    assert!(rig.has_caught_up(3));
    assert_eq!(rig.status(3).transfer_error, None);
}

#[test]
fn a_follower_whose_disk_hangs_during_a_download_says_so() {
    let mut rig = Rig::with_follower_left_behind();
    rig.start(3);
    rig.host(3).hold(|it| matches!(it, Action::StoreChunk { .. }));
    rig.until(|rig| rig.status(3).transfer_error.is_some());
    rig.host(3).release();
    rig.until(|rig| rig.has_caught_up(3) && rig.status(3).transfer_error.is_none());
}

#[test]
fn an_offer_cannot_name_a_file_outside_the_directory() {
    let mut rig = Rig::with_follower_left_behind();
    rig.hold_frames(|_, _, frame| is_offer(frame));
    rig.start(3);
    rig.until(|rig| !rig.held.is_empty());
    let offer = rig.held.remove(0);
    let mut message: RaftMessage = Frame::read(&offer.bytes).unwrap().unwrap().decode().unwrap();
    let Body::InstallSnapshot { snapshot, .. } = &mut message.body else { unreachable!() };
    snapshot.data.file.as_mut().unwrap().name = "../node".into();
    let mut bytes = Vec::new();
    write_value(&mut bytes, Kind::Raft, 0, &message);
    rig.deliver(offer.to, &bytes);
    rig.settle();
    assert!(!rig.server(3).io.is_open(offer.to.connection));
    assert!(rig.file_names(3).is_empty());
}

#[test]
fn a_slow_follower_gets_compacted_entries_from_the_archive_which_is_deleted_afterwards() {
    let (mut rig, offered) = download_behind_the_log();
    assert!(rig.file_names(1).contains(&offered));
    assert_eq!(imports_until_caught_up(&mut rig), 1);
    assert_eq!(rig.read(3), rig.read(1));
    rig.advance(3 * SECOND);
    assert_eq!(rig.file_names(1), [rig.snapshot_name(1)]);
}

#[test]
fn archived_entries_that_get_lost_on_the_way_are_sent_again_even_after_a_restart() {
    let (mut rig, offered) = download_behind_the_log();
    rig.host(1).hold(|action| matches!(action, Action::ReadEntries(_)));
    rig.release_frames();
    assert_eq!(rig.snapshot_name(3), offered);
    rig.crash(3);
    rig.host(1).release();
    rig.write_for(3);
    rig.hold_frames(|_, _, frame| is_offer(frame));
    rig.start(3);
    rig.until(|rig| rig.has_caught_up(3));
    assert!(rig.held.is_empty(), "it needs no further snapshot");
}

#[test]
fn a_transfer_goes_on_when_its_leader_steps_down_and_is_elected_again() {
    let (mut rig, offered) = download_behind_the_log();
    rig.crash(2);
    rig.cut(1, 3);
    rig.until(|rig| !rig.leads(1));
    rig.advance(3 * SECOND);
    rig.heal();
    rig.release_frames();
    rig.until(|rig| rig.snapshot_index(3) > 0);
    assert_eq!(rig.snapshot_name(3), offered);
    assert_eq!(imports_until_caught_up(&mut rig), 0);
}

#[test]
fn the_files_of_a_transfer_are_deleted_when_another_node_leads() {
    let (mut rig, _) = download_behind_the_log();
    assert_eq!(rig.admin(1, &AdminRequest::Transfer { to: NodeID(2) }).code, Code::Done);
    rig.advance(3 * SECOND);
    assert_eq!(rig.file_names(1), [rig.snapshot_name(1)]);
}

#[test]
fn a_follower_that_is_connected_but_slow_needs_no_snapshot() {
    let mut rig = Rig::cluster_with(3, small_log);
    let last = rig.server(3).raft().log.last().index;
    rig.hold_frames(|_, to, frame| to == 3 && frame.kind == Kind::Raft);
    rig.write_until(|rig| rig.base(1) > last);
    rig.held.clear();
    assert_eq!(imports_until_caught_up(&mut rig), 0);
}

#[test]
fn nothing_is_archived_for_a_follower_that_is_down() {
    let mut rig = Rig::cluster_with(3, small_log);
    rig.crash(3);
    rig.host(1).hold(|action| matches!(action, Action::WriteEntries { .. }));
    rig.compact_all_so_far();
    assert!(rig.host(1).held.is_empty());
}

#[test]
fn the_archive_has_a_limit_and_the_follower_then_starts_over() {
    let (mut rig, offered) = download_behind_the_log();
    // A call goes into the log even if its session does not exist, and so does any padding after
    // its arguments.
    let arguments = &[pack_untyped(&(0,)).unwrap(), vec![0; 20_000]].concat();
    let call = SessionCall { session: 0, number: 1, answered: 0, method: "add", arguments };
    let began = rig.now;
    rig.until(|rig| {
        rig.ask(1, Kind::Command, &Command::Call(call));
        rig.advance(SECOND / 5);
        !rig.file_names(1).contains(&offered)
    });
    assert!(rig.now - began < 15 * SECOND, "it must not be the timeout that ends the transfer");
    rig.release_frames();
    rig.until(|rig| rig.has_caught_up(3));
}

#[test]
fn a_follower_starts_over_if_the_archive_fails_or_the_disk_runs_short() {
    let faults = [
        |rig: &mut Rig| {
            let name = archive(rig).remove(0);
            rig.host(1).disk.files.insert(name, Vec::new());
            rig.release_frames();
        },
        |rig: &mut Rig| {
            rig.host(1).hold(|action| matches!(action, Action::WriteEntries { .. }));
            rig.write_until(|rig| !rig.host(1).held.is_empty());
            rig.host(1).held.clear();
            rig.host(1).release();
            rig.event(1, Event::EntriesWritten(Err("the disk is full".into())));
        },
        |rig: &mut Rig| {
            let usage = DiskUsage { free: 1 << 20, size: 1 << 30, store: 0 };
            rig.event(1, Event::DiskMeasured(Some(usage)));
        },
    ];
    for fault in faults {
        let (mut rig, _) = download_behind_the_log();
        fault(&mut rig);
        rig.advance(SECOND / 10);
        assert!(archive(&mut rig).is_empty());
        rig.release_frames();
        rig.until(|rig| rig.has_caught_up(3));
    }
}

#[test]
fn a_backup_gives_way_to_a_transfer_before_the_reserve_is_reached() {
    let (mut rig, _) = download_behind_the_log();
    let sent = rig.ask(1, Kind::Backup, &false);
    let (backup, _): (String, u64) = postcard::from_bytes(&rig.wait(sent).body).unwrap();
    rig.host(1).disk.usage = Some(DiskUsage { free: 300 << 20, size: 1 << 30, store: 100 << 20 });
    rig.advance(2 * SECOND);
    assert!(!rig.file_names(1).contains(&backup));
    assert!(!archive(&mut rig).is_empty());
}

#[test]
fn the_log_is_not_compacted_again_until_the_archive_is_on_the_disk() {
    let (mut rig, _) = download_behind_the_log();
    rig.host(1).hold(|action| matches!(action, Action::WriteEntries { .. }));
    rig.write_until(|rig| !rig.host(1).held.is_empty());
    let base = rig.base(1);
    rig.write_for(3);
    assert_eq!(rig.base(1), base);
    rig.host(1).release();
    rig.until(|rig| rig.base(1) > base);
}

#[test]
fn an_export_is_offered_although_the_log_was_compacted_while_it_was_written() {
    let mut rig = Rig::with_follower_left_behind();
    prepare_export(&mut rig);
    rig.hold_frames(|_, _, frame| is_offer(frame));
    rig.start(3);
    rig.until(|rig| rig.server(1).transfers.positions().count() == 3);
    let index = rig.server(1).transfers.positions().max().unwrap();
    rig.host(1).release();
    rig.write_until(|rig| rig.base(1) > index);
    rig.held.clear();
    rig.host(1).hold(|action| matches!(action, Action::ReadEntries(_)));
    rig.release_frames();
    rig.until(|rig| rig.snapshot_index(3) == index);
    rig.host(1).release();
    rig.until(|rig| rig.has_caught_up(3));
}

#[test]
fn the_status_follows_a_transfer_through_its_steps() {
    let (mut rig, _) = download_behind_the_log();
    let (step, progress) = catching_up(&rig).unwrap();
    assert_eq!((step, progress.done), (CatchUpStep::Download, 0));
    assert!(progress.is_falling_behind, "{progress}");
    rig.host(1).hold(|action| matches!(action, Action::ReadEntries(_)));
    rig.release_frames();
    rig.write_for(3);
    let (step, progress) = catching_up(&rig).unwrap();
    assert_eq!(step, CatchUpStep::Log);
    assert!(progress.is_falling_behind && progress.left > Some(0), "{progress}");
}

#[test]
fn a_failed_export_shows_in_the_status_and_is_tried_again_after_a_pause() {
    let mut rig = Rig::with_follower_left_behind();
    prepare_export(&mut rig);
    rig.host(1).hold(|action| matches!(action, Action::WriteSnapshot(_)));
    rig.start(3);
    let exports = |rig: &mut Rig| {
        let held = rig.host(1).held.iter();
        held.filter(|it| matches!(it, Action::WriteSnapshot(Purpose::Export))).count()
    };
    rig.until(|rig| exports(rig) == 1);
    rig.advance(SECOND);
    assert!(rig.status(1).writing.is_some());
    assert_eq!(catching_up(&rig).unwrap().0, CatchUpStep::Export);
    let result = Err("no room".into());
    rig.event(1, Event::SnapshotWritten { purpose: Purpose::Export, result });
    rig.advance(9 * SECOND);
    assert!(rig.status(1).transfer_error.is_some());
    assert_eq!(exports(&mut rig), 1);
    rig.until(|rig| exports(rig) == 2);
}

#[test]
fn a_leader_that_cannot_export_resigns_once_the_quorum_needs_that_follower() {
    let mut rig = Rig::cluster_with(4, small_log);
    rig.crash(3);
    rig.compact_all_so_far();
    prepare_export(&mut rig);
    rig.host(1).hold(|action| matches!(action, Action::WriteSnapshot(_)));
    rig.start(3);
    rig.advance(3 * SECOND);
    rig.event(
        1,
        Event::SnapshotWritten { purpose: Purpose::Export, result: Err("no room".into()) },
    );
    rig.advance(2 * SECOND);
    assert!(rig.leads(1));
    rig.crash(4);
    rig.ask(1, Kind::Command, &Command::Open);
    rig.until(|rig| rig.leads(2) && rig.is_ready(3));
}

#[test]
fn an_export_is_deleted_when_the_disk_runs_short() {
    let mut rig = Rig::with_follower_left_behind();
    prepare_export(&mut rig);
    rig.hold_frames(|_, _, frame| is_offer(frame));
    rig.start(3);
    rig.until(|rig| rig.file_names(1).len() == 2);
    rig.host(1).disk.usage = Some(DiskUsage { free: 1 << 20, size: 1 << 30, store: 0 });
    rig.advance(2 * SECOND);
    assert_eq!(rig.file_names(1), [rig.snapshot_name(1)]);
    assert!(rig.status(1).transfer_error.is_some());
}

#[test]
fn the_leader_forgets_a_follower_that_dies_during_a_transfer() {
    let mut rig = stalled_download();
    let offered = rig.snapshot_name(1);
    rig.crash(3);
    rig.write_for(4);
    assert!(rig.file_names(1).contains(&offered));
    rig.until(|rig| !rig.file_names(1).contains(&offered));
}

#[test]
fn the_longer_a_transfer_has_run_the_longer_the_leader_waits_for_its_follower() {
    let mut rig = stalled_download();
    let offered = rig.snapshot_name(1);
    rig.write_until(|rig| rig.snapshot_name(1) != offered);
    rig.advance(50 * SECOND);
    rig.crash(3);
    rig.advance(45 * SECOND);
    assert!(rig.file_names(1).contains(&offered));
    rig.advance(15 * SECOND);
    assert!(!rig.file_names(1).contains(&offered));
}

#[test]
fn the_archive_may_use_the_space_of_a_checkpoint_unless_a_follower_is_fetching_it() {
    for is_fetched in [false, true] {
        let mut rig = Rig::cluster_with(5, small_log);
        rig.crash(3);
        rig.compact_all_so_far();
        // Node 2 is slow, and needs entries from before the latest checkpoint.
        rig.hold_frames(|_, to, frame| {
            (to == 2 && frame.kind == Kind::Raft) || fetched_offset(frame).is_some()
        });
        let index = rig.snapshot_index(1);
        rig.write_until(|rig| rig.snapshot_index(1) > index);
        if is_fetched {
            rig.start(3);
            rig.until(|rig| rig.server(1).transfers.files().count() == 1);
        }
        rig.host(1).hold(|action| matches!(action, Action::WriteEntries { .. }));
        rig.write_until(|rig| !rig.host(1).held.is_empty());
        let Action::WriteEntries { freed, .. } = rig.host(1).held[0] else { unreachable!() };
        assert_eq!(freed == 0, is_fetched);
    }
}

#[test]
fn a_snapshot_that_cannot_be_read_to_its_end_is_replaced() {
    let mut rig = Rig::with_follower_left_behind();
    let name = rig.snapshot_name(1);
    rig.host(1).disk.files.get_mut(&name).unwrap().pop();
    rig.start(3);
    rig.until(|rig| rig.has_caught_up(3));
}

#[test]
fn a_follower_is_not_ready_while_it_loads_the_leaders_snapshot() {
    let mut rig = Rig::cluster_with(3, small_log);
    rig.isolate(3);
    rig.advance(60 * SECOND);
    rig.compact_all_so_far();
    rig.host(3).hold(|action| matches!(action, Action::Import(_) | Action::Apply(_)));
    rig.heal();
    rig.until(|rig| rig.snapshot_index(3) > 0);
    rig.advance(3 * SECOND);
    assert!(!rig.is_ready(3));
    rig.host(3).release();
    rig.until(|rig| rig.is_ready(3));
}

#[test]
fn an_export_takes_the_place_of_a_corrupt_snapshot_and_is_deleted_afterwards() {
    let mut rig = Rig::with_follower_left_behind();
    prepare_export(&mut rig);
    rig.start(3);
    rig.until(|rig| rig.has_caught_up(3));
    assert_ne!(rig.snapshot_name(3), rig.snapshot_name(1));
    rig.advance(SECOND / 10);
    assert_eq!(rig.file_names(1), [rig.snapshot_name(1)]);
}

#[test]
fn an_export_waits_for_the_divergence_check_but_not_for_ever() {
    let mut rig = Rig::with_follower_left_behind();
    prepare_export(&mut rig);
    rig.hold_frames(|_, _, frame| is_digest(frame));
    rig.write(1, 1);
    rig.start(3);
    rig.until(|rig| rig.file_names(1).len() > 1);
    rig.advance(4 * SECOND);
    assert_eq!(rig.snapshot_index(3), 0);
    rig.until(|rig| rig.has_caught_up(3));
}

#[test]
fn a_disputed_export_is_not_offered_until_the_other_voter_is_stopped() {
    let mut rig = Rig::with_follower_left_behind();
    prepare_export(&mut rig);
    rig.make_faulty(2);
    rig.write(1, UNLUCKY);
    rig.start(3);
    rig.advance(30 * SECOND);
    assert_eq!(rig.snapshot_index(3), 0);
    rig.crash(2);
    rig.until(|rig| rig.snapshot_index(3) > 0);
}

#[test]
fn a_follower_asks_again_at_once_if_the_leader_had_no_room_for_a_chunk() {
    let mut rig = stalled_download();
    let offset = held_offsets(&rig)[0];
    let request = take(&mut rig.held).remove(0);
    let tag = Frame::read(&request.bytes).unwrap().unwrap().tag;
    let mut reply = Vec::new();
    write_frame(&mut reply, Kind::Reply, tag, |to| to.push(Code::Retry as u8));
    rig.send(request.to, &reply);
    rig.settle();
    assert_eq!(held_offsets(&rig), [offset]);
}
