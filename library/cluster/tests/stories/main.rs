//! The main stories of a cluster, most of them with real sockets and files. The corner cases are in
//! `testing/suites`, which would make a plain `cargo test` take too long.

mod backups;
mod calls;
mod feeds;
mod leaderships;
mod lifecycle;
mod members;
mod restarts;
mod rollouts;
mod stops;

// `testing/suites` uses these two as well.
#[allow(dead_code)]
mod operator;
#[allow(dead_code)]
mod support;
