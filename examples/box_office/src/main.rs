//! Sells the seats of a show, and never the same one twice.

mod show;
#[cfg(test)]
mod tests;
mod web;

use little_raft_cluster::{ClusterID, Config, Handle, create, read_backup, recover, write_backup};
use show::Show;
use std::{env, error::Error, sync::Arc};
use tokio::{net::TcpListener, runtime::Runtime};

fn main() -> Result<(), Box<dyn Error>> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let arguments: Vec<String> = env::args().skip(1).collect();
    match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        ["new-cluster"] => println!("{}", ClusterID::random()),
        ["create", dir, cluster, id] => create(dir, cluster.parse()?, id.parse()?)?,
        ["run", dir, http, ref peers @ ..] => run(dir, http, peers)?,
        ["recover", dir, file] => {
            // `Handle::open` calls its one group "main".
            let recovered = recover::<Show>(dir, "main")?;
            eprintln!("the log ends at {:?}", recovered.last);
            write_backup(file, &recovered.state)?;
        }
        ["restore", dir, cluster, id, file] => {
            let show: Show = read_backup(file)?;
            create(dir, cluster.parse()?, id.parse()?)?;
            // A founder stores its initial state at its first start, which needs no peers.
            Handle::open(Config::new(1..=3), dir, [(id.parse()?, "127.0.0.1:0")], show)?.stop()?;
        }
        _ => return Err("the commands are new-cluster, create, run, recover and restore".into()),
    }
    Ok(())
}

fn run(dir: &str, http: &str, peers: &[&str]) -> Result<(), Box<dyn Error>> {
    let mut addresses = Vec::new();
    for peer in peers {
        let (id, address) = peer.split_once('=').ok_or("write a peer as ID=ADDRESS")?;
        addresses.push((id.parse()?, address));
    }
    let replica = Arc::new(Handle::open(Config::new(1..=3), dir, addresses, Show::new(3))?);
    let runtime = Runtime::new()?;
    let listener = runtime.block_on(TcpListener::bind(http))?;
    runtime.spawn(axum::serve(listener, web::routes(replica.clone())).into_future());
    // If the disk fails, the replica stops, and so should this process.
    Ok(replica.wait_until_stopped()?)
}
