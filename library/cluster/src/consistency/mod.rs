//! The consistency check. Raft gives all replicas the same log, but cannot know what their code
//! makes of it. An `apply` may not be deterministic, and a new release may have another rule.
//!
//! ```text
//!  log:   command  ComputeHash  command  command  VerifyHash  command
//!                     │                            ▲
//!                     └── each replica reports its digest to the leader,
//!                         which logs the result
//! ```
//!
//! That is one *round*. The log names one release as *accepted*, and the result has that release's
//! digest as the *reference*. What becomes of a replica that differs depends on the likely cause:
//!
//! | the replica                                    | is then                                     |
//! | ---------------------------------------------- | ------------------------------------------- |
//! | runs another release, and so is *on trial*     | *rejected*: it refuses calls, but it votes  |
//! | has come back from a trial, with changed data  | *repaired* with the leader's snapshot       |
//! | has no such excuse, and a quorum is against it | fenced                                      |
//!
//! A replica on trial takes no snapshots, so it keeps the accepted release's last one, and the log
//! after it. A release is accepted by the first round in which all members run it and agree.
//!
//! A store on disk has no such snapshot, so a member that needs one has to get it from the accepted
//! release, or wait for the rollout to end. If the quorum depends on that member, the leader lets it
//! skip the compacted entries. It then stores the log and votes, and gets its data later.
//!
//! * `replica`: every replica's part.
//! * `leader`: when a round begins and ends.
//! * `result`: what follows from the reports of a round.
//! * `release`: identifies the program.

pub(crate) mod leader;
pub(crate) mod release;
pub(crate) mod replica;
mod result;

/// During a rollout, rounds come this many times as often, because a bad release gives wrong
/// answers until the next one. The value is arbitrary.
pub(crate) const ROLLOUT_SPEEDUP: u32 = 5;

/// After a digest, we wait this many times as long as it took, unless somebody is waiting for the next
/// one. So reading a large state costs at most 2 % of a core.
pub(crate) const REST_FACTOR: u32 = 50;
