# Alert rules. docs/operations/alerts.md has the runbooks, and *.test.yml the tests. A critical alert means that
# requests fail or are about to; a warning can wait for working hours.
#
# - The labels cluster, namespace and job identify a cluster, so its nodes must agree in them. The first two are
#   optional.
# - An alert about a target keeps its labels, because routes and silences match on them. Sums use
#   `max without (service, endpoint)` to count a pod once if it is scraped through two Services.
# - A rule for something that `kvctl doctor` checks uses its finding or its threshold. The part before
#   `unless ... annulus_health_age_seconds` applies only to clusters that export no findings, such as those of 0.1.3.
groups:
  - name: annulus-availability
    rules:
      # The targets that are nodes, by their job's name or by their metrics. A pod needs only one target that works.
      - record: annulus:up
        expr: |
          (
            up{job=~"annulus.*|.*-annulus-peers", job!~".*-(redis|mirror|autoscale|backup-log|restore-follow)"}
            or up and on (cluster, namespace, job, instance, pod) last_over_time(annulus_node_info[1d])
          ) unless (up == 0 and on (cluster, namespace, pod) annulus_node_ready{pod!=""})

      # A node that is cut off finds all others down, so use the findings of the manager's leader if it has a result.
      - record: annulus:findings
        expr: |
          max by (cluster, namespace, job, check, severity, node) (
            annulus_health_findings and on (cluster, namespace, job, instance) annulus_group_gate_open{group="0"} == 1
            or annulus_health_findings unless on (cluster, namespace, job) (
              annulus_group_gate_open{group="0"} == 1 and ignoring (group, replica) annulus_health_age_seconds
            )
          )

      # Pending pods have no targets, so a cluster whose targets are all gone is remembered for an hour.
      - alert: AnnulusClusterDown
        expr: |
          max by (cluster, namespace, job) (
            annulus:up or 0 * (last_over_time(annulus_node_info[1h]) unless on (cluster, instance) annulus_node_info)
          ) == 0
          or absent(annulus:up or last_over_time(annulus_node_info[1h]))
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Prometheus cannot scrape any node."
          runbook: docs/operations/alerts.md#annulusclusterdown

      # A node without a failing target is reported by its id, in the manager's view or else in that of the others.
      - alert: AnnulusNodeDown
        expr: |
          annulus:up == 0 and on (cluster, namespace, job) annulus:up == 1
          or (
            max by (cluster, namespace, job, node) (annulus_manager_node_down)
            or max by (cluster, namespace, job, node) (annulus:findings{check="node-down"})
            or max by (cluster, namespace, job, node) (
              annulus:findings{check="node-unreachable"}
              unless on (cluster, namespace, job) annulus:findings{check="link-down"}
            )
          ) > 0 unless on (cluster, namespace, job, node) (
            last_over_time(annulus_node_info[7d]) and on (cluster, namespace, job, instance) annulus:up == 0
          )
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: >-
            {{ if $labels.instance }}Prometheus cannot scrape {{ $labels.instance }}.{{ else -}}
            Node {{ $labels.node }} is down.{{ end }}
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

      # A node that leads nothing may seem fast until its leaders return, so bridge gaps and take the worst figure.
      - alert: AnnulusSlowNode
        expr: max_over_time(annulus_node_slow_seconds[15m]) and avg_over_time(annulus_node_slow[5m]) > 0.5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: >-
            {{ $labels.instance }} is slow: its {{ if eq $labels.cause "replies" }}replies are late by
            {{- else if eq $labels.cause "reads" }}reads take{{ else }}reads hang for{{ end }}
            up to {{ $value | humanizeDuration }}.
          runbook: docs/operations/alerts.md#annulusslownode

      - alert: AnnulusLinkDown
        expr: |
          annulus_link_up == 0
          and on (cluster, namespace, job, peer) label_replace(annulus_node_info, "peer", "$1", "node", "(.*)")
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reach node {{ $labels.peer }}, although both are running."
          runbook: docs/operations/alerts.md#annuluslinkdown

      # Leaves out the findings that another alert covers. A standby that is up to date has the severity info.
      - alert: AnnulusHealthFinding
        expr: |
          max by (cluster, namespace, job, check, node) (
            annulus:findings{
              severity!="info",
              check!~"node-down|link-down|no-leader|no-manager|certificate-expiry|stuck-transaction",
              check!~"under-replicated|replica-missing|replica-halted|replica-lag|slow-disk|low-disk-space|disk-full",
              check!~"node-unreachable|quota-near-limit|quota-full|repair-needs-space"
            }
            unless annulus:findings{check="low-file-limit", severity="critical"}
            unless (
              annulus:findings{check="slow-node"} and on (cluster, namespace, job, node) (
                annulus_node_info and on (cluster, namespace, job, instance)
                ALERTS{alertname="AnnulusSlowNode", alertstate="firing"}
              )
            )
            unless (
              annulus:findings{check="node-crashing"} and on (cluster, namespace, job, node) (
                annulus_node_info and on (cluster, namespace, job, instance)
                ALERTS{alertname="AnnulusNodeRestarting", alertstate="firing"}
              )
            )
            unless (
              annulus:findings{check="failing-requests"} and on (cluster, namespace, job)
              ALERTS{alertname=~"Annulus(RequestsFailing|Overloaded|NoLeader|DiskFull)", alertstate="firing"}
            )
            unless (
              annulus:findings{check="overloaded"} and on (cluster, namespace, job)
              ALERTS{alertname="AnnulusOverloaded", alertstate="firing"}
            )
            unless (
              annulus:findings{check=~"cannot-restart|ignored-file"} and on (cluster, namespace, job, node) (
                annulus_node_info and on (cluster, namespace, job, instance) annulus_tls_reload_failed == 1
              )
            )
          )
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "`kvctl doctor` reports {{ $labels.check }}{{ with $labels.node }} on node {{ . }}{{ end }}."
          runbook: docs/operations/alerts.md#annulushealthfinding

  - name: annulus-replication
    rules:
      # A leader without a majority keeps its role, so look for a valid lease, or a replica that has heard of one.
      - alert: AnnulusNoLeader
        expr: |
          count by (cluster, namespace, job) (
            group by (cluster, namespace, job, group) (annulus_group_term{group!="0"})
            unless on (cluster, namespace, job, group) (annulus_group_gate_open == 1 or annulus_group_lag_seconds < 5)
          ) unless on (cluster, namespace, job) annulus_health_age_seconds
          or 0 * max by (cluster, namespace, job) (annulus:findings{check="no-leader"})
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ or $value `Some` }} group(s) have no leader, so their keys cannot be written."
          runbook: docs/operations/alerts.md#annulusnoleader

      - alert: AnnulusNoManager
        expr: |
          group by (cluster, namespace, job) (annulus_group_term) unless on (cluster, namespace, job) (
            annulus_group_gate_open{group="0"} == 1 or annulus_group_lag_seconds{group="0"} < 5
          ) unless on (cluster, namespace, job) annulus_health_age_seconds
          or max by (cluster, namespace, job) (annulus:findings{check="no-manager"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The manager has no leader, so failed replicas are not replaced."
          runbook: docs/operations/alerts.md#annulusnomanager

      # The manager starts a repair after 5 minutes, so this leaves it 10 minutes to finish. The voters on a node that
      # is down or unreachable have no finding of their own, so they are counted.
      - alert: AnnulusUnderReplicated
        expr: |
          count by (cluster, namespace, job) (
            count by (cluster, namespace, job, group) (
              max without (service, endpoint) (annulus_group_is_voter == 1 and annulus_group_has_leader == 1)
            ) < max by (cluster, namespace, job, group) (annulus_group_voters and annulus_group_gate_open == 1)
          ) unless on (cluster, namespace, job) (
            annulus_health_age_seconds
            unless on (cluster, namespace, job) annulus:findings{check=~"node-down|node-unreachable"}
          )
          or 0 * max by (cluster, namespace, job) (annulus:findings{check=~"under-replicated|replica-missing"})
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ or $value `Some` }} group(s) have lost a replica that has not been replaced."
          runbook: docs/operations/alerts.md#annulusunderreplicated

      - alert: AnnulusRepairNeedsSpace
        expr: max by (cluster, namespace, job) (annulus:findings{check="repair-needs-space"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Missing replicas are not rebuilt, because the other nodes lack disk space."
          runbook: docs/operations/alerts.md#annulusrepairneedsspace

      - alert: AnnulusReplicaHalted
        expr: sum by (cluster, namespace, job, instance) (max without (service, endpoint) (annulus_group_halted)) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} halted or corrupt replica(s)."
          runbook: docs/operations/alerts.md#annulusreplicahalted

      # Learners are expected to lag, and so are the replicas of a group without a leader.
      - alert: AnnulusReplicaLagging
        expr: |
          max by (cluster, namespace, job, instance) (
            annulus_group_lag_seconds and annulus_group_is_voter == 1
            and on (cluster, namespace, job, group) annulus_group_gate_open == 1
          ) > 10 unless on (cluster, namespace, job) annulus_health_age_seconds
          or max by (cluster, namespace, job, instance) (annulus_group_lag_seconds and annulus_group_is_voter == 1)
          and on (cluster, namespace, job, instance) (
            annulus_node_info and on (cluster, namespace, job, node) annulus:findings{check="replica-lag"}
          )
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A replica on {{ $labels.instance }} is {{ $value | humanizeDuration }} behind its leader."
          runbook: docs/operations/alerts.md#annulusreplicalagging

      - alert: AnnulusFrequentElections
        expr: |
          count by (cluster, namespace, job) (
            max by (cluster, namespace, job, group) (changes(annulus_group_term[10m])) > 4
          )
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} group(s) keep changing their leader."
          runbook: docs/operations/alerts.md#annulusfrequentelections

  - name: annulus-requests
    rules:
      # Redirects, failed conditions and the callers' own mistakes do not count. Stays quiet if the cause has paged.
      - alert: AnnulusRequestsFailing
        expr: |
          sum by (cluster, namespace, job) (
            rate(annulus_request_errors_total{kind=~"NoQuorum|OutcomeUnknown|DeadlineExceeded|DiskFull|Internal"}[2m])
          ) / sum by (cluster, namespace, job) (rate(annulus_requests_total[2m])) > 0.05
          unless on (cluster, namespace, job) ALERTS{alertname=~"AnnulusNoLeader|AnnulusDiskFull", alertstate="firing"}
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests fail."
          runbook: docs/operations/alerts.md#annulusrequestsfailing

      # Stays quiet if the usual cause has paged.
      - alert: AnnulusTransactionStuck
        expr: |
          max by (cluster, namespace, job, instance) (annulus_txn_oldest_age_seconds) >= 5
          unless on (cluster, namespace, job) ALERTS{alertname="AnnulusNoLeader", alertstate="firing"}
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "A transaction on {{ $labels.instance }} has kept keys locked for {{ $value | humanizeDuration }}."
          runbook: docs/operations/alerts.md#annulustransactionstuck

      # Nodes before 0.1.8 lack the first counter. Their errors include rate limits and locked keys.
      - alert: AnnulusOverloaded
        expr: |
          (
            sum by (cluster, namespace, job, instance) (rate(annulus_overload_refusals_total[2m]))
            or sum by (cluster, namespace, job, instance) (rate(annulus_request_errors_total{kind="Overloaded"}[2m]))
          ) / sum by (cluster, namespace, job, instance) (rate(annulus_requests_total[2m])) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} rejects {{ $value | humanizePercentage }} of its requests as overloaded."
          runbook: docs/operations/alerts.md#annulusoverloaded

      # Range operations take time in proportion to their size. A percentile of very few requests means nothing.
      - alert: AnnulusHighLatency
        expr: |
          histogram_quantile(0.99, sum by (cluster, namespace, job, le) (
            rate(annulus_request_duration_seconds_bucket{operation!~"scan|scan_slices|count|delete_range|purge"}[5m])
          )) > 0.5
          and sum by (cluster, namespace, job) (max without (service, endpoint) (rate(annulus_requests_total[5m]))) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The p99 latency is {{ $value | humanizeDuration }}."
          runbook: docs/operations/alerts.md#annulushighlatency

      - alert: AnnulusConnectionsNearLimit
        expr: annulus_connections{port="client"} / ignoring (port) annulus_max_client_connections >= 0.8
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
          unless on (cluster, namespace, job) annulus_health_age_seconds
          or rate(annulus_wal_sync_duration_seconds_sum[5m]) / rate(annulus_wal_sync_duration_seconds_count[5m])
          and on (cluster, namespace, job, instance) (
            annulus_node_info and on (cluster, namespace, job, node) annulus:findings{check="slow-disk"}
          )
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A log sync on {{ $labels.instance }} takes {{ $value | humanizeDuration }} on average."
          runbook: docs/operations/alerts.md#annulusslowfsync

      - alert: AnnulusDiskSpaceLow
        expr: |
          (
            (
              annulus_disk_free_bytes < 0.1 * annulus_disk_size_bytes
              or annulus_disk_free_bytes < 2 * annulus_disk_reserve_bytes
            ) unless on (cluster, namespace, job) annulus_health_age_seconds
            or annulus_disk_free_bytes and on (cluster, namespace, job, instance) (
              annulus_node_info and on (cluster, namespace, job, node) annulus:findings{check="low-disk-space"}
            )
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

      # A cache is meant to stay at its limit.
      - alert: AnnulusQuotaNearLimit
        expr: |
          max by (cluster, namespace, job, prefix) (
            (
              annulus_quota_used_bytes / annulus_quota_limit_bytes >= 0.9
              or annulus_quota_used_keys / annulus_quota_limit_keys >= 0.9
            ) unless annulus_quota_cache == 1
          )
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The prefix {{ $labels.prefix }} uses {{ $value | humanizePercentage }} of its quota."
          runbook: docs/operations/alerts.md#annulusquotanearlimit

      # Deletes and expiry can reopen a full prefix for moments, which must not restart the wait.
      - alert: AnnulusQuotaFull
        expr: max by (cluster, namespace, job, prefix) (max_over_time(annulus_quota_full[2m])) == 1
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: "The prefix {{ $labels.prefix }} is full, so its writes are refused."
          runbook: docs/operations/alerts.md#annulusquotafull

      # Compaction starts at 8 runs, and writes may slow down from 12.
      - alert: AnnulusCompactionBacklog
        expr: avg_over_time(annulus_engine_compaction_backlog_runs[5m]) >= 16
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Compaction on {{ $labels.instance }} does not keep up with writes."
          runbook: docs/operations/alerts.md#annuluscompactionbacklog

      # Assumes daily backups. A cluster that has never had a backup stays quiet, and so does a standby, which has none.
      - alert: AnnulusBackupTooOld
        expr: |
          time() - max by (cluster, namespace, job) (annulus_backup_last_success_timestamp_seconds > 0) > 26 * 3600
          unless on (cluster, namespace, job) annulus:findings{check="standby"}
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
          summary: "{{ $labels.instance }} has invalid certificate files, and may not start again."
          runbook: docs/operations/alerts.md#annuluscertificatereloadfailed

  # docs/operations/objectives.md explains the objectives. Events and misses are rates per second.
  - name: annulus-objectives
    rules:
      - { record: "annulus:objective_target", expr: vector(0.9999), labels: { objective: availability } }
      - { record: "annulus:objective_target", expr: vector(0.9999), labels: { objective: uptime } }
      - { record: "annulus:objective_target", expr: vector(0.95), labels: { objective: latency } }

      # A series appears with its first errors, which rate() would miss. Only nodes send txn_step.
      - record: annulus:request_errors:rate2m
        expr: |
          sum by (cluster, namespace, job, kind) (max without (service, endpoint) (
            (annulus_request_errors_total{operation!="txn_step"} unless annulus_request_errors_total offset 2m) / 120
            and on (cluster, namespace, job, instance) up offset 2m == 1
            or rate(annulus_request_errors_total{operation!="txn_step"}[2m])
          ))

      # rate() extrapolates less for a counter near zero than for the errors that it mirrors, and delta() does not.
      - record: annulus:rate_refusals:rate2m
        expr: |
          sum by (cluster, namespace, job) (max without (service, endpoint) (
            delta(annulus_auth_refusals_total{reason="rate_limited"}[2m]) / 120
            > rate(annulus_auth_refusals_total{reason="rate_limited"}[2m])
            or rate(annulus_auth_refusals_total{reason="rate_limited"}[2m])
          ))

      # The Overloaded errors that users' own rate limits have caused. Refused watches and admin calls are no errors.
      - record: annulus:rate_limited:rate2m
        expr: |
          min by (cluster, namespace, job) (
            annulus:request_errors:rate2m{kind="Overloaded"} and ignoring (kind) annulus:rate_refusals:rate2m
            or annulus:rate_refusals:rate2m and ignoring (kind) annulus:request_errors:rate2m{kind="Overloaded"}
          )

      # Redirects and rate-limited calls are left out, because a storm of them would dilute the failures.
      - record: annulus:objective_events
        expr: |
          clamp_min(sum by (cluster, namespace, job) (
            max without (service, endpoint) (rate(annulus_requests_total{operation!="txn_step"}[2m]))
            or -annulus:request_errors:rate2m{kind=~"NotLeader|StaleRoute|NotReady|TooStale"}
            or -annulus:rate_limited:rate2m
          ), 0)
        labels: { objective: availability }

      - record: annulus:objective_misses
        expr: |
          clamp_min(sum by (cluster, namespace, job) (
            annulus:request_errors:rate2m{kind=~"NoQuorum|OutcomeUnknown|DeadlineExceeded|DiskFull|Internal|Overloaded"}
            or -annulus:rate_limited:rate2m
            or 0 * annulus:objective_events{objective="availability"}
          ), 0)
        labels: { objective: availability }

      # Range operations take time in proportion to their size.
      - record: annulus:objective_events
        expr: |
          sum by (cluster, namespace, job) (max without (service, endpoint) (rate(
            annulus_request_duration_seconds_count{operation!~"scan|scan_slices|count|delete_range|purge|txn_step"}[2m]
          )))
        labels: { objective: latency }

      # `le` is the threshold, and must be the bound of a bucket.
      - record: annulus:objective_misses
        expr: |
          annulus:objective_events{objective="latency"} - ignoring (objective)
          sum by (cluster, namespace, job) (max without (service, endpoint) (rate(
            annulus_request_duration_seconds_bucket{
              le="0.05", operation!~"scan|scan_slices|count|delete_range|purge|txn_step"
            }[2m]
          )))
        labels: { objective: latency }

      # Dead nodes count no requests, so this objective counts time. Pending alerts count too. It covers the same
      # clusters as AnnulusClusterDown, so that one which the alert has forgotten does not count as up.
      - record: annulus:objective_events
        expr: group by (cluster, namespace, job) (annulus:up or last_over_time(annulus_node_info[1h]))
        labels: { objective: uptime }

      - record: annulus:objective_misses
        expr: |
          annulus:objective_events{objective="uptime"}
          and on (cluster, namespace, job) ALERTS{alertname=~"AnnulusNoLeader|AnnulusClusterDown"}
          or 0 * annulus:objective_events{objective="uptime"}
        labels: { objective: uptime }

      # At a burn rate of 1, the error budget lasts exactly 30 days.
      - record: annulus:burn_rate
        expr: |
          sum_over_time(annulus:objective_misses[5m]) / sum_over_time(annulus:objective_events[5m])
          / on (objective) group_left () (1 - annulus:objective_target)
        labels: { window: 5m }

      - record: annulus:burn_rate
        expr: |
          sum_over_time(annulus:objective_misses[1h]) / sum_over_time(annulus:objective_events[1h])
          / on (objective) group_left () (1 - annulus:objective_target)
        labels: { window: 1h }

      - record: annulus:burn_rate
        expr: |
          sum_over_time(annulus:objective_misses[6h]) / sum_over_time(annulus:objective_events[6h])
          / on (objective) group_left () (1 - annulus:objective_target)
        labels: { window: 6h }

      - record: annulus:burn_rate
        expr: |
          sum_over_time(annulus:objective_misses[3d]) / sum_over_time(annulus:objective_events[3d])
          / on (objective) group_left () (1 - annulus:objective_target)
        labels: { window: 3d }

      # 2% of the budget in an hour, or 5% in six. One burst of errors has left the short window before `for` ends.
      # Stays quiet below one request per second, and if the cause has paged.
      - alert: AnnulusBudgetBurningFast
        expr: |
          max without (window) (
            annulus:burn_rate{window="1h"} > 14.4 and ignoring (window) annulus:burn_rate{window="5m"} > 14.4
            or annulus:burn_rate{window="6h"} > 6 and ignoring (window) annulus:burn_rate{window="5m"} > 6
          ) and avg_over_time(annulus:objective_events[1h]) >= 1
          unless on (cluster, namespace, job)
          ALERTS{alertname=~"Annulus(ClusterDown|NoLeader|DiskFull|RequestsFailing)", alertstate="firing"}
        for: 10m
        labels:
          severity: '{{ if eq $labels.objective "latency" }}warning{{ else }}critical{{ end }}'
        annotations:
          summary: 'The {{ $labels.objective }} budget is being spent {{ printf "%.0f" $value }} times too fast.'
          runbook: docs/operations/alerts.md#annulusbudgetburningfast

      # 10% of the budget in three days. With less than a day of data, one burst of errors would look like that.
      - alert: AnnulusBudgetBurningSlowly
        expr: |
          max without (window) (
            annulus:burn_rate{window="3d"} > 1 and ignoring (window) annulus:burn_rate{window="6h"} > 1
          ) and avg_over_time(annulus:objective_events[6h]) >= 1 and annulus:objective_events offset 1d
          unless on (cluster, namespace, job, objective)
          ALERTS{alertname="AnnulusBudgetBurningFast", alertstate="firing"}
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: 'The {{ $labels.objective }} budget is being spent {{ printf "%.1f" $value }} times too fast.'
          runbook: docs/operations/alerts.md#annulusbudgetburningslowly

  # Reads 30 days of samples, so it runs less often.
  - name: annulus-budgets
    interval: 2m
    rules:
      - record: annulus:budget_left
        expr: |
          1 - sum_over_time(annulus:objective_misses[30d]) / sum_over_time(annulus:objective_events[30d])
          / on (objective) group_left () (1 - annulus:objective_target)

  - name: annulus-mirror
    rules:
      # Other programs have mirrors too, so a job must have Annulus in its name, or have served a mirror's metrics.
      # A pending pod has no target, so a job whose targets are all gone is remembered for an hour.
      - alert: AnnulusMirrorDown
        expr: |
          up{job=~".*annulus.*-mirror"} == 0
          or up{job=~".*-mirror"} == 0 and on (cluster, namespace, job) last_over_time(annulus_mirror_lag_seconds[7d])
          or group by (cluster, namespace, job) (last_over_time(annulus_mirror_lag_seconds[1h]))
          unless on (cluster, namespace, job) up
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus cannot scrape the mirror {{ or $labels.instance $labels.job }}."
          runbook: docs/operations/alerts.md#annulusmirrordown

      # The lag is infinite until the first copy is complete, which may take an hour. The short memory covers a mirror
      # that keeps restarting, and is too short for one that is simply down.
      - alert: AnnulusMirrorLagging
        expr: |
          last_over_time(annulus_mirror_lag_seconds[2m]) > 60 unless (
            last_over_time(annulus_mirror_lag_seconds[2m]) == +Inf and last_over_time(annulus_mirror_copying[2m]) == 1
            unless max_over_time(annulus_mirror_copying[10m] offset 1h) == 1
            unless min_over_time(annulus_mirror_lag_seconds[2h]) < +Inf
          )
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: >-
            The mirror {{ $labels.instance }} {{ if lt $value 1e300 }}lags by up to {{ $value | humanizeDuration }}
            {{- else }}cannot prove any bound on its lag{{ end }}.
          runbook: docs/operations/alerts.md#annulusmirrorlagging

  - name: annulus-autoscale
    rules:
      - alert: AnnulusAutoscalerDown
        expr: |
          up{job=~".*annulus.*-autoscale"} == 0
          or up == 0 and on (cluster, namespace, job, instance) last_over_time(annulus_autoscale_max_nodes[7d])
          or group by (cluster, namespace, job) (last_over_time(annulus_autoscale_max_nodes[1h]))
          unless on (cluster, namespace, job) up
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus cannot scrape the autoscaler {{ or $labels.instance $labels.job }}."
          runbook: docs/operations/alerts.md#annulusautoscalerdown

      # Stays quiet if a failed hook explains the delay.
      - alert: AnnulusAutoscaleStuck
        expr: |
          annulus_autoscale_step_stalled_seconds and annulus_autoscale_step_halted == 1
          or annulus_autoscale_step_stalled_seconds > 1800 unless annulus_autoscale_hook_failed == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "A step of the autoscaler has made no progress for {{ $value | humanizeDuration }}."
          runbook: docs/operations/alerts.md#annulusautoscalestuck

      # With the default hook-timeout, this leaves time for one more call.
      - alert: AnnulusAutoscaleHookFailing
        expr: annulus_autoscale_hook_failed == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The hook of the autoscaler fails or has no effect."
          runbook: docs/operations/alerts.md#annulusautoscalehookfailing

      - alert: AnnulusAutoscaleAtLimit
        expr: annulus_autoscale_needed_nodes > annulus_autoscale_max_nodes
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The load needs {{ $value }} nodes, which is more than max-nodes."
          runbook: docs/operations/alerts.md#annulusautoscaleatlimit

  # An idle source takes one mark per minute, so healthy ages reach about a minute. Raise the thresholds if --interval
  # is longer. The short memory of the ages covers a process that keeps restarting.
  - name: annulus-backup-log
    rules:
      - alert: AnnulusBackupLogDown
        expr: |
          up{job=~".*annulus.*-backup-log"} == 0
          or up == 0 and on (cluster, namespace, job, instance) last_over_time(annulus_log_age_seconds[7d])
          or group by (cluster, namespace, job) (last_over_time(annulus_log_age_seconds[1h]))
          unless on (cluster, namespace, job) up
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus cannot scrape the backup log {{ or $labels.instance $labels.job }}."
          runbook: docs/operations/alerts.md#annulusbackuplogdown

      # The age is infinite until the first backup is complete, which may take an hour if steps are being stored.
      - alert: AnnulusBackupLogTooOld
        expr: |
          last_over_time(annulus_log_age_seconds[2m]) > 180 unless (
            increase(annulus_log_steps_total[5m]) > 0
            unless last_over_time(annulus_log_age_seconds[1h] offset 1h)
            unless on (cluster, namespace, job) min_over_time(annulus_log_age_seconds[1h]) < +Inf
          )
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: >-
            The backup log {{ $labels.instance }} {{ if lt $value 1e300 }}lacks the last {{ $value | humanizeDuration }}
            {{- else }}has no restorable state{{ end }}.
          runbook: docs/operations/alerts.md#annulusbackuplogtooold

      # Most gaps are found at a start, before the first scrape, where `increase` cannot see them. A count is therefore
      # news unless the same process had it an hour ago.
      - alert: AnnulusBackupLogGap
        expr: |
          last_over_time(annulus_log_gaps_total[15m]) > 0 unless (
            last_over_time(annulus_log_gaps_total[15m]) == last_over_time(annulus_log_gaps_total[15m] offset 1h)
            unless resets(annulus_log_steps_total[75m]) > 0
          )
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The backup log {{ $labels.instance }} has a new gap, whose moments cannot be restored."
          runbook: docs/operations/alerts.md#annulusbackuploggap

      - alert: AnnulusStandbyDown
        expr: |
          up{job=~".*annulus.*-restore-follow"} == 0
          or up == 0 and on (cluster, namespace, job, instance) last_over_time(annulus_standby_age_seconds[7d])
          or group by (cluster, namespace, job) (last_over_time(annulus_standby_age_seconds[1h]))
          unless on (cluster, namespace, job) up
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus cannot scrape the standby's follower {{ or $labels.instance $labels.job }}."
          runbook: docs/operations/alerts.md#annulusstandbydown

      # The age is infinite until the first copy is complete, which may take an hour if keys are being written.
      - alert: AnnulusStandbyTooOld
        expr: |
          last_over_time(annulus_standby_age_seconds[2m]) > 300 unless (
            increase(annulus_standby_changes_total[5m]) > 0
            unless last_over_time(annulus_standby_age_seconds[1h] offset 1h)
            unless on (cluster, namespace, job) min_over_time(annulus_standby_age_seconds[1h]) < +Inf
          )
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: >-
            The standby of {{ $labels.instance }} {{ if lt $value 1e300 }}is {{ $value | humanizeDuration }} old
            {{- else }}has no complete state{{ end }}.
          runbook: docs/operations/alerts.md#annulusstandbytooold
