//! Files that say what the replicas of a cluster did, step by step. The lab (`examples/lab`) shows
//! them.
//!
//! A [`Recorder`] gets the whole state after each step, and writes only the changes.
//! [`Trace::parse`] rebuilds the states from them.
//!
//! ```
//! use little_raft::raft::Raft;
//! use little_raft_simulator::trace::{Recorder, ReplicaView, Trace};
//! use std::{collections::BTreeSet, time::Duration};
//!
//! let heartbeat = Duration::from_millis(100);
//! let election = Duration::from_millis(500)..=Duration::from_millis(1000);
//! let mut raft: Raft<String> =
//!     Raft::new(1, BTreeSet::from([1]), String::new(), heartbeat, election, 7);
//! let mut recorder = Recorder::new("a single replica");
//! for iteration in 0..25 {
//!     let now = iteration * Duration::from_millis(50);
//!     little_raft_simulator::ready(&mut raft, now);
//!     raft.persisted();
//!     let replicas = vec![ReplicaView::of(&raft, String::clone)];
//!     recorder.add(now, vec!["an iteration".into()], replicas, vec![]);
//! }
//!
//! let mut file = Vec::new();
//! recorder.write(&mut file).unwrap();
//! let trace = Trace::parse(&String::from_utf8(file).unwrap()).unwrap();
//! assert_eq!(trace.steps.last().unwrap().replicas[0].commit, 1);
//! ```

mod text;
mod view;

pub(crate) use text::{message, update};
pub use view::{EntryView, PeerView, ReplicaView, RoleView};

use little_raft::{Body, Entry, Message, Snapshot};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The version of the format.
const VERSION: u32 = 1;
/// The maximum number of steps in a file. For a longer run, we keep the last ones.
const MAX_STEPS: usize = 10_000;

/// A message in flight.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Packet {
    /// The message, with its transitions as text.
    pub message: Message<String, ()>,
}

impl Packet {
    /// `text` formats a transition.
    pub fn of<T, D>(message: &Message<T, D>, text: impl Fn(&T) -> String) -> Packet {
        let body = match &message.body {
            Body::RequestVote { last, pre_vote, early } => {
                Body::RequestVote { last: *last, pre_vote: *pre_vote, early: *early }
            }
            Body::Vote { pre_vote } => Body::Vote { pre_vote: *pre_vote },
            Body::Append { prev, entries, commit, sent_at } => {
                let mut written = Vec::new();
                for entry in entries {
                    written.push(Entry {
                        term: entry.term,
                        transitions: Arc::new(entry.transitions.iter().map(&text).collect()),
                        membership: entry.membership.clone(),
                    });
                }
                Body::Append { prev: *prev, entries: written, commit: *commit, sent_at: *sent_at }
            }
            Body::InstallSnapshot { snapshot, membership, sent_at } => Body::InstallSnapshot {
                snapshot: Snapshot {
                    last_included_index: snapshot.last_included_index,
                    last_included_term: snapshot.last_included_term,
                    data: (),
                },
                membership: membership.clone(),
                sent_at: *sent_at,
            },
            Body::AppendResponse { success, last, commit, sent_at } => Body::AppendResponse {
                success: *success,
                last: *last,
                commit: *commit,
                sent_at: *sent_at,
            },
            Body::TimeoutNow => Body::TimeoutNow,
            Body::NewerTerm => Body::NewerTerm,
            _ => unreachable!("traces must cover every kind of message"),
        };
        let Message { from_id, to_id, term, .. } = *message;
        Packet { message: Message::new(from_id, to_id, term, body) }
    }
}

/// A message with a number that stays the same until it is gone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Numbered {
    /// The number.
    pub number: u64,
    /// The message.
    pub packet: Packet,
}

/// The cluster after one step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The time since the beginning.
    pub at: Duration,
    /// Sentences that describe what happened.
    pub notes: Vec<String>,
    /// The replicas, in the order of their ids.
    pub replicas: Vec<Arc<ReplicaView>>,
    /// The messages in flight.
    pub packets: Vec<Arc<Numbered>>,
}

/// A run, as it was recorded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trace {
    /// The title of the run.
    pub title: String,
    /// The steps, in chronological order. There is at least one.
    pub steps: Vec<Step>,
}

/// The first line of a file.
#[derive(Serialize, Deserialize)]
struct Header {
    little_raft_trace: u32,
    title: String,
}

/// Every line after the header holds the changes from one step.
#[derive(Serialize, Deserialize)]
struct Changes {
    /// In microseconds.
    at: u64,
    notes: Vec<String>,
    replicas: Vec<Arc<ReplicaView>>,
    sent: Vec<Arc<Numbered>>,
    gone: Vec<u64>,
}

/// Records a run.
#[derive(Clone, Debug)]
pub struct Recorder {
    title: String,
    steps: VecDeque<Step>,
    sent: u64,
}

impl Recorder {
    /// Begins a trace.
    pub fn new(title: impl Into<String>) -> Recorder {
        Recorder { title: title.into(), steps: VecDeque::new(), sent: 0 }
    }

    /// Adds the state after a step: all replicas, including those that are down, and all messages
    /// in flight. Does nothing if the state is unchanged.
    pub fn add(
        &mut self, at: Duration, notes: Vec<String>, replicas: Vec<ReplicaView>,
        packets: Vec<Packet>,
    ) {
        let mut step = Step { at, notes, replicas: Vec::new(), packets: Vec::new() };
        let last = self.steps.back();
        let mut old_packets = last.map(|last| last.packets.clone()).unwrap_or_default();
        for replica in replicas {
            let same = last.and_then(|last| last.replicas.iter().find(|old| ***old == replica));
            step.replicas.push(same.cloned().unwrap_or_else(|| Arc::new(replica)));
        }
        for packet in packets {
            let same = old_packets.iter().position(|old| old.packet == packet);
            step.packets.push(match same {
                Some(index) => old_packets.remove(index),
                None => {
                    self.sent += 1;
                    Arc::new(Numbered { number: self.sent, packet })
                }
            });
        }
        let is_same = |last: &Step| last.replicas == step.replicas && last.packets == step.packets;
        if step.notes.is_empty() && self.steps.back().is_some_and(is_same) {
            return;
        }
        if self.steps.len() == MAX_STEPS {
            self.steps.pop_front();
        }
        self.steps.push_back(step);
    }

    /// Adds a sentence to the last step, for example how the run ended.
    pub fn note(&mut self, note: impl Into<String>) {
        if let Some(last) = self.steps.back_mut() {
            last.notes.push(note.into());
        }
    }

    /// Writes the trace into a file.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, path: &Path) -> io::Result<()> {
        let mut file = BufWriter::new(File::create(path)?);
        self.write(&mut file)?;
        file.flush()
    }

    /// Writes the trace, one step per line.
    ///
    /// # Errors
    /// If `to` cannot be written.
    pub fn write(&self, mut to: impl Write) -> io::Result<()> {
        let header = Header { little_raft_trace: VERSION, title: self.title.clone() };
        writeln!(to, "{}", serde_json::to_string(&header)?)?;
        let mut last = Step {
            at: Duration::ZERO,
            notes: Vec::new(),
            replicas: Vec::new(),
            packets: Vec::new(),
        };
        for step in &self.steps {
            let changes = Changes {
                at: u64::try_from(step.at.as_micros()).unwrap_or(u64::MAX),
                notes: step.notes.clone(),
                replicas: new_ones(&step.replicas, &last.replicas),
                sent: new_ones(&step.packets, &last.packets),
                gone: new_ones(&last.packets, &step.packets).iter().map(|old| old.number).collect(),
            };
            writeln!(to, "{}", serde_json::to_string(&changes)?)?;
            last = step.clone();
        }
        Ok(())
    }
}

/// What is in the first list, but not in the second one.
fn new_ones<V>(these: &[Arc<V>], others: &[Arc<V>]) -> Vec<Arc<V>> {
    let is_new = |value: &&Arc<V>| !others.iter().any(|other| Arc::ptr_eq(value, other));
    these.iter().filter(is_new).cloned().collect()
}

impl Trace {
    /// Whether a text begins like a trace.
    pub fn is_trace(text: &str) -> bool {
        text.starts_with("{\"little_raft_trace\":")
    }

    /// Reads what a [`Recorder`] has written.
    ///
    /// # Errors
    /// A sentence that says what is wrong with the text.
    pub fn parse(text: &str) -> Result<Trace, String> {
        let mut lines = text.lines();
        let first = lines.next().unwrap_or_default();
        let header: Header = serde_json::from_str(first)
            .map_err(|_| "this file is not a Little Raft trace".to_string())?;
        if header.little_raft_trace != VERSION {
            let version = header.little_raft_trace;
            return Err(format!("this trace has format {version}, but only {VERSION} can be read"));
        }
        let mut trace = Trace { title: header.title, steps: Vec::new() };
        for (number, line) in (2..).zip(lines) {
            let changes: Changes = serde_json::from_str(line)
                .map_err(|error| format!("line {number} of the trace is corrupt: {error}"))?;
            let next = trace.next_step(changes);
            trace.steps.push(next);
        }
        if trace.steps.is_empty() {
            return Err("this trace has no steps".into());
        }
        Ok(trace)
    }

    fn next_step(&self, changes: Changes) -> Step {
        let last = self.steps.last();
        let mut replicas = last.map(|last| last.replicas.clone()).unwrap_or_default();
        for replica in changes.replicas {
            match replicas.binary_search_by_key(&replica.id, |old| old.id) {
                Ok(index) => replicas[index] = replica,
                Err(index) => replicas.insert(index, replica),
            }
        }
        let mut packets = last.map(|last| last.packets.clone()).unwrap_or_default();
        packets.retain(|packet| !changes.gone.contains(&packet.number));
        packets.extend(changes.sent);
        // Time never goes back.
        let at = Duration::from_micros(changes.at).max(last.map_or(Duration::ZERO, |last| last.at));
        Step { at, notes: changes.notes, replicas, packets }
    }
}
