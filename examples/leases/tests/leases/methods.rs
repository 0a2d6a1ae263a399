//! A program with `#[replicated]` methods shares its port, and keeps its command line.

use axum::Router;
use leases::port;
use little_raft_cluster::transport::Transport;
use little_raft_methods::{Host, Replicated, StoreResult, cli, replicated};
use std::process::ExitCode;
use std::sync::mpsc;
use std::thread;
use test_support::{DEADLINE, free_address, wait_until};

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
pub struct Sum {
    total: u64,
}

#[replicated]
impl Sum {
    pub fn add(&mut self, amount: u64) -> u64 {
        self.total += amount;
        self.total
    }
}

fn listen(host: Host) -> StoreResult<()> {
    tokio::runtime::Runtime::new()?.block_on(async {
        let listener = tokio::net::TcpListener::bind(host.address()).await?;
        let routes = Router::new().route("/raft", port::route(move |stream| host.accept(stream)));
        Ok(axum::serve(listener, routes).await?)
    })
}

fn run(arguments: &str, started: mpsc::Sender<Replicated<Sum>>) -> ExitCode {
    cli::main_with_transport::<Sum>(
        format!("sum {arguments}").split(' '),
        Transport::custom(port::dial),
        |settings| settings.stops_on_signal = false,
        move |node, host| {
            started.send(node)?;
            listen(host)
        },
    )
}

#[test]
fn methods_on_a_shared_port_keep_their_commands() {
    let dir = tempfile::tempdir().unwrap();
    let addresses = [free_address(), free_address()];
    let data = |index| format!("--data {}/{index}", dir.path().display());
    let (started, nodes) = mpsc::channel();
    let threads = [0, 1].map(|index| {
        let address = &addresses[index];
        let line =
            format!("run {} --address {address} --seeds {}", data(index), addresses.join(","));
        let started = started.clone();
        thread::spawn(move || run(&line, started))
    });
    let nodes = [(); 2].map(|()| nodes.recv_timeout(DEADLINE).unwrap());
    let command = |name: &str| run(&format!("{name} {}", data(0)), started.clone());
    assert_eq!(command("bootstrap"), ExitCode::SUCCESS);
    wait_until("a write at each node", || {
        nodes.iter().all(|node| node.client().add(0).wait() == Ok(0))
    });
    assert_eq!(nodes[1].client().add(42).wait(), Ok(42));
    for name in ["version", "migrate", "reset-time"] {
        assert_eq!(command(name), ExitCode::SUCCESS, "{name}");
    }
    nodes.iter().for_each(|node| _ = node.stop().unwrap());
    assert_eq!(threads.map(|thread| thread.join().unwrap()), [ExitCode::SUCCESS; 2]);
    let line = format!("run {} --address {} --listen 127.0.0.1:0", data(2), free_address());
    assert_eq!(run(&line, started), ExitCode::FAILURE);
}
