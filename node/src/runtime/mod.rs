//! The threads and clocks that run a [`Server`](little_raft_node_logic::server::Server) on a
//! machine.

mod apply_thread;
pub(crate) mod builder;
mod event_loop;
pub(crate) mod node;
mod observed;
pub(crate) mod offline;
pub(crate) mod pending;
mod supervisor;
mod threads;
mod worker;
