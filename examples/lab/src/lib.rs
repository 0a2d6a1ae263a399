//! The server and the build tools for a page that runs a Little Raft cluster in the browser.
//!
//! The cluster itself is in the package `lab_simulation`.

pub mod module;
pub mod page;
pub mod server;
