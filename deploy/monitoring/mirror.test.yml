# Tests the alerts about `kvctl mirror`. Run with `promtool test rules mirror.test.yml`.
rule_files: [alerts.yml]
group_eval_order:
  [annulus-availability, annulus-replication, annulus-requests, annulus-storage, annulus-tls, annulus-objectives,
   annulus-budgets, annulus-mirror, annulus-autoscale, annulus-backup-log]

tests:
  - name: a first copy, a restart and another program's mirror are quiet
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 1x60
      - series: up{job="annulus-mirror", instance="m"}
        values: 1x39 0 1x20
      - series: annulus_mirror_lag_seconds{job="annulus-mirror", instance="m"}
        values: Inf+0x29 0.5x9 stale Inf 60x19
      - series: annulus_mirror_copying{job="annulus-mirror", instance="m"}
        values: 1x29 0x9 stale 0x20
      - series: up{job="apt-mirror", instance="x"}
        values: 0x60
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 1h, exp_samples: [] }

  - name: a mirror that is down is neither a node nor lagging
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 1x20
      - series: up{job="annulus-mirror", instance="m"}
        values: 0x20
      - series: up{job="dr-mirror", instance="d"}
        values: 1 0x19
      - series: annulus_mirror_lag_seconds{job="dr-mirror", instance="d"}
        values: 900 stale
    alert_rule_test:
      - { alertname: AnnulusMirrorDown, eval_time: 1m, exp_alerts: [] }
      - alertname: AnnulusMirrorDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus-mirror, instance: m }
            exp_annotations:
              summary: Prometheus cannot scrape the mirror m.
              runbook: docs/operations/alerts.md#annulusmirrordown
          - exp_labels: { severity: warning, job: dr-mirror, instance: d }
            exp_annotations:
              summary: Prometheus cannot scrape the mirror d.
              runbook: docs/operations/alerts.md#annulusmirrordown
      - { alertname: AnnulusMirrorLagging, eval_time: 6m, exp_alerts: [] }
      - { alertname: AnnulusClusterDown, eval_time: 20m, exp_alerts: [] }
      - { alertname: AnnulusNodeDown, eval_time: 20m, exp_alerts: [] }

  - name: the target of a mirror disappears
    interval: 1m
    input_series:
      - series: up{job="annulus-mirror", instance="m"}
        values: 1x5 stale
      - series: annulus_mirror_lag_seconds{job="annulus-mirror", instance="m"}
        values: 1x5 stale
    alert_rule_test:
      - alertname: AnnulusMirrorDown
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus-mirror }
            exp_annotations:
              summary: Prometheus cannot scrape the mirror annulus-mirror.
              runbook: docs/operations/alerts.md#annulusmirrordown

  - name: a mirror falls behind, and then resynchronises
    interval: 1m
    input_series:
      - series: up{job="annulus-mirror", instance="m"}
        values: 1x20
      - series: annulus_mirror_lag_seconds{job="annulus-mirror", instance="m"}
        values: 0+60x20
      - series: annulus_mirror_copying{job="annulus-mirror", instance="m"}
        values: 0x9 1x10
    alert_rule_test:
      - { alertname: AnnulusMirrorLagging, eval_time: 6m, exp_alerts: [] }
      - alertname: AnnulusMirrorLagging
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus-mirror, instance: m }
            exp_annotations:
              summary: The mirror m lags by up to 8m 0s.
              runbook: docs/operations/alerts.md#annulusmirrorlagging
      - alertname: AnnulusMirrorLagging
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus-mirror, instance: m }
            exp_annotations:
              summary: The mirror m lags by up to 20m 0s.
              runbook: docs/operations/alerts.md#annulusmirrorlagging

  - name: a first copy takes more than an hour
    interval: 1m
    input_series:
      - series: up{job="annulus-mirror", instance="m"}
        values: 1x70
      - series: annulus_mirror_lag_seconds{job="annulus-mirror", instance="m"}
        values: Inf+0x70
      - series: annulus_mirror_copying{job="annulus-mirror", instance="m"}
        values: 1x70
    alert_rule_test:
      - { alertname: AnnulusMirrorLagging, eval_time: 60m, exp_alerts: [] }
      - alertname: AnnulusMirrorLagging
        eval_time: 66m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus-mirror, instance: m }
            exp_annotations:
              summary: The mirror m cannot prove any bound on its lag.
              runbook: docs/operations/alerts.md#annulusmirrorlagging

  - name: a mirror restarts into a resynchronisation
    interval: 1m
    input_series:
      - series: annulus_mirror_lag_seconds{job="annulus-mirror", instance="m"}
        values: 0.1x9 Inf+0x10
      - series: annulus_mirror_copying{job="annulus-mirror", instance="m"}
        values: 0x9 1x10
    promql_expr_test:
      - expr: absent(ALERTS{alertname="AnnulusMirrorLagging", alertstate="firing"})
        eval_time: 16m
        exp_samples: []

  - name: a mirror keeps restarting
    interval: 1m
    input_series:
      - series: up{job="annulus-mirror", instance="m"}
        values: 1 0 1 0 1 0 1 0 1
      - series: annulus_mirror_lag_seconds{job="annulus-mirror", instance="m"}
        values: Inf stale Inf stale Inf stale Inf stale Inf
    alert_rule_test:
      - alertname: AnnulusMirrorLagging
        eval_time: 8m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus-mirror, instance: m }
            exp_annotations:
              summary: The mirror m cannot prove any bound on its lag.
              runbook: docs/operations/alerts.md#annulusmirrorlagging
