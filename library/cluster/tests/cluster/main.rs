//! Handles, hosts and networks, with real threads, files and sockets.

mod addresses;
mod backups;
mod calls;
mod failures;
mod formats;
mod founding;
mod groups;
mod identity;
mod joining;
mod lifecycle;
mod members;
mod moves;
mod operator;
mod proxy;
mod restarts;
mod streams;
mod support;
mod tcp;
mod tls;
mod types;
mod upgrades;
mod wire;
