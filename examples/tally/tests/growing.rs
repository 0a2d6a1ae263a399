//! The counter becomes a `State`, as `docs/growing.md` shows.

use little_raft_cluster::endpoint::{Attempt, Callers};
use little_raft_cluster::testing::ReplicaCluster;
use little_raft_cluster::{Config, Host, StoreResult};
use std::sync::{Arc, Mutex};
use tally::{Answer, Counter, Data, Request, back_up};

#[test]
fn a_state_goes_on_from_the_backup_of_the_two_traits() -> StoreResult<()> {
    let new_counter = |_id| Counter { data: Arc::default(), callers: Callers::default() };
    let old: ReplicaCluster<Counter, Attempt<Request>, Arc<Data>> =
        ReplicaCluster::start_with_callers(3, new_counter, |it| &it.callers, |_, replica| replica);
    let add = |sequence, amount| Request::Add { session: 1, sequence, amount };
    let leader = old.wait_for_leader();
    let callers = old.with(leader, |counter| counter.callers.clone());
    for request in [Request::OpenSession, add(1, 40)] {
        old.wait_for("an answer", || callers.submit(request.clone()).wait().ok());
    }
    let old_term = old.control(leader).status().unwrap().term;
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("tally.backup");
    // The test cluster keeps its lock to itself, so we put the counter behind one of our own.
    let counter = old.with(leader, |it| Counter { data: it.data.clone(), callers });
    back_up(&Mutex::new(counter), &file)?;
    drop(old);

    let host = Host::open(dir.path().join("data"), "tally", "127.0.0.1:0")?;
    let replica = host.start("tally", Config::new([host.address()]), Data::default())?;
    replica.bootstrap_from(&file)?;
    assert_eq!(replica.submit(add(1, 40)).wait()?, Answer::Sum(40), "a retry");
    assert_eq!(replica.submit(add(2, 2)).wait()?, Answer::Sum(42));
    assert!(replica.wait_for_leadership().wait()?.term() > old_term);
    Ok(())
}
