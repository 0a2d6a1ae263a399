//! Clusters of processes, which can be killed, paused and partitioned.

use super::proxy::{Line, Lines, Proxy};
use super::{TIMEOUT, eventually, send, try_send};
use crate::cli::run;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::File;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use tempfile::TempDir;
use test_support::{Process, dir_in_memory, free_address, insist};
use tokio::sync::watch;

/// A cluster in which each node is a separate process.
pub(crate) struct Processes {
    pub(crate) http: Vec<String>,
    pub(crate) raft: Vec<String>,
    pub(crate) children: Vec<Option<Process>>,
    /// It is removed after the processes have been killed.
    pub(crate) dir: TempDir,
    /// The links between nodes, keyed by their indices. Empty if the cluster has no proxies.
    pub(crate) lines: BTreeMap<(usize, usize), watch::Sender<Line>>,
    /// Where each node listens, if a proxy has its address in `raft`.
    behind_proxies: Vec<String>,
    /// Extra lines for the configuration file.
    settings: &'static str,
}

impl Processes {
    /// Starts a cluster whose nodes reach each other directly.
    pub(crate) async fn start(nodes: usize, settings: &'static str) -> Processes {
        let mut processes = Processes::prepare(nodes, settings);
        processes.run().await;
        processes
    }

    /// Starts a cluster whose nodes can be partitioned from each other.
    pub(crate) async fn start_with_proxies(nodes: usize, settings: &'static str) -> Processes {
        let mut processes = Processes::prepare(nodes, settings);
        for from in 0..nodes {
            for to in 0..nodes {
                processes.lines.insert((from, to), watch::Sender::new(Line::Works));
            }
        }
        for to in 0..nodes {
            let mut proxy = Proxy { node: free_address(), lines: BTreeMap::new() };
            processes.behind_proxies.push(proxy.node.clone());
            for from in (0..nodes).filter(|from| *from != to) {
                let inbound = processes.lines[&(from, to)].clone();
                let outbound = processes.lines[&(to, from)].clone();
                proxy.lines.insert(processes.raft[from].clone(), Lines { inbound, outbound });
            }
            proxy.start(&processes.raft[to]).await;
        }
        processes.run().await;
        processes
    }

    pub(crate) fn prepare(nodes: usize, settings: &'static str) -> Processes {
        Processes {
            dir: dir_in_memory(),
            http: (0..nodes).map(|_| free_address()).collect(),
            raft: (0..nodes).map(|_| free_address()).collect(),
            children: (0..nodes).map(|_| None).collect(),
            lines: BTreeMap::new(),
            behind_proxies: Vec::new(),
            settings,
        }
    }

    pub(crate) async fn run(&mut self) {
        self.spawn_all();
        // The proxies run on this thread, so we must not block it.
        let addresses = self.addresses();
        let bootstrap = tokio::task::spawn_blocking(move || run(&addresses, &["bootstrap"]));
        bootstrap.await.unwrap().prints("the cluster is running\n");
        self.wait_until_writable(0).await;
    }

    /// Starts all nodes. If they are empty, they wait for `kv bootstrap`.
    pub(crate) fn spawn_all(&mut self) {
        let nodes = self.http.len();
        for index in 0..nodes {
            self.write_config(index, nodes);
            self.spawn(index);
        }
    }

    pub(crate) fn config(&self, index: usize) -> PathBuf {
        self.dir.path().join(format!("node{}.yaml", index + 1))
    }

    /// Writes a node's configuration. Nodes from the given index on are marked as joining.
    pub(crate) fn write_config(&self, index: usize, joining_from: usize) {
        let mut text = format!("cluster: test\nlisten: 127.0.0.1\n{}nodes:\n", self.settings);
        for (other, (http, raft)) in self.http.iter().zip(&self.raft).enumerate() {
            let id = other + 1;
            let listen = Vec::from_iter(self.behind_proxies.get(other));
            let joining = other >= joining_from;
            let _ = writeln!(
                text,
                "  - {{ name: node{id}, id: {id}, raft: '{raft}', http: '{http}', joining: \
                 {joining}, listen: {{ raft: {listen:?} }} }}"
            );
        }
        std::fs::write(self.config(index), text).unwrap();
    }

    pub(crate) fn addresses(&self) -> String {
        self.http.join(",")
    }

    /// Cuts some nodes off from the others, either in both directions or only for what they send.
    pub(crate) fn cut(&self, some: &[usize], both_ways: bool) {
        for ((from, to), line) in &self.lines {
            let is_sent = some.contains(from) && !some.contains(to);
            let is_received = some.contains(to) && !some.contains(from) && both_ways;
            line.send_replace(if is_sent || is_received { Line::Hangs } else { Line::Works });
        }
    }

    pub(crate) fn spawn(&mut self, index: usize) {
        self.spawn_command(index, Command::new(env!("CARGO_BIN_EXE_kv")));
    }

    /// Starts a node from a shell that first runs the given commands.
    pub(crate) fn spawn_after(&mut self, index: usize, commands: &str) {
        let mut command = Command::new("bash");
        let script = format!("{commands}; exec \"$0\" \"$@\"");
        command.args(["-c", &script, env!("CARGO_BIN_EXE_kv")]);
        self.spawn_command(index, command);
    }

    fn spawn_command(&mut self, index: usize, mut command: Command) {
        command.args(["serve", "--name", &format!("node{}", index + 1), "--config"]);
        command.arg(self.config(index));
        self.spawn_as_is(index, command);
    }

    /// Starts a node with a command that already has its arguments.
    pub(crate) fn spawn_as_is(&mut self, index: usize, mut command: Command) {
        // The default depends on the machine, and in-process tests cover the case of one thread.
        command.env("KV_CLIENT_THREADS", "3");
        let log = self.dir.path().join(format!("node{}.log", index + 1));
        let log = File::options().create(true).append(true).open(log).unwrap();
        command.env("RUST_LOG", "info").stdin(Stdio::null());
        let child = Process::spawn(command.stdout(log.try_clone().unwrap()).stderr(log));
        self.children[index] = Some(child);
    }

    pub(crate) fn signal(&self, index: usize, signal: &str) {
        if let Some(child) = &self.children[index] {
            child.signal(signal);
        }
    }

    pub(crate) fn kill(&mut self, index: usize) {
        self.children[index] = None;
    }

    /// Waits for a process to exit by itself, and returns its exit code.
    pub(crate) fn wait(&mut self, index: usize) -> Option<i32> {
        let mut child = self.children[index].take().expect("it runs");
        insist(|| child.try_wait().unwrap().ok_or_else(|| self.logs())).code()
    }

    /// Fails if any node has exited by itself.
    pub(crate) fn check_alive(&mut self) {
        for index in 0..self.children.len() {
            let child = self.children[index].as_mut();
            let ended = child.and_then(|child| child.try_wait().unwrap());
            assert!(ended.is_none(), "node{} exited: {ended:?}\n{}", index + 1, self.logs());
        }
    }

    pub(crate) fn logs(&self) -> String {
        let mut text = String::new();
        for id in 1..=self.http.len() {
            let log = std::fs::read_to_string(self.dir.path().join(format!("node{id}.log")));
            let log = log.unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            let latest = lines[lines.len().saturating_sub(20)..].join("\n");
            let _ = writeln!(text, "== node{id}\n{latest}");
        }
        text
    }

    /// Hands the leadership to the first node.
    pub(crate) async fn make_first_lead(&self) {
        let path = "/v3/maintenance/transfer-leadership";
        eventually("node1 leads", async || {
            send(&self.http[0], "POST", path, &[], r#"{"targetID": 1}"#).await.status == 200
        })
        .await;
    }

    /// Waits until a write succeeds at the given node.
    pub(crate) async fn wait_until_writable(&self, index: usize) {
        let address = &self.http[index];
        eventually(&format!("node{} takes writes", index + 1), async || {
            let response = try_send(address, "PUT", "/kv/ready", &[], "yes", TIMEOUT).await;
            response.is_ok_and(|response| response.status == 200)
        })
        .await;
    }
}
