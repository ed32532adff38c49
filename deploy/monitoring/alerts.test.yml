# Run with `promtool test rules alerts.test.yml`. Series have one sample per minute. Most tests also have a near miss,
# which must not fire.
rule_files: [alerts.yml]
group_eval_order:
  [annulus-availability, annulus-replication, annulus-requests, annulus-storage, annulus-tls, annulus-objectives,
   annulus-budgets, annulus-mirror, annulus-autoscale, annulus-backup-log]

tests:
  - name: an idle cluster without backups is quiet
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 1x60
      - series: annulus_node_ready{job="annulus", instance="a"}
        values: 1x60
      - series: annulus_group_gate_open{job="annulus", instance="a", group="0"}
        values: 1x60
      - series: annulus_requests_total{job="annulus", instance="a"}
        values: 7x60
      - series: annulus_request_errors_total{job="annulus", instance="a", kind="NoQuorum"}
        values: 7x60
      - series: annulus_request_duration_seconds_bucket{job="annulus", instance="a", le="1"}
        values: 0x60
      - series: annulus_request_duration_seconds_bucket{job="annulus", instance="a", le="+Inf"}
        values: 7x60
      - series: annulus_wal_sync_duration_seconds_sum{job="annulus", instance="a"}
        values: 9x60
      - series: annulus_wal_sync_duration_seconds_count{job="annulus", instance="a"}
        values: 9x60
      - series: annulus_backup_last_success_timestamp_seconds{job="annulus", instance="a"}
        values: 0x60
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 1h, exp_samples: [] }

  - name: a restart with an election and a burst of errors is quiet
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 1x9 0 1x50
      - series: up{job="annulus", instance="b"}
        values: 1x60
      - series: annulus_node_ready{job="annulus", instance="a"}
        values: 1x9 stale 0 0 1x48
      - series: annulus_process_uptime_seconds{job="annulus", instance="a"}
        values: 9000+60x9 stale 5+60x50
      - series: annulus_group_gate_open{job="annulus", instance="b", group="0"}
        values: 1x9 0 1x50
      - series: annulus_group_gate_open{job="annulus", instance="b", group="1"}
        values: 1x9 0 1x50
      - series: annulus_group_term{job="annulus", instance="b", group="1"}
        values: 1x9 2 3 4x48
      - series: annulus_requests_total{job="annulus", instance="b"}
        values: 0+600x60
      - series: annulus_request_errors_total{job="annulus", instance="b", kind="OutcomeUnknown"}
        values: 0x9 500x50
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 1h, exp_samples: [] }

  - name: all nodes of one cluster are down
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 0x9
      - series: up{job="annulus", instance="b"}
        values: 0x9
      - series: up{job="annulus-staging", instance="c"}
        values: 1x9
    alert_rule_test:
      - alertname: AnnulusClusterDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: critical, job: annulus }
            exp_annotations:
              summary: Prometheus cannot scrape any node.
              runbook: docs/operations/alerts.md#annulusclusterdown
      - { alertname: AnnulusNodeDown, eval_time: 3m, exp_alerts: [] }

  - name: service discovery finds no node
    interval: 1m
    input_series:
      - series: up{job="other", instance="a"}
        values: 1x9
    alert_rule_test:
      - alertname: AnnulusClusterDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: Prometheus cannot scrape any node.
              runbook: docs/operations/alerts.md#annulusclusterdown

  - name: one node is down
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 0x9
      - series: up{job="annulus", instance="b"}
        values: 1x9
      - series: up{job="other", instance="c"}
        values: 0x9
    alert_rule_test:
      - { alertname: AnnulusNodeDown, eval_time: 1m, exp_alerts: [] }
      - alertname: AnnulusNodeDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, instance: a }
            exp_annotations:
              summary: Prometheus cannot scrape a.
              runbook: docs/operations/alerts.md#annulusnodedown
      - { alertname: AnnulusClusterDown, eval_time: 3m, exp_alerts: [] }

  - name: a node stays unready
    interval: 1m
    input_series:
      - series: annulus_node_ready{job="annulus", instance="a"}
        values: 0x10
      - series: annulus_node_ready{job="annulus", instance="b"}
        values: 0x8 1 1
    alert_rule_test:
      - alertname: AnnulusNodeNotReady
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, instance: a }
            exp_annotations:
              summary: a is running, but cannot serve requests.
              runbook: docs/operations/alerts.md#annulusnodenotready

  - name: a node keeps crashing
    interval: 1m
    input_series:
      - series: annulus_process_uptime_seconds{job="annulus", instance="a"}
        values: 900 5 65 5 65 5 65 5
      - series: annulus_process_uptime_seconds{job="annulus", instance="b"}
        values: 900 5 65 5 65 5 65 125
    alert_rule_test:
      - alertname: AnnulusNodeRestarting
        eval_time: 7m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, instance: a }
            exp_annotations:
              summary: a has restarted 4 times in 30 minutes.
              runbook: docs/operations/alerts.md#annulusnoderestarting

  - name: node 2 is cut off, and node 3 is down
    interval: 1m
    input_series:
      - series: annulus_link_up{job="annulus", instance="a", peer="2"}
        values: 0x5
      - series: annulus_link_up{job="annulus", instance="a", peer="3"}
        values: 0x5
      - series: annulus_node_info{job="annulus", instance="b", node="2"}
        values: 1x5
    alert_rule_test:
      - alertname: AnnulusLinkDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, instance: a, peer: "2" }
            exp_annotations:
              summary: a cannot reach node 2, although both are running.
              runbook: docs/operations/alerts.md#annuluslinkdown

  - name: the leader of group 1 has lost its majority, and that of group 2 is only not scraped
    interval: 1m
    input_series:
      - series: annulus_group_gate_open{job="annulus", instance="a", group="0"}
        values: 1x5
      - series: annulus_group_term{job="annulus", instance="a", group="1"}
        values: 1x5
      - series: annulus_group_leads{job="annulus", instance="a", group="1"}
        values: 1x5
      - series: annulus_group_gate_open{job="annulus", instance="a", group="1"}
        values: 0x5
      - series: annulus_group_lag_seconds{job="annulus", instance="a", group="1"}
        values: 10+60x5
      - series: annulus_group_term{job="annulus", instance="a", group="2"}
        values: 1x5
      - series: annulus_group_gate_open{job="annulus", instance="a", group="2"}
        values: 0x5
      - series: annulus_group_lag_seconds{job="annulus", instance="a", group="2"}
        values: 0.1x5
    alert_rule_test:
      - alertname: AnnulusNoLeader
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: critical, job: annulus }
            exp_annotations:
              summary: 1 group(s) have no leader, so their keys cannot be written.
              runbook: docs/operations/alerts.md#annulusnoleader
      - { alertname: AnnulusNoManager, eval_time: 5m, exp_alerts: [] }

  - name: the manager has lost its majority
    interval: 1m
    input_series:
      - series: annulus_group_term{job="annulus", instance="a", group="0"}
        values: 1x5
      - series: annulus_group_gate_open{job="annulus", instance="a", group="0"}
        values: 0x5
      - series: annulus_group_term{job="annulus", instance="a", group="1"}
        values: 1x5
      - series: annulus_group_gate_open{job="annulus", instance="a", group="1"}
        values: 1x5
    alert_rule_test:
      - alertname: AnnulusNoManager
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus }
            exp_annotations:
              summary: The manager has no leader, so failed replicas are not replaced.
              runbook: docs/operations/alerts.md#annulusnomanager
      - { alertname: AnnulusNoLeader, eval_time: 5m, exp_alerts: [] }

  - name: all manager nodes are gone
    interval: 1m
    input_series:
      - series: annulus_group_term{job="annulus", instance="a", group="1"}
        values: 1x5
      - series: annulus_group_gate_open{job="annulus", instance="a", group="1"}
        values: 1x5
    alert_rule_test:
      - alertname: AnnulusNoManager
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus }
            exp_annotations:
              summary: The manager has no leader, so failed replicas are not replaced.
              runbook: docs/operations/alerts.md#annulusnomanager

  - name: a learner does not make up for a lost voter until it is promoted
    interval: 1m
    input_series:
      - series: annulus_group_voters{job="annulus", instance="a", group="1"}
        values: 3x20
      - series: annulus_group_gate_open{job="annulus", instance="a", group="1"}
        values: 1x20
      - series: annulus_group_has_leader{job="annulus", instance="a", group="1"}
        values: 1x20
      - series: annulus_group_has_leader{job="annulus", instance="b", group="1"}
        values: 1x20
      - series: annulus_group_has_leader{job="annulus", instance="c", group="1"}
        values: 1x20
      - series: annulus_group_is_voter{job="annulus", instance="a", group="1"}
        values: 1x20
      - series: annulus_group_is_voter{job="annulus", instance="b", group="1"}
        values: 1x20
      - series: annulus_group_is_voter{job="annulus", instance="c", group="1"}
        values: 0x15 1x4
    alert_rule_test:
      - { alertname: AnnulusUnderReplicated, eval_time: 14m, exp_alerts: [] }
      - alertname: AnnulusUnderReplicated
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus }
            exp_annotations:
              summary: 1 group(s) have lost a replica that has not been replaced.
              runbook: docs/operations/alerts.md#annulusunderreplicated
      - { alertname: AnnulusUnderReplicated, eval_time: 16m, exp_alerts: [] }

  - name: a voter behind a closed peer port counts as missing
    interval: 1m
    input_series:
      - { series: 'annulus_group_voters{job="annulus", instance="a", group="1"}', values: 3x20 }
      - { series: 'annulus_group_gate_open{job="annulus", instance="a", group="1"}', values: 1x20 }
      - { series: 'annulus_group_is_voter{job="annulus", instance="a", group="1"}', values: 1x20 }
      - { series: 'annulus_group_is_voter{job="annulus", instance="b", group="1"}', values: 1x20 }
      - { series: 'annulus_group_has_leader{job="annulus", instance="a", group="1"}', values: 1x20 }
      - { series: 'annulus_group_has_leader{job="annulus", instance="b", group="1"}', values: 1x20 }
      - { series: 'annulus_health_age_seconds{job="annulus", instance="a"}', values: 1x20 }
      - series: annulus_health_findings{job="annulus", check="node-unreachable", severity="critical", node="3"}
        values: 1x20
    alert_rule_test:
      - alertname: AnnulusUnderReplicated
        eval_time: 16m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus }
            exp_annotations:
              summary: 1 group(s) have lost a replica that has not been replaced.
              runbook: docs/operations/alerts.md#annulusunderreplicated

  - name: a replica is corrupt
    interval: 1m
    input_series:
      - series: annulus_group_halted{job="annulus", instance="a", group="1"}
        values: 1x5
      - series: annulus_group_halted{job="annulus", instance="b", group="1"}
        values: 0x5
    alert_rule_test:
      - alertname: AnnulusReplicaHalted
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, instance: a }
            exp_annotations:
              summary: a has 1 halted or corrupt replica(s).
              runbook: docs/operations/alerts.md#annulusreplicahalted

  - name: a voter lags, as do a learner and a group without a leader
    interval: 1m
    input_series:
      - series: annulus_group_gate_open{job="annulus", instance="d", group="1"}
        values: 1x10
      - series: annulus_group_lag_seconds{job="annulus", instance="a", group="1"}
        values: 30x10
      - series: annulus_group_is_voter{job="annulus", instance="a", group="1"}
        values: 1x10
      - series: annulus_group_lag_seconds{job="annulus", instance="b", group="1"}
        values: 30x10
      - series: annulus_group_is_voter{job="annulus", instance="b", group="1"}
        values: 0x10
      - series: annulus_group_lag_seconds{job="annulus", instance="c", group="2"}
        values: 30x10
      - series: annulus_group_is_voter{job="annulus", instance="c", group="2"}
        values: 1x10
    alert_rule_test:
      - alertname: AnnulusReplicaLagging
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, instance: a }
            exp_annotations:
              summary: A replica on a is 30s behind its leader.
              runbook: docs/operations/alerts.md#annulusreplicalagging

  - name: one group elects a leader every minute, and another only for a while
    interval: 1m
    input_series:
      - series: annulus_group_term{job="annulus", instance="a", group="1"}
        values: 1+1x20
      - series: annulus_group_term{job="annulus", instance="a", group="2"}
        values: 1+1x8 9x11
    alert_rule_test:
      - alertname: AnnulusFrequentElections
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus }
            exp_annotations:
              summary: 1 group(s) keep changing their leader.
              runbook: docs/operations/alerts.md#annulusfrequentelections

  - name: a tenth of the requests fail, and more are redirected or have a failed condition
    interval: 1m
    input_series:
      - series: annulus_requests_total{job="annulus", instance="a"}
        values: 0+600x10
      - series: annulus_request_errors_total{job="annulus", instance="a", kind="NoQuorum"}
        values: 0+60x10
      - series: annulus_request_errors_total{job="annulus", instance="a", kind="NotLeader"}
        values: 0+120x10
      - series: annulus_request_errors_total{job="annulus", instance="a", kind="PreconditionFailed"}
        values: 0+120x10
    alert_rule_test:
      - alertname: AnnulusRequestsFailing
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: critical, job: annulus }
            exp_annotations:
              summary: 10% of requests fail.
              runbook: docs/operations/alerts.md#annulusrequestsfailing

  - name: rate limits and locked keys are not overload
    interval: 1m
    input_series:
      - series: annulus_requests_total{job="annulus", instance="a"}
        values: 0+600x15
      - series: annulus_request_errors_total{job="annulus", instance="a", kind="Overloaded"}
        values: 0+240x15
      - series: annulus_overload_refusals_total{job="annulus", instance="a"}
        values: 0+24x15
    alert_rule_test:
      - { alertname: AnnulusOverloaded, eval_time: 15m, exp_alerts: [] }

  - name: a node sheds load while other calls wait for locked keys
    interval: 1m
    input_series:
      - series: annulus_requests_total{job="annulus", instance="a"}
        values: 0+600x15
      - series: annulus_request_errors_total{job="annulus", instance="a", kind="Overloaded"}
        values: 0+240x15
      - series: annulus_overload_refusals_total{job="annulus", instance="a"}
        values: 0+120x15
      - series: annulus_txn_waits_total{job="annulus", instance="a"}
        values: 0+300x15
    alert_rule_test:
      - alertname: AnnulusOverloaded
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, instance: a }
            exp_annotations:
              summary: a rejects 20% of its requests as overloaded.
              runbook: docs/operations/alerts.md#annulusoverloaded

  - name: a node of an older release sheds load
    interval: 1m
    input_series:
      - series: annulus_requests_total{job="annulus", instance="a"}
        values: 0+600x15
      - series: annulus_request_errors_total{job="annulus", instance="a", kind="Overloaded"}
        values: 0+120x15
      - series: annulus_requests_total{job="annulus", instance="b"}
        values: 0+600x15
      - series: annulus_request_errors_total{job="annulus", instance="b", kind="Overloaded"}
        values: 0+24x15
    alert_rule_test:
      - alertname: AnnulusOverloaded
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, instance: a }
            exp_annotations:
              summary: a rejects 20% of its requests as overloaded.
              runbook: docs/operations/alerts.md#annulusoverloaded
      - { alertname: AnnulusRequestsFailing, eval_time: 15m, exp_alerts: [] }

  - name: puts are slow, as are another cluster's scans and a third's rare puts
    interval: 1m
    input_series:
      - series: annulus_requests_total{job="annulus"}
        values: 0+600x15
      - series: annulus_request_duration_seconds_bucket{job="annulus", operation="put", le="0.5"}
        values: 0x15
      - series: annulus_request_duration_seconds_bucket{job="annulus", operation="put", le="1"}
        values: 0+600x15
      - series: annulus_request_duration_seconds_bucket{job="annulus", operation="put", le="+Inf"}
        values: 0+600x15
      - series: annulus_requests_total{job="annulus-scans"}
        values: 0+600x15
      - series: annulus_request_duration_seconds_bucket{job="annulus-scans", operation="scan", le="1"}
        values: 0x15
      - series: annulus_request_duration_seconds_bucket{job="annulus-scans", operation="scan", le="+Inf"}
        values: 0+600x15
      - series: annulus_requests_total{job="annulus-rare"}
        values: 0+1x15
      - series: annulus_request_duration_seconds_bucket{job="annulus-rare", operation="put", le="1"}
        values: 0x15
      - series: annulus_request_duration_seconds_bucket{job="annulus-rare", operation="put", le="+Inf"}
        values: 0+1x15
    alert_rule_test:
      - alertname: AnnulusHighLatency
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus }
            exp_annotations:
              summary: The p99 latency is 995ms.
              runbook: docs/operations/alerts.md#annulushighlatency

  - name: clients use nearly all connections
    interval: 1m
    input_series:
      - series: annulus_connections{job="annulus", instance="a", port="client"}
        values: 544x5
      - series: annulus_max_client_connections{job="annulus", instance="a"}
        values: 640x5
      - series: annulus_connections{job="annulus", instance="b", port="client"}
        values: 500x5
      - series: annulus_max_client_connections{job="annulus", instance="b"}
        values: 640x5
    alert_rule_test:
      - alertname: AnnulusConnectionsNearLimit
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, instance: a }
            exp_annotations:
              summary: a uses 85% of its client connections.
              runbook: docs/operations/alerts.md#annulusconnectionsnearlimit

  - name: a disk is slow
    interval: 1m
    input_series:
      - series: annulus_wal_sync_duration_seconds_sum{job="annulus", instance="a"}
        values: 0+12x15
      - series: annulus_wal_sync_duration_seconds_count{job="annulus", instance="a"}
        values: 0+60x15
      - series: annulus_wal_sync_duration_seconds_sum{job="annulus", instance="b"}
        values: 0+24x15
      - series: annulus_wal_sync_duration_seconds_count{job="annulus", instance="b"}
        values: 0+600x15
    alert_rule_test:
      - alertname: AnnulusSlowFsync
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, instance: a }
            exp_annotations:
              summary: A log sync on a takes 200ms on average.
              runbook: docs/operations/alerts.md#annulusslowfsync

  - name: a disk of 100 GiB has 20 GiB free, then 5 GiB, then 512 MiB
    interval: 1m
    input_series:
      - series: annulus_disk_size_bytes{job="annulus", instance="a"}
        values: 107374182400x40
      - series: annulus_disk_reserve_bytes{job="annulus", instance="a"}
        values: 1073741824x40
      - series: annulus_disk_free_bytes{job="annulus", instance="a"}
        values: 21474836480x14 5368709120x14 536870912x10
    alert_rule_test:
      - { alertname: AnnulusDiskSpaceLow, eval_time: 14m, exp_alerts: [] }
      - alertname: AnnulusDiskSpaceLow
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, instance: a }
            exp_annotations:
              summary: a has only 5GiB of free disk space.
              runbook: docs/operations/alerts.md#annulusdiskspacelow
      - { alertname: AnnulusDiskFull, eval_time: 25m, exp_alerts: [] }
      - alertname: AnnulusDiskFull
        eval_time: 31m
        exp_alerts:
          - exp_labels: { severity: critical, job: annulus, instance: a }
            exp_annotations:
              summary: a is using its disk reserve, with 512MiB left.
              runbook: docs/operations/alerts.md#annulusdiskfull
      - { alertname: AnnulusDiskSpaceLow, eval_time: 31m, exp_alerts: [] }

  - name: a disk of 8 GiB gets a warning before it reaches its reserve
    interval: 1m
    input_series:
      - series: annulus_disk_size_bytes{job="annulus", instance="a"}
        values: 8589934592x10
      - series: annulus_disk_reserve_bytes{job="annulus", instance="a"}
        values: 1073741824x10
      - series: annulus_disk_free_bytes{job="annulus", instance="a"}
        values: 1610612736x10
    alert_rule_test:
      - alertname: AnnulusDiskSpaceLow
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, instance: a }
            exp_annotations:
              summary: a has only 1.5GiB of free disk space.
              runbook: docs/operations/alerts.md#annulusdiskspacelow

  - name: compaction falls behind
    interval: 1m
    input_series:
      - series: annulus_engine_compaction_backlog_runs{job="annulus", instance="a"}
        values: 18x15
      - series: annulus_engine_compaction_backlog_runs{job="annulus", instance="b"}
        values: 8x12 20 20 8
    alert_rule_test:
      - alertname: AnnulusCompactionBacklog
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, instance: a }
            exp_annotations:
              summary: Compaction on a does not keep up with writes.
              runbook: docs/operations/alerts.md#annuluscompactionbacklog

  - name: backups stop, and another cluster has never had one
    interval: 1m
    input_series:
      - series: annulus_backup_last_success_timestamp_seconds{job="annulus", instance="a"}
        values: 3600x1700
      - series: annulus_backup_last_success_timestamp_seconds{job="annulus", instance="b"}
        values: 60x1700
      - series: annulus_backup_last_success_timestamp_seconds{job="annulus-staging", instance="c"}
        values: 0x1700
    alert_rule_test:
      - { alertname: AnnulusBackupTooOld, eval_time: 27h, exp_alerts: [] }
      - alertname: AnnulusBackupTooOld
        eval_time: 28h
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus }
            exp_annotations:
              summary: The last backup is 1d 3h 0m 0s old.
              runbook: docs/operations/alerts.md#annulusbackuptooold

  - name: a certificate expires in a week, and another in a month
    interval: 1m
    input_series:
      - series: annulus_tls_certificate_expiry_seconds{job="annulus", instance="a"}
        values: 605400x10
      - series: annulus_tls_certificate_expiry_seconds{job="annulus", instance="b"}
        values: 2592000x10
    alert_rule_test:
      - alertname: AnnulusCertificateExpiring
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, instance: a }
            exp_annotations:
              summary: The certificate of a expires in 7d 0h 0m 0s.
              runbook: docs/operations/alerts.md#annuluscertificateexpiring

  - name: a renewal leaves invalid files, and another only briefly
    interval: 1m
    input_series:
      - series: annulus_tls_reload_failed{job="annulus", instance="a"}
        values: 1x5
      - series: annulus_tls_reload_failed{job="annulus", instance="b"}
        values: 0x4 1
    alert_rule_test:
      - alertname: AnnulusCertificateReloadFailed
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, instance: a }
            exp_annotations:
              summary: a has invalid certificate files, and may not start again.
              runbook: docs/operations/alerts.md#annuluscertificatereloadfailed

  - name: a transaction stays unfinished, and another only briefly
    interval: 1m
    input_series:
      - series: annulus_txn_oldest_age_seconds{job="annulus", instance="a"}
        values: 10+60x2
      - series: annulus_txn_oldest_age_seconds{job="annulus", instance="b"}
        values: 1 4 30
    alert_rule_test:
      - alertname: AnnulusTransactionStuck
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: critical, job: annulus, instance: a }
            exp_annotations:
              summary: A transaction on a has kept keys locked for 2m 10s.
              runbook: docs/operations/alerts.md#annulustransactionstuck

  - name: an unreachable node is reported only if no link is down
    interval: 1m
    input_series:
      - series: annulus_health_findings{job="annulus", check="node-unreachable", severity="critical", node="3"}
        values: 1x80
      - series: annulus_health_findings{job="annulus", check="link-down", severity="warning", node="3"}
        values: 1x39 stale
    alert_rule_test:
      - { alertname: AnnulusNodeDown, eval_time: 39m, exp_alerts: [] }
      - alertname: AnnulusNodeDown
        eval_time: 43m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, node: "3" }
            exp_annotations:
              summary: Node 3 is down.
              runbook: docs/operations/alerts.md#annulusnodedown
