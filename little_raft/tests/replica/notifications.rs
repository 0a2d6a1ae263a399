//! When the replica asks its user for transitions, reads, messages and requests.

use crate::support::*;
use crossbeam_channel::unbounded;
use little_raft::{Body, LogId, Message, Replica, TransitionState::Queued};
use std::hint::spin_loop;
use std::sync::{Arc, Mutex};
use std::thread::yield_now;
use std::time::{Duration, Instant};

#[test]
fn one_notification_is_enough_for_any_number_of_transitions() {
    let replica = Running::leader();
    replica.user().pending.extend((1..=1000).map(Write));
    replica.notify_transition.send(()).unwrap();
    replica.wait_until("all numbers", |user| user.written.len() == 1001);
    assert_eq!(replica.user().count("get_pending_transitions"), 1);
}

#[test]
fn one_notification_is_enough_for_any_number_of_messages() {
    let replica = Running::follower();
    let before = replica.user().count("receive_messages");
    for index in 0..1000 {
        let message = Message::new(2, 1, 1, append(1, index, &[index], index + 1));
        replica.user().inbox.push(message);
    }
    replica.notify_message.send(()).unwrap();
    replica.wait_until("all numbers", |user| user.written.len() == 1000);
    assert_eq!(replica.user().count("receive_messages"), before + 1);
}

#[test]
fn a_thousand_notifications_are_taken_at_once() {
    let replica = Running::leader();
    // While we hold this lock, the replica cannot call its user.
    let user = replica.user();
    for _ in 0..1000 {
        replica.notify_message.send(()).unwrap();
        replica.notify_transition.send(()).unwrap();
    }
    drop(user);
    let polls = |user: &User| [user.count("receive_messages"), user.count("get_pending_reads")];
    replica.wait_until("the notifications to be taken", |user| {
        let are_taken = replica.notify_message.is_empty() && replica.notify_transition.is_empty();
        are_taken && !polls(user).contains(&0)
    });
    let polls = polls(&replica.user());
    assert!(polls.iter().all(|count| *count <= 2), "{polls:?}");
}

#[test]
fn an_idle_replica_asks_for_nothing_and_hardly_runs() {
    let replica = Running::leader();
    replica.wait_until("a hundred statuses", |user| user.count("register_status") >= 100);
    let user = replica.user();
    let asked = ["get_pending_transitions", "get_pending_reads", "receive_messages"];
    assert!(asked.iter().all(|method| user.count(method) == 0), "{:?}", user.calls);
    assert_eq!(user.count("get_pending_requests"), 0);
    let iterations = user.iterations.get();
    assert!(
        iterations < 300,
        "{iterations} iterations for {} statuses",
        user.count("register_status")
    );
}

/// Work that arrives while the replica is collecting the previous batch must not need a second
/// notification.
#[test]
fn a_notification_during_a_call_is_not_lost() {
    let replica = Running::leader();
    let notify = replica.notify_transition.clone();
    let event = Event::Arrive { pending: vec![Write(8)], inbox: vec![], notify };
    replica.user().event = Some(("get_pending_transitions", event));
    replica.write(7);
    replica.wait_until("both numbers", |user| user.written == [NOOP, 7, 8]);

    let replica = Running::follower();
    let second = Message::new(2, 1, 1, append(1, 1, &[8], 2));
    let notify = replica.notify_message.clone();
    let event = Event::Arrive { pending: vec![], inbox: vec![second], notify };
    replica.user().event = Some(("receive_messages", event));
    replica.receive(2, 1, append(1, 0, &[7], 1));
    replica.wait_until("both numbers", |user| user.written == [7, 8]);
}

/// A notification may also arrive in the few nanoseconds in which the replica checks its channel. We
/// cannot aim for that moment, so we keep the replica busy through its other channel, and try often.
#[test]
fn a_notification_that_arrives_while_the_channel_is_checked_is_not_lost() {
    let replica = Running::leader();
    for sent in 1..=5_000 {
        replica.notify_message.send(()).unwrap();
        for _ in 0..sent % 200 {
            spin_loop();
        }
        replica.notify_transition.send(()).unwrap();
        let began = Instant::now();
        while replica.user.lock().unwrap().count("get_pending_transitions") < sent {
            assert!(began.elapsed() < DEADLINE, "notification {sent} was lost");
            yield_now();
        }
    }
}

#[test]
fn a_replica_runs_on_if_a_channel_is_disconnected() {
    let mut replica = Running::leader();
    // This drops the channel's only sender.
    replica.notify_message = unbounded().0;
    let user = replica.user();
    let iterations_before = user.iterations.get();
    let statuses_before = user.count("register_status");
    drop(user);
    replica.wait_until("statuses", |user| user.count("register_status") > statuses_before + 50);
    let iterations = replica.user().iterations.get() - iterations_before;
    assert!(iterations < 150, "{iterations} iterations for 50 statuses");

    // This notification is sent before its channel gets disconnected.
    replica.write(7);
    replica.notify_transition = unbounded().0;
    replica.wait_until("the number", |user| user.written == [NOOP, 7]);
}

#[test]
fn a_leader_is_reported_when_it_has_changed() {
    let replica = Running::follower();
    for (leader, term) in [(2, 1), (2, 1), (3, 2), (3, 3)] {
        replica.receive(leader, term, append(term, 0, &[], 0));
        replica.wait_until("the term", |user| {
            user.status.as_ref().is_some_and(|status| status.term == term)
        });
    }
    assert_eq!(replica.user().leaders, [Some(2), Some(3)]);
}

#[test]
fn a_leader_asks_for_nothing_while_too_many_transitions_wait_and_loses_no_notification() {
    let user: Arc<Mutex<User>> = Arc::default();
    // Within this time, the leader does not step down for its lack of a quorum.
    let election = (DEADLINE, DEADLINE);
    let mut replica =
        Replica::new(1, vec![2], user.clone(), user.clone(), Write(NOOP), HEARTBEAT, election);
    replica.raft.election_at = Duration::ZERO;
    let replica = Running::start(&user, replica.with_snapshots(2));
    replica.admit(&[2]);
    for (term, pre_vote) in [(0, true), (1, false)] {
        replica.wait_for_campaign(term);
        replica.receive(2, term, Body::Vote { pre_vote });
    }
    replica.wait_until("leadership", User::leads);
    for number in [7, 8] {
        replica.write(number);
        replica.wait_until("the proposal", |user| user.states_of(number) == [Queued]);
    }

    replica.write(9);
    let iterations = replica.user().iterations.get();
    replica.wait_until("a few iterations", |user| user.iterations.get() > iterations + 3);
    assert_eq!(replica.user().pending, [Write(9)]);

    let last = LogId { term: 1, index: 2 };
    let sent_at = Duration::ZERO;
    replica.receive(2, 1, Body::AppendResponse { success: true, last, commit: 0, sent_at });
    replica.wait_until("the third proposal", |user| user.states_of(9) == [Queued]);
}
