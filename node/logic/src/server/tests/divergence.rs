//! The divergence check, and the bound on the log that waits for it.

use super::rig::{Rig, SECOND};
use super::snapshots::{UNLUCKY, is_digest, small_log};
use crate::config::NodeID;
use crate::error::{Error, ErrorKind};
use crate::fsm::recover::replay;
use crate::proto::frame::Code;
use crate::proto::message::AdminRequest;
use std::io;
use std::path::Path;

fn assert_stops_as_diverged(rig: &mut Rig, host: usize) {
    rig.until(|rig| !rig.runs(host));
    assert_eq!(rig.host(host).error.as_ref().map(Error::kind), Some(ErrorKind::Diverged));
}

/// A cluster whose unconfirmed log may have 32 KB, which is about a hundred small entries.
fn cluster_with_small_bound(nodes: usize) -> Rig {
    Rig::cluster_with(nodes, |config| config.memory_budget = 64 << 10)
}

#[test]
fn a_follower_with_another_result_stops_and_does_so_again_when_it_replays() {
    let mut rig = Rig::cluster(3);
    rig.make_faulty(3);
    rig.write(1, UNLUCKY);
    assert_stops_as_diverged(&mut rig, 3);
    rig.start(3);
    assert_stops_as_diverged(&mut rig, 3);
    assert_eq!(rig.write(1, 1), UNLUCKY + 1);
    assert_eq!(rig.status(1).snapshot_error, None);
}

#[test]
fn a_leader_with_another_result_logs_that_of_the_quorum_and_stops() {
    let mut rig = Rig::cluster(3);
    rig.make_faulty(3);
    assert_eq!(rig.admin(1, &AdminRequest::Transfer { to: NodeID(3) }).code, Code::Done);
    rig.advance(SECOND);
    assert_eq!(rig.write(3, UNLUCKY), UNLUCKY + 1);
    assert_stops_as_diverged(&mut rig, 3);
    rig.advance(2 * SECOND);
    assert_eq!(rig.write(1, 1), UNLUCKY + 1);
}

#[test]
fn without_a_quorum_for_either_result_nobody_stops_or_compacts() {
    let mut rig = Rig::cluster_with(2, small_log);
    rig.make_faulty(2);
    rig.write(1, UNLUCKY);
    rig.write_for(5);
    assert!(rig.status(1).snapshot_error.is_some());
    assert_eq!([rig.snapshot_index(1), rig.snapshot_index(2)], [0, 0]);

    assert_eq!(rig.admin(1, &AdminRequest::Remove { node: NodeID(2) }).code, Code::Done);
    rig.until(|rig| rig.status(1).snapshot_error.is_none() && rig.snapshot_index(1) > 0);
}

#[test]
fn a_dispute_stays_while_a_third_node_refuses_connections() {
    let mut rig = Rig::cluster(3);
    rig.crash(3);
    rig.make_faulty(2);
    rig.write(1, UNLUCKY);
    rig.until(|rig| rig.server(1).divergence.is_disputed());
    for _ in 0..100 {
        rig.advance(SECOND / 20);
        assert!(rig.server(1).divergence.is_disputed());
    }
}

#[test]
fn a_node_that_has_just_imported_a_snapshot_breaks_a_tie() {
    let mut rig = Rig::with_follower_left_behind();
    rig.make_faulty(2);
    rig.write(1, UNLUCKY);
    rig.until(|rig| rig.status(1).snapshot_error.is_some());
    rig.start(3);
    assert_stops_as_diverged(&mut rig, 2);
    rig.until(|rig| rig.status(1).snapshot_error.is_none());
}

#[test]
fn a_report_counts_however_late_it_is() {
    let mut rig = Rig::cluster(3);
    let confirmed = |rig: &Rig| rig.server(1).shared.progress.confirmed();
    rig.hold_frames(|_, _, frame| is_digest(frame));
    rig.write_for(20);
    let before = confirmed(&rig);

    let oldest = rig.held.remove(0);
    rig.deliver(oldest.to, &oldest.bytes);
    rig.advance(SECOND / 10);
    assert!(
        before < confirmed(&rig) && confirmed(&rig) < before + 30,
        "it covers its own marker only"
    );
    rig.release_frames();
    rig.until(|rig| confirmed(rig) == rig.status(1).applied);
}

#[test]
fn lost_reports_are_made_up_for_and_then_the_log_stops_growing() {
    let mut rig = Rig::cluster(3);
    rig.hold_frames(|_, _, frame| is_digest(frame));
    rig.write(1, 1);
    rig.advance(3 * SECOND);
    rig.held.clear();
    rig.release_frames();
    rig.advance(2 * SECOND);
    let committed = rig.status(1).committed;
    assert_eq!(rig.server(1).shared.progress.confirmed(), committed);
    rig.advance(10 * SECOND);
    assert_eq!(rig.status(1).committed, committed);
}

#[test]
fn at_the_bound_writes_wait_but_membership_changes_do_not() {
    let mut rig = cluster_with_small_bound(2);
    let session = rig.open_session(1);
    rig.hold_frames(|_, _, frame| is_digest(frame));
    let is_done = |_: &usize| {
        let sent = rig.begin_write(1, session, 1);
        rig.wait(sent).code == Code::Done
    };
    let done = (0..1_000).take_while(is_done).count();
    assert!((100..128).contains(&done), "{done} writes");
    rig.advance(SECOND);
    assert!(rig.status(1).snapshot_error.is_some());
    assert_eq!(rig.admin(1, &AdminRequest::Remove { node: NodeID(2) }).code, Code::Done);
    rig.until(|rig| rig.status(1).snapshot_error.is_none());
    assert_eq!(rig.write(1, 1), done as u64 + 1);
}

#[test]
fn under_load_markers_come_early_enough_that_no_write_waits() {
    let mut rig = cluster_with_small_bound(3);
    // This is about twice the bound in each second.
    for _ in 0..100 {
        rig.write(1, 1);
        rig.write(1, 1);
        rig.advance(SECOND / 50);
    }
}

#[test]
fn a_recovery_does_not_cut_the_log_before_a_write_that_a_quorum_has_confirmed() {
    let mut rig = Rig::cluster(3);
    rig.write(1, 1);
    let written = rig.server(1).raft.commit;
    rig.write(1, 1);
    rig.advance(3 * SECOND);
    let last = rig.server(1).raft.commit;
    let host = rig.host(1);
    let log = host.disk.stored.log.as_ref().unwrap();
    let no_dir = Path::new("");
    let cut_before = |index| replay(&host.program, log, index, no_dir, no_dir, &mut io::empty());
    assert!(cut_before(written).is_err());
    assert!(cut_before(last).is_ok());
}
