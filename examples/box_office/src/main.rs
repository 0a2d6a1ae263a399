//! Sells the seats of a show, and never the same one twice.

mod show;
#[cfg(test)]
mod tests;
mod web;

use little_raft_cluster::{Config, Host, read_backup, write_backup};
use little_raft_cluster::{recover, recover_accepting_loss};
use show::Show;
use std::{env, error::Error, io, sync::Arc};
use tokio::{net::TcpListener, runtime::Runtime};

fn main() -> Result<(), Box<dyn Error>> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let arguments: Vec<String> = env::args().skip(1).collect();
    match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        ["run", dir, http, address, ref seeds @ ..] => {
            run(dir, http, address, Config::new(seeds).founding(), Show::new(3))?
        }
        ["restore", file, dir, http, address, ref seeds @ ..] => {
            run(dir, http, address, Config::new(seeds).restoring(), read_backup(file)?)?
        }
        ["recover", file, ref dirs @ ..] => {
            write_backup(file, &recover::<Show>(dirs, "show")?.state)?
        }
        ["salvage", file, ref dirs @ ..] => {
            write_backup(file, &recover_accepting_loss::<Show>(dirs, "show")?.state)?
        }
        _ => return Err("the commands are run, restore, recover and salvage".into()),
    }
    Ok(())
}

fn run(dir: &str, http: &str, address: &str, config: Config, show: Show) -> io::Result<()> {
    let host = Host::open(dir, "box-office", address)?;
    let replica = Arc::new(host.start("show", config, show)?);
    let runtime = Runtime::new()?;
    let listener = runtime.block_on(TcpListener::bind(http))?;
    runtime.spawn(axum::serve(listener, web::routes(replica.clone())).into_future());
    // If its disk fails or it is removed, the replica stops, and so should this process.
    replica.wait_until_stopped()
}
