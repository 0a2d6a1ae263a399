//! All tests of this package, in one binary so that SQLite and the node are linked only once.

// Only public methods can be called over the network.
#![allow(unreachable_pub)]

mod calls;
mod cluster;
mod extensions;
mod files;
mod formats;
#[path = "../../../../examples/node/ledger/src/ledger.rs"]
mod ledger;
mod migrations;
mod replicas;
mod traps;
