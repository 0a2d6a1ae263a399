use super::*;

const AGREED: CheckResult =
    CheckResult { round: 7, finding: Finding::Agreed(5), hashing: Hashing::Direct };

fn verifier(meta: CheckMeta) -> DigestVerifier {
    DigestVerifier::new(&Config::new(["1"]), meta)
}

/// Restarts a verifier at the index of the `AGREED` round, with a state that has this `digest`.
fn restart(meta: CheckMeta, digest: u64) -> DigestVerifier {
    let mut verifier = verifier(meta);
    if verifier.on_start(8, Some(AGREED)) {
        assert_eq!(verifier.standing(), Standing::Verifying);
        verifier.on_own_digest(8, DigestOutcome::Computed(digest), Instant::now());
    }
    verifier
}

#[test]
fn a_restart_only_clears_a_divergence_if_the_data_matches() {
    let diverged = restart(CheckMeta::default(), 6).meta();
    assert_eq!(restart(diverged, 6).standing(), Standing::Diverged { index: 8 });
    assert_eq!(restart(diverged, 5).standing(), Standing::Good);
    let mut uncompared = verifier(diverged);
    uncompared.on_start(20, None);
    assert_eq!(uncompared.standing(), Standing::Diverged { index: 8 });
    assert_eq!(uncompared.report(20).unwrap().outcome, DigestOutcome::NoDigest);
}

#[test]
fn new_data_is_only_served_once_the_replay_on_top_of_it_has_been_compared() {
    for (digest, standing) in [(5, Standing::Good), (6, Standing::Diverged { index: 7 })] {
        let mut verifier = restart(CheckMeta::default(), 6);
        verifier.replace_data(Instant::now());
        verifier.on_restoring(4, true);
        let logged = LoggedRounds { latest: 7, hashing: Hashing::Direct, agreed: Some(AGREED) };
        assert!(verifier.on_replaying(7, logged).is_some());
        verifier.on_installed();
        assert_eq!(verifier.standing(), Standing::Verifying);
        verifier.on_own_digest(7, DigestOutcome::Computed(digest), Instant::now());
        assert_eq!(verifier.standing(), standing);
    }
}

#[test]
fn a_replica_in_doubt_can_serve_the_member_that_its_round_needs() {
    let mut disputed = verifier(CheckMeta::default());
    disputed.on_start(8, None);
    let dispute = CheckResult { round: 9, finding: Finding::Disputed, ..AGREED };
    disputed.on_result(dispute, Instant::now());
    let mut restored = verifier(CheckMeta::default());
    restored.on_group(false, true);
    restored.on_restoring(9, false);
    for verifier in [disputed, restored] {
        assert_eq!(verifier.standing(), Standing::Doubted);
        assert!(verifier.trusts_state());
    }
}

#[test]
fn a_repair_that_is_asked_for_twice_only_takes_one_snapshot() {
    let mut verifier = restart(CheckMeta::default(), 6);
    verifier.replace_data(Instant::now());
    verifier.on_restoring(9, true);
    verifier.replace_data(Instant::now());
    verifier.on_installed();
    assert_eq!(verifier.standing(), Standing::Unconfirmed);
    assert_eq!(verifier.wanted_snapshot(), None);
}

#[test]
fn an_installed_snapshot_asks_for_an_urgent_round_until_one_begins() {
    let now = Instant::now();
    let mut verifier = verifier(CheckMeta::default());
    verifier.want_urgent_round(now);
    verifier.on_caught_up(now);
    assert_eq!(verifier.take_request(now, 8), Some(Urgency::Now));
    assert_eq!(verifier.take_request(now, 8), None);
    let delay = Config::new(["1"]).longest_election_timeout();
    let later = now + delay;
    assert_eq!(verifier.take_request(later, 8), Some(Urgency::Now));
    verifier.on_round(Purpose::Round, Hashing::Direct, false, LoggedRounds::default());
    assert_eq!(verifier.take_request(later + delay, 8), None);
}

/// Takes part in a round with the digest 5.
fn round(verifier: &mut DigestVerifier, round: Index, finding: Finding) -> Standing {
    verifier.on_entry(round);
    verifier.on_round(Purpose::Round, Hashing::Direct, false, LoggedRounds::default());
    verifier.on_own_digest(round, DigestOutcome::Computed(5), Instant::now());
    verifier.on_result(CheckResult { round, finding, ..AGREED }, Instant::now());
    verifier.standing()
}

fn unverified() -> DigestVerifier {
    let mut verifier = verifier(CheckMeta::default());
    verifier.on_start(8, None);
    verifier.on_caught_up(Instant::now());
    verifier
}

#[test]
fn a_start_that_nobody_has_verified_waits_for_a_round_that_does_not_contradict_it() {
    for (finding, standing) in [
        (Finding::Agreed(5), Standing::Good),
        (Finding::Unconfirmed(5), Standing::Good),
        (Finding::Inconclusive, Standing::Good),
        (Finding::Unconfirmed(6), Standing::Disputed { index: 9 }),
        (Finding::Agreed(6), Standing::Diverged { index: 9 }),
    ] {
        let mut verifier = unverified();
        assert_eq!(verifier.standing(), Standing::Unconfirmed);
        assert_eq!(verifier.take_request(Instant::now(), 1), Some(Urgency::Now));
        assert_eq!(round(&mut verifier, 9, finding), standing);
    }
}

#[test]
fn a_dispute_outlasts_a_round_that_somebody_has_skipped() {
    let mut verifier = unverified();
    let disputed = Standing::Disputed { index: 9 };
    assert_eq!(round(&mut verifier, 9, Finding::Disputed), disputed);
    assert_eq!(round(&mut verifier, 11, Finding::Inconclusive), disputed);
    assert_eq!(round(&mut verifier, 13, Finding::Unconfirmed(5)), Standing::Good);
}

#[test]
fn a_replica_that_has_skipped_a_disputed_round_asks_for_another_at_once_but_only_once() {
    let now = Instant::now();
    let mut verifier = unverified();
    round(&mut verifier, 9, Finding::Agreed(5));
    for (round, request) in [(11, Some(Urgency::Now)), (13, None)] {
        verifier.on_entry(round);
        verifier.on_round(Purpose::Round, Hashing::Direct, false, LoggedRounds::default());
        verifier.on_own_digest(round, DigestOutcome::Skipped, now);
        verifier.on_result(CheckResult { round, finding: Finding::Disputed, ..AGREED }, now);
        assert_eq!(verifier.take_request(now, 1), request);
    }
}

#[test]
fn a_replica_that_cannot_be_compared_or_outvoted_never_waits() {
    let mut sole_voter = unverified();
    sole_voter.on_group(true, false);
    assert_eq!(round(&mut sole_voter, 9, Finding::Disputed), Standing::Good);
    let mut without_digest = unverified();
    without_digest.on_no_digest();
    assert_eq!(without_digest.standing(), Standing::Good);
    let config = Config { consistency_check_interval: None, ..Config::new(["1"]) };
    let mut without_checks = DigestVerifier::new(&config, CheckMeta::default());
    without_checks.on_start(8, None);
    assert_eq!(without_checks.standing(), Standing::Good);
}

#[test]
fn a_restored_store_only_hides_from_stale_reads_while_it_has_a_leader() {
    let mut verifier = verifier(CheckMeta::default());
    verifier.on_restoring(8, false);
    for (has_leader, standing) in [(true, Standing::Doubted), (false, Standing::Unconfirmed)] {
        verifier.on_group(false, has_leader);
        assert_eq!(verifier.standing(), standing);
    }
}

#[test]
fn data_that_nothing_speaks_against_is_not_replaced() {
    let mut verifier = restart(CheckMeta::default(), 5);
    verifier.replace_data(Instant::now());
    assert_eq!((verifier.standing(), verifier.wanted_snapshot()), (Standing::Good, None));
}

#[test]
fn a_store_without_a_digest_asks_for_rounds_less_and_less_often() {
    let interval = Config::new(["1"]).consistency_check_interval.unwrap();
    let mut verifier = verifier(CheckMeta::default());
    let now = Instant::now();
    verifier.on_caught_up(now);
    for (round, factor) in (1..).zip([1, 2, 4]) {
        verifier.on_entry(round);
        verifier.on_round(Purpose::Round, Hashing::Direct, false, LoggedRounds::default());
        verifier.on_own_digest(round, DigestOutcome::NoDigest, now);
        verifier.on_result(CheckResult { round, finding: Finding::Inconclusive, ..AGREED }, now);
        verifier.on_command();
        assert_eq!(verifier.take_request(now, 1), None);
        assert_eq!(verifier.take_request(now + interval * factor / 2, 1), None);
        assert!(verifier.take_request(now + interval * factor, 1).is_some());
    }
}

#[test]
fn calls_wait_after_a_failed_scan_until_a_round_shows_whether_the_others_fail_too() {
    for (finding, standing) in [
        (Finding::ALL_SCANS_FAILED, Standing::Good),
        (Finding::Inconclusive, Standing::ScanFailed),
        (Finding::Agreed(5), Standing::ScanFailed),
    ] {
        let mut verifier = unverified();
        verifier.on_entry(9);
        verifier.on_round(Purpose::Round, Hashing::Direct, false, LoggedRounds::default());
        verifier.on_failed_scan();
        verifier.on_own_digest(9, DigestOutcome::Skipped, Instant::now());
        assert_eq!(verifier.standing(), Standing::Unconfirmed);
        verifier.on_result(CheckResult { round: 9, finding, ..AGREED }, Instant::now());
        assert_eq!(verifier.standing(), standing);
    }
}

#[test]
fn a_replica_whose_scan_works_does_not_dispute_that_the_others_have_failed() {
    assert_eq!(round(&mut unverified(), 9, Finding::ALL_SCANS_FAILED), Standing::Unconfirmed);
}

#[test]
fn a_state_only_diverges_once_a_probe_has_found_no_varying_fields() {
    for (varies, standing) in [(true, Standing::Good), (false, Standing::Diverged { index: 11 })] {
        let mut verifier = unverified();
        round(&mut verifier, 9, Finding::Agreed(5));
        verifier.on_entry(11);
        verifier.on_round(Purpose::Round, Hashing::Direct, true, LoggedRounds::default());
        verifier.on_own_digest(11, DigestOutcome::Computed(6), Instant::now());
        assert!(!verifier.take_probe());
        verifier.on_result(CheckResult { round: 11, ..AGREED }, Instant::now());
        assert_eq!(verifier.standing(), Standing::Verifying);
        assert!(verifier.report(11).is_none());
        assert!(verifier.take_probe());
        verifier.on_probed(varies, Instant::now());
        assert_eq!(verifier.standing(), standing);
    }
}
