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
          - { labels: '{alertname="RaftReplicaDown"}', value: 1 }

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

  # The remaining tests have the labels that the usual job on Kubernetes gives to our pods.
  - name: neither staging nor another program hides an outage
    interval: 1m
    input_series:
      - series: 'little_raft_phase{job="pods", namespace="prod", app="kv", pod="kv-0", instance="a", group="g", phase="serving"}'
        values: 1x5 0x5
      - series: 'little_raft_phase{job="pods", namespace="staging", app="kv", pod="kv-0", instance="b", group="g", phase="serving"}'
        values: 1x10
      - series: 'little_raft_phase{job="pods", namespace="prod", app="bookings", pod="bookings-0", instance="c", group="g", phase="serving"}'
        values: 1x10
    promql_expr_test:
      - expr: count by (alertname, namespace, app) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname, namespace, app) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="RaftGroupUnavailable", namespace="prod", app="kv"}', value: 1 }

  - name: staging does not hide that all pods are gone
    interval: 1m
    input_series:
      - series: 'up{job="pods", namespace="prod", app="kv", pod="kv-0", instance="a"}'
        values: 1x5 stale
      - series: 'little_raft_phase{job="pods", namespace="prod", app="kv", pod="kv-0", instance="a", group="g", phase="serving"}'
        values: 1x5 stale
      - series: 'up{job="pods", namespace="staging", app="kv", pod="kv-0", instance="b"}'
        values: 1x10
      - series: 'little_raft_phase{job="pods", namespace="staging", app="kv", pod="kv-0", instance="b", group="g", phase="serving"}'
        values: 1x10
    promql_expr_test:
      - expr: count by (alertname, namespace, app) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="RaftGroupUnavailable", namespace="prod", app="kv"}', value: 1 }

  - name: staging does not hide an outage of over a day
    interval: 3m
    input_series:
      - series: 'up{job="pods", namespace="prod", app="kv", pod="kv-0", instance="a"}'
        values: 1x2 0x510
      - series: 'little_raft_phase{job="pods", namespace="prod", app="kv", pod="kv-0", instance="a", group="g", phase="serving"}'
        values: 1x2 stale
      - series: 'up{job="pods", namespace="staging", app="kv", pod="kv-0", instance="b"}'
        values: 1x512
      - series: 'little_raft_phase{job="pods", namespace="staging", app="kv", pod="kv-0", instance="b", group="g", phase="serving"}'
        values: 1x512
    promql_expr_test:
      - expr: count by (alertname, namespace, app) (ALERTS{alertstate="firing"})
        eval_time: 23h
        exp_samples:
          - { labels: '{alertname="RaftGroupUnavailable", namespace="prod", app="kv"}', value: 1 }
          - { labels: '{alertname="RaftReplicaDown", namespace="prod", app="kv"}', value: 1 }
      - expr: count by (alertname, namespace, app) (ALERTS{alertstate="firing"})
        eval_time: 25h
        exp_samples:
          - { labels: '{alertname="RaftMetricsAbsent", namespace="prod", app="kv"}', value: 1 }
          - { labels: '{alertname="RaftReplicaDown", namespace="prod", app="kv"}', value: 1 }

  - name: staging hides no lesser trouble either
    interval: 1m
    input_series:
      - series: 'little_raft_phase{job="pods", namespace="prod", app="kv", pod="kv-0", instance="a", group="g", phase="serving"}'
        values: 1x10
      - series: 'little_raft_voters{job="pods", namespace="prod", app="kv", pod="kv-0", instance="a", group="g"}'
        values: 3x10
      - series: 'little_raft_can_spare_a_voter{job="pods", namespace="prod", app="kv", pod="kv-0", instance="a", group="g"}'
        values: 0x10
      - series: 'little_raft_calls_total{job="pods", namespace="prod", app="kv", pod="kv-0", instance="a", group="g", result="busy"}'
        values: 0+10x10
      - series: 'little_raft_backup_age_seconds{job="pods", namespace="prod", app="kv", pod="kv-0", instance="a", group="g"}'
        values: 100000x10
      - series: 'little_raft_phase{job="pods", namespace="staging", app="kv", pod="kv-0", instance="b", group="g", phase="serving"}'
        values: 1x10
      - series: 'little_raft_voters{job="pods", namespace="staging", app="kv", pod="kv-0", instance="b", group="g"}'
        values: 3x10
      - series: 'little_raft_can_spare_a_voter{job="pods", namespace="staging", app="kv", pod="kv-0", instance="b", group="g"}'
        values: 1x10
      - series: 'little_raft_calls_total{job="pods", namespace="staging", app="kv", pod="kv-0", instance="b", group="g", result="ok"}'
        values: 0+1000x10
      - series: 'little_raft_backup_age_seconds{job="pods", namespace="staging", app="kv", pod="kv-0", instance="b", group="g"}'
        values: 60x10
    promql_expr_test:
      - expr: count by (alertname, namespace, app) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - { labels: '{alertname="RaftBackupTooOld", namespace="prod", app="kv"}', value: 1 }
          - { labels: '{alertname="RaftCallsFailing", namespace="prod", app="kv"}', value: 1 }
          - { labels: '{alertname="RaftCannotSpareAVoter", namespace="prod", app="kv"}', value: 1 }

  - name: a backup of staging is no backup of production
    interval: 3m
    input_series:
      - series: 'little_raft_phase{job="pods", namespace="prod", app="kv", pod="kv-0", instance="a", group="g", phase="serving"}'
        values: 1x512
      - series: 'little_raft_is_leader{job="pods", namespace="prod", app="kv", pod="kv-0", instance="a", group="g"}'
        values: 1x512
      - series: 'little_raft_is_leader{job="pods", namespace="staging", app="kv", pod="kv-0", instance="b", group="g"}'
        values: 1x512
      - series: 'little_raft_backup_age_seconds{job="pods", namespace="staging", app="kv", pod="kv-0", instance="b", group="g"}'
        values: 60x512
    promql_expr_test:
      - expr: count by (alertname, namespace, app) (ALERTS{alertstate="firing"})
        eval_time: 25h30m
        exp_samples:
          - { labels: '{alertname="RaftNoBackup", namespace="prod", app="kv"}', value: 1 }

  - name: the pods of other programs are down, and later one of ours that has never answered
    interval: 1m
    input_series:
      - series: 'up{job="pods", namespace="prod", app="kv", pod="kv-0", instance="a"}'
        values: 1x20
      - series: 'little_raft_phase{job="pods", namespace="prod", app="kv", pod="kv-0", instance="a", group="g", phase="serving"}'
        values: 1x20
      - series: 'up{job="pods", namespace="prod", app="shop", pod="shop-0", instance="b"}'
        values: 0x20
      - series: 'up{job="pods", namespace="other", app="kv", pod="kv-0", instance="c"}'
        values: 0x20
      - series: 'up{job="pods", namespace="prod", app="kv", pod="kv-1", instance="d"}'
        values: _x10 0x10
    promql_expr_test:
      - expr: count by (alertname, namespace, app) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname, namespace, app) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples:
          - { labels: '{alertname="RaftReplicaDown", namespace="prod", app="kv"}', value: 1 }

  - name: a group is deleted, and then its pod gets a new address
    interval: 1m
    input_series:
      - series: 'up{job="pods", namespace="prod", app="kv", pod="kv-0", instance="a"}'
        values: 1x9 stale
      - series: 'little_raft_phase{job="pods", namespace="prod", app="kv", pod="kv-0", instance="a", group="g", phase="serving"}'
        values: 1x9 stale
      - series: 'little_raft_phase{job="pods", namespace="prod", app="kv", pod="kv-0", instance="a", group="old", phase="serving"}'
        values: 1x2 stale
      - series: 'up{job="pods", namespace="prod", app="kv", pod="kv-0", instance="b"}'
        values: _x10 1x10
      - series: 'little_raft_phase{job="pods", namespace="prod", app="kv", pod="kv-0", instance="b", group="g", phase="serving"}'
        values: _x10 1x10
    promql_expr_test:
      - expr: count by (alertname, namespace, app) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: []
      - expr: count by (alertname, namespace, app) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples: []

  - name: a pod gets a new address, and then a group is deleted
    interval: 1m
    input_series:
      - series: 'up{job="pods", namespace="prod", app="kv", pod="kv-0", instance="a"}'
        values: 1x2 stale
      - series: 'little_raft_phase{job="pods", namespace="prod", app="kv", pod="kv-0", instance="a", group="old", phase="serving"}'
        values: 1x2 stale
      - series: 'up{job="pods", namespace="prod", app="kv", pod="kv-0", instance="b"}'
        values: _x3 1x17
      - series: 'little_raft_phase{job="pods", namespace="prod", app="kv", pod="kv-0", instance="b", group="g", phase="serving"}'
        values: _x3 1x17
      - series: 'little_raft_phase{job="pods", namespace="prod", app="kv", pod="kv-0", instance="b", group="old", phase="serving"}'
        values: _x3 1x5 stale
    promql_expr_test:
      - expr: count by (alertname, namespace, app) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples: []

  - name: another program gets the address of a pod that is gone
    interval: 1m
    input_series:
      - series: 'up{job="pods", namespace="prod", app="kv", pod="kv-0", instance="a"}'
        values: 1x2 stale
      - series: 'little_raft_phase{job="pods", namespace="prod", app="kv", pod="kv-0", instance="a", group="g", phase="serving"}'
        values: 1x2 stale
      - series: 'up{job="pods", namespace="prod", app="shop", pod="shop-0", instance="a"}'
        values: _x3 1x7
    promql_expr_test:
      - expr: count by (alertname, namespace, app) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="RaftGroupUnavailable", namespace="prod", app="kv"}', value: 1 }

  - name: the second round of adding a secret is forgotten
    interval: 1m
    input_series:
      - series: 'little_raft_secret_is_optional{job="j", group="g", address="a"}'
        values: 1x20 0x5
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname="RaftSecretIsOptional"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname="RaftSecretIsOptional"})
        eval_time: 18m
        exp_samples:
          - { labels: '{alertname="RaftSecretIsOptional"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname="RaftSecretIsOptional"})
        eval_time: 23m
        exp_samples: []
