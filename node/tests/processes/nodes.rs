//! The processes of a cluster.

use little_raft_node::{Bootstrap, Client};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeMap;
use std::env;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};
use test_support::free_address;

pub struct Nodes {
    directory: tempfile::TempDir,
    pub nodes: BTreeMap<u64, NodeProcess>,
    latest_id: u64,
}

pub struct NodeProcess {
    pub address: String,
    pub process: Child,
}

impl Nodes {
    pub fn start() -> Nodes {
        let directory = tempfile::tempdir().unwrap();
        let mut nodes = Nodes { directory, nodes: BTreeMap::new(), latest_id: 3 };
        let addresses: BTreeMap<u64, String> = (1..=3).map(|id| (id, free_address())).collect();
        for (id, address) in addresses.clone() {
            let process = nodes.run(id, &addresses);
            nodes.nodes.insert(id, NodeProcess { address, process });
        }
        nodes.client().bootstrap(Bootstrap::new()).wait().unwrap();
        nodes
    }

    pub fn addresses(&self) -> BTreeMap<u64, String> {
        self.nodes.iter().map(|(id, node)| (*id, node.address.clone())).collect()
    }

    pub fn ids(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    fn data(&self, id: u64) -> PathBuf {
        self.directory.path().join(id.to_string())
    }

    /// What a node has logged.
    pub fn log(&self, id: u64) -> String {
        fs::read_to_string(self.directory.path().join(format!("{id}.log"))).unwrap()
    }

    fn run(&self, id: u64, addresses: &BTreeMap<u64, String>) -> Child {
        let mut nodes = Vec::new();
        for (id, address) in addresses {
            nodes.push(format!("{id}={address}"));
        }
        let nodes = nodes.join(",");
        let data = self.data(id);
        let arguments = format!("--id {id} --data {} --nodes {nodes}", data.display());
        let log = self.directory.path().join(format!("{id}.log"));
        let log = File::options().create(true).append(true).open(log).unwrap();
        Command::new(env::current_exe().unwrap())
            .args(["--exact", "node", "--ignored", "--nocapture"])
            .env("NODE_ARGUMENTS", arguments)
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap()
    }

    /// Restarts a node that exited.
    pub fn restart(&mut self, id: u64) {
        let process = self.run(id, &self.addresses());
        self.nodes.get_mut(&id).unwrap().process = process;
    }

    /// Kills the nodes with `kill -9`, and restarts them.
    pub fn crash(&mut self, ids: &[u64]) {
        for id in ids {
            let process = &mut self.nodes.get_mut(id).unwrap().process;
            process.kill().unwrap();
            process.wait().unwrap();
        }
        thread::sleep(Duration::from_millis(rand::random_range(0..700)));
        for id in ids {
            self.restart(*id);
        }
    }

    pub fn signal(&self, id: u64, signal: Signal) {
        kill_process(Pid::from_child(&self.nodes[&id].process), signal).unwrap();
    }

    /// Waits for a process to exit on its own.
    pub fn wait_for_end(&mut self, id: u64) -> ExitStatus {
        let deadline = Instant::now() + Duration::from_secs(60);
        let process = &mut self.nodes.get_mut(&id).unwrap().process;
        loop {
            if let Some(status) = process.try_wait().unwrap() {
                return status;
            }
            assert!(Instant::now() < deadline, "node {id} still runs");
            thread::sleep(Duration::from_millis(5));
        }
    }

    /// A node loses its disk. It comes back with the same arguments, and is added again.
    pub fn wipe_and_add(&mut self, id: u64) {
        self.wipe(id);
        self.restart(id);
        self.client().add_node(id, &self.nodes[&id].address).wait().unwrap();
    }

    fn wipe(&mut self, id: u64) {
        let process = &mut self.nodes.get_mut(&id).unwrap().process;
        process.kill().unwrap();
        process.wait().unwrap();
        fs::remove_dir_all(self.data(id)).unwrap();
    }

    fn client(&self) -> Client {
        Client::connect(self.addresses().into_values()).with_timeout(Duration::from_secs(60))
    }

    /// A node loses its disk. One with another ID and address takes its place.
    pub fn wipe_and_replace(&mut self, id: u64) {
        self.wipe(id);
        let client = self.client();
        client.remove_node(id).wait().unwrap();
        self.nodes.remove(&id);
        self.latest_id += 1;
        let new = self.latest_id;
        let address = free_address();
        let process = self.run(new, &BTreeMap::from([(new, address.clone())]));
        self.nodes.insert(new, NodeProcess { address: address.clone(), process });
        client.add_node(new, address).wait().unwrap();
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for node in self.nodes.values_mut() {
            let _ = node.process.kill();
            let _ = node.process.wait();
        }
        if thread::panicking() {
            for id in 1..=self.latest_id {
                println!("node {id}:\n{}", self.log(id));
            }
        }
    }
}
