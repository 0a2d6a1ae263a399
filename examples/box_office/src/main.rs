//! Sells the seats of a show, and never the same one twice.

mod show;
#[cfg(test)]
mod tests;
mod web;

use little_raft_admin::Admin;
use little_raft_cluster::{Config, Host};
use show::Show;
use std::{env, io, process::ExitCode};
use tokio::{net::TcpListener, runtime::Runtime};

fn main() -> io::Result<ExitCode> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let arguments: Vec<String> = env::args().collect();
    match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        [_, "run", dir, http, address, ref seeds @ ..] => run(dir, http, address, seeds),
        _ => Ok(little_raft_admin::run(&arguments, |_| Ok(Show::default()))),
    }
}

fn run(dir: &str, http: &str, address: &str, seeds: &[&str]) -> io::Result<ExitCode> {
    let admin = Admin::open(Host::open(dir, "box-office", address)?)?;
    admin.stop_on_signal()?;
    if let Ok(address) = env::var("METRICS") {
        admin.serve_metrics(&address)?;
    }
    let replica = admin.start("show", Config::new(seeds).consenting(), Show::new(3))?;
    let runtime = Runtime::new()?;
    let listener = runtime.block_on(TcpListener::bind(http))?;
    runtime.spawn(axum::serve(listener, web::routes(replica.clone())).into_future());
    // If its disk fails or it is removed, the replica stops, and so should this process.
    replica.wait_until_stopped().map(|()| ExitCode::SUCCESS)
}
