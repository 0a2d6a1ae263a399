//! Cluster time, while clocks are wrong. `ClusterTime` has tests of its own for the arithmetic.

use super::rig::{BEGIN, Rig, SECOND};
use crate::config::NodeID;
use crate::proto::frame::{Code, Kind};
use crate::proto::message::AdminRequest;
use crate::server::io::Action;

const DAY: i64 = 24 * 3600;

/// Sets the clocks of machines 1, 2, ... to this many seconds ahead of the true time.
fn set_clocks<const HOSTS: usize>(rig: &mut Rig, seconds: [i64; HOSTS]) {
    for (host, seconds) in (1..).zip(seconds) {
        rig.host(host).clock_offset = seconds * 1_000_000;
    }
    rig.advance(SECOND / 5);
}

/// Writes through the leader. Returns by how many seconds the entry is ahead of the true time.
fn stamp(rig: &mut Rig, leader: usize) -> i64 {
    rig.write(leader, 1);
    let raft = &rig.server(leader).raft;
    let time = raft.log.entry(raft.commit).unwrap().transitions[0].time;
    let micros = time as i64 - (BEGIN + rig.now.as_micros() as u64) as i64;
    (micros as f64 / 1e6).round() as i64
}

/// Waits until one of these machines leads, and all of them serve.
fn elect(rig: &mut Rig, hosts: &[usize]) -> usize {
    let leader = |rig: &Rig| hosts.iter().copied().find(|host| rig.leads(*host));
    rig.until(|rig| leader(rig).is_some() && hosts.iter().all(|host| rig.status(*host).is_current));
    rig.advance(SECOND / 5);
    leader(rig).unwrap()
}

/// A cluster whose clocks were all a day ahead during a write, and are right again.
fn cluster_that_was_ahead() -> Rig {
    let mut rig = Rig::cluster(3);
    set_clocks(&mut rig, [DAY; 3]);
    assert_eq!(stamp(&mut rig, 1), DAY);
    set_clocks(&mut rig, [0; 3]);
    rig
}

#[test]
fn the_time_is_what_the_clocks_of_a_quorum_have_reached() {
    for (clocks, expected) in [([DAY, 0, 0], 0), ([-DAY, 60, 60], 60), ([10, DAY, 20], 20)] {
        let mut rig = Rig::cluster(3);
        set_clocks(&mut rig, clocks);
        assert_eq!(stamp(&mut rig, 1), expected, "{clocks:?}");
    }
}

#[test]
fn the_clock_of_a_silent_voter_is_assumed_to_run_on() {
    let mut rig = Rig::cluster(3);
    set_clocks(&mut rig, [0, -DAY, 0]);
    rig.crash(3);
    rig.advance(5 * SECOND);
    assert_eq!(stamp(&mut rig, 1), 0);
}

#[test]
fn a_clock_that_was_corrected_does_not_count_as_wrong_in_a_later_term() {
    let mut rig = Rig::cluster(3);
    // Node 2 only hears from node 3 while one of them leads, so it never sees the correction.
    set_clocks(&mut rig, [0, 0, DAY]);
    assert_eq!(rig.admin(1, &AdminRequest::Transfer { to: NodeID(3) }).code, Code::Done);
    assert_eq!(rig.admin(3, &AdminRequest::Transfer { to: NodeID(1) }).code, Code::Done);
    set_clocks(&mut rig, [0, 0, 0]);
    rig.advance(5 * SECOND);
    set_clocks(&mut rig, [0, DAY, 0]);
    rig.crash(3);
    assert_eq!(rig.admin(1, &AdminRequest::Transfer { to: NodeID(2) }).code, Code::Done);
    assert_eq!(stamp(&mut rig, 2), 0);
}

#[test]
fn the_wrong_clock_of_a_node_that_is_down_does_not_count() {
    let mut rig = Rig::cluster(3);
    set_clocks(&mut rig, [0, 0, DAY]);
    rig.crash(3);
    rig.advance(5 * SECOND);
    set_clocks(&mut rig, [DAY, 0, DAY]);
    assert_eq!(stamp(&mut rig, 1), 0);
}

#[test]
fn a_new_leader_goes_on_from_a_time_that_is_in_no_entry() {
    let mut rig = Rig::cluster(3);
    rig.advance(10 * SECOND);
    let commit = rig.status(1).committed;
    set_clocks(&mut rig, [DAY; 3]);
    rig.read(1);
    assert_eq!(rig.status(1).committed, commit, "only the read has seen this time");
    set_clocks(&mut rig, [0; 3]);
    rig.crash(1);
    let leader = elect(&mut rig, &[2, 3]);
    assert_eq!(stamp(&mut rig, leader), DAY);
}

#[test]
fn after_a_restart_of_all_nodes_the_time_goes_on_from_the_state() {
    let mut rig = cluster_that_was_ahead();
    (1..=3).for_each(|host| rig.crash(host));
    (1..=3).for_each(|host| rig.start(host));
    let leader = elect(&mut rig, &[1, 2, 3]);
    assert!(stamp(&mut rig, leader) > DAY - 10);
}

#[test]
fn the_time_runs_one_percent_slow_while_it_is_ahead() {
    let mut rig = cluster_that_was_ahead();
    rig.advance(100 * SECOND);
    assert_eq!(stamp(&mut rig, 1), DAY - 1);
}

#[test]
fn the_leader_says_when_the_time_is_far_ahead() {
    let mut rig = Rig::cluster(3);
    set_clocks(&mut rig, [-4; 3]);
    assert_eq!(rig.status(1).time_ahead, None);
    set_clocks(&mut rig, [-60; 3]);
    assert_eq!(rig.status(1).time_ahead, Some(60 * SECOND));
    assert_eq!(rig.status(2).time_ahead, None, "a follower does not hear all clocks");
}

#[test]
fn a_reset_changes_nothing_unless_the_time_is_far_ahead() {
    let mut rig = Rig::cluster(3);
    set_clocks(&mut rig, [-4; 3]);
    assert_eq!(rig.admin_once(1, &AdminRequest::ResetTime).code, Code::Done);
    assert_eq!(stamp(&mut rig, 1), 0);
}

#[test]
fn a_reset_lasts_although_a_node_that_missed_it_comes_back() {
    let mut rig = cluster_that_was_ahead();
    // Node 3 still gets the heartbeats' clocks, and sends its own, but does not get the entry.
    rig.hold_frames(|_, to, frame| to == 3 && frame.kind == Kind::Raft);
    assert_eq!(rig.admin(1, &AdminRequest::ResetTime).code, Code::Done);
    assert_eq!(stamp(&mut rig, 1), 0);
    // It now asks for pre-votes, and tells the others its old time as it does.
    rig.advance(2 * SECOND);
    rig.release_frames();
    assert_eq!(stamp(&mut rig, 1), 0);
    assert_eq!(rig.admin(1, &AdminRequest::Transfer { to: NodeID(3) }).code, Code::Done);
    rig.advance(SECOND);
    assert_eq!(stamp(&mut rig, 3), 0);
}

#[test]
fn a_reset_that_is_never_committed_leaves_the_time_as_it_was() {
    let mut rig = cluster_that_was_ahead();
    rig.isolate(1);
    assert_eq!(rig.admin_once(1, &AdminRequest::ResetTime).code, Code::InProgress);
    let leader = elect(&mut rig, &[2, 3]);
    rig.heal();
    rig.advance(3 * SECOND);
    assert_eq!(rig.admin(leader, &AdminRequest::Transfer { to: NodeID(1) }).code, Code::Done);
    rig.advance(SECOND);
    assert!(stamp(&mut rig, 1) > DAY - 10);
    assert!(rig.status(1).time_ahead.is_some());
}

#[test]
fn a_cluster_that_is_restored_after_a_reset_does_not_reuse_the_sessions_of_the_old_one() {
    let mut rig = cluster_that_was_ahead();
    assert_eq!(rig.admin(1, &AdminRequest::ResetTime).code, Code::Done);
    let backup = rig.backup(1);
    let mut old_session = rig.open_session(1);
    // The second round restores the same backup again, after the first restore has had a client.
    for _ in 0..2 {
        for host in 1..=3 {
            rig.wipe(host);
        }
        let restore = rig.upload(1, &backup);
        assert_eq!(rig.bootstrap(1, &restore).code, Code::Done);
        let new_session = rig.open_session(1);
        let write = rig.begin_write(1, old_session, 1);
        assert_eq!(rig.wait(write).code, Code::Expired);
        old_session = new_session;
    }
}

fn is_for_the_applier(action: &Action) -> bool {
    matches!(action, Action::Apply(_))
}

#[test]
fn a_leader_resets_nothing_before_it_knows_the_time_of_its_state() {
    let mut rig = cluster_that_was_ahead();
    (1..=3).for_each(|host| rig.crash(host));
    for host in 1..=3 {
        rig.start(host);
        rig.host(host).hold(is_for_the_applier);
    }
    rig.until(|rig| (1..=3).any(|host| rig.leads(host)));
    rig.advance(SECOND / 5);
    let leader = (1..=3).find(|host| rig.leads(*host)).unwrap();
    assert_eq!(rig.admin_once(leader, &AdminRequest::ResetTime).code, Code::Blocked);
}

#[test]
fn a_state_that_lags_does_not_bring_the_old_time_back() {
    let mut rig = cluster_that_was_ahead();
    // The applier of node 2 only reaches the new terms after node 1 has reset the time.
    rig.host(2).hold(is_for_the_applier);
    assert_eq!(rig.admin(1, &AdminRequest::Transfer { to: NodeID(3) }).code, Code::Done);
    assert_eq!(rig.admin(3, &AdminRequest::Transfer { to: NodeID(1) }).code, Code::Done);
    assert_eq!(rig.admin(1, &AdminRequest::ResetTime).code, Code::Done);
    rig.host(2).release();
    rig.advance(SECOND);
    assert_eq!(stamp(&mut rig, 1), 0);
}
