//! Serves the leases and Raft on one port.

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, put};
use leases::{Command, Controller, LEASE, Leases, port};
use little_raft_admin::Admin;
use little_raft_cluster::transport::Transport;
use little_raft_cluster::{Config, Error, Handle, Host};
use std::fmt::Display;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Instant;
use std::{env, io, thread};
use tokio::{net::TcpListener, runtime::Runtime};

struct App {
    replica: Handle<Leases>,
    controller: Controller,
    started: Instant,
}

fn main() -> io::Result<ExitCode> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let arguments: Vec<String> = env::args().collect();
    match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        [_, "run", dir, address, ref seeds @ ..] => run(dir, address, seeds),
        _ => Ok(little_raft_admin::run(&arguments, |_| Ok(Leases::default()))),
    }
}

fn run(dir: &str, address: &str, seeds: &[&str]) -> io::Result<ExitCode> {
    let host = Host::open_with(dir, "leases", address, Transport::custom(port::dial))?;
    let admin = Admin::open(host.clone())?;
    let raft = Router::new().route("/raft", port::route(move |stream| host.accept(stream)));
    admin.stop_on_signal()?;
    let replica = admin.start("leases", Config::new(seeds).consenting(), Leases::default())?;
    let app = Arc::new(App { replica, controller: Controller::default(), started: Instant::now() });
    let routes = raft.route("/leases", get(list).post(grant)).route("/leases/{id}", put(heartbeat));
    let runtime = Runtime::new()?;
    let listener = runtime.block_on(TcpListener::bind(address))?;
    runtime.spawn(axum::serve(listener, routes.with_state(app.clone())).into_future());
    // `wait_until_stopped` has the details of this error.
    let _ = expire_leases(&app);
    app.replica.wait_until_stopped().map(|()| ExitCode::SUCCESS)
}

/// Returns when the replica stops.
fn expire_leases(app: &App) -> Result<(), Error> {
    loop {
        let leadership = app.replica.wait_for_leadership().wait()?;
        while !leadership.has_ended() {
            let now = app.started.elapsed();
            let find = |leases: &Leases| app.controller.overdue(&leadership, leases, now);
            for id in app.replica.read_stale(find).unwrap_or_default() {
                // We need not wait. If this fails, the lease is still overdue in the next round.
                drop(app.replica.submit_as_leader(&leadership, Command::Expire(id)));
            }
            thread::sleep(LEASE / 10);
        }
    }
}

async fn heartbeat(State(app): State<Arc<App>>, Path(id): Path<u64>) -> Response {
    let Some(leadership) = app.replica.leadership() else {
        return match app.replica.leader() {
            Some(leader) if leader != app.replica.address() => {
                Redirect::temporary(&format!("http://{leader}/leases/{id}")).into_response()
            }
            _ => unavailable("no leader is ready"),
        };
    };
    match app.controller.renew(&app.replica, &leadership, id, app.started.elapsed()).await {
        Ok(true) => "renewed\n".into_response(),
        Ok(false) => (StatusCode::GONE, "expired\n").into_response(),
        Err(error) => unavailable(error),
    }
}

async fn grant(State(app): State<Arc<App>>) -> Result<String, Response> {
    let id = app.replica.submit(Command::Grant).await.map_err(unavailable)?;
    Ok(format!("{id}\n"))
}

async fn list(State(app): State<Arc<App>>) -> Result<String, Response> {
    app.replica.read(|leases| format!("{:?}\n", leases.ids)).await.map_err(unavailable)
}

fn unavailable(reason: impl Display) -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response()
}
