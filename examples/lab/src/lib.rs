//! A page that runs a Little Raft cluster in the browser.
//!
//! [`simulation`] is the cluster, which we compile to WebAssembly. The other modules build that
//! module, and serve the page.

pub mod module;
// The page contains the WebAssembly module, which must not contain itself.
#[cfg(not(target_arch = "wasm32"))]
pub mod page;
#[cfg(not(target_arch = "wasm32"))]
pub mod server;
pub mod simulation;
