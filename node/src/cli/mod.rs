//! A ready-made `main` for a node, with commands for administering its cluster. It needs the
//! feature `cli`.
//!
//! [`serve`] reads the command line and the environment, and then either runs a node until the
//! process is told to stop, or runs a command such as `status` or `backup`. [`serve_while`] runs
//! your own code, such as a web server, beside the node. The guide lists
//! [all commands and options](crate::guide::command_line).
//!
//! These functions take over things that belong to the whole process: its arguments, its logger,
//! its signal handlers and its limit on open files. To stay in control of those, use
//! [`Node::open`](crate::Node::open) instead.

mod commands;
mod files;
mod logger;
mod ordinal;
mod signals;

pub use commands::{serve, serve_while, serve_with};
pub use files::raise_file_limit;
pub use logger::{LoggerGuard, init_logger};
pub use ordinal::ordinal;
pub use signals::{StopSignal, limit_shutdown, shutdown_signal};
