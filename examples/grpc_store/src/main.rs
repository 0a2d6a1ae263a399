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
use little_raft_cluster::{Config, Host};
use proto::peer_server::PeerServer;
use proto::store_client::StoreClient;
use proto::store_server::StoreServer;
use proto::{Empty, Entry, Key, Member, Members, Value};
use std::error::Error;
use std::net::ToSocketAddrs;
use std::path::PathBuf;
use store::{Map, StoreService};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::spawn_blocking;
use tonic::Response;
use tonic::transport::{Endpoint, Server};
use transport::{PATIENCE, PeerService, root_cause, transport};

#[derive(Parser)]
enum Command {
    /// Run a replica, for the first time or again
    Serve {
        dir: PathBuf,
        /// Where its peers and clients reach it
        #[arg(value_name = "HOST:PORT")]
        address: String,
        /// The addresses of all initial members. Any other replica waits until it is added
        #[arg(required = true)]
        seeds: Vec<String>,
        /// Create the cluster. Only one initial member needs this, and only at its first start
        #[arg(long)]
        bootstrap: bool,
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
    /// Add a running replica that is new or has lost its disk. It votes once it has caught up
    Add { address: String },
    /// Remove a member
    Remove { address: String },
    /// Transfer the leadership to a voter
    MakeLeader { address: String },
    /// Print the leader and the members
    Status,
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
        Command::Serve { dir, address, seeds, bootstrap } => {
            let config = Config::new(seeds).consenting();
            let config = if bootstrap { config.bootstrapping() } else { config };
            serve(dir, &address, config).await?;
        }
        Command::Ask { address, request } => ask(&address, request).await?,
    }
    Ok(())
}

async fn serve(dir: PathBuf, address: &str, config: Config) -> Result<(), Box<dyn Error>> {
    let own = address.to_socket_addrs()?.next().ok_or("the host has no address")?;
    let host = Host::open_with(dir, "store", address, transport())?;
    // This blocks while the state loads, but we have nothing else to do until then.
    let replica = host.start("main", config, Map::default())?;
    let serving = Server::builder()
        .http2_keepalive_interval(Some(PATIENCE))
        .add_service(PeerServer::new(PeerService { host }))
        .add_service(StoreServer::new(StoreService { replica: replica.clone() }))
        .serve(own);
    let cannot_serve = |error| format!("cannot serve at {own}: {}", root_cause(&error));
    // If its disk fails or it is removed, the replica stops, and so should this process.
    let watched = replica.clone();
    let stopping = spawn_blocking(move || watched.wait_until_stopped());
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        served = serving => served.map_err(cannot_serve)?,
        stopped = stopping => stopped??,
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    // A clean stop saves the state, so that the next build has no commands to apply again.
    spawn_blocking(move || replica.stop()).await??;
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
        Request::Add { address } => drop(store.add(Member { address }).await?),
        Request::Remove { address } => drop(store.remove(Member { address }).await?),
        Request::MakeLeader { address } => drop(store.make_leader(Member { address }).await?),
        Request::Status => {
            let Members { leader, voters, learners } = store.status(Empty {}).await?.into_inner();
            let leader = leader.as_deref().unwrap_or("unknown");
            let voters = voters.join(", ");
            println!("leader {leader}, voters [{voters}], learners [{}]", learners.join(", "));
        }
    }
    Ok(())
}

fn print(response: Response<Value>) {
    if let Some(value) = response.into_inner().value {
        println!("{value}");
    }
}
