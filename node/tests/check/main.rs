//! Tests `check` and `check_upgrade` on both correct and buggy services.

#![allow(unreachable_pub, missing_docs)] // Only public methods can be called over the network.

mod services;
mod upgrades;
