//! A release of SQLite's tutorial in which a rule was changed by mistake.

#![allow(missing_docs, unreachable_pub)]

include!(concat!(env!("OUT_DIR"), "/bad.rs"));
