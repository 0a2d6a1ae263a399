//! A durable key-value store whose replicas and clients talk gRPC, all through one port per
//! process. `transport.rs` is the part to copy if you want to connect replicas in some other way
//! than TCP.

#![allow(unreachable_pub)] // The generated code is public.

mod store;
mod transport;

mod proto {
    tonic::include_proto!("store");
}

use clap::{Parser, Subcommand};
use little_raft_cluster::{ClusterID, Config, Host, ReplicaID, create};
use proto::peer_server::PeerServer;
use proto::store_client::StoreClient;
use proto::store_server::StoreServer;
use proto::{Empty, Entry, Id, Key, Members, Value};
use std::collections::BTreeMap;
use std::error::Error;
use std::net::ToSocketAddrs;
use std::path::PathBuf;
use std::sync::Arc;
use store::{Map, StoreService};
use tonic::Response;
use tonic::transport::{Endpoint, Server};
use transport::{PATIENCE, PeerService, root_cause, transport};

#[derive(Parser)]
enum Command {
    /// Print the ID for a new cluster
    NewCluster,
    /// Create a data directory, once in the life of a replica. The founders are 1, 2 and 3
    Create { dir: PathBuf, cluster: ClusterID, id: ReplicaID },
    /// Run a replica
    Serve {
        dir: PathBuf,
        /// This replica and the other members
        #[arg(value_name = "ID=HOST:PORT", value_parser = parse_member)]
        addresses: Vec<(ReplicaID, String)>,
    },
    /// Send a request to any member
    Ask {
        #[arg(value_name = "HOST:PORT")]
        address: String,
        #[command(subcommand)]
        request: Request,
    },
}

#[derive(Subcommand)]
enum Request {
    /// Print the value of a key
    Get { key: String },
    /// Give a key a value, and print the previous one
    Put { key: String, value: String },
    /// Delete a key, and print its value
    Delete { key: String },
    /// Add a running replica, which votes once it has caught up
    Add { id: u64 },
    /// Remove a member
    Remove { id: u64 },
    /// Transfer the leadership to a voter
    MakeLeader { id: u64 },
    /// Print the leader and the members
    Status,
}

fn parse_member(text: &str) -> Result<(ReplicaID, String), String> {
    let (id, address) =
        text.split_once('=').filter(|_| text.contains(':')).ok_or("write ID=HOST:PORT")?;
    Ok((id.parse().map_err(|_| "the ID must be a number")?, address.to_string()))
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    if let Err(error) = run(Command::parse()).await {
        eprintln!("{error}");
        // If we returned, the runtime would shut down under the threads that block on it.
        std::process::exit(1);
    }
}

async fn run(command: Command) -> Result<(), Box<dyn Error>> {
    match command {
        Command::NewCluster => println!("{}", ClusterID::random()),
        Command::Create { dir, cluster, id } => create(dir, cluster, id)?,
        Command::Serve { dir, addresses } => serve(dir, BTreeMap::from_iter(addresses)).await?,
        Command::Ask { address, request } => ask(&address, request).await?,
    }
    Ok(())
}

async fn serve(dir: PathBuf, addresses: BTreeMap<ReplicaID, String>) -> Result<(), Box<dyn Error>> {
    // This blocks while the state loads, but we have nothing else to do until then.
    let host = Host::open_with(dir, addresses.clone(), transport())?;
    let replica = Arc::new(host.start("main", Config::new(1..=3), Map::default())?);
    let own =
        addresses[&replica.id()].to_socket_addrs()?.next().ok_or("the host has no address")?;
    let serving = Server::builder()
        .http2_keepalive_interval(Some(PATIENCE))
        .add_service(PeerServer::new(PeerService { network: host.network().clone() }))
        .add_service(StoreServer::new(StoreService { replica: replica.clone() }))
        .serve(own);
    let cannot_serve = |error| format!("cannot serve at {own}: {}", root_cause(&error));
    // If the disk fails, the replica stops, and so should this process.
    let stopping = tokio::task::spawn_blocking(move || replica.wait_until_stopped());
    tokio::select! {
        served = serving => served.map_err(cannot_serve)?,
        stopped = stopping => stopped??,
    }
    Ok(())
}

async fn ask(address: &str, request: Request) -> Result<(), Box<dyn Error>> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    let unreachable = |error| format!("cannot reach {address}: {}", root_cause(&error));
    let mut store = StoreClient::new(endpoint.connect().await.map_err(unreachable)?);
    match request {
        Request::Get { key } => print(store.get(Key { key }).await?),
        Request::Put { key, value } => print(store.put(Entry { key, value }).await?),
        Request::Delete { key } => print(store.delete(Key { key }).await?),
        Request::Add { id } => drop(store.add(Id { id }).await?),
        Request::Remove { id } => drop(store.remove(Id { id }).await?),
        Request::MakeLeader { id } => drop(store.make_leader(Id { id }).await?),
        Request::Status => {
            let Members { leader, voters, learners } = store.status(Empty {}).await?.into_inner();
            let leader = leader.map_or("unknown".into(), |id| id.to_string());
            println!("leader {leader}, voters {voters:?}, learners {learners:?}");
        }
    }
    Ok(())
}

fn print(response: Response<Value>) {
    if let Some(value) = response.into_inner().value {
        println!("{value}");
    }
}
