//! Scripted troubles. Random faults seldom get all steps of such a trouble right, and cannot check
//! a promised figure.
//!
//! * `timing`: slow or hung disks, links and stores, and what they may cost.
//! * `load`: more writes than a disk or a store can keep up with.
//! * `floods`: loads of any shape, which can also follow random faults.
//! * `spares`: what a follower that is held back may cost.
//! * `laggards`: a replica returns after the others have compacted their logs, or diverges.
//! * `readiness`: a member has the log, but is not ready.
//! * `rollouts`: some machines get another release.
//! * `comebacks`: machines, volumes and names come back late.
//! * `stories`: mistakes that end a run, and that can also follow random faults.
//! * `steps`: what all of these are made of.

mod comebacks;
pub(crate) mod floods;
mod laggards;
mod load;
mod readiness;
mod rollouts;
mod spares;
mod steps;
pub(crate) mod stories;
mod timing;

use crate::faults::mistakes;
use crate::os::scheduler::count;
use crate::scenario::Situation;
use std::collections::BTreeSet;

pub(crate) fn play(situation: Situation) {
    count("situations");
    let voters = BTreeSet::from([1, 2, 3]);
    match situation {
        Situation::SlowDisks => timing::slow_disks(),
        Situation::CloudDisks => timing::cloud_disks(),
        Situation::SpareFollower => spares::spare_follower(),
        Situation::SlowFollower => load::slow_follower(),
        Situation::LongUncommittedLog => load::long_uncommitted_log(),
        Situation::DroppedLog => load::dropped_log(),
        Situation::Overload => load::overload(),
        Situation::OverloadedLink => load::overloaded_link(),
        Situation::AnyLoad => floods::any_load(),
        Situation::LoadBeyondTheGuarantee => floods::load_beyond_the_guarantee(),
        Situation::LongRoundTrips => load::long_round_trips(),
        Situation::ElectionUnderLoad => load::election_under_load(),
        Situation::SlowDeletions => timing::slow_deletions(),
        Situation::FreedSnapshots => timing::freed_snapshots(),
        Situation::PausedDisks => timing::paused_disks(),
        Situation::SlowLeaderDisk => timing::slow_leader_disk(),
        Situation::SlowLeaderLink => timing::slow_leader_link(),
        Situation::CongestedHandover => timing::congested_handover(),
        Situation::HungLeaderDisk => timing::hung_leader_disk(),
        Situation::HungFollowerDisk => timing::hung_follower_disk(),
        Situation::HungLeaderStore => timing::hung_leader_store(),
        Situation::HungFollowerStore => readiness::hung_follower_store(),
        Situation::SlowImport => readiness::slow_import(),
        Situation::ThinFollower => readiness::thin_follower(),
        Situation::AwaitedReads => timing::awaited_reads(),
        Situation::ManyReaders => timing::many_readers(),
        Situation::SlowCommits => timing::slow_commits(),
        Situation::DeletedStores => laggards::deleted_stores(),
        Situation::LostFiles => laggards::lost_files(),
        Situation::SteadyLoad => timing::steady_load(),
        Situation::CorruptSnapshot => timing::corrupt_snapshot(),
        Situation::ForeignStore => mistakes::swap_stores(),
        Situation::LateRequests => timing::late_requests(),
        Situation::Failovers => timing::failovers(),
        Situation::RareHeartbeats => timing::rare_heartbeats(),
        Situation::QuietSurvivor => stories::bootstrap_beside_survivor(),
        Situation::Priority => timing::priority(),
        Situation::DistantReplica => timing::distant_replica(),
        Situation::LargeWrites => timing::large_writes(),
        Situation::FatalCommand => timing::fatal_command(),
        Situation::ElectionStorm => timing::election_storm(),
        Situation::SnapshotStorm => timing::snapshot_storm(),
        Situation::CleanStops => load::clean_stops(),
        Situation::RollingRestart | Situation::LargeRollingRestart => timing::rolling_restart(),
        Situation::DivergedLeader => laggards::diverged_leader(),
        Situation::DivergedFollower => laggards::diverged_follower(),
        Situation::TroubledCatchUps => laggards::troubled_catch_ups(),
        Situation::ChangedQuorum => laggards::changed_quorum(),
        Situation::LaggardInRollout => rollouts::laggard_in_rollout(),
        Situation::BadReleaseEverywhere => rollouts::bad_release_everywhere(),
        Situation::MisreadSnapshot => rollouts::misread_snapshot(),
        Situation::OutvotedReplica => rollouts::outvoted_replica(),
        Situation::PanicAfterDivergence => rollouts::panic_after_divergence(),
        Situation::FailedCommits => timing::failed_commits(),
        Situation::BadRelease => rollouts::bad_release(),
        Situation::RetiredCommands => rollouts::retired_commands(),
        Situation::Dispute => laggards::dispute(),
        Situation::UnwitnessedDivergence => laggards::unwitnessed_divergence(),
        Situation::RelayedSnapshot => laggards::relayed_snapshot(),
        Situation::ConflictingLogs => laggards::conflicting_logs(),
        Situation::TornWrites => laggards::torn_writes(),
        Situation::RolledBackDisk => stories::roll_back(&voters),
        Situation::Restore => comebacks::restore(true),
        Situation::LeftoverBackup => comebacks::restore(false),
        Situation::ReturningVolume => comebacks::returning_volume(),
        Situation::LateName => comebacks::late_name(),
        Situation::SlowLookups => comebacks::slow_lookups(),
        Situation::ErasedMember => stories::erase_one_member(&voters),
        Situation::DeletedGroup => stories::delete_group(&voters, &voters),
    }
}
