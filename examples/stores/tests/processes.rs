//! The test of `redb_store`, which kills the processes while they are being written to.
#![cfg(unix)]

#[path = "../../redb_store/tests/kills/mod.rs"]
mod kills;

#[test]
fn lmdb_loses_no_write_and_applies_none_twice() {
    kills::check_writes(env!("CARGO_BIN_EXE_stores"), &["lmdb"]);
}

#[test]
fn rocksdb_loses_no_write_and_applies_none_twice() {
    kills::check_writes(env!("CARGO_BIN_EXE_stores"), &["rocksdb"]);
}
