//! A page that runs a Little Raft cluster in the browser: the server, and the tools that build the
//! page.
//!
//! The cluster itself is in the package `lab_simulation`.

pub mod module;
pub mod page;
pub mod server;
