//! Handles, hosts and networks, with real threads, files and sockets. The main stories are in
//! `library/cluster/tests`, and these are the corner cases.

mod addresses;
mod audit;
mod audit_on_disk;
mod bootstrap;
mod bootstrap_call;
mod callers;
mod commits;
mod consistency;
mod doubts;
mod encodings;
mod endpoints;
mod failures;
mod formats;
mod groups;
mod handovers;
mod health;
mod identity;
mod initial_members;
mod joining;
mod large_states;
mod lost_files;
mod moves;
mod notes;
mod proxy;
mod releases;
mod replica_clusters;
mod rows;
mod secrets;
mod sharing;
mod stored;
mod stores;
mod streams;
mod tcp;
mod test_clusters;
mod tls;
mod traits_under_load;
mod transfers;
mod types;
mod upgrades;
mod varying;
mod wal;
mod wire;

#[allow(dead_code)]
#[path = "../../../../library/cluster/tests/stories/operator.rs"]
mod operator;
#[allow(dead_code)]
#[path = "../../../../library/cluster/tests/stories/support.rs"]
mod support;
