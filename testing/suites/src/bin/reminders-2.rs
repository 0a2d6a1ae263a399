//! The second release of the program in the README of `little_raft_sqlite`.

#![allow(missing_docs, unreachable_pub)]

include!(concat!(env!("OUT_DIR"), "/2.rs"));
