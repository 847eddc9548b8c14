# Prometheus alert rules for Tepui. They need the /metrics of every master and agent; see monitoring.md.
# `tepui status` names the objects behind an alert.
groups:
  - name: tepui
    rules:
      - alert: TepuiMastersAbsent
        expr: absent(tepui_master_leader)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No master can be scraped"
          runbook: docs/operations/troubleshooting.md#there-is-no-leader
      - alert: TepuiNoLeader
        expr: max without (instance) (tepui_master_leader) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "The cluster has no leader"
          runbook: docs/operations/troubleshooting.md#there-is-no-leader
      - alert: TepuiLeaderUnstable
        expr: max without (instance) (changes(tepui_master_epoch[10m])) > 3
        labels: { severity: warning }
        annotations:
          summary: "The leader changed more than 3 times in 10 minutes"
          runbook: docs/operations/troubleshooting.md#the-leader-changes-often
      - alert: TepuiCommitsStalled
        expr: tepui_master_commit_stall_seconds > 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Writes are not being committed"
          runbook: docs/operations/troubleshooting.md#a-master-is-down-or-lagging
      - alert: TepuiMasterDown
        expr: max without (instance) (tepui_master_problems{kind="master_down"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "A master does not respond to the leader"
          runbook: docs/operations/troubleshooting.md#a-master-is-down-or-lagging
      - alert: TepuiMasterLagging
        expr: max without (instance) (tepui_master_problems{kind="master_lagging"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A master is behind the log"
          runbook: docs/operations/troubleshooting.md#a-master-is-down-or-lagging
      - alert: TepuiMasterFlagsUnsafe
        expr: max without (instance) (tepui_master_problems{kind=~"master_flags|master_bootstrap"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "A master has flags that are unsafe in a failure"
          runbook: docs/operations/troubleshooting.md#a-master-has-unsafe-flags
      - alert: TepuiMasterDiskLow
        expr: tepui_master_disk_level == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A master's disk is nearly full"
          runbook: docs/operations/troubleshooting.md#a-masters-disk-is-full-or-slow
      - alert: TepuiMasterDiskFull
        expr: tepui_master_disk_level > 1
        labels: { severity: critical }
        annotations:
          summary: "A master's disk is full"
          runbook: docs/operations/troubleshooting.md#a-masters-disk-is-full-or-slow
      - alert: TepuiMasterDiskSlow
        expr: tepui_master_disk_slow > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A master's disk is slow"
          runbook: docs/operations/troubleshooting.md#a-masters-disk-is-full-or-slow
      - alert: TepuiStateDiverged
        expr: tepui_master_state_differs > 0 or delta(tepui_master_states_undecided[15m]) > 0
        labels: { severity: critical }
        annotations:
          summary: "The masters' states differ"
          runbook: docs/operations/troubleshooting.md#a-masters-state-differs-from-the-majority
      - alert: TepuiBackupFailed
        expr: max without (instance) (tepui_master_problems{kind=~"backup_failed|backup_incomplete"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Scheduled backups fail or are incomplete"
          runbook: docs/operations/troubleshooting.md#a-backup-has-failed-or-is-incomplete
      - alert: TepuiAgentLost
        expr: max without (instance) (tepui_master_problems{kind=~"agent_unreachable|agent_disconnected"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Agents have lost their connection"
          runbook: docs/operations/troubleshooting.md#an-agent-is-lost
      - alert: TepuiAgentDiskFault
        expr: max without (instance) (tepui_master_problems{kind="agent_disk"}) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "An agent's disk is full or failing"
          runbook: docs/operations/troubleshooting.md#an-agents-disk-is-full-or-failing
      - alert: TepuiVolumeMissing
        expr: max without (instance) (tepui_master_problems{kind="volume_missing"}) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "A persistent volume is gone or not mounted"
          runbook: docs/operations/troubleshooting.md#a-volume-is-missing-or-unclaimed
      - alert: TepuiDrainBlocked
        expr: max without (instance) (tepui_master_problems{kind=~"drain_blocked|retirement_blocked"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "A drain does not finish"
          runbook: docs/operations/troubleshooting.md#a-drain-does-not-finish
      - alert: TepuiTaskStuck
        expr: max without (instance) (tepui_master_problems{kind="task_stuck"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Tasks do not start or do not end"
          runbook: docs/operations/troubleshooting.md#a-task-is-stuck
      - alert: TepuiTaskUnhealthy
        expr: max without (instance) (tepui_master_problems{kind="task_unhealthy"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Tasks fail their health checks"
          runbook: docs/operations/troubleshooting.md#a-task-is-unhealthy
      - alert: TepuiCrashLoop
        expr: max without (instance) (tepui_master_problems{kind=~"task_crash_loop|driver_crash_loop"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Tasks or drivers keep failing"
          runbook: docs/operations/troubleshooting.md#a-task-or-driver-fails
      - alert: TepuiDriverFailed
        expr: max without (instance) (tepui_master_problems{kind=~"driver_failed|driver_unresponsive"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A driver has failed or does not respond"
          runbook: docs/operations/troubleshooting.md#a-task-or-driver-fails
      - alert: TepuiFrameworkDisconnected
        expr: max without (instance) (tepui_master_problems{kind="framework_disconnected"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A framework with tasks is disconnected"
          runbook: docs/operations/troubleshooting.md#a-framework-gets-no-offers
      - alert: TepuiLimitNear
        expr: max without (instance) (tepui_master_problems{kind="limit_near"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A store is near its limit"
          runbook: docs/operations/troubleshooting.md#a-limit-is-near
      - alert: TepuiCredentialExpiring
        expr: max without (instance) (tepui_master_problems{kind="credential_expiring"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A CA, a certificate or a token expires soon"
          runbook: docs/operations/troubleshooting.md#a-credential-expires
      - alert: TepuiTokenOrphaned
        expr: max without (instance) (tepui_master_problems{kind="token_orphaned"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A master's former host has an administrator's token"
          runbook: docs/operations/troubleshooting.md#a-token-is-left-on-a-former-host
      - alert: TepuiSecretMissing
        expr: max without (instance) (tepui_master_problems{kind="secret_missing"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Work needs a secret that does not exist"
          runbook: docs/operations/troubleshooting.md#a-secret-is-missing
      - alert: TepuiWorkWaiting
        expr: max without (instance) (tepui_master_problems{kind=~"job_waiting|driver_waiting|schedule_suspended|schedule_missing"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Jobs or drivers cannot start"
          runbook: docs/operations/troubleshooting.md#a-job-or-driver-waits
      - alert: TepuiStreamStalled
        expr: max without (instance) (tepui_stream_waiting) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Stream {{ $labels.stream }} is stalled"
          runbook: docs/operations/troubleshooting.md#a-stream-is-stalled-or-has-failed
      - alert: TepuiStreamFailed
        expr: max without (instance) (tepui_master_problems{kind="stream_failed"}) > 0
        labels: { severity: critical }
        annotations:
          summary: "A stream has failed"
          runbook: docs/operations/troubleshooting.md#a-stream-is-stalled-or-has-failed
      - alert: TepuiStreamResultAtRisk
        expr: max without (instance) (tepui_master_problems{kind="stream_result"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A stream reports that its result is wrong or incomplete"
          runbook: docs/operations/troubleshooting.md#a-streams-result-is-at-risk
      - alert: TepuiFlinkJobUnhealthy
        expr: >-
          max without (instance) (
            tepui_master_problems{kind=~"flink_late_records|flink_restarts|flink_checkpoints"}
          ) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A Flink job has the problem {{ $labels.kind }}"
          runbook: docs/operations/troubleshooting.md#a-flink-job-is-unhealthy
      - alert: TepuiStreamDropsRecords
        # Each master is compared with itself, because the counters of a standby jump when it catches up.
        expr: >-
          max without (instance) (
            rate(tepui_stream_late_records_total[5m]) + rate(tepui_stream_bad_records_total[5m])
            > 0.01 * rate(tepui_stream_records_total[5m])
          )
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Over 1% of the records of stream {{ $labels.stream }} are late or bad"
          runbook: docs/operations/troubleshooting.md#a-streams-result-is-incomplete
      - alert: TepuiStatusUnknown
        expr: max without (instance) (tepui_master_problems{kind="status_unknown"}) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "The leader does not know the state of the cluster"
          runbook: docs/operations/troubleshooting.md#the-status-is-unknown
      - alert: TepuiHostImpaired
        expr: >-
          max without (instance) (
            tepui_master_host_problems{kind=~"master_impaired|master_disk|agent_impaired|agent_disk"}
          ) > 0
        labels: { severity: critical }
        annotations:
          summary: "Host {{ $labels.host }} is impaired: {{ $labels.cause }}"
          runbook: docs/operations/troubleshooting.md#a-host-is-impaired
      - alert: TepuiHostSuspect
        expr: max without (instance) (tepui_master_host_problems{kind=~"clock_skew|agent_slow|driver_blocked"}) > 0
        labels: { severity: warning }
        annotations:
          summary: "Check host {{ $labels.host }}: {{ $labels.cause }}"
          runbook: docs/operations/troubleshooting.md#a-host-is-impaired
      - alert: TepuiTimersTooShort
        expr: max without (instance) (tepui_master_problems{kind=~"master_distant|frequent_elections"}) > 0
        labels: { severity: warning }
        annotations:
          summary: "The masters' timers are too short; see --raft-profile"
          runbook: docs/operations/troubleshooting.md#the-leader-changes-often
      - alert: TepuiLogsForked
        expr: max without (instance) (tepui_master_problems{kind="master_diverged"}) > 0
        labels: { severity: critical }
        annotations:
          summary: "A master holds writes that the others have lost"
          runbook: docs/operations/troubleshooting.md#the-masters-logs-have-forked
      - alert: TepuiJobFailed
        expr: max without (instance) (tepui_master_problems{kind=~"job_failed|job_outdated|job_overdue|job_skipped"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A run of a batch job has failed, is outdated or overdue, or was skipped"
          runbook: docs/operations/troubleshooting.md#a-batch-run-has-failed-or-is-overdue
      - alert: TepuiTaskNearMemoryLimit
        expr: max without (instance, index, slot) (tepui_task_memory_bytes / tepui_task_memory_limit_bytes) > 0.9
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "A task of {{ $labels.name }} in role {{ $labels.role }} is near its memory limit; raise its `mem`"
          runbook: docs/operations/troubleshooting.md#alerts
      - alert: TepuiTaskThrottled
        expr: max without (instance, index, slot) (rate(tepui_task_cpu_throttled_seconds_total[5m])) > 0.25
        for: 15m
        labels: { severity: info }
        annotations:
          summary: "A task of {{ $labels.name }} in role {{ $labels.role }} waits at its CPU limit; raise its `cpus`"
          runbook: docs/operations/troubleshooting.md#alerts
      - alert: TepuiTaskMetricsOmitted
        expr: tepui_agent_omitted_tasks > 0
        for: 15m
        labels: { severity: info }
        annotations:
          summary: "Agent {{ $labels.instance }} has too many tasks to measure, or its disk hangs"
          runbook: docs/operations/troubleshooting.md#alerts
      - alert: TepuiOtherProblem
        expr: >-
          max without (instance) (
            tepui_master_problems{kind=~"artifact_copies|checkpoint_copies|backup_local|agent_duplicate"}
            or tepui_master_problems{kind=~"volume_unclaimed|volume_taken|volume_space_short|volume_over_size"}
            or tepui_master_problems{kind=~"disk_writer_killed|stream_warning|report_unreadable|agent_outdated|webhook_failed"}
            or tepui_master_problems{kind=~"task_over_request|agent_out_of_memory|upgrade_unfinished"}
            or tepui_master_problems{kind=~"route_refused|dns_name_refused|dns_unavailable"}
            or tepui_master_problems{kind=~"guarantee_unmet|offers_idle|claim_held|framework_at_quota"}
          ) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "`tepui status` lists {{ $labels.kind }}"
          runbook: docs/operations/troubleshooting.md#alerts
