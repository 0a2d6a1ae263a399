//! Runs the example as real processes.
#![cfg(unix)]

mod kills;

#[test]
fn no_write_is_lost_or_applied_twice() {
    let cluster = kills::check_writes(env!("CARGO_BIN_EXE_redb_store"), &[]);
    test_support::wait_for("a leader's announcement", || {
        cluster.ask(0, "get leader").filter(|leader| cluster.addresses.contains(leader))
    });
}
