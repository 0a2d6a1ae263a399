//! Queries that are slow, or that stop their node.

use super::rig::{Counter, Rig, SECOND};
use crate::config::{NodeID, Timeouts};
use crate::error::ErrorKind;
use crate::fsm::applier::Applier;
use crate::fsm::context::{OrStop, leader_time, now, should_yield, yield_to_writes};
use crate::fsm::program::Program;
use crate::fsm::service::{NoResult, Service};
use crate::fsm::shared::Shared;
use crate::fsm::state::{Durable, Export, Kind, Records, Storable, StoreResult};
use crate::fsm::tasks::Task;
use crate::fsm::views::ViewQuery;
use crate::proto::frame::Code;
use crate::proto::log::Batch;
use crate::proto::message::{AdminRequest, Consistency};
use crate::server::io::Action;
use crate::time::microseconds;
use little_raft::LogId;
use std::io::Read;
use std::path::Path;

/// A durable counter whose views, like those of a database, see only what is committed. It always
/// opens empty, and has no views while the sum is 13.
#[derive(Default)]
struct Reports {
    counter: Counter,
    committed: u64,
    checkpoints: usize,
}

impl Durable for Reports {
    fn open(_: &Path) -> StoreResult<Self> {
        Ok(Reports::default())
    }

    fn records(&self) -> StoreResult<Records> {
        Ok(Records::new())
    }

    fn checkpoint(&mut self, _: &Records, _: &[Vec<u8>]) -> StoreResult<()> {
        self.committed = self.counter.sum;
        self.checkpoints += 1;
        Ok(())
    }

    fn export(&self) -> StoreResult<Export> {
        Err("these tests need no export".into())
    }

    fn import(&mut self, _: &mut dyn Read) -> StoreResult<()> {
        Err("these tests need no import".into())
    }

    fn view(&self) -> StoreResult<Self> {
        if self.committed == 13 {
            return Err("too many open files".into());
        }
        Ok(Reports { counter: Counter { sum: self.committed }, ..*self })
    }
}

impl Storable for Reports {
    const KIND: Kind<Self> = Kind::DURABLE;
}

impl Service for Reports {
    const COMMANDS: &'static [&'static str] = Counter::COMMANDS;
    type Client = ();

    fn apply(
        &mut self, method: &str, arguments: &[u8], reply: &mut Vec<u8>,
    ) -> Result<(), NoResult> {
        assert!(!should_yield(), "a write never yields");
        self.counter.apply(method, arguments, reply)
    }

    fn check(method: &str, arguments: &[u8]) -> Result<(), NoResult> {
        Counter::check(method, arguments)
    }

    /// The words in the name of the method say what it does before it returns the sum, or what it
    /// returns instead.
    fn query(&self, method: &str, arguments: &[u8], reply: &mut Vec<u8>) -> Result<(), NoResult> {
        let mut result = self.counter.sum;
        for word in method.split(' ') {
            match word {
                "slow" => yield_to_writes(),
                "polite" if should_yield() => return Ok(()),
                "deadly" => Err::<(), _>("on purpose").or_stop(),
                "positive" if self.counter.sum == 0 => return Err(NoResult::NotYet),
                "time" => result = microseconds(now()),
                "leader-time" => result = microseconds(leader_time()),
                _ => {}
            }
        }
        Counter { sum: result }.query(method, arguments, reply)
    }
}

fn cluster() -> Rig {
    let mut rig = Rig::cluster(3);
    for host in 1..=3 {
        rig.restart_with::<Reports>(host);
        rig.until(|rig| rig.is_ready(host));
    }
    assert_eq!(rig.admin(1, &AdminRequest::Transfer { to: NodeID(1) }).code, Code::Done);
    rig.advance(2 * SECOND);
    rig
}

#[track_caller]
fn only_view_query(rig: &mut Rig) -> ViewQuery {
    let mut queries = rig.take_view_queries(1);
    assert_eq!(queries.len(), 1);
    queries.remove(0)
}

#[test]
fn a_slow_query_holds_up_no_write_and_has_the_index_of_its_view() {
    let mut rig = cluster();
    for method in ["slow", "polite"] {
        let before = rig.write(1, 1);
        let sent = rig.begin_query(1, method, Consistency::Leader);
        let index = rig.server(1).shared.progress.applied();
        let query = only_view_query(&mut rig);
        assert_eq!(rig.write(1, 1), before + 1);
        assert_eq!(rig.read(1), before + 1);
        assert!(rig.take_view_queries(1).is_empty(), "a quick query needs no view");

        assert_eq!(rig.reply(sent), None);
        rig.finish(1, query);
        let reply = rig.wait(sent);
        assert_eq!((reply.sum(), reply.index), (before, index));
    }
}

#[test]
fn the_fifth_slow_query_gets_its_view_when_another_one_is_done() {
    let mut rig = cluster();
    rig.write(1, 7);
    let sent = [(); 5].map(|()| rig.begin_query(1, "slow", Consistency::Leader));
    let mut running = rig.take_view_queries(1);
    assert_eq!(running.len(), 4);
    rig.finish(1, running.remove(0));
    let fifth = only_view_query(&mut rig);
    rig.finish(1, fifth);
    assert_eq!([rig.wait(sent[0]).sum(), rig.wait(sent[4]).sum()], [7, 7]);
}

#[test]
fn a_query_is_cancelled_after_a_minute_on_its_view() {
    let mut rig = cluster();
    for (seconds, code) in [(59, Code::Done), (61, Code::Refused)] {
        let sent = rig.begin_query(1, "slow", Consistency::Leader);
        let query = only_view_query(&mut rig);
        rig.advance(seconds * SECOND);
        rig.finish(1, query);
        assert_eq!(rig.wait(sent).code, code);
    }
}

#[test]
fn a_slow_query_that_gets_no_view_is_refused() {
    let mut rig = cluster();
    rig.write(1, 13);
    let sent = rig.begin_query(1, "slow", Consistency::Leader);
    assert_eq!(rig.wait(sent).code, Code::Refused);
    assert_eq!(rig.write(1, 1), 14);
}

#[test]
fn a_slow_blocking_query_runs_again_after_a_change_and_not_before() {
    let mut rig = cluster();
    let sent = rig.begin_query(1, "slow positive", Consistency::Leader);
    let query = only_view_query(&mut rig);
    rig.finish(1, query);
    assert!(rig.take_view_queries(1).is_empty());

    rig.write(1, 0);
    let query = only_view_query(&mut rig);
    rig.write(1, 5);
    rig.finish(1, query);
    let query = only_view_query(&mut rig);
    rig.finish(1, query);
    assert_eq!(rig.wait(sent).sum(), 5);
}

#[test]
fn a_read_does_not_see_a_later_time_than_a_write_that_it_overtakes() {
    let mut rig = cluster();
    let session = rig.open_session(1);
    rig.crash(3);
    rig.host(1).hold(|action| matches!(action, Action::PersistLog(_)));
    rig.begin_write(1, session, 5);
    rig.advance(SECOND / 5);
    let raft = &rig.server(1).raft;
    let written_at = raft.log.entry(raft.commit + 1).unwrap().transitions[0].time;
    for host in [1, 2] {
        let read = rig.begin_query(host, "time", Consistency::Local);
        assert_eq!(rig.wait(read).sum(), written_at);
    }
    let read = rig.begin_query(1, "leader-time", Consistency::Leader);
    assert!(rig.wait(read).sum() > written_at);
}

#[test]
fn the_client_of_a_blocking_query_asks_again_each_second() {
    let mut rig = cluster();
    let sent = rig.begin_query(2, "positive", Consistency::Local);
    rig.advance(SECOND + SECOND / 10);
    assert_eq!(rig.reply(sent).unwrap().code, Code::NotYet);
}

#[test]
fn the_time_of_a_query_does_not_advance_while_it_waits_for_a_view() {
    let mut rig = cluster();
    let sent = [(); 5].map(|()| rig.begin_query(1, "slow time", Consistency::Local));
    rig.advance(5 * SECOND);
    for query in rig.take_view_queries(1) {
        rig.finish(1, query);
    }
    let query = only_view_query(&mut rig);
    rig.finish(1, query);
    let [first, .., last] = sent.map(|sent| rig.wait(sent).sum());
    assert!(last - first < 1_000_000);
}

#[test]
fn a_query_that_stops_its_node_is_refused_so_that_nobody_asks_the_next() {
    for (method, asked) in [("deadly", 1), ("deadly", 2), ("slow deadly", 1), ("slow deadly", 2)] {
        let mut rig = cluster();
        let sent = rig.begin_query(asked, method, Consistency::Leader);
        if method.contains("slow") {
            let query = only_view_query(&mut rig);
            rig.finish(1, query);
        }
        rig.until(|rig| !rig.runs(1));
        assert_eq!(rig.host(1).error.as_ref().unwrap().kind(), ErrorKind::MachineFailed);
        assert_eq!(rig.reply(sent).map(|reply| reply.code), Some(Code::Refused));
    }
}

#[test]
fn a_client_learns_that_its_slow_query_is_running_before_the_query_begins() {
    let mut rig = cluster();
    let sent = rig.begin_query(1, "slow", Consistency::Leader);
    only_view_query(&mut rig);
    assert!(rig.reply_with(sent, |code| code == Code::Running).is_some());
}

#[test]
fn a_forwarded_slow_query_is_refused_if_the_leader_dies_while_it_runs() {
    let mut rig = cluster();
    let sent = rig.begin_query(2, "slow", Consistency::Leader);
    only_view_query(&mut rig);
    rig.crash(1);
    assert_eq!(rig.wait(sent).code, Code::Refused);
}

#[test]
fn a_forwarded_slow_query_outlives_a_transfer_of_the_leadership() {
    let mut rig = cluster();
    rig.write(1, 7);
    let sent = rig.begin_query(2, "slow", Consistency::Leader);
    let query = only_view_query(&mut rig);
    assert_eq!(rig.admin(1, &AdminRequest::Transfer { to: NodeID(3) }).code, Code::Done);
    rig.finish(1, query);
    assert_eq!(rig.wait(sent).sum(), 7);
}

#[test]
fn views_that_always_overlap_get_a_break_after_a_minute() {
    let mut rig = cluster();
    rig.begin_query(1, "slow", Consistency::Leader);
    let mut previous = only_view_query(&mut rig);
    for _ in 0..2 {
        rig.advance(25 * SECOND);
        rig.begin_query(1, "slow", Consistency::Leader);
        let next = only_view_query(&mut rig);
        rig.finish(1, previous);
        previous = next;
    }
    rig.advance(15 * SECOND);
    rig.begin_query(1, "slow", Consistency::Leader);
    assert!(rig.take_view_queries(1).is_empty());

    rig.finish(1, previous);
    only_view_query(&mut rig);
    rig.advance(2 * SECOND);
    rig.begin_query(1, "slow", Consistency::Leader);
    only_view_query(&mut rig);
}

#[test]
fn a_slow_checkpoint_is_followed_by_time_for_writes() {
    let shared = Shared::new(&Rig::cluster(1).host(1).config, Reports::COMMANDS);
    let program = Program::of::<Reports>();
    let mut applier =
        Applier::open(&program, Path::new(""), shared, Timeouts::DEFAULT, Box::new(drop)).unwrap();
    // The first checkpoint takes three seconds.
    for (index, now, checkpoints) in [(1, 0, 1), (2, 3, 1), (3, 4, 2)] {
        let id = LogId { term: 1, index };
        let task =
            Task::Apply { id, batch: Batch::default(), origins: vec![], reservations: vec![] };
        applier.perform(now * SECOND, task).unwrap();
        applier.flush(now * SECOND).unwrap();
        assert_eq!(applier.state().downcast_ref::<Reports>().unwrap().checkpoints, checkpoints);
    }
}
