# Alerts for any program with the metrics of little_raft_admin, and for kv. List this file under
# `rule_files` in prometheus.yml.
#
# The labels `job`, `namespace` and `app` together identify a cluster. On Kubernetes, the usual job
# for the annotation `prometheus.io/scrape` takes the pods of all programs, and labels each with its
# `namespace`, its `app` and the name of its `pod`. Elsewhere, give each cluster a job of its own.
#
# `runbook` is a path in Little Raft's repository. `promtool test rules tests.yml` checks the rules.

groups:
  - name: little_raft
    rules:
      # 1 while a process has a replica of a group, and 0 once it answers without one. The last
      # value outlasts the process. A new pod answers for the earlier ones of its name, which had
      # other IP addresses, and so another `instance`.
      - record: instance:little_raft_has_replica
        expr: |
          little_raft_phase{phase="serving"} * 0 + 1
          or max_over_time(little_raft_phase{phase="serving"}[1d]) * 0
            and on (job, namespace, instance) up{pod=""} == 1
          or max_over_time(little_raft_phase{phase="serving"}[1d]) * 0
            and on (job, namespace, pod) up{pod!=""} == 1

      # The clusters that have ever had a replica, for as long as Prometheus tries to scrape them.
      - record: cluster:little_raft_exists
        expr: |
          group by (job, namespace, app) (
            little_raft_phase{phase="serving"}
            or last_over_time(cluster:little_raft_exists[1d]) and on (job, namespace, app) up
          )

      # We remember the groups for a day, so that this also fires if all of their processes are dead.
      # A group was deleted on purpose if each process that had it has since answered without it,
      # and none of them is down.
      - alert: RaftGroupUnavailable
        expr: |
          max by (job, namespace, app, group) (max_over_time(little_raft_phase{phase="serving"}[1d])) == 1
          unless max by (job, namespace, app, group) (little_raft_phase{phase="serving"}) == 1
          and count by (job, namespace, app, group) (
            last_over_time(instance:little_raft_has_replica[1d]) == 1
            or max_over_time(little_raft_phase{phase="serving"}[1d])
              and on (job, namespace, pod, instance) up == 0
          )
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: No replica of {{ $labels.group }} is serving.
          runbook: docs/runbook.md#what-is-going-on

      # If other clusters are well, this takes over when RaftGroupUnavailable forgets a dead one.
      - alert: RaftMetricsAbsent
        expr: |
          absent(little_raft_phase)
          or cluster:little_raft_exists and on () little_raft_phase{phase="serving"}
            unless on (job, namespace, app) max_over_time(little_raft_phase{phase="serving"}[1d])
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Prometheus gets no metrics from any replica{{ with or $labels.app $labels.job }} of {{ . }}{{ end }}.
          runbook: docs/runbook.md#what-is-going-on

      - alert: RaftReplicaDown
        expr: up == 0 and on (job, namespace, app) cluster:little_raft_exists
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The process at {{ $labels.instance }} does not answer.
          runbook: docs/runbook.md#restart-a-replica

      - alert: RaftReplicaNotServing
        expr: little_raft_phase{phase="serving"} == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The replica of {{ $labels.group }} at {{ $labels.address }} is not serving.
          runbook: docs/runbook.md#what-is-going-on

      - alert: RaftReplicaDiverged
        expr: little_raft_phase{phase="diverged"} == 1
        labels: { severity: critical }
        annotations:
          summary: The data of {{ $labels.group }} at {{ $labels.address }} differs from that of a quorum.
          runbook: docs/runbook.md#a-replica-has-diverged

      - alert: RaftCannotSpareAVoter
        expr: |
          max by (job, namespace, app, group) (little_raft_can_spare_a_voter) == 0
          and max by (job, namespace, app, group) (little_raft_voters) >= 3
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: One more failure would stop {{ $labels.group }}.
          runbook: docs/runbook.md#replace-a-replica

      # The first round of adding a secret takes a while.
      - alert: RaftSecretIsOptional
        expr: max by (job, namespace, app, address) (little_raft_secret_is_optional) == 1
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: The host at {{ $labels.address }} has a secret, but still lets in peers without it.
          runbook: docs/runbook.md#the-secret

      - alert: RaftReplicaWarns
        expr: little_raft_warnings > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The status of {{ $labels.group }} at {{ $labels.address }} has a warning.
          runbook: docs/runbook.md#what-is-going-on

      - alert: RaftDiskAlmostFull
        expr: little_raft_disk_headroom_bytes < 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The disk at {{ $labels.address }} has no room for a backup or a follower's snapshot.
          runbook: docs/runbook.md#a-disk-fills-up

      - alert: RaftSlowDisk
        expr: |
          rate(little_raft_log_fsync_duration_seconds_sum[2m])
          / rate(little_raft_log_fsync_duration_seconds_count[2m]) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The fsyncs at {{ $labels.address }} take over 100 ms.
          runbook: docs/runbook.md#move-the-leadership

      - alert: RaftCallsFailing
        expr: |
          sum by (job, namespace, app, group) (rate(little_raft_calls_total{result=~"unknown|timeout|busy"}[2m]))
          / sum by (job, namespace, app, group) (rate(little_raft_calls_total[2m])) > 0.05
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Over 5 % of the calls to {{ $labels.group }} time out or find it busy.
          runbook: docs/runbook.md#calls-fail

      # The gauge is 0 until calls have begun to time out, so this has no delay of its own.
      - alert: RaftLongBacklog
        expr: little_raft_overdue_backlog_seconds > 0
        labels: { severity: critical }
        annotations:
          summary: The replica of {{ $labels.group }} at {{ $labels.address }} is so far behind its log that calls time out.
          runbook: docs/runbook.md#calls-fail

      # A rolling upgrade causes one or two for each member.
      - alert: RaftFrequentElections
        expr: max by (job, namespace, app, group) (increase(little_raft_leader_changes_total[10m])) > 10
        labels: { severity: warning }
        annotations:
          summary: The leader of {{ $labels.group }} has changed over ten times in ten minutes.
          runbook: docs/runbook.md#calls-fail

      - alert: RaftBackupTooOld
        expr: min by (job, namespace, app, group) (little_raft_backup_age_seconds) > 25 * 3600
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The last backup of {{ $labels.group }} is over 25 hours old.
          runbook: docs/runbook.md#back-up

      - alert: RaftNoBackup
        expr: |
          count by (job, namespace, app, group) (little_raft_is_leader)
          unless count by (job, namespace, app, group) (little_raft_backup_age_seconds)
        for: 25h
        labels: { severity: warning }
        annotations:
          summary: No replica of {{ $labels.group }} knows of any backup.
          runbook: docs/runbook.md#back-up
