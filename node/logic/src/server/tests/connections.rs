//! The components that look after connections: the outbox, admission control, forwarding and the
//! watchdog. They need no cluster, so these tests drive them directly.

use crate::budget::Budget;
use crate::config::{Config, Timeouts};
use crate::fsm::shared::Shared;
use crate::proto::frame::{Code, ConnectionID, Frame, Kind, Origin, write_frame};
use crate::server::calls::admission::{Admission, Need};
use crate::server::calls::forwarder::Forwarder;
use crate::server::health::watchdog::Watchdog;
use crate::server::io::{Action, Allowed, Outbox, Party};
use std::time::Duration;

const KB: usize = 1 << 10;
const MB: usize = 1 << 20;
const SECOND: Duration = Duration::from_secs(1);

const ANN: ConnectionID = ConnectionID(2);
const BOB: ConnectionID = ConnectionID(4);
const CARL: ConnectionID = ConnectionID(6);
const LEADER: ConnectionID = ConnectionID(1);
const FOLLOWER: ConnectionID = ConnectionID(3);

/// Three clients and two peers. The shares for large requests, commands and replies have 1 MB each,
/// and the one for replication 2 MB.
fn connections() -> (Outbox, Budget) {
    let budget = Budget::new(8 * MB);
    let mut io = Outbox::new(budget.clone());
    for id in [ANN, BOB, CARL, LEADER, FOLLOWER] {
        io.open(id, String::new(), Allowed::BOTH);
        io.set_party(id, if id.is_dialed() { Party::Peer } else { Party::Client });
    }
    (io, budget)
}

fn origin(connection: ConnectionID) -> Origin {
    Origin { connection, tag: 7 }
}

/// A successful reply with a result of this size.
fn result(tag: u64, bytes: usize) -> Vec<u8> {
    let mut frame = Vec::new();
    write_frame(&mut frame, Kind::Reply, tag, |to| to.extend(vec![Code::Done as u8; 1 + bytes]));
    frame
}

fn frame(bytes: &[u8]) -> Frame<'_> {
    Frame::read(bytes).unwrap().unwrap()
}

const REQUEST: Frame<'static> = Frame { kind: Kind::Query, tag: 7, body: &[] };

/// What a component has done, in short.
#[derive(Debug, PartialEq, Eq)]
enum Did {
    Reply(ConnectionID, u64, Code),
    Request(ConnectionID, u64),
    Resume(ConnectionID),
    Close(ConnectionID),
    Stop,
}

fn done(io: &mut Outbox) -> Vec<Did> {
    let mut all = Vec::new();
    for action in io.take_actions() {
        match action {
            Action::Send { connection, bytes } => {
                let mut rest = &bytes[..];
                while let Some(frame) = Frame::read(rest).unwrap() {
                    rest = &rest[frame.length()..];
                    all.push(match frame.reply() {
                        Some((_, code, _)) => Did::Reply(connection, frame.tag, code),
                        None => Did::Request(connection, frame.tag),
                    });
                }
            }
            Action::Resume(connection) => all.push(Did::Resume(connection)),
            Action::Close(connection) => all.push(Did::Close(connection)),
            Action::Stop(_) => all.push(Did::Stop),
            other => panic!("{other:?}"),
        }
    }
    all
}

mod outbox {
    use super::*;

    #[test]
    fn replies_leave_before_their_connection_closes_or_the_node_stops() {
        let (mut io, _) = connections();
        io.retry([origin(ANN), origin(BOB)]);
        io.close(ANN);
        io.stop(Ok(()));
        let retry = |client| Did::Reply(client, 7, Code::Retry);
        assert_eq!(done(&mut io), [retry(ANN), Did::Close(ANN), retry(BOB), Did::Stop]);
    }

    #[test]
    fn only_open_connections_of_clients_count_against_the_share_for_replies() {
        let (mut io, _) = connections();
        for id in [ANN, BOB, LEADER] {
            io.set_unsent(id, 100);
        }
        io.forget(BOB);
        assert_eq!(io.unsent_to_clients(), 100);
    }

    #[test]
    fn a_slow_reader_may_hold_half_of_the_share_and_less_when_that_is_used_up() {
        let (mut io, _) = connections();
        io.set_unsent(ANN, 512 * KB);
        io.set_unsent(CARL, 64 * KB);
        assert!(!io.is_backlogged(ANN));
        io.set_unsent(BOB, 512 * KB + 1);
        assert!(io.is_backlogged(ANN));
        assert!(!io.is_backlogged(CARL), "a little is always free");
        io.set_unsent(ANN, 0);
        assert!(io.is_backlogged(BOB));
    }

    #[test]
    fn beyond_twice_the_share_a_large_result_is_replaced_by_a_request_to_retry() {
        let (mut io, _) = connections();
        io.set_unsent(BOB, 2 * MB);
        assert!(io.deliver(ANN, result(1, 100 * KB)));
        assert!(!io.deliver(ANN, result(2, 100 * KB)));
        assert!(io.deliver(CARL, result(3, KB)));
        let replies = [(ANN, 1, Code::Done), (ANN, 2, Code::Retry), (CARL, 3, Code::Done)];
        assert_eq!(done(&mut io), replies.map(|(to, tag, code)| Did::Reply(to, tag, code)));
    }

    #[test]
    fn a_peer_gets_its_results_whatever_clients_do_unless_it_is_congested_itself() {
        let (mut io, _) = connections();
        io.set_unsent(BOB, 10 * MB);
        io.set_unsent(FOLLOWER, 2 * MB);
        assert!(io.deliver(FOLLOWER, result(1, 100 * KB)));
        assert!(!io.deliver(FOLLOWER, result(2, 100 * KB)));
    }
}

mod admission {
    use super::*;

    const SMALL_COMMAND: Need = Need::Command { result_bytes: 10 };
    const LARGE_COMMAND: Need = Need::Command { result_bytes: 100 * KB };

    #[test]
    fn a_request_waits_only_for_its_own_share() {
        let (io, budget) = connections();
        let mut admission = Admission::new(budget.clone());
        let needs = [Need::Nothing, Need::LargeRequest, SMALL_COMMAND, LARGE_COMMAND, Need::Query];
        for (share, admitted) in [
            (&budget.large_requests, [true, false, true, true, true]),
            (&budget.commands, [true, true, false, false, true]),
            (&budget.replies, [true, true, true, false, true]),
            (&budget.queries, [true, true, true, true, false]),
        ] {
            let _all = share.reserve(share.limit);
            assert_eq!(needs.map(|need| admission.admit(ANN, need, &io).is_ok()), admitted);
        }
    }

    #[test]
    fn a_client_that_does_not_read_holds_up_only_those_who_have_unread_replies_too() {
        let (mut io, budget) = connections();
        let mut admission = Admission::new(budget);
        io.set_unsent(ANN, MB);
        io.set_unsent(BOB, 1);
        assert!(admission.admit(ANN, Need::Nothing, &io).is_err());
        assert!(admission.admit(BOB, LARGE_COMMAND, &io).is_err());
        assert!(admission.admit(CARL, LARGE_COMMAND, &io).is_ok());
    }

    #[test]
    fn paused_connections_are_resumed_in_turn_when_there_is_capacity() {
        let (mut io, budget) = connections();
        let mut admission = Admission::new(budget.clone());
        let all = budget.commands.reserve(MB);
        for client in [ANN, BOB, CARL] {
            admission.admit(client, SMALL_COMMAND, &io).unwrap_err();
        }
        assert!(!admission.poll(&mut io));
        drop(all);

        // Ann uses the capacity up again, so with her next command she goes to the back.
        admission.admit(ANN, SMALL_COMMAND, &io).unwrap();
        let all = budget.commands.reserve(MB);
        admission.admit(ANN, SMALL_COMMAND, &io).unwrap_err();
        drop(all);
        io.forget(CARL);
        assert!(admission.poll(&mut io));
        assert_eq!(done(&mut io), [Did::Resume(BOB), Did::Resume(ANN)]);
    }

    #[test]
    fn a_large_request_holds_its_share_until_it_is_handled_or_its_client_leaves() {
        let (mut io, budget) = connections();
        let mut admission = Admission::new(budget.clone());
        for arrived in [0, 100] {
            admission.admit_large_request(SECOND, ANN, MB, arrived, &io).unwrap();
        }
        admission.admit_large_request(SECOND, BOB, MB, 0, &io).unwrap_err();
        assert_eq!(admission.waiting().collect::<Vec<_>>(), [BOB, ANN]);
        admission.end_large_request(ANN);
        admission.admit_large_request(SECOND, BOB, MB, 0, &io).unwrap();
        io.forget(BOB);
        admission.poll(&mut io);
        assert_eq!(budget.large_requests.used(), 0);
    }

    #[test]
    fn a_large_request_is_evicted_only_if_it_trickles_while_another_one_waits() {
        let (mut io, budget) = connections();
        let mut admission = Admission::new(budget);
        admission.admit_large_request(Duration::ZERO, ANN, MB, 0, &io).unwrap();
        admission.tick(60 * SECOND, &mut io);
        assert_eq!(done(&mut io), [], "nobody waits");

        admission.admit_large_request(Duration::ZERO, BOB, MB, 0, &io).unwrap_err();
        admission.tick(2 * SECOND, &mut io);
        assert_eq!(done(&mut io), [], "this is its grace time");
        admission.admit_large_request(3 * SECOND, ANN, MB, 100 * KB, &io).unwrap();
        admission.tick(3 * SECOND, &mut io);
        assert_eq!(done(&mut io), [], "it is fast enough");
        admission.tick(4 * SECOND, &mut io);
        assert_eq!(done(&mut io), [Did::Close(ANN)]);
    }

    #[test]
    fn a_large_request_is_not_evicted_for_a_delay_that_is_ours() {
        let (mut io, budget) = connections();
        let mut admission = Admission::new(budget.clone());
        admission.admit_large_request(Duration::ZERO, ANN, MB, 0, &io).unwrap();
        admission.admit_large_request(Duration::ZERO, BOB, MB, 0, &io).unwrap_err();
        let _all = budget.commands.reserve(MB);
        admission.admit(ANN, SMALL_COMMAND, &io).unwrap_err();
        admission.tick(60 * SECOND, &mut io);
        assert_eq!(done(&mut io), []);
    }
}

mod forwarder {
    use super::*;

    fn forwarder(io: &mut Outbox) -> Forwarder {
        let mut forwarder = Forwarder::default();
        forwarder.set_leader(Some(LEADER), io);
        forwarder
    }

    #[test]
    fn each_client_gets_its_own_reply_once_although_their_tags_are_equal() {
        let (mut io, _) = connections();
        let mut forwarder = forwarder(&mut io);
        for client in [ANN, BOB] {
            forwarder.forward(origin(client), REQUEST, Vec::new(), &mut io);
        }
        assert_eq!(done(&mut io), [Did::Request(LEADER, 1), Did::Request(LEADER, 2)]);
        for _ in 0..2 {
            forwarder.handle_reply(frame(&result(2, 0)), &mut io);
        }
        assert_eq!(done(&mut io), [Did::Reply(BOB, 7, Code::Done)]);
    }

    #[test]
    fn requests_in_flight_are_retried_when_the_leader_changes_or_their_connection_closes() {
        let (mut io, _) = connections();
        let mut forwarder = forwarder(&mut io);
        forwarder.forward(origin(ANN), REQUEST, Vec::new(), &mut io);
        forwarder.forward_through(Some(FOLLOWER), origin(BOB), REQUEST, Vec::new(), &mut io);
        done(&mut io);
        io.forget(FOLLOWER);
        forwarder.tick(&mut io);
        assert_eq!(done(&mut io), [Did::Reply(BOB, 7, Code::Retry)]);
        forwarder.set_leader(None, &mut io);
        assert_eq!(done(&mut io), [Did::Reply(ANN, 7, Code::Retry)]);
    }

    #[test]
    fn nothing_is_forwarded_twice_or_to_a_congested_leader() {
        let (mut io, _) = connections();
        let mut forwarder = forwarder(&mut io);
        forwarder.forward(origin(FOLLOWER), REQUEST, Vec::new(), &mut io);
        assert_eq!(done(&mut io), [Did::Reply(FOLLOWER, 7, Code::NoLeader)]);
        io.set_unsent(LEADER, 3 * MB);
        forwarder.forward(origin(ANN), REQUEST, Vec::new(), &mut io);
        assert_eq!(done(&mut io), [Did::Reply(ANN, 7, Code::NoLeader)]);
    }

    #[test]
    fn a_slow_reader_gets_the_result_of_its_command_but_must_repeat_its_query() {
        let (mut io, budget) = connections();
        let mut forwarder = forwarder(&mut io);
        forwarder.forward(origin(ANN), REQUEST, vec![budget.commands.reserve(100)], &mut io);
        forwarder.forward(origin(ANN), REQUEST, Vec::new(), &mut io);
        done(&mut io);
        assert_eq!(budget.commands.used(), 100);
        io.set_unsent(ANN, MB);
        for tag in [1, 2] {
            forwarder.handle_reply(frame(&result(tag, 0)), &mut io);
        }
        assert_eq!(done(&mut io), [Code::Done, Code::Retry].map(|code| Did::Reply(ANN, 7, code)));
        assert_eq!(budget.commands.used(), 0);
    }
}

mod watchdog {
    use super::*;

    struct Watched {
        watchdog: Watchdog,
        shared: Shared,
        io: Outbox,
        now: Duration,
    }

    impl Watched {
        fn new() -> Watched {
            let shared = Shared::new(&Config::default(), &[]);
            let (io, _) = connections();
            Watched { watchdog: Watchdog::new(None), shared, io, now: Duration::ZERO }
        }

        /// Ticks once after this time. Returns whether the node counts as stuck.
        fn tick_after(&mut self, time: Duration) -> bool {
            self.now += time;
            self.watchdog.tick(self.now, true, &self.shared, &Timeouts::DEFAULT, &mut self.io);
            self.watchdog.stuck_in().is_some()
        }

        fn tick_each_second(&mut self, count: usize) -> Vec<bool> {
            (0..count).map(|_| self.tick_after(SECOND)).collect()
        }
    }

    #[test]
    fn a_call_is_stuck_after_five_seconds_until_it_returns() {
        let mut node = Watched::new();
        node.shared.activity.begin_write("add", 5);
        assert_eq!(node.tick_each_second(6), [false, false, false, false, false, true]);
        node.shared.activity.end();
        assert!(!node.tick_after(SECOND));
    }

    #[test]
    fn a_checkpoint_is_only_stuck_after_forty_seconds() {
        let mut node = Watched::new();
        node.shared.activity.begin("Durable::checkpoint", 5, None);
        assert_eq!(node.tick_each_second(40), [false; 40]);
        assert!(node.tick_after(SECOND));
    }

    #[test]
    fn a_call_counts_as_running_for_as_long_as_the_disk_could_hold_it_up() {
        let mut activity = Watched::new().shared.activity;
        let watched = activity.clone();
        let (sender, seen) = std::sync::mpsc::channel();
        let journal = move |_: &_| sender.send(watched.running().is_some()).unwrap();
        activity.journal = Some(std::sync::Arc::new(journal));
        activity.begin("sum", 5, None);
        activity.end();
        assert_eq!(seen.try_iter().collect::<Vec<_>>(), [true, true]);
    }

    #[test]
    fn many_short_calls_are_not_one_long_one() {
        let mut node = Watched::new();
        for _ in 0..10 {
            node.shared.activity.begin_write("add", 5);
            assert!(!node.tick_after(SECOND));
        }
    }

    #[test]
    fn a_pause_of_the_whole_process_is_not_blamed_on_the_call() {
        let mut node = Watched::new();
        node.shared.activity.begin_write("add", 5);
        assert!(!node.tick_after(SECOND));
        assert!(!node.tick_after(60 * SECOND));
    }

    #[test]
    fn a_stuck_query_is_refused_and_the_clients_are_sent_away_once() {
        let mut node = Watched::new();
        node.io.forget(CARL);
        node.shared.activity.begin("sum", 5, Some(origin(ANN)));
        node.tick_each_second(6);
        let done_at_first = done(&mut node.io);
        assert_eq!(done_at_first.len(), 3);
        for did in [Did::Reply(ANN, 7, Code::Refused), Did::Close(ANN), Did::Close(BOB)] {
            assert!(done_at_first.contains(&did), "{done_at_first:?}");
        }

        // An operator who connects now must be able to get the status.
        node.io.open(CARL, String::new(), Allowed::BOTH);
        node.io.set_party(CARL, Party::Client);
        node.tick_after(SECOND);
        assert_eq!(done(&mut node.io), []);
    }
}
