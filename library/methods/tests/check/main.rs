//! Tests `check` and `check_upgrade` on both correct and buggy services.

#![allow(unreachable_pub, missing_docs)] // Only public methods are replicated.

mod seats;
mod services;
mod upgrades;
