//! Handles, hosts and networks, with real threads, files and sockets.

mod addresses;
mod backups;
mod calls;
mod failures;
mod formats;
mod groups;
mod members;
mod proxy;
mod restarts;
mod streams;
mod support;
mod tcp;
mod tls;
mod types;
mod upgrades;
mod wire;
