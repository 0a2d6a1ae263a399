//! Greetings: which node or client is at the other end of a connection, and whether this node works with it.

use super::Server;
use super::incoming::{FrameError, malformed};
use crate::wire::frames::{Frame, Hello, Kind, NodeHello, VERSION, write_value};
use crate::wire::reminder::REMIND_AFTER;
use little_raft::ReplicaID;
use std::collections::BTreeMap;
use std::io;
use std::mem::take;
use std::time::{Duration, Instant};

/// Why this node cannot work with another one.
pub(super) struct Problem {
    pub(super) text: String,
    /// Waiting does not help.
    pub(super) is_lasting: bool,
    logged_at: Option<Instant>,
}

impl Problem {
    pub(super) fn passing(text: String) -> Problem {
        Problem { text, is_lasting: false, logged_at: None }
    }

    pub(super) fn lasting(text: String) -> Problem {
        Problem { text, is_lasting: true, logged_at: None }
    }
}

impl Server {
    /// Says who this node is, and asks the other side to do the same.
    pub(super) fn greet(&mut self, connection: u64, to: Option<ReplicaID>) {
        self.write_hello(connection, to, false);
    }

    /// Says who this node is. This wants no answer.
    pub(super) fn say_hello(&mut self, connection: u64, to: Option<ReplicaID>) {
        self.write_hello(connection, to, true);
    }

    fn write_hello(&mut self, connection: u64, to: Option<ReplicaID>, wants_no_answer: bool) {
        // Clients that only this node accepts must not look for the leader. This node passes their calls on.
        let has_to_stay = to.is_none() && self.settings.client_password.is_some();
        let your_disk = to.filter(|to| self.is_member(*to)).and_then(|to| self.disks.get(to));
        let loading = self.percent_loaded(self.identity.id);
        self.memory.told_percent.insert(connection, loading);
        let node = NodeHello {
            id: self.identity.id,
            address: self.settings.address(),
            beginning: self.identity.beginning.clone(),
            disk: self.identity.disk,
            your_disk,
            abilities: self.settings.abilities.clone(),
            nodes: if has_to_stay { BTreeMap::new() } else { self.addresses() },
            leader: if has_to_stay { None } else { self.raft.leader },
            loaded: self.loading.loaded(),
            start: self.starts.own,
            your_start: your_disk.and_then(|disk| self.starts.get(disk)),
            loading,
            process: self.starts.process,
        };
        let cluster = self.identity.cluster.clone();
        let hello = Hello { version: VERSION, cluster, wants_no_answer, node: Some(node) };
        if let Some(output) = self.network.output(connection) {
            write_value(output, Kind::Hello, 0, &hello);
        }
    }

    /// Whether a node belongs to the cluster, as far as this one knows. A node that was removed may come back
    /// with another disk.
    fn is_member(&self, id: ReplicaID) -> bool {
        let members = self.raft.log.membership().members();
        members.is_empty() || members.contains(&id)
    }

    /// Greets all nodes and clients again after the members or their addresses have changed. So clients get
    /// the addresses of new nodes before the old ones leave, and a node learns that it was removed.
    pub(super) fn say_hello_to_all(&mut self) {
        for connection in self.network.known() {
            let node = self.memory.node_of.get(&connection).copied();
            self.say_hello(connection, node);
        }
    }

    pub(super) fn take_hello(&mut self, connection: u64, body: &[u8]) -> Result<(), FrameError> {
        let hello = match Hello::read(body) {
            Ok(hello) => hello,
            Err(error) => {
                // So the other side can say why the connection is closed. Only the side that was
                // dialed answers, or two nodes would do so in turns.
                if self.memory.known.dialed_node(connection).is_none()
                    && let Some(output) = self.network.output(connection)
                {
                    write_value(output, Kind::Hello, 0, &VERSION);
                }
                self.network.flush();
                return Err(error.into());
            }
        };
        let id = hello.node.as_ref().map(|node| node.id);
        if let Some(id) = id
            && !self.network.may_be_node(connection)
        {
            return malformed(format!(
                "the greeting of node {id} with the certificate of a client"
            ));
        }
        // With a password, other nodes use the transport, and clients send it in the field `cluster`.
        if let Some(password) = &self.settings.client_password
            && self.memory.known.dialed_node(connection).is_none()
            && (id.is_some() || hello.cluster != *password)
        {
            return malformed("a greeting without the password of this process");
        }
        self.network.set_known(connection, id.is_some());
        if !hello.wants_no_answer {
            self.say_hello(connection, id);
        }
        let Some(node) = hello.node else { return Ok(()) };
        let expected = self.memory.known.dialed_node(connection);
        if let Some(problem) = self.problem_with(expected, &hello.cluster, &node)? {
            self.tell_problem(expected.unwrap_or(node.id), Problem::lasting(problem));
            // The node that has opened the connection closes it, after it has read the answer.
            if expected.is_some() {
                self.network.close(connection);
            }
            return Ok(());
        }
        // A node asks for an answer until it has heard this one.
        let has_heard_us = hello.wants_no_answer;
        if self.accepts_start(connection, &node, has_heard_us)? {
            self.work_with(connection, node);
        }
        Ok(())
    }

    /// The other node belongs to this cluster, and its latest greeting counts.
    fn work_with(&mut self, connection: u64, mut node: NodeHello) {
        // Only the leader certainly knows the present members.
        if node.leader == Some(node.id) {
            let is_removed = !node.nodes.contains_key(&self.identity.id);
            self.memory.removed_by = is_removed.then_some(node.id);
        }
        self.memory.known.mark_answered(connection);
        self.memory.node_of.insert(connection, node.id);
        for (id, address) in take(&mut node.nodes) {
            self.memory.known.get_mut(id).reported_address = Some(address);
        }
        // Whatever the other node says, less than all is at most 99 %.
        node.loading = node.loading.map(|percent| percent.min(99));
        let known = self.memory.known.get_mut(node.id);
        known.problem = None;
        known.is_stranger = false;
        if let Some(problem) = known.stopped.take() {
            self.metrics.set_stopped(node.id, &problem, false);
        }
        known.hello = Some(node);
        self.end_lost_disk_check();
    }

    /// Why this node cannot work with another one that has greeted, if there is a reason.
    ///
    /// # Errors
    /// If this node must not go on.
    fn problem_with(
        &mut self, expected: Option<ReplicaID>, cluster: &str, node: &NodeHello,
    ) -> io::Result<Option<String>> {
        let NodeHello { id, address, .. } = node;
        let own_id = self.identity.id;
        if let Some(expected) = expected
            && expected != *id
        {
            return Ok(Some(format!(
                "node {id} answers at the address of node {expected}: correct that address"
            )));
        }
        if expected.is_none() && *id == own_id {
            return Ok(Some(format!(
                "the node at {address} also has the id {id}: give each node an id of its own"
            )));
        }
        if cluster != self.identity.cluster {
            let own = &self.identity.cluster;
            return Ok(Some(format!(
                "node {id} at {address} belongs to the cluster {cluster:?}, not to {own:?}"
            )));
        }
        let has_other_disk = node.your_disk.is_some_and(|disk| disk != self.identity.disk);
        let own_beginning = self.identity.beginning.as_ref();
        let beginnings = own_beginning.zip(node.beginning.as_ref());
        let different_beginnings = beginnings.filter(|(own, other)| own != other);
        // Nodes of another cluster may have the address of this one in their list. What they say does not count.
        let is_in_list = expected.is_some() || self.settings.nodes.get(id) == Some(address);
        if is_in_list && (has_other_disk || different_beginnings.is_some()) {
            self.memory.known.get_mut(*id).is_stranger = true;
        }
        // Different beginnings explain the other disk, unless this one is empty: then it was probably lost.
        if has_other_disk && (different_beginnings.is_none() || self.may_have_lost_disk) {
            return self.reject_other_data(node).map(Some);
        }
        if let Some((own, other)) = different_beginnings {
            let own = own.to_string();
            let other = other.to_string();
            return self.reject_other_cluster(node, &own, &other).map(Some);
        }
        if !self.disks.remember(*id, node.disk, self.is_member(*id))? {
            // Any node may send this greeting, also one of another cluster whose list has a wrong address.
            let runs = self.memory.node_of.values().any(|known| known == id);
            let advice = if runs {
                format!(
                    "node {id} of this cluster runs, so correct the addresses in the list of the other one"
                )
            } else {
                format!(
                    "if it belongs to another cluster, correct the addresses in its list. If node {id} has lost its \
                     disk, remove it, and add a node with another id"
                )
            };
            return Ok(Some(format!(
                "the node at {address} has the id {id}, but not the data of node {id}: {advice}"
            )));
        }
        Ok(None)
    }

    /// Another node remembers another disk of this one. Returns why they cannot work together.
    ///
    /// # Errors
    /// If this node is wrong.
    fn reject_other_data(&self, node: &NodeHello) -> io::Result<String> {
        let NodeHello { id, address, .. } = node;
        let own_id = self.identity.id;
        let folder = self.settings.folder.display();
        if self.may_have_lost_disk || self.is_outvoted() {
            return Err(io::Error::other(format!(
                "node {id} remembers that node {own_id} had other data than that in {folder}. Check that this \
                 is the right folder, and that node {own_id} does not run elsewhere. If its data was lost, \
                 remove it from the cluster, and add a new node with another id"
            )));
        }
        Ok(format!(
            "node {id} at {address} remembers that node {own_id} had other data than that in {folder}: one of \
             the two was started with the folder of another cluster"
        ))
    }

    /// The cluster of another node began otherwise. Returns why they cannot work together.
    ///
    /// # Errors
    /// If this node is wrong.
    fn reject_other_cluster(&self, node: &NodeHello, own: &str, other: &str) -> io::Result<String> {
        let NodeHello { id, address, .. } = node;
        let others = self.settings.nodes.len().saturating_sub(1);
        if self.may_have_lost_disk && 2 * self.strangers() > others {
            return Err(io::Error::other(format!(
                "this node was started to begin a cluster with {own}, but node {id} at {address} \
                 belongs to one that began with {other}. To add this node to a cluster that runs, start \
                 it with --join. To begin a new cluster, give all nodes the same --nodes and --restore"
            )));
        }
        let problem = format!(
            "node {id} at {address} belongs to another cluster: it began with {other}, and this one \
             with {own}. Find out which of them has your data. Stop the node that is wrong, delete its \
             folder, and start it with --join"
        );
        if self.is_outvoted() { Err(io::Error::other(problem)) } else { Ok(problem) }
    }

    /// Whether this node is probably the one that is wrong: more than half of the others have the data of another
    /// cluster, and it works with none. One other node alone could be wrong itself.
    fn is_outvoted(&self) -> bool {
        let others = self.addresses().len().saturating_sub(1);
        let works_with_others =
            self.memory.node_of.keys().any(|connection| self.network.is_open(*connection));
        !works_with_others && self.strangers() > 1.max(others / 2)
    }

    fn strangers(&self) -> usize {
        self.memory.known.count(|node| node.is_stranger)
    }

    /// Remembers why this node cannot work with another one, and logs it at most once a minute.
    pub(super) fn tell_problem(&mut self, id: ReplicaID, mut problem: Problem) {
        let previous = self.memory.known.get_mut(id).problem.take();
        problem.logged_at = previous
            .filter(|previous| previous.text == problem.text)
            .and_then(|previous| previous.logged_at)
            .filter(|at| at.elapsed() < REMIND_AFTER);
        // A node that is being restarted is back after a few seconds.
        let silent_since = self.memory.known.silent_since(id);
        let is_silent = silent_since
            .is_some_and(|since| since.elapsed().unwrap_or_default() > Duration::from_secs(5));
        if problem.logged_at.is_none() && (problem.is_lasting || is_silent) {
            log::warn!("{}", problem.text);
            problem.logged_at = Some(Instant::now());
        }
        self.memory.known.get_mut(id).problem = Some(problem);
    }

    /// When more than half of the others have greeted this node and know no earlier disk of it, it takes part:
    /// one of them was in every majority to which an earlier disk could have belonged.
    fn end_lost_disk_check(&mut self) {
        if self.may_have_lost_disk {
            let members = self.addresses();
            let others = members.len().saturating_sub(1);
            let has_greeted = |id: &&ReplicaID| self.memory.known.get(**id).hello.is_some();
            let greeted = members.keys().filter(has_greeted).count();
            self.may_have_lost_disk = 2 * greeted <= others;
        }
    }

    /// Adds a connection through the transport to each of these nodes, and greets them until they answer.
    pub(super) fn open_transported(&mut self, others: &BTreeMap<ReplicaID, String>) {
        for (id, address) in others {
            let connection = self.memory.known.connection(*id).unwrap_or_else(|| {
                let connection = self.network.add_transported(*id, address.clone());
                self.memory.known.add_link(*id, address.clone(), connection);
                connection
            });
            // A node that was restarted may have forgotten the greeting.
            let is_silent = !self.is_reachable(*id);
            if is_silent || self.waits_for_greeting(connection) {
                self.greet(connection, Some(*id));
            }
        }
    }

    /// Whether no greeting counts yet that has come through this connection of the transport. Other frames may arrive
    /// before one does, because the other node does not notice that this one was restarted.
    pub(super) fn waits_for_greeting(&self, connection: u64) -> bool {
        self.network.transport_address(connection).is_some()
            && !self.memory.node_of.contains_key(&connection)
    }

    /// The transport has brought something from a node to which there is no connection. Returns a new one, if
    /// the address of that node is known.
    pub(super) fn connect_back(&mut self, from: ReplicaID, bytes: &[u8]) -> Option<u64> {
        let (frame, _) = Frame::read(bytes).ok()??;
        let address = match frame.kind {
            Kind::Hello => Hello::read(frame.body).ok()?.node?.address,
            _ => self.memory.known.get(from).address()?.clone(),
        };
        self.memory.known.get_mut(from).heard_at = Some(Instant::now());
        let connection = self.network.add_transported(from, address.clone());
        self.memory.known.add_link(from, address, connection);
        Some(connection)
    }

    /// Where the members of the cluster are reached. A node that joins knows no members yet, and takes
    /// all nodes whose addresses it has.
    pub(super) fn addresses(&self) -> BTreeMap<ReplicaID, String> {
        let known = &self.memory.known;
        let reported =
            known.iter().filter_map(|(id, node)| Some((id, node.reported_address.clone()?)));
        let announced = known.iter().filter_map(|(id, node)| Some((id, node.address()?.clone())));
        // A later source counts more.
        let mut addresses: BTreeMap<ReplicaID, String> = reported.collect();
        addresses.extend(self.memory.directory.addresses.clone());
        addresses.extend(self.settings.nodes.clone());
        addresses.extend(announced);
        let members = self.raft.log.membership().members();
        addresses.retain(|id, _| members.is_empty() || members.contains(id));
        addresses
    }
}
