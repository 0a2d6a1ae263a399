//! The commands that a script can use. Times are in milliseconds, and `2@1` is the entry with index
//! 2 and term 1.
//!
//! ```text
//! cluster n1 n2 n3 [limit=2]   starts a new cluster; `limit` is `max_batch` and `max_inflight`
//! join n4                      starts a replica without any data that waits to be added
//! persisted n1 n2 [1@1..4@1 5@2=a] [term=2] [vote=n1] [base=2] [snapshot=4]
//!                              restarts these replicas with this on their disks
//! crash n1, restart n1         a replica stops; it starts from what it has persisted
//! wipe n1                      a replica stops and loses what it has persisted, so it has to recover
//!
//! timeout n1                   n1 has heard no leader for an election timeout
//! heartbeat n1                 n1, a leader, sends heartbeats
//! wait n1 300                  the clock of n1 moves on, and of no other replica
//! run 1000 [delay=50]          time passes everywhere, and messages take 1 ms, or `delay`
//! elect n1                     the others hear no leader any more, and n1 becomes the next one
//! win n1                       the same, but its first appends are still in flight
//!
//! propose n1 a b+c             n1 is asked to append an entry with a, and one with b and c
//! read n1                      n1 is asked for a linearizable read
//! members n1 {n1 n2}           n1 is asked to change the members of the cluster
//! transfer n1 n2               n1 is asked to make n2 the next leader
//! down n2 n1                   the transport of n2 says that n1 is down
//! reconnected n2 n1            it says that there is a new connection to n1
//! streaming n2 n1              it says that a long message between the two makes progress
//! timeouts n1 300 400          it says that these are the shortest and longest election timeout
//! snapshot n1                  n1 takes a snapshot of its state machine
//!
//! deliver [n1->n2] [Append]    the messages in flight arrive: all, or those named
//! drop, hold, copy             the same choice of messages is lost, or put aside, or copied
//! misdeliver n1->n2 n3         the same choice of messages arrives at n3 instead
//! release                      what was put aside or copied is in flight again
//! settle                       messages arrive until there are none
//! message n3@5->n1 Vote        n1 receives this from n3 in term 5, whether n3 has sent it or not
//! cut n1-n2,n3 n2->n3          these links lose all messages, in both directions or in one
//! heal                         all links work again
//!
//! slow-fsync n1, end-fsync n1  from now on an fsync takes until it is ended, and messages wait
//! slow-apply n1, apply n1      from now on committed entries wait; they are applied
//!
//! status [n1]                  whether a replica leads, follows or asks for votes
//! log [n1]                     its log, committed up to the `|`
//! state [n1]                   what it has applied
//! count n1->n3                 how many messages it has sent during the last `run`
//! ```
//!
//! Put `show` in front of a command to print the messages that it causes.

use super::{Cluster, Disk, Envelope, LogUpdate, Logger, Message, Node, require, text::*};
use little_raft::{Hint, LogId, Membership, ReplicaID, Request, Role, Snapshot};
use little_raft_simulator::initial_membership;
use std::{collections::*, mem::take, sync::Arc, time::Duration};

impl Cluster {
    /// Runs one line of a script.
    pub(crate) fn command(&mut self, line: &str) {
        let Some(command) = line.strip_prefix("show ") else {
            return self.execute(line);
        };
        let before = self.output.len();
        self.shows_messages = true;
        self.execute(command);
        self.shows_messages = false;
        if self.output.len() == before {
            self.print("(no messages)".to_string());
        }
    }

    fn execute(&mut self, line: &str) {
        let words = Words::new(line);
        let replicas = words.replicas();
        match words.get(0) {
            "cluster" => self.start_cluster(&words),
            "heal" => self.cuts.clear(),
            "settle" => self.settle(),
            "run" => self.run(parse(words.get(1)), words.value("delay").map_or(1, parse)),
            "cut" => self.cut(&words),
            "count" => self.count(words.get(1)),
            "deliver" | "drop" | "hold" | "copy" | "misdeliver" => self.choose(&words),
            "release" => self.sent.append(&mut self.held),
            "message" => self.receive_forged(&words),
            "status" | "log" | "state" if replicas.is_empty() => {
                for id in self.nodes.keys().copied().collect::<Vec<_>>() {
                    self.command_to(id, &words);
                }
            }
            "persisted" | "status" | "log" | "state" | "join" | "crash" | "restart" | "wipe" => {
                for id in replicas {
                    self.command_to(id, &words);
                }
            }
            _ => self.command_to(parse_replica(words.get(1)), &words),
        }
    }

    /// Runs a command that is addressed to one replica.
    fn command_to(&mut self, id: ReplicaID, words: &Words) {
        match words.get(0) {
            "join" => {
                if self.nodes.insert(id, Node::default()).is_some() {
                    self.invariants().wipes(id);
                }
                self.start(id);
            }
            "persisted" => self.start_from(id, words),
            "crash" => self.stop(id),
            "restart" => self.start(id),
            "wipe" => {
                self.stop(id);
                self.node(id).disk = Disk::default();
                self.node(id).recovers = true;
                self.invariants().loses_disk(id);
            }
            "timeout" => self.timeout(id),
            "heartbeat" => self.heartbeat(id),
            "wait" => {
                self.node(id).clock += Duration::from_millis(parse(words.get(2)));
                self.iterate(id);
            }
            "elect" => self.elect(id),
            "win" => self.win(id),
            "propose" => self.propose(id, words.from(2)),
            "read" => self.read(id),
            "members" => {
                let Membership { voters, learners, .. } = words.membership();
                self.request(id, Request::ChangeMembers { voters, learners });
            }
            "transfer" => {
                let transferee = parse_replica(words.get(2));
                self.request(id, Request::TransferLeadership(transferee));
            }
            "down" => self.hint(id, Hint::Down(parse_replica(words.get(2)))),
            "reconnected" => self.hint(id, Hint::Reconnected(parse_replica(words.get(2)))),
            "streaming" => self.hint(id, Hint::Streaming(parse_replica(words.get(2)))),
            "timeouts" => {
                let [min, max] = [2, 3].map(|at| Duration::from_millis(parse(words.get(at))));
                self.hint(id, Hint::ElectionTimeout(min, max));
            }
            "snapshot" => self.take_snapshot(id),
            "slow-fsync" => self.node(id).persists_slowly = true,
            "end-fsync" => {
                self.end_fsync(id);
                self.iterate(id);
            }
            "slow-apply" => self.node(id).applies_slowly = true,
            "apply" => {
                self.node(id).applies_slowly = false;
                self.update_state(id);
            }
            "status" => self.print_status(id),
            "log" => self.print_log(id),
            "state" => {
                let state = self.node(id).state.join(" ");
                self.print(format!("n{id} has applied {state}"));
            }
            other => panic!("`{other}` is not a command"),
        }
    }

    fn start_cluster(&mut self, words: &Words) {
        let output = self.take_output();
        let limit = words.value("limit").map(parse);
        *self = Cluster { output, limit, ..Cluster::default() };
        Logger::install();
        let voters = BTreeSet::from_iter(words.replicas());
        self.begin_history(voters.clone());
        for id in words.replicas() {
            self.nodes.insert(id, Node { voters: voters.clone(), ..Node::default() });
            self.start(id);
        }
    }

    /// Restarts a replica with the given log on its disk. Of the entries up to `base`, it only
    /// knows the id of the last.
    fn start_from(&mut self, id: ReplicaID, words: &Words) {
        let entries = words.entries();
        let base: usize = words.value("base").map_or(0, parse);
        let snapshot: usize = words.value("snapshot").map_or(base, parse);
        // The ids by index. Index 0 stands for the beginning of the log.
        let mut ids = vec![LogId::default()];
        ids.extend(entries.iter().map(|(id, _)| *id));
        let voters = self.node(id).voters.clone();
        let mut membership = Arc::new(initial_membership(voters));
        let mut committed = Vec::new();
        let mut state = Vec::new();
        for (id, entry) in &entries[..snapshot] {
            committed.push(entry.clone());
            state.extend(entry.transitions.iter().cloned());
            if id.index <= base {
                membership = entry.membership.clone().unwrap_or(membership);
            }
        }
        let last = ids[snapshot];
        let persisted = LogUpdate {
            term: words.value("term").map_or(ids[entries.len()].term, parse),
            voted_for: words.value("vote").map(parse_replica),
            base: ids[base],
            membership,
            first: base + 1,
            entries: entries[base..].iter().map(|(_, entry)| entry.clone()).collect(),
            snapshot: (snapshot > 0).then_some(Snapshot {
                last_included_index: last.index,
                last_included_term: last.term,
                data: state,
            }),
        };
        self.stop(id);
        require(self.invariants().replaces_disk(id, &committed, &persisted));
        self.node(id).disk = Disk { persisted: Some(persisted) };
        self.start(id);
    }

    fn timeout(&mut self, id: ReplicaID) {
        assert!(!self.leads(id), "n{id} leads: use `heartbeat` or `wait`");
        let election_at = self.raft(id).election_at;
        let node = self.node(id);
        node.clock = node.clock.max(election_at);
        self.iterate(id);
    }

    fn heartbeat(&mut self, id: ReplicaID) {
        assert!(self.leads(id), "n{id} does not lead");
        let heartbeat_at = self.raft(id).heartbeat_at;
        let node = self.node(id);
        node.clock = node.clock.max(heartbeat_at);
        self.iterate(id);
    }

    fn win(&mut self, id: ReplicaID) {
        let output = take(&mut self.output);
        let sent = take(&mut self.sent);
        for other in self.nodes.keys().copied().collect::<Vec<_>>() {
            let raft = &self.nodes[&other].raft;
            if other != id && raft.as_ref().is_some_and(|raft| raft.leader != Some(other)) {
                self.timeout(other);
            }
        }
        self.sent = sent;
        self.stand(id);
        for _ in 0..100 {
            if self.leads(id) {
                break;
            }
            if self.sent.is_empty() {
                // It may have learned of a newer term, and has to ask again.
                self.stand(id);
            } else {
                self.deliver_next();
            }
        }
        assert!(self.leads(id), "n{id} does not get enough votes");
        self.output = output;
    }

    /// Starts an election.
    fn stand(&mut self, id: ReplicaID) {
        self.timeout(id);
        // A lone voter wins once its vote is durable, and only sends in the following iteration.
        self.iterate(id);
    }

    fn leads(&mut self, id: ReplicaID) -> bool {
        matches!(self.raft(id).role, Role::Leader { .. })
    }

    fn elect(&mut self, id: ReplicaID) {
        self.win(id);
        let output = take(&mut self.output);
        self.settle();
        self.heartbeat(id);
        self.settle();
        self.output = output;
    }

    fn run(&mut self, milliseconds: usize, delay: u64) {
        self.counts.clear();
        let all: Vec<ReplicaID> = self.nodes.keys().copied().collect();
        for _ in 0..milliseconds {
            self.time += Duration::from_millis(1);
            for id in &all {
                self.node(*id).clock += Duration::from_millis(1);
            }
            let sent_before = self.time.saturating_sub(Duration::from_millis(delay));
            let is_due = |envelope: &mut Envelope| envelope.sent_at <= sent_before;
            let due: Vec<Envelope> = self.sent.extract_if(.., is_due).collect();
            for envelope in due {
                self.receive(envelope.to, envelope.message);
            }
            for id in &all {
                if self.node(*id).raft.is_some() {
                    self.iterate(*id);
                }
            }
        }
    }

    fn propose(&mut self, id: ReplicaID, batches: &[String]) {
        for batch in batches {
            let transitions = batch.split('+').map(String::from).collect();
            if self.raft(id).propose(Arc::new(transitions)).is_none() {
                self.print(format!("n{id} refuses {batch}"));
            }
        }
        self.iterate(id);
    }

    fn read(&mut self, id: ReplicaID) {
        let read = self.raft(id).read_index();
        let last_committed = self.invariants().commit();
        self.node(id).reads.push((read, last_committed));
        self.iterate(id);
    }

    fn request(&mut self, id: ReplicaID, request: Request) {
        let term = self.raft(id).term;
        match self.raft(id).request(request.clone()) {
            Ok(()) => self.invariants().requested(term, &request),
            Err(reason) => self.print(format!("n{id} rejects the request: {reason:?}")),
        }
        self.iterate(id);
    }

    fn hint(&mut self, id: ReplicaID, hint: Hint) {
        self.raft(id).now = self.now(id);
        self.raft(id).hint(hint);
        self.iterate(id);
    }

    fn take_snapshot(&mut self, id: ReplicaID) {
        let data = self.node(id).state.clone();
        let applied = self.raft(id).applied;
        let last = self.raft(id).log.id(applied).unwrap();
        self.raft(id).compact(Snapshot {
            last_included_index: last.index,
            last_included_term: last.term,
            data,
        });
        self.iterate(id);
    }

    /// `message n3@5->n1 Vote`
    fn receive_forged(&mut self, words: &Words) {
        let (from, to) = words.get(1).split_once("->").expect("a message needs n3@5->n1");
        let (from, term) = from.split_once('@').expect("a message needs a term: n3@5->n1");
        let to = parse_replica(to);
        let body = words.body(2, self.node(to).clock);
        let message = Message::new(parse_replica(from), to, parse(term), body);
        self.invariants().tamper();
        self.receive(to, message);
    }

    /// Delivers, drops, holds or copies messages. The command can select them by link and by kind.
    fn choose(&mut self, words: &Words) {
        let mut link = None;
        let mut kind = "";
        for word in words.from(1) {
            match word.split_once("->") {
                Some((from, to)) => link = Some((parse_replica(from), parse_replica(to))),
                None if words.replicas().is_empty() => kind = word,
                None => {}
            }
        }
        let is_chosen = |envelope: &mut Envelope| {
            let Envelope { to, message, .. } = envelope;
            let is_on_link = link.is_none_or(|link| link == (message.from_id, *to));
            let is_of_kind =
                kind.is_empty() || show_body(&message.body).split(' ').next() == Some(kind);
            is_on_link && is_of_kind
        };
        let chosen: Vec<Envelope> = self.sent.extract_if(.., is_chosen).collect();
        assert!(!chosen.is_empty(), "there is no such message");
        match words.get(0) {
            "drop" => {}
            "hold" => self.held.extend(chosen),
            "copy" => {
                self.held.extend(chosen.iter().cloned());
                self.sent.extend(chosen);
            }
            "misdeliver" => {
                for envelope in chosen {
                    self.receive(words.replicas()[0], envelope.message);
                }
            }
            _ => {
                for envelope in chosen {
                    self.receive(envelope.to, envelope.message);
                }
            }
        }
    }

    /// `cut n1-n2,n3` or `cut n1->n3`
    fn cut(&mut self, words: &Words) {
        for word in words.from(1) {
            let (from, to) = word.split_once('-').expect("cut needs n1-n2 or n1->n2");
            let is_one_way = to.starts_with('>');
            for from in from.split(',').map(parse_replica) {
                for to in to.trim_start_matches('>').split(',').map(parse_replica) {
                    self.cuts.insert((from, to));
                    if !is_one_way {
                        self.cuts.insert((to, from));
                    }
                }
            }
        }
    }

    fn count(&mut self, link: &str) {
        let (from, to) = link.split_once("->").expect("count needs n1->n2");
        let count = self.counts.get(&(parse_replica(from), parse_replica(to))).unwrap_or(&0);
        self.print(format!("{from} has sent {count} messages to {to}"));
    }

    fn print_status(&mut self, id: ReplicaID) {
        let Some(raft) = &self.node(id).raft else {
            return self.print(format!("n{id} is down"));
        };
        let role = match (&raft.role, raft.leader) {
            (Role::Leader { .. }, _) => "leads".to_string(),
            (Role::Candidate { pre_vote: true, .. }, _) => "asks for pre-votes in".to_string(),
            (Role::Candidate { .. }, _) => "asks for votes in".to_string(),
            (Role::Recovering { .. }, _) => "has no floor in".to_string(),
            (_, Some(leader)) => format!("follows n{leader} in"),
            (_, None) => "waits for a leader in".to_string(),
        };
        let term = raft.term;
        let reads = if self.node(id).reads.is_empty() { "" } else { ", and a read is waiting" };
        self.print(format!("n{id} {role} term {term}{reads}"));
    }

    fn print_log(&mut self, id: ReplicaID) {
        let log = &self.raft(id).log;
        let base = log.base;
        let entries = log.entries_from(base.index + 1, usize::MAX);
        let commit = self.raft(id).commit;
        let (committed, others) = entries.split_at(commit - base.index);
        let mut words = vec![format!("n{id}:")];
        if base.index > 0 {
            words.push(format!("({})", show_id(base)));
        }
        words.push(show_entries(base, committed));
        words.push("|".to_string());
        words.push(show_entries(LogId { index: commit, ..base }, others));
        words.retain(|word| !word.is_empty());
        self.print(words.join(" "));
    }
}
