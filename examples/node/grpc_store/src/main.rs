//! A durable key-value store whose nodes and clients talk gRPC, all through one port per node.
//! `transport.rs` is the part to copy if you want to connect nodes in some other way than TCP.

#![allow(unreachable_pub)] // The generated code is public.

mod store;
mod transport;

mod proto {
    tonic::include_proto!("store");
}

use clap::{Parser, Subcommand};
use little_raft_node::{Node, NodeID};
use proto::peer_server::PeerServer;
use proto::store_client::StoreClient;
use proto::store_server::StoreServer;
use proto::{Empty, Entry, Id, Key, Member, Value};
use std::error::Error;
use std::net::ToSocketAddrs;
use std::path::PathBuf;
use std::process::ExitCode;
use store::{Map, StoreService};
use tonic::Response;
use tonic::transport::Server;
use transport::{GrpcTransport, PATIENCE};

#[derive(Parser)]
struct Arguments {
    /// The node to run or to ask, as host:port
    address: String,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a node
    Serve {
        id: NodeID,
        /// Its data directory
        dir: PathBuf,
        /// The other nodes with which `bootstrap` creates the cluster
        #[arg(value_name = "ID=ADDRESS", value_parser = parse_member)]
        others: Vec<(NodeID, String)>,
    },
    /// Create the cluster, once, when all its nodes are running
    Bootstrap,
    /// Print the value of a key
    Get { key: String },
    /// Give a key a value, and print the previous one
    Put { key: String, value: String },
    /// Delete a key, and print its value
    Delete { key: String },
    /// Add a running node, which votes once it has caught up
    Add { id: u64, at: String },
    /// Remove a node
    Remove { id: u64 },
    /// Transfer the leadership to a node
    MakeLeader { id: u64 },
    /// Print the members and what they are doing
    Status,
}

fn parse_member(text: &str) -> Result<(NodeID, String), String> {
    let (id, address) = text.split_once('=').ok_or("write ID=ADDRESS")?;
    Ok((id.parse().map_err(|_| "the ID must be a number")?, address.to_string()))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let _logger = little_raft_node::cli::init_logger("info");
    let Err(error) = run(Arguments::parse()).await else { return ExitCode::SUCCESS };
    eprintln!("{error}");
    ExitCode::FAILURE
}

async fn run(Arguments { address, command }: Arguments) -> Result<(), Box<dyn Error>> {
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}"))?;
    let mut store = StoreClient::new(endpoint.connect_lazy());
    match command {
        Command::Serve { id, dir, others } => serve(id, address, dir, others).await?,
        Command::Bootstrap => drop(store.bootstrap(Empty {}).await?),
        Command::Get { key } => print(store.get(Key { key }).await?),
        Command::Put { key, value } => print(store.put(Entry { key, value }).await?),
        Command::Delete { key } => print(store.delete(Key { key }).await?),
        Command::Add { id, at } => drop(store.add(Member { id, address: at }).await?),
        Command::Remove { id } => drop(store.remove(Id { id }).await?),
        Command::MakeLeader { id } => drop(store.make_leader(Id { id }).await?),
        Command::Status => print!("{}", store.status(Empty {}).await?.get_ref().text),
    }
    Ok(())
}

fn print(response: Response<Value>) {
    if let Some(value) = response.into_inner().value {
        println!("{value}");
    }
}

async fn serve(
    id: NodeID, address: String, dir: PathBuf, others: Vec<(NodeID, String)>,
) -> Result<(), Box<dyn Error>> {
    let socket = address.to_socket_addrs()?.next().ok_or("the host has no address")?;
    let transport = GrpcTransport::new();
    let nodes = others.into_iter().chain([(id, address)]);
    // This blocks while the state loads, but we have nothing else to do until then.
    let node = Node::<Map>::open(dir).member(id, nodes).transport(transport.clone()).start()?;
    let serving = Server::builder()
        .http2_keepalive_interval(Some(PATIENCE))
        .add_service(PeerServer::new(transport))
        .add_service(StoreServer::new(StoreService { map: node.client() }))
        .serve(socket);
    // The server has to go on during the shutdown, in which the node hands its leadership over.
    let shutdown = async {
        tokio::select! {
            _ = tokio::signal::ctrl_c() => {}
            _ = node.stopped() => {}
        }
        node.shutdown().await
    };
    tokio::select! {
        served = serving => served.map_err(|error| format!("cannot serve at {socket}: {error:?}"))?,
        stopped = shutdown => stopped?,
    }
    Ok(())
}
