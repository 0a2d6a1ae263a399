//! Whole hosts in the simulator. `host_simulator --seed N` shows what happens in a seed that fails.

use host_simulator::{RULES, Run, Service, Situation};
use std::collections::BTreeSet;
use std::ops::Range;

/// Returns the kinds of events that have happened. About half of the seeds have to put the log
/// writer to the test, which they only do if the group forms before the faults are over.
fn pass(seeds: Range<u64>) -> BTreeSet<&'static str> {
    let mut events = BTreeSet::new();
    let mut with_background_writes = 0;
    for seed in seeds.clone() {
        let report = Run::new(seed).finish();
        assert_eq!(report.violation, None, "seed {seed}");
        if report.counts.contains_key("iterations during a write beside faults") {
            with_background_writes += 1;
        }
        events.extend(report.counts.keys());
    }
    assert!(100 * with_background_writes >= 45 * seeds.count(), "only {with_background_writes}");
    events
}

#[test]
fn hosts_keep_their_promises() {
    let mut events = pass(0..40);
    events.extend(survive(Situation::Dispute, 3));
    events.extend(survive(Situation::DivergedLeader, 2));
    for event in ["writes", "reads", "changes", "installed snapshots", "power cuts", "audits"] {
        assert!(events.contains(event), "there were no {event}");
    }
    for rule in RULES {
        assert!(events.contains(rule), "no run has reached this {rule}");
    }
}

#[test]
#[ignore = "scripts/long-tests runs it"]
fn hosts_keep_their_promises_under_rare_faults() {
    let events = pass(40..300);
    for event in [
        "appends that were held back",
        "audits of damaged disks",
        "bits flipped on the wire",
        "bootstraps by a call",
        "cloned clusters",
        "copied disks",
        "deleted groups",
        "disks that were mounted over",
        "errors: busy",
        "errors: outdated",
        "failed bootstraps",
        "failed fsyncs",
        "faults during recovery",
        "floods after random faults",
        "files that were repaired beside other faults",
        "iterations during a write",
        "runs that end without any load",
        "states that differ beside other faults",
        "writes beyond a disk's capacity",
        "lasting faults",
        "lost directories",
        "panics in apply",
        "refusals for lack of descriptors",
        "refusals for lack of space",
        "repairs",
        "rolled-back disks",
        "stalled receivers",
        "starts at a wrong address",
        "threads that could not start",
        "wiped disks",
        "writes to a full disk",
    ] {
        assert!(events.contains(event), "there were no {event}");
    }
}

#[test]
fn a_seed_repeats_exactly_with_or_without_a_trace() {
    // The first trace switches logging on for the whole process, so these have to run before it.
    let untraced = [0, 1, 2].map(|seed| Run::new(seed).finish());
    for (seed, untraced) in (0..).zip(untraced) {
        let mut traced = Run::new(seed);
        traced.is_traced = true;
        let mut report = traced.finish();
        assert!(report.trace.iter().any(|line| line.contains("is the leader for term")));
        assert!(report == traced.finish(), "seed {seed}");
        report.trace.clear();
        assert_eq!(report, untraced);
    }
}

#[test]
fn methods_keep_their_promises_about_timers_keys_time_and_migrations() {
    let events = serve(Service::Methods, 6);
    for event in ["timers", "deduplicated calls", "wrong clocks", "migrations", "upgrades"] {
        assert!(events.contains(event), "there were no {event}");
    }
}

#[test]
fn callers_on_the_two_traits_get_linearizable_answers_at_any_replica() {
    let events = serve(Service::Callers, 20);
    for event in [
        "appends that were held back",
        "writes at followers",
        "reads at followers",
        "writes with an unknown outcome",
        "writes that had no effect",
        "calls during an outage",
        "snapshots installed under waiting writes",
        "leaders replaced behind a snapshot",
        "half-applied entries",
        "refused proposals",
        "abandoned reads",
        "leadership transfers",
        "crashes in a write",
        "restarts with the same callers",
    ] {
        assert!(events.contains(event), "there were no {event}");
    }
}

#[test]
#[ignore = "scripts/long-tests runs it"]
fn callers_on_the_two_traits_survive_many_seeds() {
    serve(Service::Callers, 300);
}

#[test]
fn a_seed_of_the_callers_repeats() {
    let mut run = Run::new(1);
    run.service = Some(Service::Callers);
    assert_eq!(run.finish(), run.finish());
}

/// Returns the kinds of events that have happened.
fn serve(service: Service, seeds: u64) -> BTreeSet<&'static str> {
    let mut events = BTreeSet::new();
    for seed in 0..seeds {
        let mut run = Run::new(seed);
        run.service = Some(service);
        let report = run.finish();
        assert_eq!(report.violation, None, "seed {seed}");
        events.extend(report.counts.keys());
    }
    events
}

/// The seeds draw the kind of store, the load and the details.
fn survive(situation: Situation, seeds: u64) -> BTreeSet<&'static str> {
    (0..seeds).flat_map(|seed| survive_once(situation, seed)).collect()
}

/// Goes on beyond those seeds until all these events have occurred.
fn survive_until(situation: Situation, seeds: u64, wanted: &[&str]) {
    let mut events = survive(situation, seeds);
    let mut further = seeds..5 * seeds;
    while let Some(missing) = wanted.iter().find(|event| !events.contains(**event)) {
        let seed = further.next().unwrap_or_else(|| panic!("there were no {missing}"));
        events.extend(survive_once(situation, seed));
    }
}

fn survive_once(situation: Situation, seed: u64) -> Vec<&'static str> {
    let mut run = Run::new(seed);
    run.situation = Some(situation);
    let report = run.finish();
    assert_eq!(report.violation, None, "seed {seed}");
    assert!(report.counts.contains_key("situations"));
    report.counts.into_keys().collect()
}

#[test]
fn a_laggard_catches_up_during_a_dispute_without_deciding_it_for_its_sender() {
    let wanted = [
        "recoveries that needed a choice",
        "disputes in which nobody answers",
        "rule: a dispute takes two digests that differ",
    ];
    survive_until(Situation::Dispute, 6, &wanted);
}

#[test]
fn a_replica_answers_no_call_from_a_snapshot_that_it_has_misread() {
    survive(Situation::MisreadSnapshot, 12);
}

#[test]
fn a_diverged_leader_and_its_copy_do_not_outvote_the_replica_that_is_right() {
    survive(Situation::UnwitnessedDivergence, 3);
}

#[test]
fn good_upgrades_go_through_and_bad_ones_diverge_and_are_undone() {
    let events = serve(Service::Upgrades, 48);
    for event in [
        "upgrades",
        "kills in a rollout",
        "unfinished rollouts",
        "upgrades while a member is down",
        "diverged releases",
        "repaired stores",
    ] {
        assert!(events.contains(event), "there were no {event}");
    }
}

#[test]
fn a_leader_that_has_installed_a_snapshot_serves_another_laggard() {
    let events = survive(Situation::RelayedSnapshot, 3);
    assert!(events.contains("leaders that have installed a snapshot"));
}

#[test]
fn a_log_whose_segments_are_reused_survives_torn_writes() {
    survive(Situation::TornWrites, 2);
}

#[test]
fn recover_prefers_a_later_term_to_a_longer_log() {
    let events = survive(Situation::ConflictingLogs, 3);
    assert!(events.contains("recoveries beside a longer, stale log"));
}

#[test]
fn a_disk_that_was_rolled_back_or_erased_starts_no_second_history() {
    for situation in [Situation::RolledBackDisk, Situation::ErasedMember, Situation::DeletedGroup] {
        survive(situation, 1);
    }
}

#[test]
fn only_a_group_that_has_lost_its_quorum_yields_to_a_restored_one() {
    survive(Situation::Restore, 3);
    survive(Situation::LeftoverBackup, 1);
}

#[test]
fn a_volume_returns_whenever_it_comes_back_unless_it_was_removed() {
    assert!(survive(Situation::ReturningVolume, 2).contains("volumes that have returned"));
}

#[test]
fn a_start_waits_for_its_name_and_leaves_no_warning_behind() {
    survive(Situation::LateName, 1);
}

#[test]
fn a_group_whose_fsyncs_all_take_a_second_elects_a_leader_and_keeps_it() {
    survive(Situation::SlowDisks, 3);
}

#[test]
fn reads_do_not_wait_for_slow_fsyncs_and_a_hung_leader_still_gives_way() {
    survive(Situation::CloudDisks, 3);
}

#[test]
fn a_spare_follower_lags_by_ten_milliseconds_at_most_and_stands_in_at_once() {
    let wanted = [
        "calls at a follower that was idle",
        "idle followers with uneven disks",
        "slow disks beside a spare",
        "deaths beside a spare",
        "pauses until a spare stands in",
    ];
    survive_until(Situation::SpareFollower, 8, &wanted);
}

#[test]
fn a_follower_on_a_slow_disk_catches_up_under_load_with_a_bounded_backlog() {
    survive_until(Situation::SlowFollower, 5, &["slow followers that were off"]);
}

#[test]
fn replicas_that_all_crash_with_a_long_uncommitted_log_recover() {
    survive(Situation::LongUncommittedLog, 5);
}

#[test]
fn a_long_log_before_the_latest_snapshot_is_dropped_from_memory() {
    survive_until(Situation::DroppedLog, 4, &["snapshots of a state that was just compared"]);
}

#[test]
fn overload_gives_definite_answers_and_lets_an_operator_through() {
    survive_until(
        Situation::Overload,
        2,
        &["overloaded disks", "overloaded stores", "errors: busy"],
    );
}

#[test]
fn a_replica_refuses_the_writes_that_its_link_cannot_carry() {
    survive(Situation::OverloadedLink, 2);
}

#[test]
fn no_burst_or_flood_of_writes_takes_a_group_down() {
    let shapes = [
        "bursts",
        "lasting floods",
        "floods at one replica",
        "floods at all replicas",
        "leadership transfers during a flood",
    ];
    survive_until(Situation::AnyLoad, 8, &shapes);
}

#[test]
fn a_group_warns_of_a_backlog_and_gets_through_a_load_beyond_the_guarantee() {
    let corners = [
        "floods that are suddenly costly",
        "floods whose work is in the commit",
        "floods that fill all links",
        "floods of very slow commands",
    ];
    survive_until(Situation::LoadBeyondTheGuarantee, 5, &corners);
}

#[test]
fn disks_that_are_slow_for_any_write_rarely_cause_busy_under_a_load_that_they_can_carry() {
    survive(Situation::LongRoundTrips, 3);
}

#[test]
fn an_election_under_load_causes_no_busy() {
    survive(Situation::ElectionUnderLoad, 3);
}

#[test]
fn freeing_the_log_of_a_removed_member_holds_up_no_write_and_no_stop() {
    assert!(survive(Situation::SlowDeletions, 5).contains("stops during deletions"));
}

#[test]
fn freeing_a_large_snapshot_holds_up_no_write() {
    survive(Situation::FreedSnapshots, 2);
}

#[test]
fn a_pause_of_all_slow_disks_causes_no_election() {
    survive(Situation::PausedDisks, 3);
}

#[test]
fn a_long_queue_of_readers_does_not_silence_the_leader_of_a_state() {
    survive(Situation::ManyReaders, 2);
}

#[test]
fn awaited_reads_get_their_turn_beside_slow_commits() {
    survive(Situation::AwaitedReads, 2);
}

#[test]
fn a_leader_whose_disk_alone_is_slow_hands_over() {
    survive(Situation::SlowLeaderDisk, 3);
}

#[test]
fn a_leaders_hung_disk_stops_writes_for_three_seconds_at_most() {
    survive(Situation::HungLeaderDisk, 6);
}

#[test]
fn a_removal_does_not_make_the_quorum_depend_on_a_hung_disk_even_in_an_idle_group() {
    survive(Situation::HungFollowerDisk, 4);
}

#[test]
fn a_leader_whose_store_hangs_is_replaced_within_half_a_minute() {
    survive(Situation::HungLeaderStore, 2);
}

#[test]
fn no_handover_or_removal_relies_on_a_follower_whose_store_hangs() {
    survive(Situation::HungFollowerStore, 1);
}

#[test]
fn a_newcomer_gets_its_vote_after_its_import_whoever_leads_by_then() {
    survive(Situation::SlowImport, 4);
}

#[test]
fn a_follower_behind_a_thin_link_does_not_claim_to_serve() {
    survive(Situation::ThinFollower, 4);
}

#[test]
fn a_learner_joins_although_a_bit_has_flipped_in_the_leaders_snapshot() {
    survive(Situation::CorruptSnapshot, 3);
}

#[test]
fn a_replica_refuses_the_store_of_another_group() {
    survive(Situation::ForeignStore, 1);
}

#[test]
fn a_store_whose_commit_takes_100_ms_serves_400_writes_a_second() {
    survive(Situation::SlowCommits, 1);
}

#[test]
fn deleted_stores_are_fetched_again_in_spite_of_crashes() {
    survive(Situation::DeletedStores, 4);
}

#[test]
fn a_request_that_arrives_in_a_later_term_is_ignored() {
    survive(Situation::LateRequests, 2);
}

#[test]
fn a_failover_takes_one_term_even_if_a_vote_takes_longer_than_an_early_election() {
    survive(Situation::Failovers, 2);
}

#[test]
fn groups_with_rare_heartbeats_replace_a_frozen_host_without_an_election_timeout() {
    survive(Situation::RareHeartbeats, 3);
}

#[test]
fn a_leaderless_member_with_rare_heartbeats_speaks_up_before_another_group_is_bootstrapped() {
    let events = survive(Situation::QuietSurvivor, 8);
    assert!(events.contains("bootstraps that a survivor has prevented"));
}

#[test]
fn a_successor_with_a_slow_link_to_a_voter_hands_back() {
    survive(Situation::SlowLeaderLink, 2);
}

#[test]
fn a_leader_that_cannot_hand_back_falls_silent_if_the_others_can_do_without_it() {
    let events = [
        "congested handovers",
        "congested leaders that can be spared",
        "congested leaders beside a hung store",
        "congested leaders whose successor dies",
        "congested leaders between two voters that cannot reach each other",
    ];
    survive_until(Situation::CongestedHandover, 14, &events);
}

#[test]
fn the_leadership_goes_to_the_highest_priority_unless_the_operator_has_chosen() {
    survive(Situation::Priority, 1);
}

#[test]
fn a_distant_replica_joins_through_a_thin_link_with_one_snapshot_under_load() {
    survive(Situation::DistantReplica, 2);
}

#[test]
fn a_large_write_over_slow_links_costs_no_election() {
    survive(Situation::LargeWrites, 1);
}

#[test]
fn a_command_that_kills_every_process_is_named_and_left_out() {
    survive(Situation::FatalCommand, 4);
}

#[test]
#[ignore = "scripts/long-tests runs it"]
fn forty_groups_on_slow_disks_all_elect_a_leader() {
    survive(Situation::ElectionStorm, 1);
}

#[test]
#[ignore = "scripts/long-tests runs it"]
fn snapshots_do_not_hold_up_the_reads_of_another_group() {
    survive(Situation::SnapshotStorm, 1);
}

#[test]
fn a_clean_stop_leaves_no_outcome_unknown_and_holds_up_no_write() {
    survive(Situation::CleanStops, 3);
}

#[test]
fn a_minute_after_a_rolling_restart_the_hosts_lead_equally_many_groups() {
    survive(Situation::RollingRestart, 2);
}

#[test]
fn files_that_are_lost_under_a_running_replica_are_written_again() {
    survive(Situation::LostFiles, 6);
}

#[test]
fn replicas_take_their_snapshots_at_different_times() {
    survive(Situation::SteadyLoad, 2);
}

#[test]
fn a_member_catches_up_whatever_goes_wrong_on_the_way() {
    survive(Situation::TroubledCatchUps, 3);
}

#[test]
fn a_follower_that_diverges_notices_even_if_it_is_new_or_slow() {
    survive(Situation::DivergedFollower, 3);
}

#[test]
fn a_bad_release_spreads_nothing_and_leaves_nobody_stuck() {
    survive(Situation::LaggardInRollout, 2);
    survive(Situation::BadRelease, 2);
    let events = survive(Situation::BadReleaseEverywhere, 8);
    assert!(events.contains("diverged states that were recovered"));
    assert!(events.contains("recoveries with a bad release"));
    assert!(events.contains("stops of a replica that differs, while it verifies"));
    survive(Situation::PanicAfterDivergence, 2);
    assert!(survive(Situation::RetiredCommands, 8).contains("clean stops"));
}

#[test]
fn recover_brings_a_diverged_state_up_to_date_although_the_others_have_compacted_their_logs() {
    survive(Situation::OutvotedReplica, 6);
}

#[test]
fn recover_goes_by_the_latest_voters() {
    survive(Situation::ChangedQuorum, 2);
}

#[test]
fn a_restarted_host_comes_back_although_each_lookup_takes_ten_seconds() {
    assert!(survive(Situation::SlowLookups, 12).contains("slow lookups"));
}
