//! The loop around raft-rs's `RawNode`. Each iteration takes all waiting inputs, and then sends,
//! stores and applies whatever raft-rs has ready.

use crate::disk::Disk;
use crate::network::Peers;
use common::{Arguments, Caller, Data, Encoded, Result};
use crossbeam_channel::{Receiver, never, select};
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{Config, INVALID_ID, RawNode, StateRole};
use raft_rs_log::Log;
use std::collections::VecDeque;
use std::mem;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The leader sends a heartbeat at each tick, and so as often as in the other systems.
const TICK: Duration = Duration::from_millis(100);
/// The context of an entry that holds a serialized command. That of a text is empty.
const SERIALIZED: &[u8] = b"s";

pub enum Input {
    Message(Message),
    Write(Encoded, Caller),
    Read(Caller),
}

impl From<Message> for Input {
    fn from(message: Message) -> Input {
        Input::Message(message)
    }
}

/// What the clients' threads see of the replica.
#[derive(Default)]
pub struct Shared {
    pub data: Data,
    pub leader: Option<usize>,
}

pub struct Replica {
    raw: RawNode<Log>,
    disk: Disk,
    peers: Peers,
    shared: Arc<Mutex<Shared>>,
    compaction_interval: u64,
    applied: u64,
    /// The callers of the proposed writes, each with the index of its entry.
    writers: VecDeque<(u64, Caller)>,
    /// The callers of the ReadIndex that is in flight.
    readers: Vec<Caller>,
    /// The callers that came too late for it, and share the next one.
    next_readers: Vec<Caller>,
    /// How many times we have asked for a ReadIndex. Each request needs an ID of its own.
    read_requests: u64,
}

impl Replica {
    pub fn new(arguments: &Arguments, shared: Arc<Mutex<Shared>>) -> Result<Replica> {
        let config = Config {
            id: arguments.id as u64,
            heartbeat_tick: 1,
            election_tick: if arguments.id == 1 { 2 } else { 100 },
            // Any limit makes raft-rs compute the encoded size of every entry.
            max_size_per_msg: raft::NO_LIMIT,
            max_inflight_msgs: 1024,
            batch_append: true,
            skip_bcast_commit: true,
            pre_vote: true,
            ..Config::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        Ok(Replica {
            raw: RawNode::new(&config, Log::default(), &logger)?,
            disk: Disk::create(&arguments.dir)?,
            peers: Peers::new(arguments),
            shared,
            compaction_interval: arguments.compaction_interval as u64,
            applied: 0,
            writers: VecDeque::new(),
            readers: Vec::new(),
            next_readers: Vec::new(),
            read_requests: 0,
        })
    }

    /// Only returns if the replica fails.
    pub fn run(mut self, inputs: &Receiver<Input>) -> Result<()> {
        let mut next_tick = Instant::now() + TICK;
        loop {
            // The second channel keeps crossbeam from spinning, as in `common::receive`.
            let first = select! {
                recv(inputs) -> input => input.ok(),
                recv(never::<()>()) -> _ => None,
                default(next_tick.saturating_duration_since(Instant::now())) => None,
            };
            self.take_inputs(first.into_iter().chain(inputs.try_iter()))?;
            if Instant::now() >= next_tick {
                self.raw.tick();
                self.publish_leader();
                next_tick = Instant::now() + TICK;
            }
            self.request_read_index();
            while self.raw.has_ready() {
                self.process_ready()?;
                self.request_read_index();
            }
            self.compact()?;
        }
    }

    fn take_inputs(&mut self, inputs: impl Iterator<Item = Input>) -> Result<()> {
        let mut entries = Vec::new();
        for input in inputs {
            match input {
                Input::Message(message) => self.raw.step(message)?,
                Input::Write(command, caller) => {
                    entries.push(entry_for(command));
                    let index = self.raw.raft.raft_log.last_index() + entries.len() as u64;
                    self.writers.push_back((index, caller));
                }
                Input::Read(caller) => self.next_readers.push(caller),
            }
        }
        let has_callers = !self.writers.is_empty() || !self.next_readers.is_empty();
        if has_callers && !self.leads() {
            return Err("this program only serves calls at the leader".into());
        }
        if !entries.is_empty() {
            let mut proposal = Message { from: self.raw.raft.id, ..Message::default() };
            proposal.set_msg_type(MessageType::MsgPropose);
            proposal.set_entries(entries.into());
            self.raw.step(proposal)?;
        }
        Ok(())
    }

    /// Only one ReadIndex is in flight at a time, because more would split the reads into small batches.
    fn request_read_index(&mut self) {
        if self.readers.is_empty() && !self.next_readers.is_empty() {
            mem::swap(&mut self.readers, &mut self.next_readers);
            self.read_requests += 1;
            self.raw.read_index(self.read_requests.to_le_bytes().into());
        }
    }

    fn process_ready(&mut self) -> Result<()> {
        let mut ready = self.raw.ready();
        self.peers.send(ready.take_messages())?;
        self.apply(ready.take_committed_entries())?;
        for read in ready.take_read_states() {
            assert!(read.index <= self.applied, "the leader applies entries as it commits them");
            self.readers.drain(..).for_each(Caller::succeed);
        }

        if let Some(hard_state) = ready.hs() {
            self.raw.mut_store().hard_state = hard_state.clone();
        }
        let entries = ready.take_entries();
        if ready.must_sync() {
            self.disk.store(&entries, &self.raw.store().hard_state)?;
        }
        self.raw.mut_store().append(entries);
        self.peers.send(ready.take_persisted_messages())?;

        let mut light = self.raw.advance(ready);
        if let Some(commit) = light.commit_index() {
            self.raw.mut_store().hard_state.commit = commit;
        }
        self.peers.send(light.take_messages())?;
        self.apply(light.take_committed_entries())?;
        self.raw.advance_apply();
        Ok(())
    }

    fn apply(&mut self, entries: Vec<Entry>) -> Result<()> {
        if entries.is_empty() {
            return Ok(());
        }
        let mut shared = self.shared.lock().unwrap();
        for entry in entries {
            // The first entry of a new leader is empty.
            if !entry.data.is_empty() {
                shared.data.apply(Encoded::decode(&entry.data, entry.context != SERIALIZED)?);
            }
            self.applied = entry.index;
            if let Some((_, caller)) = self.writers.pop_front_if(|(index, _)| *index == entry.index)
            {
                caller.succeed();
            }
        }
        Ok(())
    }

    /// raft-rs drops reads until the leader has committed an entry, so we name no leader before that.
    fn publish_leader(&self) {
        let leader = self.raw.raft.leader_id;
        let is_ready = leader != INVALID_ID && self.applied > 0;
        self.shared.lock().unwrap().leader = is_ready.then_some(leader as usize);
    }

    /// Keeps between one and two intervals of entries. The leader also keeps those that a follower
    /// still lacks, because the follower would otherwise need a snapshot.
    fn compact(&mut self) -> Result<()> {
        let mut needless = self.applied;
        if self.leads() {
            for (_, peer) in self.raw.raft.prs().iter() {
                needless = needless.min(peer.matched);
            }
        }
        if needless >= self.raw.store().compacted() + 2 * self.compaction_interval {
            let until = needless - self.compaction_interval;
            self.raw.mut_store().compact(until);
            self.disk.compact(until)?;
        }
        Ok(())
    }

    fn leads(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }
}

fn entry_for(command: Encoded) -> Entry {
    let mut entry = Entry { data: command.bytes.into(), ..Entry::default() };
    if !command.is_text {
        entry.context = SERIALIZED.into();
    }
    entry
}
