//! A run can be recorded for the lab, and read again.

use little_raft_simulator::trace::{RoleView, Trace};
use little_raft_simulator::{Registers, Simulation};

#[test]
fn a_recorded_run_can_be_read() {
    let mut messages = 0;
    let mut crashes = 0;
    for seed in 7..9 {
        let simulation = Simulation::new(Registers::default(), seed);
        let mut simulation = simulation.recorded("a test", |write| write.number.to_string());
        simulation.run().expect("all invariants hold");
        let recorder = simulation.recording().expect("it is recorded");
        recorder.note("the end");
        let mut file = Vec::new();
        recorder.write(&mut file).expect("memory can be written");
        let text = String::from_utf8(file).expect("it is text");

        let trace = Trace::parse(&text).expect("it is a trace");
        assert_eq!(trace.title, "a test");
        assert!(trace.steps.is_sorted_by_key(|step| step.at));
        for step in &trace.steps {
            messages += step.packets.len();
            let is_down = |role| role == RoleView::Down;
            crashes += step.replicas.iter().filter(|replica| is_down(replica.role)).count();
        }
        let last = trace.steps.last().expect("there are steps");
        assert_eq!(last.notes.last().map(String::as_str), Some("the end"));
        // At the end of a run the cluster works, so there is a leader, and its log is committed.
        let leaders = last.replicas.iter().filter(|replica| replica.role == RoleView::Leader);
        let leader = leaders.max_by_key(|leader| leader.term).expect("there is a leader");
        assert_eq!(leader.commit, leader.last().index);
    }
    assert!(messages > 0 && crashes > 0);
}
