# Alert rules. Each Prometheus job is one cluster. docs/operations/alerts.md has the runbooks, and alerts.test.yml the
# tests. A critical alert means that requests fail or are about to; a warning can wait for working hours.
groups:
  - name: annulus-availability
    rules:
      - alert: AnnulusClusterDown
        expr: max by (job) (up{job=~"annulus.*"}) == 0 or absent(up{job=~"annulus.*"})
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Prometheus cannot scrape any node."
          runbook: docs/operations/alerts.md#annulusclusterdown

      - alert: AnnulusNodeDown
        expr: up{job=~"annulus.*"} == 0 and on (job) up == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          runbook: docs/operations/alerts.md#annulusnodedown

      - alert: AnnulusNodeNotReady
        expr: annulus_node_ready == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is running, but cannot serve requests."
          runbook: docs/operations/alerts.md#annulusnodenotready

      - alert: AnnulusNodeRestarting
        expr: resets(annulus_process_uptime_seconds[30m]) > 3
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in 30 minutes."
          runbook: docs/operations/alerts.md#annulusnoderestarting

      - alert: AnnulusLinkDown
        expr: |
          annulus_link_up == 0
          and on (job, peer) label_replace(annulus_node_info, "peer", "$1", "node", "(.*)")
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reach node {{ $labels.peer }}, although both are running."
          runbook: docs/operations/alerts.md#annuluslinkdown

  - name: annulus-replication
    rules:
      # A leader without a majority keeps its role, so look for a valid lease, or a replica that has heard of one.
      - alert: AnnulusNoLeader
        expr: |
          count by (job) (
            group by (job, group) (annulus_group_term{group!="0"})
            unless on (job, group) (annulus_group_gate_open == 1 or annulus_group_lag_seconds < 5)
          )
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} group(s) have no leader, so their keys cannot be written."
          runbook: docs/operations/alerts.md#annulusnoleader

      - alert: AnnulusNoManager
        expr: |
          group by (job) (annulus_group_term)
          unless on (job) (annulus_group_gate_open{group="0"} == 1 or annulus_group_lag_seconds{group="0"} < 5)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The manager has no leader, so failed replicas are not replaced."
          runbook: docs/operations/alerts.md#annulusnomanager

      # The manager starts a repair after 5 minutes, so this leaves it 10 minutes to finish.
      - alert: AnnulusUnderReplicated
        expr: |
          count by (job) (
            count by (job, group) (annulus_group_is_voter == 1 and annulus_group_has_leader == 1)
            < max by (job, group) (annulus_group_voters and annulus_group_gate_open == 1)
          )
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} group(s) have lost a replica that has not been replaced."
          runbook: docs/operations/alerts.md#annulusunderreplicated

      - alert: AnnulusReplicaHalted
        expr: sum by (job, instance) (annulus_group_halted) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} halted or corrupt replica(s)."
          runbook: docs/operations/alerts.md#annulusreplicahalted

      # Learners are expected to lag, and so are the replicas of a group without a leader.
      - alert: AnnulusReplicaLagging
        expr: |
          max by (job, instance) (
            annulus_group_lag_seconds and annulus_group_is_voter == 1 and on (job, group) annulus_group_gate_open == 1
          ) > 10
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A replica on {{ $labels.instance }} is {{ $value | humanizeDuration }} behind its leader."
          runbook: docs/operations/alerts.md#annulusreplicalagging

      - alert: AnnulusFrequentElections
        expr: count by (job) (max by (job, group) (changes(annulus_group_term[10m])) > 4)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} group(s) keep changing their leader."
          runbook: docs/operations/alerts.md#annulusfrequentelections

  - name: annulus-requests
    rules:
      # Redirects, failed conditions and the callers' own mistakes do not count.
      - alert: AnnulusRequestsFailing
        expr: |
          sum by (job) (
            rate(annulus_request_errors_total{kind=~"NoQuorum|OutcomeUnknown|DeadlineExceeded|DiskFull|Internal"}[2m])
          ) / sum by (job) (rate(annulus_requests_total[2m])) > 0.05
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests fail."
          runbook: docs/operations/alerts.md#annulusrequestsfailing

      - alert: AnnulusOverloaded
        expr: |
          sum by (job, instance) (rate(annulus_request_errors_total{kind="Overloaded"}[2m]))
          / sum by (job, instance) (rate(annulus_requests_total[2m])) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} rejects {{ $value | humanizePercentage }} of its requests as overloaded."
          runbook: docs/operations/alerts.md#annulusoverloaded

      # Range operations take time in proportion to their size. A percentile of very few requests means nothing.
      - alert: AnnulusHighLatency
        expr: |
          histogram_quantile(0.99, sum by (job, le) (
            rate(annulus_request_duration_seconds_bucket{operation!~"scan|scan_slices|count|delete_range|purge"}[5m])
          )) > 0.5
          and sum by (job) (rate(annulus_requests_total[5m])) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The p99 latency is {{ $value | humanizeDuration }}."
          runbook: docs/operations/alerts.md#annulushighlatency

      - alert: AnnulusConnectionsNearLimit
        expr: annulus_connections{port="client"} / ignoring (port) annulus_max_client_connections > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its client connections."
          runbook: docs/operations/alerts.md#annulusconnectionsnearlimit

  - name: annulus-storage
    rules:
      - alert: AnnulusSlowFsync
        expr: |
          rate(annulus_wal_sync_duration_seconds_sum[5m]) / rate(annulus_wal_sync_duration_seconds_count[5m]) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A log sync on {{ $labels.instance }} takes {{ $value | humanizeDuration }} on average."
          runbook: docs/operations/alerts.md#annulusslowfsync

      - alert: AnnulusDiskSpaceLow
        expr: |
          (
            annulus_disk_free_bytes < 0.1 * annulus_disk_size_bytes
            or annulus_disk_free_bytes < 2 * annulus_disk_reserve_bytes
          ) unless annulus_disk_free_bytes < annulus_disk_reserve_bytes
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has only {{ $value | humanize1024 }}B of free disk space."
          runbook: docs/operations/alerts.md#annulusdiskspacelow

      - alert: AnnulusDiskFull
        expr: annulus_disk_free_bytes < annulus_disk_reserve_bytes
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is using its disk reserve, with {{ $value | humanize1024 }}B left."
          runbook: docs/operations/alerts.md#annulusdiskfull

      # Compaction starts at 8 runs, and writes slow down at 20.
      - alert: AnnulusCompactionBacklog
        expr: avg_over_time(annulus_engine_compaction_backlog_runs[5m]) >= 16
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Compaction on {{ $labels.instance }} does not keep up with writes."
          runbook: docs/operations/alerts.md#annuluscompactionbacklog

      # Assumes daily backups. A cluster that has never had a backup stays quiet.
      - alert: AnnulusBackupTooOld
        expr: time() - max by (job) (annulus_backup_last_success_timestamp_seconds > 0) > 26 * 3600
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The last backup is {{ $value | humanizeDuration }} old."
          runbook: docs/operations/alerts.md#annulusbackuptooold

  - name: annulus-tls
    rules:
      - alert: AnnulusCertificateExpiring
        expr: (annulus_tls_certificate_expiry_seconds - time()) < 14 * 86400
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          runbook: docs/operations/alerts.md#annuluscertificateexpiring

      - alert: AnnulusCertificateReloadFailed
        expr: annulus_tls_reload_failed == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has invalid certificate files, and would not start again."
          runbook: docs/operations/alerts.md#annuluscertificatereloadfailed
