//! The consistency check. Raft gives all replicas the same log, but cannot know what their code
//! makes of it. An `apply` may not be deterministic, and a new build may have another rule.
//!
//! ```text
//!  log:   command  ComputeHash  command  command  VerifyHash  command
//!                     │                            ▲
//!                     └── each replica reports its digest to the leader,
//!                         which logs what it has found
//! ```
//!
//! That is one *round*. If a quorum has reported the same digest, that digest is *agreed*, and binds
//! every replica, whatever its build. It stays in the log, so a replica that restarts or catches up
//! can compare its state with it, and needs nobody's help for that.
//!
//! A replica that differs from an agreed digest has *diverged*. It refuses calls, saves nothing and
//! gives its state to nobody, but it still stores the log and votes. The divergence ends in one of
//! three ways:
//!
//! * After a restart, its data matches the digest. A `State` matches once it is back on the
//!   previous build, because it has saved nothing wrong.
//! * It gets the leader's data, usually because the operator has asked for that.
//! * The operator decides to keep its state.
//!
//! If the digests differ and none has a quorum, the replicas are in *dispute.* Nobody knows which of
//! them is right, so they all refuse calls, until a round finds no difference or a quorum.
//!
//! A digest ignores the order of lists and strings, because serde writes a set as one of those. Only
//! in a round that the operator has asked for does the leader also compare the order, and it merely
//! reports what it finds.
//!
//! A few types lose something when they are stored: a decimal "-0.00" comes back as "0.00". A
//! replica that has loaded such a `State` then differs from those that have not, and that is no
//! fault. We notice the loss when we write the snapshot, and mark that snapshot and all its
//! descendants. A replica that has loaded a marked snapshot skips the rounds that hash the state as
//! it is. It gets the leader to hold rounds in which every replica hashes a copy that it has
//! encoded and decoded.
//!
//! A few other types serialize something that differs from copy to copy, such as a pointer. We call
//! such a field *varying*, and leave it out of the digest. To find one, we have to load the same
//! bytes twice, which we only do when we hash after a round trip. So a mismatch in a round that
//! hashes a `State` directly proves nothing yet. The leader repeats that round with a round trip
//! rather than log a dispute, and a replica *probes* its state for varying fields before it accepts
//! that it was outvoted. Replicas tell each other of their varying fields, and leave all of them
//! out in the next round.
//!
//! If the scan fails at every member that is up, the data that they share is to blame, and only a
//! command can repair it. So replicas that were waiting for a comparison serve again after such a
//! round, although it has compared nothing.
//!
//! The check does not care which build a replica runs. A replica saves its state when it stops, so a new build
//! has no old commands to apply by its own rules, and members can run different builds for good.
//!
//! * `replica`: every replica's part.
//! * `trust`: the states of a replica, and the transitions between them.
//! * `schedule`: when a replica asks for a round.
//! * `leader`: when a round begins and ends.
//! * `finding`: what follows from the reports of a round.

mod finding;
pub(crate) mod leader;
pub(crate) mod replica;
mod schedule;
mod trust;

/// After computing a digest, we wait this many times as long as the computation took, unless
/// somebody is waiting for the next digest. So reading a large state costs at most 2 % of a core.
pub(crate) const REST_FACTOR: u32 = 50;
