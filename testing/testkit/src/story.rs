//! What has happened in a run, in the user's terms. It explains a failure, and two runs of the same
//! seed must have the same story.

use crate::engine::os::scheduler::{MachineID, Time, count, is_alive, machine, now, trace};
use crate::plan::{ReleaseID, plan};
use little_raft_cluster::Index;
use little_raft_cluster::store::Bytes;
use little_raft_codec::structure::hash_in_any_order;
use std::any::Any;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Debug};

/// Stands for all machines.
pub(crate) const ALL: MachineID = 0;
/// A short story has at most this many lines of each sort, so that it fits on a screen.
const LINES_PER_SORT: usize = 8;
const MAX_LINE_CHARS: usize = 240;

#[derive(Default)]
pub(crate) struct Story {
    lines: Vec<Line>,
    /// The digests of the states that we have compared, in the order in which we did.
    digests: Vec<(Index, u64)>,
    pub(crate) is_going_to_be_compared: bool,
    /// What each of the clients' commands is called.
    commands: BTreeMap<Bytes, String>,
    /// By the library's number for the call.
    open_calls: BTreeMap<u64, OpenCall>,
}

struct Line {
    at: Time,
    machine: MachineID,
    kind: Kind,
    text: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A fault, an election, or something that the operator does.
    Event,
    /// A call that has succeeded, or a note.
    Call,
    /// A call that has failed, or has not returned.
    FailedCall,
    Commit,
}

struct OpenCall {
    line: usize,
    command: Bytes,
    release: ReleaseID,
}

thread_local! {
    static STORY: RefCell<Story> = RefCell::default();
}

pub(crate) fn begin(is_going_to_be_compared: bool) {
    STORY.set(Story { is_going_to_be_compared, ..Story::default() });
}

pub(crate) fn finish() -> Story {
    STORY.take()
}

/// If not, it needs no digests that only serve for the comparison with another run.
pub(crate) fn is_going_to_be_compared() -> bool {
    STORY.with_borrow(|story| story.is_going_to_be_compared)
}

fn add(machine: MachineID, kind: Kind, text: String) {
    if is_alive() {
        trace!("m{machine} {text}");
        STORY.with_borrow_mut(|story| story.lines.push(Line { at: now(), machine, kind, text }));
    }
}

pub(crate) fn add_event(machine: MachineID, text: String) {
    add(machine, Kind::Event, text);
}

pub(crate) fn add_note(text: String) {
    add(machine(), Kind::Call, text);
}

pub(crate) fn add_commit(index: Index, command: &Bytes) {
    if let Some(text) = STORY.with_borrow(|story| story.commands.get(command).cloned()) {
        count("committed calls");
        add(machine(), Kind::Commit, format!("commits {text} in entry {index}"));
    }
}

pub(crate) fn add_digest(index: Index, digest: u64) {
    STORY.with_borrow_mut(|story| story.digests.push((index, digest)));
}

pub(crate) fn begin_call(call: u64, command: &[u8], release: ReleaseID) {
    let command = Bytes::copy_from_slice(command);
    let Some(text) = plan().releases[release].service.describe_command(&command) else { return };
    add(machine(), Kind::FailedCall, format!("submits {text}"));
    STORY.with_borrow_mut(|story| {
        story.commands.insert(command.clone(), text);
        story.open_calls.insert(call, OpenCall { line: story.lines.len() - 1, command, release });
    });
}

/// Adds the result to the line of its call.
pub(crate) fn end_call(call: u64, result: Result<&dyn Any, &dyn Debug>) {
    let open = STORY.with_borrow_mut(|story| story.open_calls.remove(&call));
    let Some(OpenCall { line, command, release }) = open else { return };
    let text = match result {
        Ok(outcome) => plan().releases[release].service.describe_outcome(&command, outcome),
        Err(error) => format!("the error {error:?}"),
    };
    trace!("gets {text}");
    STORY.with_borrow_mut(|story| {
        let line = &mut story.lines[line];
        line.text += &format!(", and at {:.3} s gets {text}", now().as_secs_f64());
        line.kind = if result.is_ok() { Kind::Call } else { Kind::FailedCall };
    });
}

/// The numbers that may be [unique IDs](crate::unique_id).
fn ids_in(text: &str) -> impl Iterator<Item = &str> {
    text.split(|it: char| !it.is_ascii_digit()).filter(|number| number.len() >= 4)
}

impl Story {
    pub(crate) fn in_full(&self) -> String {
        self.lines.iter().map(Line::to_string).collect()
    }

    /// The calls that most likely have to do with a failure, and the events that led up to them.
    /// Those are the calls with an ID from its message, or else the latest ones.
    pub(crate) fn in_short(&self, message: &str) -> String {
        let ids = BTreeSet::from_iter(ids_in(message));
        let end = self.lines.len();
        let mut shown = self.latest(end, |line| ids_in(&line.text).any(|id| ids.contains(id)));
        if shown.is_empty() {
            shown = self.latest(end, |line| matches!(line.kind, Kind::Call | Kind::Commit));
            shown.extend(self.latest(end, |line| line.kind == Kind::FailedCall));
        }
        // The fault that spoils a call may come just before it, or at any time until the end.
        let first = shown.first().copied().unwrap_or(end);
        let is_event = |line: &Line| line.kind == Kind::Event;
        shown.extend(self.latest(first, is_event).into_iter().rev().take(3));
        shown.extend((first..end).filter(|it| is_event(&self.lines[*it])).take(3));
        shown.extend(self.latest(end, is_event));
        shown.into_iter().map(|position| self.lines[position].to_string()).collect()
    }

    /// The positions of the last few lines before `end` that are wanted. A client may retry in a
    /// tight loop, so we only take the first two of the lines that follow each other closely.
    fn latest(&self, end: usize, is_wanted: impl Fn(&Line) -> bool) -> BTreeSet<usize> {
        let wanted = Vec::from_iter((0..end).filter(|position| is_wanted(&self.lines[*position])));
        let bursts = wanted.chunk_by(|a, b| self.lines[*a].is_retried_by(&self.lines[*b]));
        let thinned = bursts.flat_map(|burst| burst.iter().take(2).copied());
        thinned.rev().take(LINES_PER_SORT).collect()
    }

    /// Describes where another run of the same seed has gone another way.
    pub(crate) fn difference(&self, other: &Story) -> Option<String> {
        let mut lines = self.lines.iter().zip(&other.lines);
        if let Some((own, other)) = lines.find(|(own, other)| !own.resembles(other)) {
            return Some(format!("These are the first lines that differ:\n\n{own}{other}"));
        }
        let mut digests = self.digests.iter().zip(&other.digests);
        if let Some(((index, _), _)) = digests.find(|(own, other)| own != other) {
            return Some(format!(
                "The calls were the same, but not the states after entry {index}.\n"
            ));
        }
        (self.lines.len() != other.lines.len())
            .then(|| "One of the runs has ended earlier.\n".into())
    }
}

impl Line {
    /// A command or an outcome may have a `HashMap`, which is printed in any order.
    fn resembles(&self, other: &Line) -> bool {
        let hash = |line: &Line| hash_in_any_order(line.text.as_bytes());
        self.at == other.at && self.machine == other.machine && hash(self) == hash(other)
    }

    fn is_retried_by(&self, next: &Line) -> bool {
        let have_failed = self.kind == Kind::FailedCall && next.kind == Kind::FailedCall;
        have_failed && self.machine == next.machine && (next.at - self.at).as_millis() < 50
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Line { at, machine, text, .. } = self;
        let who = if *machine == ALL { "all machines".into() } else { format!("m{machine}") };
        let rest = if text.chars().count() > MAX_LINE_CHARS { "…" } else { "" };
        writeln!(f, "{:8.3} s  {who} {text:.MAX_LINE_CHARS$}{rest}", at.as_secs_f64())
    }
}
