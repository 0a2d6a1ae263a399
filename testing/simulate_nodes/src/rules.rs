//! Counts the seeds that reach each rule which stops a node, refuses a change or gives up the
//! leadership. `build.rs` finds the rules in the source, and the node logs each one that it applies.
//!
//! A rule that no seed reaches is either dead code, or guards against something that the simulator
//! has yet to model.

use log::{LevelFilter, Log, Metadata, Record};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

/// One rule in each line: its place, such as `server/members/admin.rs:17`, and the code there.
const RULES: &str = include_str!(concat!(env!("OUT_DIR"), "/rules.txt"));

thread_local! {
    /// The source locations that the current run has reached.
    static REACHED: RefCell<BTreeSet<String>> = const { RefCell::new(BTreeSet::new()) };
}

struct Listener;

impl Log for Listener {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target() == "rules"
    }

    fn log(&self, record: &Record<'_>) {
        if self.enabled(record.metadata())
            && let Some((_, location)) =
                record.args().to_string().replace('\\', "/").rsplit_once("src/")
            && let Some((place, _column)) = location.rsplit_once(':')
        {
            REACHED.with_borrow_mut(|reached| reached.insert(place.into()));
        }
    }

    fn flush(&self) {}
}

/// How many runs have reached each rule.
#[derive(Debug)]
pub struct Rules {
    runs: BTreeMap<&'static str, u64>,
}

impl Rules {
    /// Begins to count the runs on this thread. This installs the logger of the process.
    pub fn listen() -> Rules {
        // This only fails if we have been here before.
        let _ = log::set_logger(&Listener);
        log::set_max_level(LevelFilter::Trace);
        REACHED.take();
        Rules { runs: RULES.lines().map(|rule| (rule, 0)).collect() }
    }

    /// Call this after each run.
    pub fn end_run(&mut self) {
        let reached = REACHED.take();
        for (rule, runs) in &mut self.runs {
            *runs += u64::from(rule.split_once(' ').is_some_and(|(at, _)| reached.contains(at)));
        }
    }

    /// Each rule, and how many runs have reached it.
    pub fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.runs.iter().map(|(rule, runs)| (*rule, *runs))
    }
}
