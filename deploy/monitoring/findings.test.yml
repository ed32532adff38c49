# Tests the rules on clusters that export their findings. Run with `promtool test rules findings.test.yml`.
rule_files: [alerts.yml]
group_eval_order:
  [annulus-availability, annulus-replication, annulus-requests, annulus-storage, annulus-tls, annulus-objectives,
   annulus-budgets, annulus-mirror, annulus-autoscale, annulus-backup-log]

tests:
  - name: the findings of a node that is cut off do not count while the manager's leader has a result
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 1x60
      - series: annulus_group_gate_open{job="annulus", instance="a", group="0"}
        values: 1x60
      - series: annulus_health_age_seconds{job="annulus", instance="a"}
        values: 5x60
      - series: annulus_health_age_seconds{job="annulus", instance="c"}
        values: 5x60
      - series: annulus_health_findings{job="annulus", instance="c", check="no-leader", severity="critical"}
        values: 1x60
      - series: annulus_health_findings{job="annulus", instance="c", check="no-manager", severity="warning"}
        values: 1x60
      - series: annulus_health_findings{job="annulus", instance="c", check="node-down", severity="critical", node="1"}
        values: 1x60
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 1h, exp_samples: [] }

  - name: the findings of other nodes count while the leader of the manager runs 0.1.3
    interval: 1m
    input_series:
      - series: annulus_group_gate_open{job="annulus", instance="a", group="0"}
        values: 1x60
      - series: annulus_health_age_seconds{job="annulus", instance="b"}
        values: 5x60
      - series: annulus_health_findings{job="annulus", instance="b", check="under-replicated", severity="warning"}
        values: 1x60
    alert_rule_test:
      - { alertname: AnnulusUnderReplicated, eval_time: 14m, exp_alerts: [] }
      - alertname: AnnulusUnderReplicated
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus }
            exp_annotations:
              summary: Some group(s) have lost a replica that has not been replaced.
              runbook: docs/operations/alerts.md#annulusunderreplicated
      - { alertname: AnnulusHealthFinding, eval_time: 40m, exp_alerts: [] }

  - name: a repair that waits for disk space has its own alert
    interval: 1m
    input_series:
      - series: annulus_health_age_seconds{job="annulus", instance="a"}
        values: 5x60
      - series: annulus_health_findings{job="annulus", instance="a", check="repair-needs-space", severity="warning"}
        values: 1x45 stale
    alert_rule_test:
      - { alertname: AnnulusRepairNeedsSpace, eval_time: 4m, exp_alerts: [] }
      - alertname: AnnulusRepairNeedsSpace
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus }
            exp_annotations:
              summary: Missing replicas are not rebuilt, because the other nodes lack disk space.
              runbook: docs/operations/alerts.md#annulusrepairneedsspace
      - { alertname: AnnulusHealthFinding, eval_time: 40m, exp_alerts: [] }
      - { alertname: AnnulusRepairNeedsSpace, eval_time: 47m, exp_alerts: [] }

  - name: a node without a target is no lost replica, and a large shared disk is not full
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 1x60
      - series: annulus_group_gate_open{job="annulus", instance="a", group="0"}
        values: 1x60
      - series: annulus_health_age_seconds{job="annulus", instance="a"}
        values: 5x60
      - series: annulus_group_voters{job="annulus", instance="a", group="0"}
        values: 3x60
      - series: annulus_group_is_voter{job="annulus", instance="a", group="0"}
        values: 1x60
      - series: annulus_group_has_leader{job="annulus", instance="a", group="0"}
        values: 1x60
      - series: annulus_disk_size_bytes{job="annulus", instance="a"}
        values: 1e12x60
      - series: annulus_disk_free_bytes{job="annulus", instance="a"}
        values: 5e10x60
      - series: annulus_wal_sync_duration_seconds_sum{job="annulus", instance="a"}
        values: 0+6x60
      - series: annulus_wal_sync_duration_seconds_count{job="annulus", instance="a"}
        values: 0+60x60
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 1h, exp_samples: [] }

  - name: groups without a scraped replica have no leader, and the failing requests do not page again
    interval: 1m
    input_series:
      - series: annulus_health_age_seconds{job="annulus", instance="a"}
        values: 5x60
      - series: annulus_health_findings{job="annulus", instance="a", check="no-leader", severity="critical"}
        values: 1x60
      - series: annulus_health_findings{job="annulus", instance="a", check="no-manager", severity="warning"}
        values: 1x60
      - series: annulus_health_findings{job="annulus", instance="a", check="failing-requests", node="1"}
        values: 1x60
      - series: annulus_requests_total{job="annulus", instance="a"}
        values: 0+600x60
      - series: annulus_request_errors_total{job="annulus", instance="a", kind="NoQuorum"}
        values: 0+300x60
    alert_rule_test:
      - alertname: AnnulusNoLeader
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: critical, job: annulus }
            exp_annotations:
              summary: Some group(s) have no leader, so their keys cannot be written.
              runbook: docs/operations/alerts.md#annulusnoleader
      - alertname: AnnulusNoManager
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus }
            exp_annotations:
              summary: The manager has no leader, so failed replicas are not replaced.
              runbook: docs/operations/alerts.md#annulusnomanager
      - { alertname: AnnulusRequestsFailing, eval_time: 10m, exp_alerts: [] }
      - { alertname: AnnulusHealthFinding, eval_time: 40m, exp_alerts: [] }

  - name: a disk is slower than the others, delays a replica, and fills up
    interval: 1m
    input_series:
      - series: annulus_health_age_seconds{job="annulus", instance="a"}
        values: 5x60
      - series: annulus_node_info{job="annulus", instance="b", node="2"}
        values: 1x60
      - series: annulus_health_findings{job="annulus", instance="a", check="slow-disk", severity="warning", node="2"}
        values: 1x60
      - series: annulus_health_findings{job="annulus", instance="a", check="low-disk-space", node="2"}
        values: 1x60
      - series: annulus_wal_sync_duration_seconds_sum{job="annulus", instance="b"}
        values: 0+3x60
      - series: annulus_wal_sync_duration_seconds_count{job="annulus", instance="b"}
        values: 0+100x60
      - series: annulus_health_findings{job="annulus", instance="a", check="replica-lag", severity="warning", node="2"}
        values: 1x60
      - series: annulus_group_lag_seconds{job="annulus", instance="b", group="1"}
        values: 2x60
      - series: annulus_group_is_voter{job="annulus", instance="b", group="1"}
        values: 1x60
      - series: annulus_disk_size_bytes{job="annulus", instance="b"}
        values: 107374182400x60
      - series: annulus_disk_free_bytes{job="annulus", instance="b"}
        values: 16106127360x60
    alert_rule_test:
      - alertname: AnnulusSlowFsync
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, instance: b }
            exp_annotations:
              summary: A log sync on b takes 30ms on average.
              runbook: docs/operations/alerts.md#annulusslowfsync
      - alertname: AnnulusReplicaLagging
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, instance: b }
            exp_annotations:
              summary: A replica on b is 2s behind its leader.
              runbook: docs/operations/alerts.md#annulusreplicalagging
      - alertname: AnnulusDiskSpaceLow
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, instance: b }
            exp_annotations:
              summary: b has only 15GiB of free disk space.
              runbook: docs/operations/alerts.md#annulusdiskspacelow
      - { alertname: AnnulusHealthFinding, eval_time: 40m, exp_alerts: [] }

  - name: a slow node fires once although a handover hides its fault, and a short episode does not
    interval: 1m
    input_series:
      - series: annulus_node_info{job="annulus", instance="b", node="2"}
        values: 1x60
      - series: annulus_health_findings{job="annulus", instance="a", check="slow-node", severity="warning", node="2"}
        values: 1x60
      - series: annulus_node_slow{job="annulus", instance="b", cause="reads"}
        values: 1x7 0 1x50
      - series: annulus_node_slow_seconds{job="annulus", instance="b", cause="reads"}
        values: 0.2 0x60
      - series: annulus_node_slow{job="annulus", instance="c", cause="replies"}
        values: 1x60
      - series: annulus_node_slow_seconds{job="annulus", instance="c", cause="replies"}
        values: 0.08x60
      - series: annulus_node_slow{job="annulus", instance="a", cause="replies"}
        values: 0x7 1 1 1 0x50
      - series: annulus_node_slow_seconds{job="annulus", instance="a", cause="replies"}
        values: 0x7 1 0x50
    alert_rule_test:
      - alertname: AnnulusSlowNode
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, instance: b, cause: reads }
            exp_annotations:
              summary: "b is slow: its reads take up to 200ms."
              runbook: docs/operations/alerts.md#annulusslownode
          - exp_labels: { severity: warning, job: annulus, instance: c, cause: replies }
            exp_annotations:
              summary: "c is slow: its replies are late by up to 80ms."
              runbook: docs/operations/alerts.md#annulusslownode
      - { alertname: AnnulusHealthFinding, eval_time: 40m, exp_alerts: [] }

  - name: other findings fire once, however many nodes report them, unless another alert covers them
    interval: 1m
    input_series:
      - series: annulus_health_age_seconds{job="annulus", instance="a"}
        values: 5x60
      - series: annulus_health_age_seconds{job="annulus", instance="b"}
        values: 5x60
      - series: annulus_node_info{job="annulus", instance="a", node="1"}
        values: 1x60
      - series: annulus_node_info{job="annulus", instance="b", node="2"}
        values: 1x60
      - series: annulus_health_findings{job="annulus", instance="a", check="moves-paused", severity="warning"}
        values: 1x60
      - series: annulus_health_findings{job="annulus", instance="b", check="moves-paused", severity="warning"}
        values: 1x60
      - series: annulus_health_findings{job="annulus", instance="a", check="cannot-restart", node="1"}
        values: 1x60
      - series: annulus_health_findings{job="annulus", instance="a", check="cannot-restart", node="2"}
        values: 1x60
      - series: annulus_tls_reload_failed{job="annulus", instance="b"}
        values: 1x60
      - series: annulus_health_findings{job="annulus", check="low-file-limit", severity="critical", node="2"}
        values: 1x60
      - series: annulus_health_findings{job="annulus", instance="a", check="busy-node", severity="warning", node="2"}
        values: 1x20 stale
    alert_rule_test:
      - { alertname: AnnulusHealthFinding, eval_time: 29m, exp_alerts: [] }
      - alertname: AnnulusHealthFinding
        eval_time: 30m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, check: moves-paused }
            exp_annotations:
              summary: "`kvctl doctor` reports moves-paused."
              runbook: docs/operations/alerts.md#annulushealthfinding
          - exp_labels: { severity: warning, job: annulus, check: cannot-restart, node: "1" }
            exp_annotations:
              summary: "`kvctl doctor` reports cannot-restart on node 1."
              runbook: docs/operations/alerts.md#annulushealthfinding

  - name: an overloaded node raises one alert
    interval: 1m
    input_series:
      - series: annulus_health_findings{job="annulus", instance="a", check="overloaded", node="1"}
        values: 1x30
      - series: annulus_requests_total{job="annulus", instance="a"}
        values: 0+600x30
      - series: annulus_request_errors_total{job="annulus", instance="a", kind="Overloaded"}
        values: 0+300x30
    alert_rule_test:
      - { alertname: AnnulusHealthFinding, eval_time: 30m, exp_alerts: [] }

  - name: too few requests fail for a page
    interval: 1m
    input_series:
      - series: annulus_health_findings{job="annulus", instance="a", check="failing-requests", node="1"}
        values: 1x30
      - series: annulus_requests_total{job="annulus", instance="a"}
        values: 0+600x30
      - series: annulus_request_errors_total{job="annulus", instance="a", kind="Internal"}
        values: 0+12x30
    alert_rule_test:
      - { alertname: AnnulusRequestsFailing, eval_time: 30m, exp_alerts: [] }
      - alertname: AnnulusHealthFinding
        eval_time: 30m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, check: failing-requests, node: "1" }
            exp_annotations:
              summary: "`kvctl doctor` reports failing-requests on node 1."
              runbook: docs/operations/alerts.md#annulushealthfinding

  - name: the replicas of a node that is down are not replaced
    interval: 1m
    input_series:
      - series: annulus_health_age_seconds{job="annulus", instance="a"}
        values: 5x15
      - series: annulus_health_findings{job="annulus", instance="a", check="node-down", node="2"}
        values: 1x15
      - series: annulus_group_voters{job="annulus", instance="a", group="1"}
        values: 3x15
      - series: annulus_group_gate_open{job="annulus", instance="a", group="1"}
        values: 1x15
      - series: annulus_group_is_voter{job="annulus", instance="a", group="1"}
        values: 1x15
      - series: annulus_group_has_leader{job="annulus", instance="a", group="1"}
        values: 1x15
    alert_rule_test:
      - alertname: AnnulusUnderReplicated
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus }
            exp_annotations:
              summary: 1 group(s) have lost a replica that has not been replaced.
              runbook: docs/operations/alerts.md#annulusunderreplicated

  - name: a prefix near its limit warns, a full one pages, and a cache at its limit does neither
    interval: 1m
    input_series:
      - series: annulus_quota_used_bytes{job="annulus", instance="a", prefix="shop/"}
        values: 950x40
      - series: annulus_quota_limit_bytes{job="annulus", instance="a", prefix="shop/"}
        values: 1000x40
      - series: annulus_quota_full{job="annulus", instance="a", prefix="shop/"}
        values: 0x20 1 0 1 0 1 0 1 1 1 1
      - series: annulus_quota_used_keys{job="annulus", instance="a", prefix="c/"}
        values: 100x40
      - series: annulus_quota_limit_keys{job="annulus", instance="a", prefix="c/"}
        values: 100x40
      - series: annulus_quota_cache{job="annulus", instance="a", prefix="c/"}
        values: 1x40
      - series: annulus_quota_full{job="annulus", instance="a", prefix="c/"}
        values: 0x20 1 0x19
      - series: annulus_health_findings{job="annulus", instance="a", check="quota-near-limit", severity="warning"}
        values: 1x40
    alert_rule_test:
      - alertname: AnnulusQuotaNearLimit
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, prefix: shop/ }
            exp_annotations:
              summary: The prefix shop/ uses 95% of its quota.
              runbook: docs/operations/alerts.md#annulusquotanearlimit
      - { alertname: AnnulusQuotaFull, eval_time: 20m, exp_alerts: [] }
      - alertname: AnnulusQuotaFull
        eval_time: 24m
        exp_alerts:
          - exp_labels: { severity: critical, job: annulus, prefix: shop/ }
            exp_annotations:
              summary: The prefix shop/ is full, so its writes are refused.
              runbook: docs/operations/alerts.md#annulusquotafull
      - { alertname: AnnulusHealthFinding, eval_time: 40m, exp_alerts: [] }
