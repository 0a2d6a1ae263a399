//! What a leader does with commands and upgrades, and how it leaves office.

use super::rig::{Rig, SECOND};
use crate::codec::values::pack_untyped;
use crate::config::NodeID;
use crate::error::{Error, ErrorKind};
use crate::proto::frame::{Code, Frame, Kind};
use crate::proto::handshake::PeerInfo;
use crate::proto::log::{Command, RaftMessage, SessionCall};
use crate::proto::message::{AdminRequest, BootstrapRequest};
use crate::server::io::{Action, Event};
use little_raft::Body;

#[test]
fn commands_that_arrive_during_an_fsync_share_one_entry() {
    let mut rig = Rig::cluster(1);
    let session = rig.open_session(1);
    let before = rig.server(1).raft().log.last().index;
    rig.host(1).hold(|action| matches!(action, Action::PersistLog(_)));
    let writes: Vec<_> = (0..5).map(|_| rig.begin_write(1, session, 1)).collect();
    rig.host(1).release();
    rig.settle();
    assert_eq!(rig.reply(writes[4]).unwrap().sum(), 5);
    assert_eq!(rig.server(1).raft().log.last().index, before + 2);
}

#[test]
fn a_deposed_leader_tells_its_clients_to_ask_again() {
    let mut rig = Rig::cluster(3);
    let session = rig.open_session(1);
    rig.isolate(1);
    let write = rig.begin_write(1, session, 1);
    assert_eq!(rig.wait(write).code, Code::Retry);
}

#[test]
fn a_follower_tells_its_clients_of_a_new_leader_without_being_asked() {
    let mut rig = Rig::cluster(3);
    let client = rig.connect(2);
    rig.isolate(1);
    rig.until(|rig| rig.status(2).leader.is_some_and(|leader| leader != NodeID(1)));
    let info = rig.server_info(client).unwrap();
    assert_eq!((info.leader, info.term), (rig.status(2).leader, rig.status(2).term));
}

fn is_timeout_now(frame: Frame<'_>) -> bool {
    let message = frame.decode::<RaftMessage>().ok().filter(|_| frame.kind == Kind::Raft);
    message.is_some_and(|it| matches!(it.body, Body::TimeoutNow))
}

#[test]
fn a_leader_that_is_handing_over_tells_its_clients_to_ask_again() {
    let mut rig = Rig::cluster(3);
    let session = rig.open_session(1);
    rig.hold_frames(|_, _, frame| is_timeout_now(frame));
    assert_eq!(rig.admin_once(1, &AdminRequest::Transfer { to: NodeID(2) }).code, Code::InProgress);
    let write = rig.begin_write(1, session, 1);
    assert_eq!(rig.reply(write).map(|reply| reply.code), Some(Code::Retry));
}

#[test]
fn a_new_cluster_takes_no_command_before_its_methods_are_enabled() {
    let mut rig = Rig::empty(1);
    rig.host(1).hold(|action| matches!(action, Action::Apply(_)));
    let bootstrap = AdminRequest::Bootstrap(BootstrapRequest::new(1));
    rig.admin_once(1, &bootstrap);
    rig.until(|rig| rig.leads(1));
    assert_eq!(rig.admin_once(1, &bootstrap).code, Code::InProgress);
    let open = rig.ask(1, Kind::Command, &Command::Open);
    assert_eq!(rig.reply(open).map(|reply| reply.code), Some(Code::Retry));
}

#[test]
fn a_new_method_is_enabled_when_the_last_member_has_it() {
    let mut rig = Rig::cluster(3);
    let is_enabled = |rig: &Rig| {
        let old = rig.server(3).peers.own();
        let old = PeerInfo {
            capabilities: ["add".into(), "cluster version 1".into(), "protocol version 1".into()]
                .into(),
            ..old.clone()
        };
        rig.server(1).upgrade.lack_of(&old).is_some()
    };
    for host in 1..=3 {
        rig.advance(3 * SECOND);
        assert!(!is_enabled(&rig));
        rig.host(host).program.capabilities.insert("subtract".into());
        rig.restart(host);
        rig.until(|rig| rig.is_ready(host));
        assert_eq!(rig.admin(host, &AdminRequest::Transfer { to: NodeID(1) }).code, Code::Done);
    }
    rig.until(|rig| is_enabled(rig));
}

#[test]
fn a_leader_that_still_loads_its_state_allows_no_new_methods() {
    let mut rig = Rig::cluster(2);
    let session = rig.open_session(1);
    // Node 1 gets the longer log, so that it wins the next election, and the newer program.
    rig.crash(2);
    rig.begin_write(1, session, 1);
    rig.crash(1);
    rig.host(1).program.capabilities.insert("subtract".into());
    for host in [1, 2] {
        rig.start(host);
        rig.host(host).hold(|action| matches!(action, Action::Apply(_)));
    }
    rig.until(|rig| rig.leads(1));

    // Until its state is loaded, nothing seems to be enabled, just as in a new cluster.
    let first_entry = rig.server(1).raft().log.last();
    rig.advance(3 * SECOND);
    assert_eq!(rig.server(1).raft().log.last(), first_entry, "it tried to enable methods");

    rig.host(1).release();
    rig.advance(3 * SECOND);
    let session = rig.open_session(1);
    let arguments = &pack_untyped(&(1_u64,)).unwrap();
    let call = SessionCall { session, number: 1, answered: 1, method: "subtract", arguments };
    let sent = rig.ask(1, Kind::Command, &Command::Call(call));
    assert_eq!(rig.wait(sent).code, Code::Refused);
}

#[test]
fn a_leader_that_still_loads_its_state_resigns() {
    let mut rig = Rig::cluster(2);
    rig.write(1, 1);
    for host in [1, 2] {
        rig.restart(host);
        rig.host(host).hold(|action| matches!(action, Action::Apply(_)));
    }
    rig.until(|rig| rig.leads(1) || rig.leads(2));
    let other = if rig.leads(1) { 2 } else { 1 };
    rig.host(other).release();
    rig.until(|rig| rig.leads(other));
}

#[test]
fn a_transfer_waits_until_its_target_has_loaded_its_state() {
    let mut rig = Rig::cluster(3);
    rig.write(1, 1);
    rig.restart(2);
    rig.host(2).hold(|action| matches!(action, Action::Apply(_)));
    rig.advance(2 * SECOND);
    let transfer = AdminRequest::Transfer { to: NodeID(2) };
    assert_eq!(rig.admin_once(1, &transfer).code, Code::Blocked);
    rig.host(2).release();
    assert_eq!(rig.admin(1, &transfer).code, Code::Done);
}

#[test]
fn a_leader_whose_process_is_gone_is_replaced_without_an_election_timeout() {
    let mut rig = Rig::cluster(3);
    rig.crash(1);
    rig.advance(SECOND / 5);
    assert!(rig.leads(2) || rig.leads(3));
}

#[test]
fn a_node_that_fails_while_it_starts_still_tells_the_others_why() {
    let mut rig = Rig::cluster(3);
    rig.restart(3);
    rig.event(3, Event::Failed(Error::new(ErrorKind::MachineFailed, "the cause")));
    rig.event(3, Event::Failed(Error::new(ErrorKind::MachineFailed, "a consequence")));
    rig.until(|rig| !rig.runs(3));
    rig.advance(SECOND / 10);
    assert_eq!(rig.status(1).stopped[&NodeID(3)], "the cause");
    rig.start(3);
    rig.until(|rig| rig.status(1).stopped.is_empty());
}

#[test]
fn a_leader_shuts_down_even_if_the_handover_hangs() {
    let mut rig = Rig::cluster(2);
    rig.hold_frames(|_, _, frame| is_timeout_now(frame));
    rig.event(1, Event::Shutdown);
    rig.until(|rig| !rig.runs(1));
}

#[test]
fn a_node_that_was_stopped_has_its_state_again_without_a_leader() {
    let mut rig = Rig::cluster(2);
    rig.write(2, 1);
    assert_eq!(rig.read(2), 1);
    rig.crash(1);
    rig.event(2, Event::Shutdown);
    rig.until(|rig| !rig.runs(2));
    rig.start(2);
    rig.until(|rig| rig.status(2).is_current);
}

/// Makes node 1 lead and hang in a checkpoint. Returns for how many seconds it stays in office.
fn seconds_until_resignation(rig: &mut Rig) -> u64 {
    assert_eq!(rig.admin(2, &AdminRequest::Transfer { to: NodeID(1) }).code, Code::Done);
    let began = rig.now;
    rig.host(1).hang_in_checkpoint();
    rig.until(|rig| rig.leads(2) || rig.leads(3));
    rig.host(1).release();
    (rig.now - began).as_secs()
}

#[test]
fn a_leader_doubles_its_patience_with_each_resignation_until_the_trouble_is_over() {
    let mut rig = Rig::cluster(3);
    for expected in [5, 10, 20] {
        assert_eq!(seconds_until_resignation(&mut rig), expected);
        rig.advance(15 * SECOND);
    }
    rig.advance(20 * SECOND);
    assert_eq!(seconds_until_resignation(&mut rig), 5);
}

#[test]
fn a_leader_that_has_just_resigned_can_be_handed_the_leadership_again() {
    let mut rig = Rig::cluster(3);
    seconds_until_resignation(&mut rig);
    rig.advance(2 * SECOND);
    let term = rig.status(1).term;
    assert_eq!(rig.admin(2, &AdminRequest::Transfer { to: NodeID(1) }).code, Code::Done);
    assert_eq!(rig.status(1).term, term + 1);
}

#[test]
fn a_slow_leader_stays_for_as_long_as_it_finishes_something() {
    let mut rig = Rig::cluster(3);
    let term = rig.status(1).term;
    let is_wal_write = |action: &Action| matches!(action, Action::PersistLog(_));
    rig.host(1).hold(is_wal_write);
    for _ in 0..5 {
        for _ in 0..4 {
            rig.ask(1, Kind::Command, &Command::Open);
            rig.advance(SECOND);
        }
        // This completes one write, and the entries that came later are still waiting.
        rig.host(1).release();
        rig.host(1).hold(is_wal_write);
    }
    assert_eq!(rig.status(1).term, term);
}

#[test]
fn the_only_voter_never_resigns() {
    let mut rig = Rig::cluster(1);
    rig.host(1).hang_in_checkpoint();
    rig.advance(7 * SECOND);
    let server = rig.server(1);
    assert!(!server.resignation.abstains(server.now.monotonic, &server.config.timeouts));
}

#[test]
fn the_only_voter_is_not_healthy_while_its_wal_hangs() {
    let mut rig = Rig::cluster(1);
    let session = rig.open_session(1);
    rig.host(1).hold(|action| matches!(action, Action::PersistLog(_)));
    rig.begin_write(1, session, 1);
    rig.advance(11 * SECOND);
    assert!(rig.status(1).stuck_in.is_some());
    rig.host(1).release();
    rig.until(|rig| rig.is_ready(1));
}
