# Run `promtool test rules tests.yml`. Each test lists all alerts that fire at some times.

rule_files: [rules.yml]
evaluation_interval: 1m

tests:
  - name: a new group waits for its bootstrap, and its first term is the time
    interval: 1m
    input_series:
      - series: 'little_raft_phase{job="j", group="g", phase="serving"}'
        values: 0x3 1x20
      - series: 'little_raft_term{job="j", group="g"}'
        values: _x4 1800000000000x20
      - series: 'little_raft_leader_changes_total{job="j", group="g"}'
        values: 0x24
      - series: 'little_raft_can_spare_a_voter{job="j", group="g"}'
        values: 0x3 1x20
      - series: 'little_raft_voters{job="j", group="g"}'
        values: _x4 3x20
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []

  - name: a replica that has lost its disk has never served
    interval: 1m
    input_series:
      - series: 'little_raft_phase{job="j", group="g", phase="serving"}'
        values: 0x10
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="RaftReplicaNotServing"}', value: 1 }

  - name: all processes die, and stay dead for over a day
    interval: 1m
    input_series:
      - series: 'little_raft_phase{job="j", group="g", phase="serving"}'
        values: 1x5 stale
      - series: 'little_raft_is_leader{job="j", group="g"}'
        values: 1x5 stale
      - series: 'up{job="j", instance="i"}'
        values: 1x5 0x1500
      - series: 'up{job="other", instance="i"}'
        values: 0x1505
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="RaftGroupUnavailable"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - { labels: '{alertname="RaftGroupUnavailable"}', value: 1 }
          - { labels: '{alertname="RaftMetricsAbsent"}', value: 1 }
          - { labels: '{alertname="RaftReplicaDown"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 25h
        exp_samples:
          - { labels: '{alertname="RaftMetricsAbsent"}', value: 1 }

  - name: one group is deleted, and the other stops without being erased
    interval: 1m
    input_series:
      - series: 'up{job="j", instance="i"}'
        values: 1x10
      - series: 'little_raft_phase{job="j", instance="i", group="deleted", phase="serving"}'
        values: 1x2 stale
      - series: 'little_raft_phase{job="j", instance="i", group="stopped", phase="serving"}'
        values: 1x2 0x7
    promql_expr_test:
      - expr: count by (alertname, group) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="RaftGroupUnavailable", group="stopped"}', value: 1 }

  - name: a replica diverges
    interval: 1m
    input_series:
      - series: 'little_raft_phase{job="j", group="g", phase="serving"}'
        values: 1x5
      - series: 'little_raft_phase{job="j", group="g", phase="diverged"}'
        values: 0x2 1x2
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="RaftReplicaDiverged"}', value: 1 }

  - name: only a group of three or more can be expected to spare a voter
    interval: 1m
    input_series:
      - series: 'little_raft_phase{job="j", group="g", phase="serving"}'
        values: 1x20
      - series: 'little_raft_can_spare_a_voter{job="j", group="g"}'
        values: 0x20
      - series: 'little_raft_voters{job="j", group="g"}'
        values: 1x9 3x10
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="RaftCannotSpareAVoter"}', value: 1 }

  - name: a disk fills up
    interval: 1m
    input_series:
      - series: 'little_raft_phase{job="j", group="g", phase="serving"}'
        values: 1x20
      - series: 'little_raft_disk_headroom_bytes{job="j", group="g"}'
        values: 250-100x20
      - series: 'little_raft_warnings{job="j", group="g"}'
        values: 0x2 1x17
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="RaftDiskAlmostFull"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - { labels: '{alertname="RaftDiskAlmostFull"}', value: 1 }
          - { labels: '{alertname="RaftReplicaWarns"}', value: 1 }

  - name: a disk becomes slow
    interval: 1m
    input_series:
      - series: 'little_raft_phase{job="j", group="g", phase="serving"}'
        values: 1x20
      - series: 'little_raft_log_fsync_duration_seconds_count{job="j", group="g"}'
        values: 0+100x20
      - series: 'little_raft_log_fsync_duration_seconds_sum{job="j", group="g"}'
        values: 0+1x10 30+20x9
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples:
          - { labels: '{alertname="RaftSlowDisk"}', value: 1 }

  - name: calls are refused, which is harmless, and then find the group busy
    interval: 1m
    input_series:
      - series: 'little_raft_phase{job="j", group="g", phase="serving"}'
        values: 1x20
      - series: 'little_raft_calls_total{job="j", group="g", result="ok"}'
        values: 0+100x20
      - series: 'little_raft_calls_total{job="j", group="g", result="refused"}'
        values: 0+100x20
      - series: 'little_raft_calls_total{job="j", group="g", result="busy"}'
        values: 0x10 20+20x9
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples:
          - { labels: '{alertname="RaftCallsFailing"}', value: 1 }

  - name: a rolling upgrade, and later a leader that keeps changing
    interval: 1m
    input_series:
      - series: 'little_raft_phase{job="j", group="g", phase="serving"}'
        values: 1x30
      - series: 'little_raft_leader_changes_total{job="j", group="g"}'
        values: 0+1x6 6x13 8+2x9
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="RaftFrequentElections"}', value: 1 }

  - name: a backlog outlasts the calls' timeout for two minutes
    interval: 1m
    input_series:
      - series: 'little_raft_phase{job="j", group="g", phase="serving"}'
        values: 1x10
      - series: 'little_raft_overdue_backlog_seconds{job="j", group="g"}'
        values: 0 0 0 20 80 0 0 0
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="RaftLongBacklog"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples: []

  - name: a group has no backup for a day, and then only one
    interval: 3m
    input_series:
      - series: 'little_raft_phase{job="j", group="g", phase="serving"}'
        values: 1x1100
      - series: 'little_raft_is_leader{job="j", group="g"}'
        values: 1x1100
      - series: 'little_raft_backup_age_seconds{job="j", group="g"}'
        values: _x520 0+180x580
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 24h
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 25h30m
        exp_samples:
          - { labels: '{alertname="RaftNoBackup"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 50h
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 52h
        exp_samples:
          - { labels: '{alertname="RaftBackupTooOld"}', value: 1 }
