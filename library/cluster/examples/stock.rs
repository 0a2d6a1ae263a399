//! A shop's stock, tested on a cluster that gets partitioned, restarted and enlarged.

use little_raft_cluster::{Error, State, TestCluster};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Stock {
    apples: i64,
}

impl State for Stock {
    type Command = i64;
    type Outcome = bool;

    /// Adds apples, or takes them if there are enough. Returns whether it did.
    fn apply(&mut self, apples: i64) -> bool {
        let is_possible = self.apples + apples >= 0;
        if is_possible {
            self.apples += apples;
        }
        is_possible
    }
}

#[cfg_attr(test, test)]
fn main() -> Result<(), Error> {
    // Three replicas, which take a snapshot every few commands.
    let mut cluster = TestCluster::of(Stock::default(), 3);
    cluster.submit(10)?;

    // A partitioned leader only has its own copy to show. The others carry on without it.
    let old_leader = cluster.wait_for_leader()?;
    cluster.partition([old_leader]);
    assert_eq!(cluster.replica(old_leader).read_stale(|stock| stock.apples)?, 10);
    for order in 1..=12 {
        assert_eq!(cluster.submit(-1)?, order <= 10);
    }
    assert_eq!(cluster.read(|stock| stock.apples)?, 0);

    // The others have compacted their logs by now, so the old leader needs a snapshot to catch up.
    cluster.heal();
    assert_eq!(cluster.wait_until_converged(|stock| stock.apples)?, 0);

    cluster.submit(7)?;
    cluster.restart_all();
    cluster.add_member(4)?;
    assert_eq!(cluster.wait_until_converged(|stock| stock.apples)?, 7);
    Ok(())
}
