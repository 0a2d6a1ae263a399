//! The help texts of the metrics. A test checks that they match the README.

pub(crate) fn help_for(name: &str) -> &'static str {
    match name {
        "little_raft_phase" => "1 for the replica's current `phase`, and 0 for the others",
        "little_raft_warnings" => "how many warnings `status` shows",
        "little_raft_secret_is_optional" => {
            "1 if the host is beyond loopback, and accepts `none` beside a secret"
        }
        "little_raft_is_leader" => "1 if the replica leads",
        "little_raft_term" => "the current term",
        "little_raft_leader_changes_total" => {
            "the new leaders that the replica has seen since its first one"
        }
        "little_raft_voters" => "how many members have a vote",
        "little_raft_ready_voters" => "how many voters are serving",
        "little_raft_can_spare_a_voter" => "1 if any one voter may go down",
        "little_raft_calls_total" => {
            "the calls at this replica, by `kind` (write, read, operator) and `result` (ok, \
             unknown, timeout, busy, refused)"
        }
        "little_raft_call_duration_seconds" => "how long the successful calls took, by `kind`",
        "little_raft_commit_index" => "how far the log is committed, as far as the replica knows",
        "little_raft_applied_index" => "how far the replica has applied the log",
        "little_raft_unapplied_entries" => {
            "the committed entries that the replica has yet to apply"
        }
        "little_raft_overdue_backlog_seconds" => {
            "how long the oldest of those entries has waited for a working store, or 0 unless \
             that is longer than `call_timeout`"
        }
        "little_raft_follower_lag_entries" => {
            "at the leader, how many entries each `follower` has yet to store"
        }
        "little_raft_log_fsync_duration_seconds" => {
            "how long the writes to the log took, with their fsyncs"
        }
        "little_raft_log_write_duration_seconds" => {
            "how long the latest write to the log took, with its fsync"
        }
        "little_raft_log_size_bytes" => "the size of the log's files",
        "little_raft_snapshots_total" => {
            "the snapshots and checkpoints, by `result` (taken, failed, received)"
        }
        "little_raft_snapshot_duration_seconds" => {
            "how long it took to take a snapshot or a checkpoint"
        }
        "little_raft_snapshot_index" => "the last entry in the latest snapshot or checkpoint",
        "little_raft_backup_age_seconds" => {
            "the age of the last backup at this host, which is absent until there is one"
        }
        "little_raft_disk_free_bytes" => "the free space on the disk with the replica's directory",
        "little_raft_disk_headroom_bytes" => {
            "how much of the free space may be used before `status` warns, which is negative \
             while it does"
        }
        _ => "A gauge that the program has added to its health",
    }
}

#[test]
fn the_readme_has_these_texts() {
    let rows = include_str!("../README.md").lines().filter(|it| it.starts_with("| `little_raft_"));
    let rows = Vec::from_iter(rows.map(|row| Vec::from_iter(row.split('|').map(str::trim))));
    assert!(!rows.is_empty());
    for row in rows {
        assert_eq!(help_for(row[1].trim_matches('`')), row[3]);
    }
}
