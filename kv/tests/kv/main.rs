//! All tests of kv, in one program, because each program takes long to link.

mod api;
mod cli;
mod common;
mod config;
mod conformance;
mod http;
mod lock;
mod operations;
mod page;
mod processes;
mod readme;
mod recovery;
mod security;
mod store;
mod upgrade;
mod watches;
