//! The `raft` crate of TiKV, through `RawNode`.
//!
//! Tuning:
//!
//! * One proposal message contains many entries, instead of a call of `propose` for each.
//! * The storage is our own. It takes the entries of a `Ready`, and `MemStorage` would clone them.
//! * Messages have any size, appends are batched, and many can be in flight.
//! * The log is compacted up to the entries that all replicas have.
//!
//! This library only carries `Bytes`. So commands "by value" are slices of a static table, which
//! need no allocation and no counting.

use std::sync::LazyLock;

use bytes::Bytes;
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{Config, RawNode, StateRole};
use raft_rs_log::Log;

use super::measure;
use super::{RETAINED, System};
use crate::client::Measurement;
use crate::command::{Command, Counted, Fixed, State};
use crate::node::Node;
use crate::scenario::{MODES, Payload, Setup};

const STATIC_COMMANDS: u64 = 4096;

pub fn system() -> System {
    System {
        name: "raft-rs",
        modes: &MODES,
        measure: |setup| match setup.scenario.payload {
            Payload::ByValue => measure_with::<Static>(setup),
            Payload::Bytes => measure_with::<Counted>(setup),
        },
    }
}

fn measure_with<C: Command + Into<Bytes>>(setup: &Setup) -> Result<Measurement, String> {
    measure(setup, [0, 1, 2].map(Replica::<C>::new))
}

/// A command from a static table. The numbers repeat, in the same way at all replicas.
#[derive(Clone, Debug)]
struct Static(&'static [u8]);

static TABLE: LazyLock<Vec<Fixed>> =
    LazyLock::new(|| (0..STATIC_COMMANDS).map(Fixed::numbered).collect());

impl Command for Static {
    fn numbered(number: u64) -> Self {
        Self(TABLE[(number % STATIC_COMMANDS) as usize].as_slice())
    }

    fn as_slice(&self) -> &[u8] {
        self.0
    }
}

impl From<Static> for Bytes {
    fn from(command: Static) -> Bytes {
        Bytes::from_static(command.0)
    }
}

impl From<Counted> for Bytes {
    fn from(command: Counted) -> Bytes {
        command.into_bytes()
    }
}

struct Replica<C> {
    raw: RawNode<Log>,
    applied: u64,
    commands: std::marker::PhantomData<fn(C)>,
}

impl<C: Command + Into<Bytes>> Replica<C> {
    fn new(id: usize) -> Self {
        // The ids of the library begin at 1, and its times are in ticks.
        let (earliest, latest) = if id == 0 { (4, 5) } else { (100, 200) };
        let config = Config {
            id: id as u64 + 1,
            heartbeat_tick: 1,
            election_tick: earliest,
            min_election_tick: earliest,
            max_election_tick: latest,
            // Any limit makes the library compute the encoded size of every entry.
            max_size_per_msg: raft::NO_LIMIT,
            max_inflight_msgs: 1024,
            batch_append: true,
            ..Config::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw =
            RawNode::new(&config, Log::default(), &logger).expect("the configuration is valid");
        Self { raw, applied: 0, commands: std::marker::PhantomData }
    }

    fn process_ready(&mut self, state: &mut State, outgoing: &mut Vec<(usize, Message)>) {
        let mut ready = self.raw.ready();
        send(ready.take_messages(), outgoing);
        self.apply(ready.take_committed_entries(), state);
        self.raw.mut_store().append(ready.take_entries());
        if let Some(hard_state) = ready.hs() {
            self.raw.mut_store().hard_state = hard_state.clone();
        }
        send(ready.take_persisted_messages(), outgoing);
        let mut light = self.raw.advance(ready);
        if let Some(commit) = light.commit_index() {
            self.raw.mut_store().hard_state.commit = commit;
        }
        send(light.take_messages(), outgoing);
        self.apply(light.take_committed_entries(), state);
        self.raw.advance_apply();
    }

    fn apply(&mut self, entries: Vec<Entry>, state: &mut State) {
        for entry in entries {
            // The first entry of a new leader is empty.
            if !entry.data.is_empty() {
                state.apply(&entry.data);
            }
            self.applied = entry.index;
        }
    }

    /// Compacts the log. The leader keeps the entries that a follower still lacks, because the
    /// follower would otherwise need a snapshot.
    fn compact(&mut self) {
        if self.applied < self.raw.store().compacted() + RETAINED as u64 {
            return;
        }
        let held = if self.leads() {
            let progress = self.raw.raft.prs().iter();
            progress.map(|(_, peer)| peer.matched).min().unwrap_or(0)
        } else {
            u64::MAX
        };
        let until = held.min(self.applied);
        self.raw.mut_store().compact(until);
    }
}

fn send(messages: Vec<Message>, outgoing: &mut Vec<(usize, Message)>) {
    outgoing.extend(messages.into_iter().map(|message| (message.to as usize - 1, message)));
}

impl<C: Command + Into<Bytes>> Node for Replica<C> {
    type Command = C;
    type Message = Message;

    fn leads(&self) -> bool {
        self.raw.raft.id == 1 && self.raw.raft.state == StateRole::Leader
    }

    fn tick(&mut self) {
        self.raw.tick();
    }

    fn propose(&mut self, commands: Vec<C>) {
        let entries =
            commands.into_iter().map(|command| Entry { data: command.into(), ..Entry::default() });
        let mut proposal = Message::default();
        proposal.set_msg_type(MessageType::MsgPropose);
        proposal.from = self.raw.raft.id;
        proposal.set_entries(entries.collect::<Vec<_>>().into());
        self.raw.step(proposal).expect("the leader takes proposals");
    }

    fn receive(&mut self, message: Message) {
        self.raw.step(message).expect("the message comes from a member");
    }

    fn poll(&mut self, state: &mut State, outgoing: &mut Vec<(usize, Message)>) {
        while self.raw.has_ready() {
            self.process_ready(state, outgoing);
        }
        self.compact();
    }
}
