//! States with a field that differs from copy to copy.

use crate::support::*;
use little_raft_cluster::backup::{Recovery, recover};
use little_raft_cluster::{Handle, State, Store};
use serde::{Deserialize, Deserializer, Serialize};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// Like a type that writes a pointer, unless a later release has fixed that.
#[derive(Clone, Serialize)]
struct Pointer<const VARIES: bool>(u64);

impl<const VARIES: bool> Default for Pointer<VARIES> {
    fn default() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        Pointer(if VARIES { NEXT.fetch_add(1, SeqCst) } else { 0 })
    }
}

impl<'de, const VARIES: bool> Deserialize<'de> for Pointer<VARIES> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        u64::deserialize(from).map(|_| Pointer::default())
    }
}

/// A bad release has another `STEP`.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Visits<const VARIES: bool = true, const STEP: u64 = 1> {
    count: u64,
    sketch: Option<Pointer<VARIES>>,
}

impl<const VARIES: bool, const STEP: u64> State for Visits<VARIES, STEP> {
    /// Whether the state has a sketch afterwards.
    type Command = bool;
    type Outcome = ();

    fn apply(&mut self, has_sketch: bool) {
        self.count += STEP;
        self.sketch = has_sketch.then(Pointer::default);
    }
}

fn count_at(replica: &Handle<Visits>) -> u64 {
    insist(|| replica.read(|visits| visits.count).wait())
}

fn assert_no_alarm<S: Store>(replica: &Handle<S>) {
    for alarm in ["sees that the replicas' states differ", "refuses calls"] {
        assert_eq!(warnings_with(&format!("{} of main {alarm}", replica.address())), 0);
    }
}

#[test]
fn replicas_agree_despite_a_varying_field_and_warn_of_it_once() {
    keep_warnings();
    let disks = Disks::new(3, 0).calm();
    let [first, second, third] = disks.bootstrap::<Visits, 3>();
    for _ in 0..2 {
        first.submit(true).wait().unwrap();
        wait_for_agreement(&first);
    }
    let warning = format!("{} of main does not compare the field `sketch`", first.address());
    assert_eq!(warnings_with(&warning), 1);

    disks.kill(3, third);
    let third = disks.start::<Visits>(3);
    assert_eq!(count_at(&third), 2);
    third.snapshot().wait().unwrap();
    drop(third);
    let third = disks.start::<Visits>(3);
    assert_eq!(count_at(&third), 2);
    wait_for_agreement(&third);
    [first, second, third].iter().for_each(assert_no_alarm);
}

#[test]
fn initial_states_may_have_a_varying_field() {
    let disks = Disks::new(3, 0).calm();
    let initial = || Visits { count: 7, sketch: Some(Pointer::default()) };
    let replicas = [1, 2, 3].map(|id| disks.try_start(id, initial()).unwrap());
    assert_eq!(replicas.each_ref().map(count_at), [7; 3]);
}

#[test]
fn a_difference_beside_a_varying_field_is_still_found() {
    let disks = Disks::new(3, 0).calm();
    let good = [1, 2].map(|id| disks.start::<Visits>(id));
    let bad = disks.start::<Visits<true, 2>>(3);
    insist(|| good[0].read(|_| ()).wait());
    make_leader(&good[0]);
    good[0].submit(true).wait().unwrap();
    wait_until_diverged(&bad);
    assert_eq!(good.each_ref().map(count_at), [1, 1]);
}

#[test]
fn a_field_that_only_varies_in_one_build_is_left_out_by_all() {
    keep_warnings();
    let disks = Disks::new(3, 0).calm();
    let fixed = [1, 2].map(|id| disks.start::<Visits<false>>(id));
    let varying = disks.start::<Visits>(3);
    assert_eq!(count_at(&varying), 0);
    varying.submit(true).wait().unwrap();
    wait_for_agreement(&varying);
    assert_no_alarm(&varying);
    fixed.iter().for_each(assert_no_alarm);
}

#[test]
fn a_sole_voter_replays_past_a_digest_that_has_a_varying_field() {
    let mut disks = Disks::new(1, 0).calm();
    disks.config.snapshot_bytes = usize::MAX;
    disks.config.consistency_check_interval = Some(100 * DEADLINE);
    let [replica] = disks.bootstrap::<Visits, 1>();
    wait_for_agreement(&replica);
    replica.submit(true).wait().unwrap();
    wait_for_agreement(&replica);
    // The field is gone by the end of the replay, so a probe there would find nothing.
    replica.submit(false).wait().unwrap();
    disks.kill(1, replica);
    let replica = disks.start::<Visits>(1);
    assert_eq!(count_at(&replica), 2);

    replica.submit(true).wait().unwrap();
    wait_for_agreement(&replica);
    drop(replica);
    assert_eq!(count_at(&disks.start::<Visits>(1)), 3);
}

#[test]
fn a_recovery_is_not_refused_because_of_a_varying_field() {
    let disks = Disks::new(1, 0).calm();
    let [replica] = disks.bootstrap::<Visits, 1>();
    replica.submit(true).wait().unwrap();
    wait_for_agreement(&replica);
    disks.kill(1, replica);
    let empty = |_: &_| Ok(Visits::<true>::default());
    let recovered = recover([disks.dir(1)], "main", Recovery::from_quorum(), empty).unwrap();
    assert_eq!(recovered.state.count, 1);
}

#[test]
fn a_sole_voter_does_not_outvote_its_learner_with_a_varying_field() {
    keep_warnings();
    let disks = Disks::new(1, 1).calm();
    let [voter] = disks.bootstrap::<Visits, 1>();
    let learner = disks.start::<Visits>(2);
    insist(|| voter.add_learner(learner.address()).wait());
    assert_eq!(count_at(&learner), 0);
    voter.submit(true).wait().unwrap();
    wait_for_agreement(&voter);
    assert_eq!(count_at(&learner), 1);
    assert_no_alarm(&learner);
}
