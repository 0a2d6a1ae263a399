//! Linearizable and stale reads (thesis §6.4).

use super::rig::{Counter, Rig, SECOND};
use crate::config::NodeID;
use crate::error::ErrorKind;
use crate::fsm::tasks::InProcessRead;
use crate::proto::frame::{Code, Kind};
use crate::proto::message::{AdminRequest, Consistency};
use crate::server::io::{Action, Event};
use std::sync::{Arc, OnceLock};

type Seen = Arc<OnceLock<Result<u64, ErrorKind>>>;

/// Begins a read as `Node::read_with` does.
fn read_in_process(rig: &mut Rig, host: usize, consistency: Consistency) -> Seen {
    let seen = Seen::default();
    let slot = seen.clone();
    let read = InProcessRead::new(move |state| {
        let sum = state.map(|state| state.downcast_ref::<Counter>().unwrap().sum);
        slot.set(sum.map_err(|error| error.kind())).unwrap();
    });
    rig.event(host, Event::Read { consistency, read });
    rig.settle();
    seen
}

#[test]
fn a_deposed_leader_answers_no_read() {
    let mut rig = Rig::cluster(3);
    rig.isolate(1);
    rig.until(|rig| rig.leads(2) || rig.leads(3));
    rig.advance(SECOND / 10);
    rig.write(2, 1);
    assert!(rig.leads(1), "it has not noticed yet");
    let read = rig.begin_read(1, Consistency::Leader);
    assert_eq!(rig.wait(read).code, Code::Retry);
}

#[test]
fn a_deposed_leader_confirms_no_read_of_a_follower() {
    let mut rig = Rig::cluster(5);
    for (one, other) in [(1, 3), (1, 4), (1, 5), (2, 3), (2, 4), (2, 5)] {
        rig.cut(one, other);
    }
    rig.until(|rig| (3..=5).any(|host| rig.leads(host)));
    rig.advance(SECOND / 10);
    rig.write(3, 1);
    assert_eq!(rig.status(2).leader, Some(NodeID(1)));
    let read = rig.begin_read(2, Consistency::Local);
    assert_eq!(rig.wait(read).code, Code::Retry);
}

#[test]
fn a_follower_reads_only_when_it_has_what_the_leader_had_committed() {
    let mut rig = Rig::cluster(3);
    rig.hold_frames(|_, to, frame| to == 3 && frame.kind == Kind::Raft);
    rig.write(1, 1);
    let read = rig.begin_read(3, Consistency::Local);
    assert_eq!(rig.reply(read), None);
    let stale = rig.begin_read(3, Consistency::Stale);
    assert_eq!(rig.wait(stale).sum(), 0);
    rig.release_frames();
    assert_eq!(rig.wait(read).sum(), 1);
}

#[test]
fn a_read_does_not_share_a_request_that_left_before_it_arrived() {
    let mut rig = Rig::cluster(3);
    rig.until(|rig| rig.server(3).raft().commit == rig.server(1).raft().log.last().index);
    rig.hold_frames(|_, to, frame| to == 3 && matches!(frame.kind, Kind::Raft | Kind::Reply));
    let early = rig.begin_read(3, Consistency::Local);
    rig.write(1, 1);
    let late = rig.begin_read(3, Consistency::Local);
    let reply = rig.held.iter().position(|frame| frame.bytes[4] == Kind::Reply as u8).unwrap();
    let reply = rig.held.remove(reply);
    rig.deliver(reply.to, &reply.bytes);
    rig.settle();
    assert_eq!(rig.reply(early).unwrap().sum(), 0);
    assert_eq!(rig.reply(late), None);
    rig.release_frames();
    assert_eq!(rig.wait(late).sum(), 1);
}

#[test]
fn a_late_reply_to_an_earlier_request_confirms_no_read() {
    let mut rig = Rig::cluster(3);
    rig.hold_frames(|_, to, frame| to == 3 && frame.kind == Kind::Reply);
    let abandoned = rig.begin_read(3, Consistency::Local);
    let old_reply = rig.held.pop().unwrap();
    // The leadership goes away and comes back, while the connection stays.
    assert_eq!(rig.admin(1, &AdminRequest::Transfer { to: NodeID(2) }).code, Code::Done);
    assert_eq!(rig.admin(2, &AdminRequest::Transfer { to: NodeID(1) }).code, Code::Done);
    assert_eq!(rig.wait(abandoned).code, Code::Retry);
    rig.hold_frames(|_, to, frame| to == 3 && matches!(frame.kind, Kind::Raft | Kind::Reply));
    rig.write(1, 1);

    let read = rig.begin_read(3, Consistency::Local);
    rig.deliver(old_reply.to, &old_reply.bytes);
    rig.settle();
    assert_eq!(rig.reply(read), None);
    rig.release_frames();
    assert_eq!(rig.wait(read).sum(), 1);
}

#[test]
fn a_new_leader_makes_a_follower_wait_for_its_first_entry() {
    let mut rig = Rig::cluster(3);
    // Node 2 has the write, but never learns that it was committed. Node 3 does not have it.
    let session = rig.open_session(1);
    rig.advance(SECOND / 10);
    rig.cut(1, 3);
    let write = rig.begin_write(1, session, 1);
    assert_eq!(rig.reply(write).unwrap().sum(), 1);
    rig.crash(1);
    rig.hold_frames(|from, _, frame| {
        from == 3 && frame.kind == Kind::Raft && {
            let message: crate::proto::log::RaftMessage = frame.decode().unwrap();
            matches!(message.body, little_raft::Body::AppendResponse { .. })
        }
    });
    rig.until(|rig| rig.status(3).leader == Some(NodeID(2)));
    let read = rig.begin_read(3, Consistency::Local);
    rig.release_frames();
    assert_eq!(rig.wait(read).sum(), 1);
}

#[test]
fn a_restarted_node_shows_no_older_state_than_before() {
    let mut rig = Rig::cluster(3);
    rig.host(3).hold(|action| matches!(action, Action::RecordCommit(_)));
    rig.write(1, 1);
    assert_eq!(rig.read(3), 1);
    rig.isolate(3);
    rig.restart(3);
    let read = rig.begin_read(3, Consistency::Stale);
    assert_eq!(rig.wait(read).code, Code::Retry);
    rig.heal();
    rig.until(|rig| rig.status(3).is_current);
    let read = rig.begin_read(3, Consistency::Stale);
    assert_eq!(rig.wait(read).sum(), 1);
}

#[test]
fn a_read_waits_for_the_index_that_it_names() {
    let mut rig = Rig::cluster(3);
    rig.advance(SECOND / 10);
    // One entry opens the session, and the next one is the write.
    let index = rig.status(1).committed + 2;
    let read = rig.begin_read(2, Consistency::AtLeast(index));
    assert_eq!(rig.reply(read), None);
    rig.write(1, 1);
    assert_eq!(rig.wait(read).sum(), 1);
}

#[test]
fn a_read_for_the_leader_is_forwarded_unless_it_is_in_the_process() {
    let mut rig = Rig::cluster(3);
    rig.host(3).hold(|action| matches!(action, Action::Apply(_)));
    rig.write(1, 1);
    let read = rig.begin_read(3, Consistency::Leader);
    assert_eq!(rig.wait(read).sum(), 1);
    let seen = read_in_process(&mut rig, 3, Consistency::Leader);
    assert_eq!(seen.get(), Some(&Err(ErrorKind::NotCurrent)));
}

#[test]
fn a_read_in_the_process_outlives_a_leader_but_not_its_timeout() {
    let mut rig = Rig::cluster(3);
    rig.write(1, 1);
    rig.hold_frames(|_, to, frame| to == 1 && frame.kind == Kind::ReadIndex);
    let seen = read_in_process(&mut rig, 3, Consistency::Local);
    rig.crash(1);
    rig.until(|_| seen.get().is_some());
    assert_eq!(seen.get(), Some(&Ok(1)));

    rig.crash(2);
    let seen = read_in_process(&mut rig, 3, Consistency::Local);
    rig.until(|_| seen.get().is_some());
    assert_eq!(seen.get(), Some(&Err(ErrorKind::NotCurrent)));
}
