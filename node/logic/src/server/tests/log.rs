//! The way of entries to the followers and to the disk, and back from there after a restart.

use super::rig::{Rig, SECOND};
use crate::config::NodeID;
use crate::error::{Error, ErrorKind};
use crate::proto::frame::{Code, Frame, Kind, write_value};
use crate::proto::log::RaftMessage;
use crate::proto::message::AdminRequest;
use crate::proto::status::CallSite;
use crate::server::io::Action;
use little_raft::{Body, Index};

fn is_wal_write(action: &Action) -> bool {
    matches!(action, Action::PersistLog(_))
}

pub(super) fn has_entries(frame: Frame<'_>) -> bool {
    let message = frame.decode::<RaftMessage>().ok().filter(|_| frame.kind == Kind::Raft);
    message.is_some_and(|it| matches!(it.body, Body::Append { entries, .. } if !entries.is_empty()))
}

fn last_index(rig: &Rig, host: usize) -> Index {
    rig.server(host).raft().log.last().index
}

/// Makes node 1 append this many entries of a few bytes.
fn append(rig: &mut Rig, entries: usize) {
    for _ in 0..entries {
        rig.open_session(1);
    }
}

#[test]
fn a_write_is_not_acknowledged_before_a_quorum_has_it_on_disk() {
    let mut rig = Rig::cluster(2);
    let session = rig.open_session(1);
    rig.host(2).hold(is_wal_write);
    let write = rig.begin_write(1, session, 1);
    rig.advance(SECOND);
    assert_eq!(rig.reply(write), None);
    rig.host(2).release();
    assert_eq!(rig.wait(write).sum(), 1);
}

#[test]
fn commands_that_arrive_during_an_fsync_share_an_entry_unless_it_is_slow() {
    let mut rig = Rig::cluster(3);
    let session = rig.open_session(1);
    rig.host(1).hold(is_wal_write);
    rig.begin_write(1, session, 1);
    let first = last_index(&rig, 2);
    for _ in 0..5 {
        rig.begin_write(1, session, 1);
    }
    assert_eq!(last_index(&rig, 2), first);
    rig.advance(SECOND / 5);
    assert_eq!(last_index(&rig, 2), first + 1);
}

#[test]
fn a_leader_whose_disk_hangs_is_replaced() {
    let mut rig = Rig::cluster(3);
    let session = rig.open_session(1);
    rig.host(1).hold(is_wal_write);
    rig.begin_write(1, session, 1);
    rig.advance(SECOND);
    assert_eq!(rig.status(2).leader, Some(NodeID(1)));
    rig.until(|rig| rig.leads(2) || rig.leads(3));
}

#[test]
fn a_leader_whose_disk_hangs_is_replaced_even_if_nothing_is_committed_without_it() {
    let mut rig = Rig::cluster(3);
    let session = rig.open_session(1);
    rig.host(1).hold(|it| matches!(it, Action::PersistLog(_) | Action::PersistMetadata(_)));
    rig.restart(3);
    rig.begin_write(1, session, 1);
    rig.until(|rig| rig.leads(2) || rig.leads(3));
}

#[test]
fn nodes_with_fast_disks_wait_for_the_slow_one_that_their_quorum_needs() {
    for (nodes, down) in [(3, 1), (5, 2)] {
        let mut rig = Rig::cluster(nodes);
        // The last node is the slow one. It misses an entry, so that it cannot win itself.
        rig.isolate(nodes);
        append(&mut rig, 1);
        (1..=down).for_each(|host| rig.crash(host));
        rig.heal();
        let committed = last_index(&rig, down + 1);
        rig.host(nodes).hold(is_wal_write);
        rig.until(|rig| {
            rig.advance(3 * SECOND);
            rig.host(nodes).release();
            rig.host(nodes).hold(is_wal_write);
            rig.settle();
            rig.status(down + 1).committed > committed
        });
    }
}

#[test]
fn a_healthy_leader_soon_abandons_a_transfer_to_a_node_whose_disk_hangs() {
    let mut rig = Rig::cluster(3);
    let session = rig.open_session(1);
    // The disk hangs when the node votes for itself.
    rig.host(2).hold(|it| matches!(it, Action::PersistLog(update) if update.entries.is_empty()));
    let transfer = AdminRequest::Transfer { to: NodeID(2) };
    rig.until(|rig| rig.admin_once(1, &transfer).code == Code::InProgress);
    rig.advance(SECOND);
    let write = rig.begin_write(1, session, 1);
    assert_eq!(rig.wait(write).code, Code::Done);
}

#[test]
fn a_follower_with_a_slow_disk_waits_longer_before_it_campaigns() {
    let mut rig = Rig::cluster(3);
    rig.host(3).hold(is_wal_write);
    append(&mut rig, 1);
    rig.advance(SECOND);
    rig.host(3).release();
    rig.settle();
    assert!(*rig.server(3).raft().election_timeout.start() > 2 * SECOND);
    rig.advance(11 * SECOND);
    assert!(
        *rig.server(3).raft().election_timeout.end() < SECOND,
        "it forgets that when it is idle"
    );
}

#[test]
fn a_follower_takes_no_more_entries_than_its_budget_allows_and_catches_up_later() {
    let mut rig = Rig::cluster(3);
    rig.host(3).config.memory_budget = 400;
    rig.restart(3);
    rig.until(|rig| rig.is_ready(3));
    let before = last_index(&rig, 3);
    rig.host(3).hold(|action| matches!(action, Action::Apply(_)));
    append(&mut rig, 100);
    assert!(last_index(&rig, 3) < before + 50);
    rig.host(3).release();
    rig.until(|rig| rig.has_caught_up(3));
}

#[test]
fn entries_that_get_lost_are_sent_again() {
    let mut rig = Rig::cluster(3);
    rig.hold_frames(|_, to, frame| to == 3 && has_entries(frame));
    append(&mut rig, 3);
    rig.held.clear();
    rig.release_frames();
    rig.advance(SECOND / 5);
    assert_eq!(last_index(&rig, 3), last_index(&rig, 1));
}

#[test]
fn what_is_in_flight_to_a_follower_is_limited_in_bytes_and_not_in_entries() {
    let in_flight = |memory_budget| {
        let mut rig = Rig::cluster_with(3, |config| config.memory_budget = memory_budget);
        let before = last_index(&rig, 3);
        rig.hold_frames(|from, _, frame| from == 3 && frame.kind == Kind::Raft);
        append(&mut rig, 500);
        let in_flight = last_index(&rig, 3) - before;
        // Heartbeats go on while the window is full.
        rig.advance(2 * SECOND);
        assert_eq!(rig.status(3).leader, Some(NodeID(1)));
        rig.release_frames();
        assert_eq!(last_index(&rig, 3), last_index(&rig, 1));
        in_flight
    };
    assert_eq!(in_flight(128 << 20), 500);
    assert!((100..300).contains(&in_flight(64 << 10)));
}

#[test]
fn a_follower_that_has_lost_acknowledged_entries_is_told_and_stops() {
    let mut rig = Rig::cluster(3);
    rig.advance(SECOND);
    let older = rig.host(3).disk.stored.clone();
    append(&mut rig, 3);
    rig.crash(3);
    let stored = &mut rig.host(3).disk.stored;
    stored.log = older.log;
    stored.commit = older.commit;
    rig.start(3);
    rig.until(|rig| !rig.runs(3));
    assert_eq!(rig.host(3).error.as_ref().map(Error::kind), Some(ErrorKind::StaleData));
}

#[test]
fn a_node_replays_its_log_without_a_leader() {
    let mut rig = Rig::cluster(3);
    rig.write(1, 1);
    rig.advance(3 * SECOND);
    rig.isolate(3);
    rig.restart(3);
    rig.advance(SECOND / 10);
    assert!(rig.status(3).is_current && rig.has_caught_up(3));
}

#[test]
fn a_node_that_may_have_shown_more_is_not_current_and_writes_no_backup() {
    let mut rig = Rig::cluster(3);
    rig.host(3).hold(|action| matches!(action, Action::RecordCommit(_)));
    rig.write(1, 1);
    rig.advance(SECOND);
    rig.isolate(3);
    rig.restart(3);
    rig.advance(SECOND);
    assert!(!rig.status(3).is_current);
    let backup = rig.ask(3, Kind::Backup, &false);
    assert_eq!(rig.wait(backup).code, Code::Refused);
    rig.heal();
    rig.until(|rig| rig.status(3).is_current);
}

#[test]
fn a_node_does_not_start_if_its_store_is_older_than_its_log() {
    let mut rig = Rig::with_follower_left_behind();
    rig.crash(2);
    // The checkpoint of a durable state has no file, and here the store is empty.
    let log = rig.host(2).disk.stored.log.as_mut().unwrap();
    log.snapshot.as_mut().unwrap().data.file = None;
    rig.start(2);
    assert_eq!(rig.host(2).error.as_ref().map(Error::kind), Some(ErrorKind::Corrupt));
}

#[test]
fn under_load_a_follower_may_lack_what_is_in_flight_and_still_count_as_caught_up() {
    let mut rig = Rig::cluster(3);
    for _ in 0..7 {
        append(&mut rig, 30);
        rig.advance(SECOND / 10);
    }
    rig.hold_frames(|_, to, frame| to == 3 && has_entries(frame));
    append(&mut rig, 80);
    let follower = rig.server(3).raft().id;
    assert!(rig.server(1).raft().is_caught_up(follower));
}

#[test]
fn a_node_stops_if_the_leader_contradicts_a_committed_entry() {
    let mut rig = Rig::cluster(3);
    rig.write(1, 1);
    rig.advance(3 * SECOND);
    rig.hold_frames(|_, to, frame| to == 2 && frame.kind == Kind::Raft);
    rig.until(|rig| !rig.held.is_empty());
    let heartbeat = rig.held.remove(0);
    let frame = Frame::read(&heartbeat.bytes).unwrap().unwrap();
    let mut message: RaftMessage = frame.decode().unwrap();
    let Body::Append { prev, .. } = &mut message.body else { unreachable!() };
    prev.term -= 1;
    let mut bytes = Vec::new();
    write_value(&mut bytes, Kind::Raft, frame.tag, &message);
    rig.deliver(heartbeat.to, &bytes);
    rig.advance(SECOND);
    assert_eq!(rig.host(2).error.as_ref().map(Error::kind), Some(ErrorKind::LogConflict));
}

#[test]
fn the_call_in_which_a_node_crashed_is_named_until_the_state_is_past_it() {
    let mut rig = Rig::cluster(1);
    let call = CallSite { method: "add".into(), index: last_index(&rig, 1) + 10, is_write: true };
    rig.host(1).disk.stored.crashed_in = Some(call.clone());
    rig.restart(1);
    rig.until(|rig| rig.is_ready(1));
    assert_eq!(rig.status(1).crashed_in, Some(call));
    append(&mut rig, 11);
    rig.advance(SECOND / 10);
    assert_eq!(rig.status(1).crashed_in, None);
}

#[test]
fn a_node_that_keeps_crashing_records_what_it_learns_to_be_committed() {
    let mut rig = Rig::cluster(3);
    for _ in 0..5 {
        rig.write(1, 1);
        rig.restart(3);
        let found = rig.server(3).raft().log.last().index;
        let known = rig.server(3).raft().commit;
        rig.until(|rig| rig.server(3).raft().commit > known);
        assert!(rig.host(3).disk.stored.commit.index >= found);
    }
}
