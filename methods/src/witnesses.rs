//! Keeps a node that lacks an enabled timer from showing a state in which it has skipped that timer.
//!
//! Timers are not in the log, and only a timer's own code knows when it is due. So a node that was
//! rolled back, or whose release deletes a timer, cannot tell whether its state is still right. It
//! relies on the nodes that have the timer, its *witnesses*. Their notes say how many commands they
//! have applied, and how often the timer has fired in those.
//!
//! The node applies the log as usual, but holds back each answer until a witness has got just as
//! far without another firing. If there was one, the node is outdated.
//!
//! This ends when a program without the timer is enabled. The library has to accept its release
//! first, and the firings are a part of the digest, so by then we know that nobody has missed one.

use crate::header::Header;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What is known about each timer. The keys are checksums of the names, because a note must be small.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Testimony {
    timers: BTreeMap<u32, Count>,
}

/// How many commands a node has applied, and how often a timer has fired during them.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Count {
    commands: u64,
    firings: u64,
}

impl Testimony {
    /// That of a node which has these timers.
    pub(crate) fn of(header: &Header, timers: &[&str]) -> Testimony {
        let count = |timer| Count { commands: header.commands, firings: header.firings_of(timer) };
        Testimony { timers: timers.iter().map(|timer| (key_of(timer), count(timer))).collect() }
    }

    pub(crate) fn merge(&mut self, other: &Testimony) {
        for (key, count) in &other.timers {
            let latest = self.timers.entry(*key).or_default();
            *latest = (*latest).max(*count);
        }
    }

    /// Whether a witness of this timer has got as far as `header`.
    pub(crate) fn covers(&self, header: &Header, timer: &str) -> bool {
        self.count_of(timer).commands >= header.commands
    }

    /// Says why a node that only has `own_timers` is outdated, if another timer has fired more
    /// often than its `header` says. That firing may still lie ahead of the node.
    pub(crate) fn objection(&self, header: &Header, own_timers: &[&str]) -> Option<String> {
        let has_fired = |timer: &&str| self.count_of(timer).firings > header.firings_of(timer);
        let timer = header.timers_other_than(own_timers).find(has_fired)?;
        Some(format!("the timer `{timer}` has fired, and this release does not have it"))
    }

    fn count_of(&self, timer: &str) -> Count {
        self.timers.get(&key_of(timer)).copied().unwrap_or_default()
    }
}

fn key_of(timer: &str) -> u32 {
    crc32fast::hash(timer.as_bytes())
}
