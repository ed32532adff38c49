# Tests the alerts about the backup log and the standby. Run with `promtool test rules backup-log.test.yml`.
rule_files: [alerts.yml]
group_eval_order:
  [annulus-availability, annulus-replication, annulus-requests, annulus-storage, annulus-tls, annulus-objectives,
   annulus-budgets, annulus-mirror, annulus-autoscale, annulus-backup-log]

tests:
  - name: a first copy, an idle source, a new pod and another program's log are quiet
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 1x60
      - series: up{job="annulus-backup-log", instance="l"}
        values: 1x39 0 stale
      - series: annulus_log_age_seconds{job="annulus-backup-log", instance="l"}
        values: Inf+0x29 61x9 stale
      - series: annulus_log_steps_total{job="annulus-backup-log", instance="l"}
        values: 0+1x39 stale
      - series: up{job="annulus-backup-log", instance="m"}
        values: _x41 1x19
      - series: annulus_log_age_seconds{job="annulus-backup-log", instance="m"}
        values: _x41 Inf 61x18
      - series: up{job="annulus-restore-follow", instance="s"}
        values: 1x60
      - series: annulus_standby_age_seconds{job="annulus-restore-follow", instance="s"}
        values: Inf+0x29 65x30
      - series: annulus_standby_changes_total{job="annulus-restore-follow", instance="s"}
        values: 0+1000x29 29000x30
      - series: up{job="mysql-backup-log", instance="x"}
        values: 0x60
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 1h, exp_samples: [] }

  - name: processes that never start are not nodes
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 1x10
      - series: up{job="annulus-backup-log", instance="l"}
        values: 0x10
      - series: up{job="annulus-restore-follow", instance="s"}
        values: 0x10
    alert_rule_test:
      - { alertname: AnnulusBackupLogDown, eval_time: 1m, exp_alerts: [] }
      - alertname: AnnulusBackupLogDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus-backup-log, instance: l }
            exp_annotations:
              summary: Prometheus cannot scrape the backup log l.
              runbook: docs/operations/alerts.md#annulusbackuplogdown
      - { alertname: AnnulusStandbyDown, eval_time: 1m, exp_alerts: [] }
      - alertname: AnnulusStandbyDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus-restore-follow, instance: s }
            exp_annotations:
              summary: Prometheus cannot scrape the standby's follower s.
              runbook: docs/operations/alerts.md#annulusstandbydown
      - { alertname: AnnulusClusterDown, eval_time: 10m, exp_alerts: [] }
      - { alertname: AnnulusNodeDown, eval_time: 10m, exp_alerts: [] }

  - name: processes that have died are recognised by their metrics, and are not too old
    interval: 1m
    input_series:
      - series: up{job="dr", instance="l"}
        values: 1 0x90
      - series: annulus_log_age_seconds{job="dr", instance="l"}
        values: 900 stale
      - series: up{job="west", instance="s"}
        values: 1 0x90
      - series: annulus_standby_age_seconds{job="west", instance="s"}
        values: 900 stale
    alert_rule_test:
      - alertname: AnnulusBackupLogDown
        eval_time: 90m
        exp_alerts:
          - exp_labels: { severity: warning, job: dr, instance: l }
            exp_annotations:
              summary: Prometheus cannot scrape the backup log l.
              runbook: docs/operations/alerts.md#annulusbackuplogdown
      - alertname: AnnulusStandbyDown
        eval_time: 90m
        exp_alerts:
          - exp_labels: { severity: warning, job: west, instance: s }
            exp_annotations:
              summary: Prometheus cannot scrape the standby's follower s.
              runbook: docs/operations/alerts.md#annulusstandbydown
      - { alertname: AnnulusBackupLogTooOld, eval_time: 6m, exp_alerts: [] }
      - { alertname: AnnulusStandbyTooOld, eval_time: 6m, exp_alerts: [] }

  - name: the targets of both processes disappear
    interval: 1m
    input_series:
      - series: up{job="annulus-backup-log", instance="l"}
        values: 1x5 stale
      - series: annulus_log_age_seconds{job="annulus-backup-log", instance="l"}
        values: 1x5 stale
      - series: up{job="annulus-restore-follow", instance="s"}
        values: 1x5 stale
      - series: annulus_standby_age_seconds{job="annulus-restore-follow", instance="s"}
        values: 1x5 stale
    alert_rule_test:
      - alertname: AnnulusBackupLogDown
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus-backup-log }
            exp_annotations:
              summary: Prometheus cannot scrape the backup log annulus-backup-log.
              runbook: docs/operations/alerts.md#annulusbackuplogdown
      - alertname: AnnulusStandbyDown
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus-restore-follow }
            exp_annotations:
              summary: Prometheus cannot scrape the standby's follower annulus-restore-follow.
              runbook: docs/operations/alerts.md#annulusstandbydown

  - name: a gap makes the log and the standby old, although steps are stored
    interval: 1m
    input_series:
      - series: annulus_log_age_seconds{job="annulus-backup-log", instance="l"}
        values: 0+60x20
      - series: annulus_log_steps_total{job="annulus-backup-log", instance="l"}
        values: 0+6x20
      - series: annulus_standby_age_seconds{job="annulus-restore-follow", instance="s"}
        values: 0+60x20
      - series: annulus_standby_changes_total{job="annulus-restore-follow", instance="s"}
        values: 0+1000x20
    alert_rule_test:
      - { alertname: AnnulusBackupLogTooOld, eval_time: 8m, exp_alerts: [] }
      - alertname: AnnulusBackupLogTooOld
        eval_time: 9m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus-backup-log, instance: l }
            exp_annotations:
              summary: The backup log l lacks the last 9m 0s.
              runbook: docs/operations/alerts.md#annulusbackuplogtooold
      - { alertname: AnnulusStandbyTooOld, eval_time: 10m, exp_alerts: [] }
      - alertname: AnnulusStandbyTooOld
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus-restore-follow, instance: s }
            exp_annotations:
              summary: The standby of s is 11m 0s old.
              runbook: docs/operations/alerts.md#annulusstandbytooold

  - name: a first backup and a first copy take more than an hour
    interval: 1m
    input_series:
      - series: annulus_log_age_seconds{job="annulus-backup-log", instance="l"}
        values: Inf+0x70
      - series: annulus_log_steps_total{job="annulus-backup-log", instance="l"}
        values: 0+6x70
      - series: annulus_standby_age_seconds{job="annulus-restore-follow", instance="s"}
        values: Inf+0x70
      - series: annulus_standby_changes_total{job="annulus-restore-follow", instance="s"}
        values: 0+1000x70
    alert_rule_test:
      - { alertname: AnnulusBackupLogTooOld, eval_time: 60m, exp_alerts: [] }
      - alertname: AnnulusBackupLogTooOld
        eval_time: 66m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus-backup-log, instance: l }
            exp_annotations:
              summary: The backup log l has no restorable state.
              runbook: docs/operations/alerts.md#annulusbackuplogtooold
      - { alertname: AnnulusStandbyTooOld, eval_time: 60m, exp_alerts: [] }
      - alertname: AnnulusStandbyTooOld
        eval_time: 66m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus-restore-follow, instance: s }
            exp_annotations:
              summary: The standby of s has no complete state.
              runbook: docs/operations/alerts.md#annulusstandbytooold

  - name: processes that keep restarting make no progress
    interval: 1m
    input_series:
      - series: annulus_log_age_seconds{job="annulus-backup-log", instance="l"}
        values: Inf stale Inf stale Inf stale Inf
      - series: annulus_log_steps_total{job="annulus-backup-log", instance="l"}
        values: 0 stale 0 stale 0 stale 0
      - series: annulus_standby_age_seconds{job="annulus-restore-follow", instance="s"}
        values: Inf stale Inf stale Inf stale Inf
      - series: annulus_standby_changes_total{job="annulus-restore-follow", instance="s"}
        values: 0 stale 0 stale 0 stale 0
    alert_rule_test:
      - alertname: AnnulusBackupLogTooOld
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus-backup-log, instance: l }
            exp_annotations:
              summary: The backup log l has no restorable state.
              runbook: docs/operations/alerts.md#annulusbackuplogtooold
      - alertname: AnnulusStandbyTooOld
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus-restore-follow, instance: s }
            exp_annotations:
              summary: The standby of s has no complete state.
              runbook: docs/operations/alerts.md#annulusstandbytooold

  - name: a new pod that begins with a gap gets no time for its backup
    interval: 1m
    input_series:
      - series: annulus_log_age_seconds{job="annulus-backup-log", instance="l"}
        values: 5x9 stale
      - series: annulus_log_age_seconds{job="annulus-backup-log", instance="m"}
        values: _x10 Inf+0x10
      - series: annulus_log_steps_total{job="annulus-backup-log", instance="m"}
        values: _x10 0+6x10
    alert_rule_test:
      - alertname: AnnulusBackupLogTooOld
        eval_time: 17m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus-backup-log, instance: m }
            exp_annotations:
              summary: The backup log m has no restorable state.
              runbook: docs/operations/alerts.md#annulusbackuplogtooold

  - name: a former source is a standby, until its unmonitored follower dies
    interval: 1m
    input_series:
      - series: annulus_backup_last_success_timestamp_seconds{job="annulus", instance="a"}
        values: 1x1700
      - series: annulus_health_findings{job="annulus", instance="a", check="standby", severity="info"}
        values: 1x1599 stale
      - series: annulus_health_findings{job="annulus", instance="a", check="standby", severity="warning"}
        values: _x1600 1x100
    alert_rule_test:
      - { alertname: AnnulusBackupTooOld, eval_time: 1590m, exp_alerts: [] }
      - { alertname: AnnulusHealthFinding, eval_time: 1629m, exp_alerts: [] }
      - alertname: AnnulusHealthFinding
        eval_time: 1630m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, check: standby }
            exp_annotations:
              summary: "`kvctl doctor` reports standby."
              runbook: docs/operations/alerts.md#annulushealthfinding

  - name: a gap is reported for about an hour, also if it precedes the first scrape of a process
    interval: 1m
    input_series:
      - series: annulus_log_gaps_total{job="log", instance="whole"}
        values: 0x180
      - series: annulus_log_gaps_total{job="log", instance="running"}
        values: 0x89 1x90
      - series: annulus_log_gaps_total{job="log", instance="new"}
        values: _x90 1x90
      - series: annulus_log_gaps_total{job="log", instance="restarted"}
        values: 1x180
      - series: annulus_log_steps_total{job="log", instance="restarted"}
        values: 1+1x89 1+1x90
    alert_rule_test:
      - { alertname: AnnulusBackupLogGap, eval_time: 89m, exp_alerts: [] }
      - alertname: AnnulusBackupLogGap
        eval_time: 92m
        exp_alerts:
          - exp_labels: { severity: warning, job: log, instance: running }
            exp_annotations:
              summary: The backup log running has a new gap, whose moments cannot be restored.
              runbook: docs/operations/alerts.md#annulusbackuploggap
          - exp_labels: { severity: warning, job: log, instance: new }
            exp_annotations:
              summary: The backup log new has a new gap, whose moments cannot be restored.
              runbook: docs/operations/alerts.md#annulusbackuploggap
          - exp_labels: { severity: warning, job: log, instance: restarted }
            exp_annotations:
              summary: The backup log restarted has a new gap, whose moments cannot be restored.
              runbook: docs/operations/alerts.md#annulusbackuploggap
      - { alertname: AnnulusBackupLogGap, eval_time: 170m, exp_alerts: [] }

  - name: the nodes report a log that has ended, even if its process was never scraped
    interval: 1m
    input_series:
      - series: annulus_health_findings{job="annulus", instance="a", check="backup-log", severity="warning"}
        values: 1x40
    alert_rule_test:
      - alertname: AnnulusHealthFinding
        eval_time: 31m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, check: backup-log }
            exp_annotations:
              summary: "`kvctl doctor` reports backup-log."
              runbook: docs/operations/alerts.md#annulushealthfinding
