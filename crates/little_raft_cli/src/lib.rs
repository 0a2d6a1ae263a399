//! A ready-made `main` for a [`little_raft_node`] node, with commands for administering its
//! cluster.
//!
//! [`serve`] reads the command line and the environment, and then either runs a node until the
//! process is told to stop, or runs a command such as `status` or `backup`. [`serve_while`] runs
//! your own code, such as a web server, beside the node. The guide lists
//! [all commands and options](little_raft_node::guide::command_line).

mod cli;
mod files;
mod logger;
mod ordinal;
mod signals;

pub use cli::{serve, serve_while, serve_with};
pub use files::raise_file_limit;
pub use logger::{LoggerGuard, init_logger};
pub use ordinal::ordinal;
pub use signals::{StopSignal, limit_shutdown, shutdown_signal};
