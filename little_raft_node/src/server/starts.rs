//! The starts of the nodes, so that the cluster never works with two copies of the same folder.
//!
//! Each start of a node has a number, and the other nodes remember the latest one with which they have worked. An
//! older copy of a folder does not know that start, so it would use the same number again, or a smaller one.
//! A copy that already knows that start takes the next number, as after a restart. It is refused while the node from
//! which it was made answers.
//!
//! A node that runs gets a new number about each minute, as if it had been started again. So a machine that is put
//! back to an image from before that is recognized as well.
//!
//! With a transport, two copies share one connection, and what is sent to them reaches only the one at the node's
//! address. So a new start counts when it answers there, and each message of the protocol names its start.

use super::{LONG_SAVE, Server};
use crate::state::files::{damaged, invalid, read_file, write_file};
use crate::wire::encoding::encoded;
use crate::wire::frames::{Frame, Kind, NodeHello, Start, write_frame};
use crate::wire::reminder::REMIND_AFTER;
use little_raft::ReplicaID;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// What a node has to know about starts, in the file `starts` of its folder.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Starts {
    #[serde(skip)]
    path: PathBuf,
    /// See [`NodeHello::process`].
    #[serde(skip)]
    pub(crate) process: u64,
    /// The latest start of this node.
    pub(crate) own: Start,
    /// Another node remembers that start. Until then, a restart keeps the number, so that a copy that is refused
    /// does not get greater ones.
    is_known: bool,
    /// The latest starts of the other nodes, by the numbers of their disks.
    others: BTreeMap<u64, Start>,
    /// The node has saved something in its log.
    has_log: bool,
    /// Why this folder must not be used any more.
    problem: Option<String>,
}

/// This node has asked a node that it knows whether it still runs, because another one has come with its id.
pub(super) struct RivalCheck {
    /// The start and the process of the other one.
    rival: (Start, u64),
    asked_at: Instant,
    is_answered: bool,
}

/// A node gets a new number after this many election timeouts: after a minute, unless a program changes them.
const RENEW_AFTER: u32 = 100;
/// An older question says nothing about the present.
const CHECK_IS_VALID: Duration = Duration::from_secs(10);
/// With a transport, whoever is at the address of a node has answered after this time.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

const ORIGINAL_RUNS: &str = "works with the original, which still runs";

impl Starts {
    /// Begins the next start. `has_log` says whether there is a log in the folder.
    ///
    /// # Errors
    /// If the folder must not be used.
    pub(crate) fn open(folder: &Path, has_log: bool) -> io::Result<Starts> {
        let path = folder.join("starts");
        let mut starts = match read_file(&path)? {
            Some(bytes) => postcard::from_bytes(&bytes).map_err(|_| damaged(&path))?,
            None => Starts::default(),
        };
        starts.path = path;
        starts.process = rand::random();
        if let Some(problem) = starts.problem {
            return Err(invalid(problem));
        }
        if starts.has_log && !has_log {
            return Err(invalid(format!(
                "the log is missing in {}, so this node has forgotten its votes and its data. Put the log back if \
                 you have moved it. If it is lost, remove this node from the cluster, and add a new one with \
                 another id",
                folder.display()
            )));
        }
        if starts.is_known || starts.own.number == 0 {
            starts.begin_next();
        }
        starts.has_log = has_log;
        starts.save()?;
        Ok(starts)
    }

    fn begin_next(&mut self) {
        self.own = Start { number: self.own.number + 1, random: rand::random() };
        self.is_known = false;
    }

    /// The latest start of the node with this disk.
    pub(crate) fn get(&self, disk: u64) -> Option<Start> {
        self.others.get(&disk).copied()
    }

    /// The log has its first entry or vote. Call this before anything is promised.
    pub(crate) fn remember_log(&mut self) -> io::Result<()> {
        if self.has_log {
            return Ok(());
        }
        self.has_log = true;
        self.save()
    }

    /// This folder must not be used any more.
    pub(crate) fn set_problem(&mut self, problem: &str) -> io::Result<()> {
        self.problem = Some(problem.into());
        self.save()
    }

    fn save(&self) -> io::Result<()> {
        write_file(&self.path, |to| to.write_all(&encoded(self)))
    }
}

impl Server {
    /// Whether this node can work with this start of another one. If not, that one is told why, or has to greet
    /// again. `has_heard_us` says that a greeting of this node has reached it.
    pub(super) fn accepts_start(
        &mut self, connection: u64, node: &NodeHello, has_heard_us: bool,
    ) -> io::Result<bool> {
        if node.your_start == Some(self.starts.own) && !self.starts.is_known {
            self.starts.is_known = true;
            self.starts.save()?;
        }
        let start = node.start;
        let id = node.id;
        let is_transported = self.network.transport_address(connection).is_some();
        // Only the copy at the address of the node can have heard this one.
        let is_at_address = has_heard_us || self.is_same_or_has_moved(connection, node);
        if is_transported && !is_at_address {
            self.ask_at_address(connection, node);
            return Ok(false);
        }
        if let Some(known) = self.starts.get(node.disk) {
            if known == start {
                // A copy that was made before any node remembered this start has the same one.
                let earlier = self.memory.known.get(id).hello.as_ref();
                let is_other_process = earlier.is_some_and(|hello| hello.process != node.process);
                let other_connections = self.other_connections(connection, id);
                if is_other_process && !is_transported && !other_connections.is_empty() {
                    self.check_rival(connection, node, other_connections);
                    return Ok(false);
                }
                if let Some(check) = &mut self.memory.known.get_mut(id).rival_check {
                    check.is_answered = true;
                }
                return Ok(true);
            }
            let is_same_process =
                !is_transported && self.memory.node_of.get(&connection) == Some(&id);
            if is_same_process && start.number < known.number {
                // Its greeting with the new number has arrived first, through another connection.
                return Ok(true);
            }
            if start.number <= known.number {
                self.refuse(connection, node, "has worked with a later start of it");
                return Ok(false);
            }
            let other_connections = self.other_connections(connection, id);
            if !is_same_process && !other_connections.is_empty() {
                self.check_rival(connection, node, other_connections);
                return Ok(false);
            }
        }
        self.memory.known.get_mut(id).rival_check = None;
        self.starts.others.retain(|disk, _| self.disks.contain(*disk));
        self.starts.others.insert(node.disk, start);
        self.starts.save()?;
        // Now the other node may use the next number when it starts again.
        self.say_hello(connection, Some(id));
        Ok(true)
    }

    /// Gives this node a new number from time to time, and tells the others. This waits for the disk, and so does each
    /// of them. While saves take long, that would cost the leadership.
    pub(super) fn renew_start(&mut self) -> io::Result<()> {
        let renewed_at = *self.memory.start_renewed_at.get_or_insert_with(Instant::now);
        let (_, longest_timeout) = self.settings.election_timeout;
        let pause = RENEW_AFTER * longest_timeout;
        let disk_is_slow = self.memory.latest_save > LONG_SAVE;
        if !self.starts.is_known || renewed_at.elapsed() < pause || disk_is_slow {
            return Ok(());
        }
        self.memory.start_renewed_at = Some(Instant::now());
        self.starts.begin_next();
        self.starts.save()?;
        for (connection, id) in self.memory.node_of.clone() {
            self.say_hello(connection, Some(id));
        }
        Ok(())
    }

    /// The open connections of a node besides this one.
    fn other_connections(&self, connection: u64, id: ReplicaID) -> Vec<u64> {
        let nodes = self.memory.node_of.iter();
        let others = nodes.filter(|(other, node)| **node == id && **other != connection);
        others.map(|(other, _)| *other).filter(|other| self.network.is_open(*other)).collect()
    }

    /// Another start of a node has come, but its earlier connections are open. If that start still answers, there
    /// are two copies. If the machine has failed, its connections are closed soon.
    fn check_rival(&mut self, connection: u64, node: &NodeHello, other_connections: Vec<u64>) {
        let check = self.rival_check(node);
        if check.is_some_and(|check| check.is_answered) {
            self.memory.known.get_mut(node.id).rival_check = None;
            return self.refuse(connection, node, ORIGINAL_RUNS);
        }
        if check.is_none() {
            self.begin_rival_check(node);
            for other in other_connections {
                self.greet(other, Some(node.id));
            }
        }
        // It connects again in a moment.
        self.network.close(connection);
    }

    /// The check that a recent greeting of this start has caused.
    fn rival_check(&self, node: &NodeHello) -> Option<&RivalCheck> {
        let check = self.memory.known.get(node.id).rival_check.as_ref();
        check.filter(|check| {
            check.rival == (node.start, node.process) && check.asked_at.elapsed() < CHECK_IS_VALID
        })
    }

    fn begin_rival_check(&mut self, node: &NodeHello) {
        let check = RivalCheck {
            rival: (node.start, node.process),
            asked_at: Instant::now(),
            is_answered: false,
        };
        self.memory.known.get_mut(node.id).rival_check = Some(check);
    }

    /// Another start of a node has come through the transport. Greets whoever is at the address of that node. If the
    /// known start answers, the other one is a copy. It is only ignored, because no refusal could reach it.
    fn ask_at_address(&mut self, connection: u64, node: &NodeHello) {
        match self.rival_check(node) {
            None => self.begin_rival_check(node),
            Some(check) if check.is_answered && check.asked_at.elapsed() > ANSWER_WITHIN => {
                self.warn_of_copy(node, ORIGINAL_RUNS);
            }
            Some(_) => {}
        }
        self.greet(connection, Some(node.id));
    }

    /// Whether this node already works with that start, or it names a new address and nobody answers at the old one.
    fn is_same_or_has_moved(&self, connection: u64, node: &NodeHello) -> bool {
        let earlier = self.memory.known.get(node.id).hello.as_ref();
        if earlier.is_some_and(|hello| hello.start == node.start && hello.address == node.address) {
            return true;
        }
        let has_left =
            |check: &RivalCheck| !check.is_answered && check.asked_at.elapsed() > ANSWER_WITHIN;
        self.network.transport_address(connection) != Some(&node.address)
            && self.rival_check(node).is_some_and(has_left)
    }

    /// Whether the tag of a message shows that the transport has brought it from another start of a node than the one
    /// with which this node works.
    pub(super) fn is_from_other_start(&self, connection: u64, id: ReplicaID, tag: u64) -> bool {
        let hello = self.memory.known.get(id).hello.as_ref();
        let is_other = hello.is_none_or(|hello| hello.start.random != tag);
        is_other && self.network.transport_address(connection).is_some()
    }

    /// Tells another node that it has a copy of a folder that must not be used.
    pub(super) fn refuse(&mut self, connection: u64, node: &NodeHello, reason: &str) {
        let own_id = self.identity.id;
        if let Some(output) = self.network.output(connection) {
            let reason = format!("node {own_id} {reason}");
            let random = node.start.random;
            write_frame(output, Kind::Refusal, random, |to| to.extend(reason.as_bytes()));
        }
        self.warn_of_copy(node, reason);
    }

    fn warn_of_copy(&mut self, node: &NodeHello, reason: &str) {
        let NodeHello { id, address, .. } = node;
        let problem = format!(
            "refused a second node {id}, which names the address {address}: it has a copy of the data of node {id}, \
             and this node {reason}. Stop the copy if it still runs, and delete it"
        );
        self.memory.warnings.copies.remind(REMIND_AFTER, &problem);
    }

    /// Another node has refused this one, because it has a copy of a folder.
    ///
    /// # Errors
    /// This is why this node stops.
    pub(super) fn take_refusal(&mut self, connection: u64, frame: Frame<'_>) -> io::Result<()> {
        if frame.tag != self.starts.own.random {
            // It is meant for a copy of this node, or for a greeting with an older number that has arrived late.
            let node = self.memory.node_of.get(&connection).copied();
            self.greet(connection, node);
            return Ok(());
        }
        let reason = String::from_utf8_lossy(frame.body);
        let id = self.identity.id;
        let folder = self.settings.folder.display();
        let problem = format!(
            "{folder} has a copy of the data of node {id}, and {reason}. Delete this copy. Two nodes must never have \
             the same id, and the folder of a node must not be put back from a copy. If the original is lost, \
             remove node {id} from the cluster, and add a new one with another id"
        );
        // The others do not listen to this node, so it says no farewell to them.
        self.memory.node_of.clear();
        self.starts.set_problem(&problem)?;
        Err(io::Error::other(problem))
    }
}
