//! A replicated key-value database on [`little_raft_node`].
//!
//! Read it in this order:
//!
//! 1. [`store`]: what is replicated;
//! 2. [`database`]: a running node with its store;
//! 3. `transport`: how nodes reach each other;
//! 4. [`api`]: the services of etcd;
//! 5. [`http`]: the port for clients, JSON and the page.

pub mod api;
mod batches;
pub mod config;
pub mod database;
pub mod http;
pub mod proto;
pub mod status;
pub mod store;

mod transport;

/// The first cause of an error, which tells most.
pub fn cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}
