//! Raft in under 1,000 lines: turn any state machine into a replicated one.
//!
//! # What Raft does
//!
//! A *state machine* is a value that changes only by *transitions*. Several *replicas* of it, on
//! different machines, stay equal if they all apply the same transitions in the same order. So the
//! replicas have to agree on one list of transitions, the *log*, although machines crash and
//! messages get lost.
//!
//! Raft divides time into *terms*. In each term at most one replica is elected *leader*, by a
//! *quorum*: a majority of the voters. The leader appends transitions to its log and sends them to
//! the others. When they are durable on a quorum, they are *committed*: they cannot be lost any
//! more. A later leader needs the votes of a quorum too. At least one of those voters has the
//! transitions, and it does not vote for a candidate that lacks them. Committed transitions are
//! *applied* to the state machine.
//!
//! References like (§5.4.2) are to the [Raft paper](https://raft.github.io/raft.pdf), those like
//! (thesis §6.4) to Diego Ongaro's [thesis](https://github.com/ongardie/dissertation).
//!
//! # How to use it
//!
//! 1. Implement [`StateMachine`] for your data.
//! 2. Implement [`Cluster`] for your network.
//! 3. Create a [`Replica`] on each machine, with a [`Storage`] if it must survive a crash, and call
//!    [`Replica::start`] in a thread.
//!
//! This program has three replicas in one process (`cargo run -p little_raft --example counter`):
//!
#![doc = concat!("```no_run\n", include_str!("../examples/counter.rs"), "```")]
//!
//! The package `little_raft_cluster` has all of that but the data, ready to import: clusters over
//! channels and over TCP, a handle that waits for outcomes, and a cluster for tests.
//!
//! The library logs what goes wrong with the crate [`log`](https://docs.rs/log). To see that, your
//! program needs a logger, such as `env_logger`.
//!
//! If you have an event loop of your own, use [`Raft`] instead of [`Replica`]: the protocol without
//! any threads, clocks or files.
//!
//! # Adding and removing replicas
//!
//! 1. Start a new replica with [`Replica::joining`].
//! 2. At the leader, return a [`Request::ChangeMembers`] from [`Cluster::get_pending_requests`]. It
//!    names all members that the cluster is to have, with the new one among the learners.
//!    [`Cluster::register_request_result`] says whether the change has begun, or why not.
//! 3. The change is complete when the [`Status`] shows these members, and `is_changing` is false.
//! 4. The leader's status shows the [`Progress`] of the learner. When `matched` has reached
//!    `commit`, make it a voter with another request.
//!
//! To remove a replica, make a request that names only the others, and stop the replica when the
//! change is complete. Never use the id of a replica again whose data was lost, not even after its
//! removal.
//!
//! # How to read the code
//!
//! In this order, from the simple to the hard:
//!
//! 1. [`message`]: what the log holds, and what replicas say to each other.
//! 2. [`state_machine`], [`cluster`] and [`storage`]: what you implement.
//! 3. `log`: the log of one replica.
//! 4. [`raft`]: the state of one replica, and what goes in and out.
//! 5. `election`: how a leader is elected.
//! 6. `replication`: how the leader's log reaches the others, and when an entry is committed.
//! 7. `members`: how replicas are added and removed.
//! 8. [`replica`]: the loop around it, with a thread, a clock and your three traits.
//!
//! `docs/design.md` explains the decisions behind it.
//!
//! # Features
//!
//! `serde`: messages, and what a storage persists, implement `Serialize` and `Deserialize`.

mod election;
mod log;
mod members;
mod replication;

pub mod cluster;
pub mod message;
pub mod raft;
pub mod replica;
pub mod state_machine;
pub mod storage;

pub use {self::log::*, cluster::*, message::*, raft::*, replica::*, state_machine::*, storage::*};
