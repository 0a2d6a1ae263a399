//! The replies that the thread of the state has written, on their way to the loop of the node.

use crate::state::tasks::{Origin, Report, Reporter};
use crate::wire::frames::{Kind, write_frame};
use crate::wire::values::within_frame;
use crossbeam_channel::unbounded;
use foldhash::HashMap;
use std::mem::take;

/// After replies that are this long together, the thread waits until the node has taken them.
const LARGE_REPLIES: usize = 1 << 20;

/// Replies that were not handed over yet.
pub(crate) struct Replies {
    /// Their frames, by connection.
    frames: HashMap<u64, Vec<u8>>,
    size: usize,
    report: Reporter,
}

impl Replies {
    pub(crate) fn new(report: Reporter) -> Replies {
        Replies { frames: HashMap::default(), size: 0, report }
    }

    /// How many bytes they have.
    pub(crate) fn size(&self) -> usize {
        self.size
    }

    pub(crate) fn add(&mut self, origin: Origin, result: &[u8]) {
        let result = &*within_frame(result);
        let frames = self.frames.entry(origin.connection).or_default();
        write_frame(frames, Kind::Reply, origin.tag, |to| to.extend(result));
        self.size += result.len();
    }

    /// Hands them over.
    pub(crate) fn send(&mut self) {
        if self.frames.is_empty() {
            return;
        }
        let replies = take(&mut self.frames);
        if take(&mut self.size) <= LARGE_REPLIES {
            return (self.report)(Report::Replies { replies, taken: None });
        }
        let (sender, is_taken) = unbounded();
        (self.report)(Report::Replies { replies, taken: Some(sender) });
        // Nothing is ever sent: this ends when the node drops the sender. Then it is known which clients do not read
        // their answers.
        let _ = is_taken.recv();
    }
}
