//! The cluster, and the commands that act on it.

use crate::store::{Store, Write};
use clap::Parser;
use little_raft::{ReplicaID, Role, Term};
use little_raft_cluster::testing::TestCluster;
use little_raft_cluster::{Config, Handle};
use std::collections::BTreeSet;
use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

// The doc comments on these variants are what `help` prints.
#[derive(Parser)]
#[command(multicall = true, after_help = "`leader` can stand for the number of the leader.")]
pub(crate) enum Command {
    /// Write a value; use quotes if it contains spaces
    Set { key: String, value: String },
    /// Read a value; if you name a node, ask only that one
    Get { key: String, node: Option<String> },
    /// Delete a key
    Del { key: String },
    /// Write NEW if the value is OLD (compare and swap)
    Cas { key: String, old: String, new: String },
    /// Write each line of a file (a key and a value, separated by a tab), and compare the nodes
    Load { file: PathBuf },
    /// Show each node's state and what it holds
    Status,
    /// Stop a node immediately, as a crash would; its storage survives
    Kill { node: String },
    /// Start a stopped node again
    Restart { node: String },
    /// Cut the link between two nodes, or all links of one
    Cut { node: String, other: Option<String> },
    /// Restore all links
    Heal,
    /// Add and remove nodes until these are the members
    Members {
        #[arg(required = true)]
        nodes: Vec<ReplicaID>,
    },
    /// Make a node the leader
    Transfer { node: String },
    /// Stop all nodes and exit
    Quit,
}

pub(crate) struct Playground {
    cluster: TestCluster<Store>,
    /// All members, whether or not they are running.
    members: BTreeSet<ReplicaID>,
}

impl Playground {
    /// Starts three nodes.
    pub(crate) fn start() -> Playground {
        let members = BTreeSet::from([1, 2, 3]);
        let mut config = Config::new(members.iter().map(ReplicaID::to_string));
        // About a hundred small writes, so that a session gets to see snapshots.
        config.snapshot_bytes = 50_000;
        let cluster = TestCluster::start(config, Store::default());
        Playground { cluster, members }
    }

    /// Runs a command, and returns the text to print.
    pub(crate) fn run(&mut self, command: Command) -> Result<String> {
        match command {
            Command::Set { key, value } => {
                let before = self.write(Write::Set { key, value })?;
                Ok(format!("it was {}", or_nothing(before)))
            }
            Command::Get { key, node: None } => {
                Ok(or_nothing(self.cluster.read(|store| store.get(&key))?))
            }
            Command::Get { key, node: Some(node) } => {
                let id = self.id(&node)?;
                let replica = self.running(id).ok_or("this node does not run")?;
                match replica.read(|store| store.get(&key)).wait() {
                    Ok(value) => Ok(or_nothing(value)),
                    Err(error) => Ok(format!("no answer: {error}")),
                }
            }
            Command::Del { key } => {
                let before = self.write(Write::Delete { key })?;
                Ok(format!("it was {}", or_nothing(before)))
            }
            Command::Cas { key, old, new } => {
                let before = self.write(Write::CompareAndSwap { key, old: old.clone(), new })?;
                let is_written = before == Some(old);
                Ok(if is_written { "written" } else { "not written: it is another value" }.into())
            }
            Command::Load { file } => self.load(&file),
            Command::Status => Ok(self.status()),
            Command::Kill { node } => {
                let id = self.id(&node)?;
                self.cluster.crash(id).ok_or("this node does not run")?;
                Ok(format!("node {id} is stopped"))
            }
            Command::Restart { node } => {
                let id = self.id(&node)?;
                if self.running(id).is_some() {
                    return Err("this node runs already".into());
                }
                self.cluster.restart(id);
                Ok(format!("node {id} runs again"))
            }
            Command::Cut { node, other: None } => {
                let id = self.id(&node)?;
                self.cluster.partition([id]);
                Ok(format!("node {id} is partitioned from all others"))
            }
            Command::Cut { node, other: Some(other) } => {
                let one = self.id(&node)?;
                let other = self.id(&other)?;
                self.cluster.network().cut(one, other);
                self.cluster.network().cut(other, one);
                Ok(format!("the link between node {one} and node {other} is cut"))
            }
            Command::Heal => {
                self.cluster.heal();
                Ok("all links are restored".into())
            }
            Command::Members { nodes } => self.change_members(nodes.into_iter().collect()),
            Command::Transfer { node } => {
                let id = self.id(&node)?;
                self.cluster.at_leader()?.transfer_leadership(&id.to_string()).wait()?;
                Ok(format!("node {id} leads"))
            }
            Command::Quit => {
                for id in &self.members {
                    self.cluster.crash(*id);
                }
                Ok("all nodes are stopped".into())
            }
        }
    }

    /// The leader that a quorum is following, and its term.
    pub(crate) fn leader(&self) -> Option<(ReplicaID, Term)> {
        let id = self.cluster.leader()?;
        Some((id, self.cluster.replica(id).status()?.term))
    }

    /// Parses a member's number. The word `leader` stands for the current leader.
    fn id(&self, word: &str) -> Result<ReplicaID> {
        if word == "leader" {
            return Ok(self.cluster.wait_for_leader()?);
        }
        let id = word.trim_start_matches('@').parse();
        let id = id.map_err(|_| format!("{word:?} is not the number of a node"))?;
        if !self.members.contains(&id) {
            return Err(format!("there is no node {id}").into());
        }
        Ok(id)
    }

    fn running(&self, id: ReplicaID) -> Option<&Handle<Store>> {
        self.cluster.running().find(|replica| replica.id() == id)
    }

    /// Submits a write, and returns the key's previous value.
    fn write(&self, write: Write) -> Result<Option<String>> {
        Ok(self.cluster.submit(write)?)
    }

    fn status(&self) -> String {
        let describe = |id: &ReplicaID| {
            let replica = self.running(*id)?;
            let status = replica.status()?;
            let role = match status.role {
                Role::Candidate { .. } => "candidate",
                Role::Leader { .. } => "leader",
                _ => "follower",
            };
            let summary = replica.read_stale(Store::summary);
            let summary = summary.unwrap_or("nothing that it may show yet".into());
            let term = status.term;
            Some(format!("holds {summary}; {role} in term {term}, commit index {}", status.commit))
        };
        let line = |id| format!("node {id} {}", describe(id).unwrap_or("is stopped".into()));
        self.members.iter().map(line).collect::<Vec<_>>().join("\n")
    }

    fn load(&self, file: &Path) -> Result<String> {
        let text = fs::read_to_string(file);
        let text = text.map_err(|error| format!("{} cannot be read: {error}", file.display()))?;
        let mut pairs = Vec::new();
        for line in text.lines() {
            let pair = line.split_once('\t');
            let (key, value) = pair.ok_or(format!("this line is not KEY<TAB>VALUE: {line:?}"))?;
            pairs.push((key.to_string(), value.to_string()));
        }
        let count = pairs.len();
        self.write(Write::SetAll(pairs.into()))?;
        let verdict = match self.cluster.wait_until_converged(|store| store.summary()) {
            Ok(_) => "all nodes agree",
            Err(_) => "a node is behind",
        };
        Ok(format!("{count} keys are written, and {verdict}"))
    }

    fn change_members(&mut self, wanted: BTreeSet<ReplicaID>) -> Result<String> {
        for id in &wanted {
            if !self.is_voter(*id)? {
                // The node is running from now on, even if adding it fails.
                self.members.insert(*id);
                self.cluster.add_member(*id)?;
            }
        }
        for id in &self.members - &wanted {
            self.cluster.remove_member(id)?;
            self.members.remove(&id);
        }
        Ok(format!("the members are {wanted:?}"))
    }

    fn is_voter(&self, id: ReplicaID) -> Result<bool> {
        let status =
            self.cluster.at_leader()?.status().ok_or(little_raft_cluster::Error::Stopped)?;
        Ok(status.membership.voters.contains(&id))
    }
}

fn or_nothing(value: Option<String>) -> String {
    value.unwrap_or_else(|| "(nothing)".into())
}
