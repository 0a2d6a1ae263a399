//! All tests of this package, in one binary so that SQLite and the library are linked only once.

// Only public methods are replicated.
#![allow(unreachable_pub)]

mod bugs;
mod calls;
mod cluster;
#[cfg(unix)]
mod descriptors;
mod extensions;
mod feeds;
mod files;
mod formats;
#[path = "../../examples/ledger/ledger.rs"]
mod ledger;
mod migrations;
mod operator;
mod random;
mod releases;
mod replicas;
mod sizes;
mod space;
#[path = "../../../methods/tests/methods/support.rs"]
mod support;
mod traps;
