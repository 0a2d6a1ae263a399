//! What a user provides and gets back. `lib.rs` gives these types their public paths.
//!
//! * `state`, `store`: the two traits, of which a user implements one.
//! * `command`, `snapshot_writer`: how a store's commands and data become bytes.
//! * `scan`, `view_thread`: a digest in the background, and a view that borrows its database.
//! * `exemptions`: how a digest says that it leaves fields out.
//! * `dyn_store`: a store with its type erased, as the rest of the library sees it.
//! * `config`: the settings of a replica.
//! * `address`: the addresses of hosts, and the names of groups.
//! * `pending`, `error`, `bookmark`: the result of a call, and its position in the log.
//! * `leadership`: the proof that a replica leads.
//! * `feed`, `excerpt`, `cursor`, `mark`: the events that a state keeps, and a reader's place among them.
//! * `loss_mark`: how a snapshot says that a `State` changes when it is loaded.
//! * `health`, `phase`, `statistics`, `progress`: what a replica reports about itself and its snapshots.

pub(crate) mod address;
pub(crate) mod bookmark;
pub(crate) mod command;
pub(crate) mod config;
pub(crate) mod cursor;
pub(crate) mod dyn_store;
pub(crate) mod error;
pub(crate) mod excerpt;
pub(crate) mod exemptions;
pub(crate) mod feed;
pub(crate) mod health;
pub(crate) mod leadership;
pub(crate) mod loss_mark;
pub(crate) mod mark;
pub(crate) mod pending;
pub(crate) mod phase;
pub(crate) mod progress;
pub(crate) mod scan;
pub(crate) mod snapshot_writer;
pub(crate) mod state;
pub(crate) mod statistics;
pub(crate) mod store;
pub(crate) mod view_thread;
