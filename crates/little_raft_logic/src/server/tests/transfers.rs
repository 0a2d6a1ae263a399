//! A follower needs compacted entries: the leader offers a file, and the follower fetches it.

use super::rig::{Rig, SECOND};
use super::snapshots::{UNLUCKY, fetched_offset, is_digest};
use crate::proto::frame::{Frame, Kind, write_value};
use crate::proto::log::RaftMessage;
use crate::proto::status::MemberState;
use crate::server::io::{Action, Event, Purpose};
use little_raft::Body;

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

fn is_outpaced(rig: &Rig) -> bool {
    matches!(rig.status(1).members[&3].state, MemberState::CatchingUp { is_outpaced: true, .. })
}

/// The leader's snapshot is corrupt, and it does not get round to a new one. So it has to export
/// its state for node 3, as it would with a durable state.
fn prepare_export(rig: &mut Rig) {
    rig.host(1).hold(|action| matches!(action, Action::WriteSnapshot(Purpose::Checkpoint)));
    rig.rot(1);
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
    rig.event(3, Event::ChunkStored(Err("the disk is full".into())));
    rig.advance(6 * SECOND);
    assert!(rig.has_caught_up(3));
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
fn the_leader_keeps_the_file_and_the_log_for_a_slow_follower() {
    let mut rig = stalled_download();
    let offered = rig.snapshot_name(1);
    let index = rig.snapshot_index(1);
    // Long enough for several snapshots, and for the offer to be repeated.
    rig.write_for(7);
    assert_ne!(rig.snapshot_name(1), offered);
    assert_eq!(rig.base(1), index);
    rig.release_frames();
    assert_eq!(rig.snapshot_name(3), offered);
    rig.until(|rig| rig.base(1) > index && !rig.file_names(1).contains(&offered));
}

#[test]
fn the_leader_keeps_the_log_only_up_to_a_bound_and_the_follower_starts_over() {
    let mut rig = stalled_download();
    let began = rig.now;
    let index = rig.snapshot_index(1);
    rig.write_until(|rig| rig.base(1) > index);
    assert!(rig.now - began < 25 * SECOND && is_outpaced(&rig));
    rig.release_frames();
    rig.until(|rig| rig.has_caught_up(3));
    rig.advance(3 * SECOND);
    assert_eq!(rig.file_names(3), [rig.snapshot_name(3)]);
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
