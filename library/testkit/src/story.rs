//! What has happened in a run, in the user's terms. It explains a failure, and two runs of the same
//! seed must have the same story.

use crate::engine::os::scheduler::{MachineID, Time, count, is_alive, machine, now, trace};
use crate::plan::{ReleaseID, plan};
use crate::summary::Summary;
use little_raft_cluster::Index;
use little_raft_cluster::store::Bytes;
use little_raft_codec::structure::hash_in_any_order;
use std::any::Any;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Debug};
use std::time::Duration;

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
    /// Each machine's latest event, and its latest call that has failed at once.
    latest: BTreeMap<(MachineID, Kind), String>,
    /// What each of the clients' commands is called.
    commands: BTreeMap<Bytes, String>,
    /// The calls that have not returned yet, keyed by the library's number for the call.
    open_calls: BTreeMap<u64, OpenCall>,
    pub(crate) summary: Summary,
}

struct Line {
    at: Time,
    machine: MachineID,
    kind: Kind,
    text: String,
    /// We leave out a crash loop, or a client that retries in a tight loop.
    is_repeat: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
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

pub(crate) fn finish() -> Story {
    let mut story = STORY.take();
    for call in story.open_calls.values() {
        story.summary.add_call(&story.commands[&call.command], None);
    }
    story
}

fn add(machine: MachineID, kind: Kind, text: String) {
    if is_alive() {
        trace!("m{machine} {text}");
        STORY.with_borrow_mut(|story| {
            let is_repeat = kind == Kind::Event
                && story.latest.insert((machine, kind), text.clone()).is_some_and(|it| it == text);
            story.lines.push(Line { at: now(), machine, kind, text, is_repeat });
        });
    }
}

pub(crate) fn add_event(machine: MachineID, text: String) {
    add(machine, Kind::Event, text);
}

/// The summary counts the faults of each sort, and leaves out their details.
pub(crate) fn add_fault(machine: MachineID, sort: &str, details: &str) {
    add_event(machine, format!("{sort}{details}"));
    let who = if machine == ALL { "all machines" } else { "a machine" };
    STORY.with_borrow_mut(|story| story.summary.add_fault(&format!("{who} {sort}")));
}

pub(crate) fn add_note(text: String) {
    add(machine(), Kind::Call, text);
}

/// `None` unless a client has submitted this command.
pub(crate) fn name_of(command: &Bytes) -> Option<String> {
    STORY.with_borrow(|story| story.commands.get(command).cloned())
}

/// A command or an outcome may have a `HashMap`, which is printed in any order.
pub(crate) fn is_same_text(one: &str, other: &str) -> bool {
    one == other || hash_in_any_order(one.as_bytes()) == hash_in_any_order(other.as_bytes())
}

pub(crate) fn add_commit(index: Index, command: &Bytes) {
    if let Some(text) = name_of(command) {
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
    let service = &plan().releases[release].service;
    let text = match result {
        Ok(outcome) => service.describe_outcome(&command, outcome),
        Err(error) => format!("the error {error:?}"),
    };
    trace!("gets {text}");
    STORY.with_borrow_mut(|story| {
        story.summary.add_call(&story.commands[&command], Some(&text));
        story.summary.has_successful_call |= result.is_ok_and(|it| service.is_success(it));
        let line = &mut story.lines[line];
        if result.is_err() && now() - line.at < Duration::from_millis(50) {
            let attempt = format!("{} {text}", line.text);
            line.is_repeat =
                story.latest.insert((line.machine, line.kind), attempt.clone()) == Some(attempt);
        }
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
        self.lines.iter().filter(|line| !line.is_repeat).map(Line::to_string).collect()
    }

    /// The calls that most likely have to do with a failure, and the events that led up to them. We
    /// pick the calls that have an ID from the failure's `message`, or else the latest calls.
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

    /// The positions of the last few lines before `end` that are wanted.
    fn latest(&self, end: usize, is_wanted: impl Fn(&Line) -> bool) -> BTreeSet<usize> {
        let wanted =
            (0..end).rev().filter(|it| !self.lines[*it].is_repeat && is_wanted(&self.lines[*it]));
        wanted.take(LINES_PER_SORT).collect()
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
    fn resembles(&self, other: &Line) -> bool {
        self.at == other.at
            && self.machine == other.machine
            && is_same_text(&self.text, &other.text)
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
