//! What happens when the user's methods are slow.

use crate::support::*;
use little_raft::Snapshot;
use log::{LevelFilter, Log, Metadata, Record};
use std::sync::{Arc, Mutex};
use std::thread::{self, ThreadId};

#[test]
fn heartbeats_leave_between_slow_transitions() {
    let replica = Running::leader();
    replica.user().event = Some(("apply_transition", Event::Sleep(HEARTBEAT)));
    replica.user().pending.extend((1..=40).map(Write));
    let before = replica.user().iterations.get();
    replica.notify_transition.send(()).unwrap();
    replica.wait_until("all numbers", |user| user.written.len() == 41);
    let iterations = replica.user().iterations.get() - before;
    assert!(
        iterations >= 30,
        "{iterations} iterations for 40 transitions, each as long as a heartbeat timeout"
    );
}

/// Records what the library logs, along with the thread that logged it.
struct Logger {
    lines: Mutex<Vec<(ThreadId, String)>>,
}

static LOGGER: Logger = Logger { lines: Mutex::new(Vec::new()) };

impl Log for Logger {
    fn enabled(&self, _metadata: &Metadata) -> bool {
        true
    }

    fn log(&self, record: &Record) {
        let line = (thread::current().id(), record.args().to_string());
        self.lines.lock().unwrap().push(line);
    }

    fn flush(&self) {}
}

#[test]
fn a_slow_method_causes_a_warning() {
    log::set_logger(&LOGGER).unwrap();
    log::set_max_level(LevelFilter::Warn);
    for method in ["apply_transition", "create_snapshot", "set_snapshot", "persist"] {
        let event = Some((method, Event::Sleep(HEARTBEAT * 2)));
        let first = Snapshot { last_included_index: 0, last_included_term: 0, data: vec![5] };
        let first_snapshot = Some(first);
        let user = Arc::new(Mutex::new(User { event, first_snapshot, ..User::default() }));
        let storage =
            TestStorage { memory: Memory::default(), user: user.clone(), successes: usize::MAX };
        let replica = new_replica(&user).with_snapshots(1).with_storage(storage);
        let replica = Running::start(&user, replica);
        let thread = replica.thread_id();
        replica.wait_until("a warning", |_| {
            let lines = LOGGER.lines.lock().unwrap();
            lines.iter().any(|(of, line)| *of == thread && line.contains("delayed heartbeats"))
        });
    }
}
