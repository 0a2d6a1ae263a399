//! What a user provides and gets back.

pub(crate) mod address;
pub(crate) mod command;
pub(crate) mod config;
pub(crate) mod dyn_store;
pub(crate) mod error;
pub(crate) mod health;
pub(crate) mod pending;
pub(crate) mod progress;
pub(crate) mod snapshot_writer;
pub(crate) mod state;
pub(crate) mod store;
