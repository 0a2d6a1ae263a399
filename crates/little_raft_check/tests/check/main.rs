//! `check` and `check_upgrade`, tried on services that are right and on services with mistakes.

#![allow(unreachable_pub, missing_docs)] // Only public methods can be called over the network.

mod services;
mod upgrades;
