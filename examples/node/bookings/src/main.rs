//! One server of the cluster. See README.md.

use bookings::{Bookings, outbox, web};
use little_raft_node::cli::serve_while;
use std::error::Error;
use std::{env, thread};
use tokio::runtime::Runtime;

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    serve_while::<Bookings>(&arguments, |node| {
        if let Ok(url) = env::var("WEBHOOK") {
            let node = node.clone();
            thread::spawn(move || outbox::run(&node, &url));
        }
        let address = env::var("HTTP").unwrap_or("127.0.0.1:8000".into());
        Ok(Runtime::new()?.block_on(web::serve(node.client(), &address))?)
    })
}
