//! One server of the cluster. See README.md.

use bookings::{Bookings, outbox, web};
use env_logger::{Builder, Env, Target};
use little_raft_methods::cli;
use std::process::ExitCode;
use std::{env, io, thread};
use tokio::runtime::Runtime;

fn main() -> ExitCode {
    // A replica logs on its own thread, so it must not have to wait for whoever reads our output.
    let (log, _guard) = tracing_appender::non_blocking(io::stderr());
    let mut logger = Builder::from_env(Env::new().default_filter_or("info"));
    logger.target(Target::Pipe(Box::new(log))).init();
    // `web::serve` handles the signals, and finishes its requests before the node stops.
    let configure = |settings: &mut cli::Settings| settings.stops_on_signal = false;
    cli::main_with::<Bookings>(env::args(), configure, |node| {
        let bookings = node.client();
        if let Ok(url) = env::var("WEBHOOK") {
            thread::spawn(move || outbox::run(&node, &url));
        }
        let address = env::var("HTTP").unwrap_or("127.0.0.1:8000".into());
        Ok(Runtime::new()?.block_on(web::serve(bookings, &address))?)
    })
}
