# Tests the objectives and their error budgets. Run with `promtool test rules objectives.test.yml`.
rule_files: [alerts.yml]
group_eval_order:
  [annulus-availability, annulus-replication, annulus-requests, annulus-storage, annulus-tls, annulus-objectives,
   annulus-budgets, annulus-mirror, annulus-autoscale, annulus-backup-log]

tests:
  - name: one request in 500 fails for a while, among many redirects and failed conditions
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 1x50
      - series: annulus_requests_total{job="annulus", instance="a"}
        values: 0+120000x50
      - series: annulus_request_errors_total{job="annulus", instance="a", kind="NotLeader"}
        values: 0+60000x50
      - series: annulus_request_errors_total{job="annulus", instance="a", kind="PreconditionFailed"}
        values: 0+6000x50
      - series: annulus_request_errors_total{job="annulus", instance="a", kind="Overloaded"}
        values: 0+120x30 3600x19
    alert_rule_test:
      - { alertname: AnnulusBudgetBurningFast, eval_time: 9m, exp_alerts: [] }
      - alertname: AnnulusBudgetBurningFast
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: critical, job: annulus, objective: availability }
            exp_annotations:
              summary: The availability budget is being spent 20 times too fast.
              runbook: docs/operations/alerts.md#annulusbudgetburningfast
      - { alertname: AnnulusBudgetBurningFast, eval_time: 40m, exp_alerts: [] }

  - name: one request in 1,000 fails, and one in 2,000 in another cluster
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 1x20
      - series: annulus_requests_total{job="annulus", instance="a"}
        values: 0+60000x20
      - series: annulus_request_errors_total{job="annulus", instance="a", kind="NoQuorum"}
        values: 0+60x20
      - series: annulus_requests_total{job="annulus-b", instance="b"}
        values: 0+60000x20
      - series: annulus_request_errors_total{job="annulus-b", instance="b", kind="NoQuorum"}
        values: 0+30x20
    alert_rule_test:
      - alertname: AnnulusBudgetBurningFast
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: critical, job: annulus, objective: availability }
            exp_annotations:
              summary: The availability budget is being spent 10 times too fast.
              runbook: docs/operations/alerts.md#annulusbudgetburningfast

  - name: the first errors of a kind use up the budget, but one burst does not page
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 1x60
      - series: annulus_requests_total{job="annulus", instance="a"}
        values: 0+60000x60
      - series: annulus_request_errors_total{job="annulus", instance="a", kind="OutcomeUnknown"}
        values: _x30 180x30
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 1h, exp_samples: [] }
      - expr: absent(round(100 * min(annulus:budget_left{objective="availability"})) == 50)
        eval_time: 1h
        exp_samples: []

  - name: errors from before the first scrape do not count
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 1x60
      - series: annulus_requests_total{job="annulus", instance="a"}
        values: 0+60000x60
      - series: annulus_request_errors_total{job="annulus", instance="a", kind="OutcomeUnknown"}
        values: 9000x60
    promql_expr_test:
      - expr: absent(round(100 * min(annulus:budget_left{objective="availability"})) == 100)
        eval_time: 1h
        exp_samples: []

  - name: a user at its own rate limit costs no budget, with or without earlier overload
    interval: 15s
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 1x120
      - series: annulus_requests_total{job="annulus", instance="a"}
        values: 0+30000x120
      - series: annulus_request_errors_total{job="annulus", instance="a", kind="Overloaded", operation="put"}
        values: 9000x21 24000+15000x98
      - series: annulus_auth_refusals_total{job="annulus", instance="a", reason="rate_limited"}
        values: 0x21 15000+15000x98
      - series: up{job="annulus-b", instance="b"}
        values: 1x120
      - series: annulus_requests_total{job="annulus-b", instance="b"}
        values: 0+30000x120
      - series: annulus_request_errors_total{job="annulus-b", instance="b", kind="Overloaded", operation="put"}
        values: _x22 15000+15000x98
      - series: annulus_auth_refusals_total{job="annulus-b", instance="b", reason="rate_limited"}
        values: 0x21 15000+15000x98
    alert_rule_test:
      - { alertname: AnnulusBudgetBurningFast, eval_time: 30m, exp_alerts: [] }
    promql_expr_test:
      - expr: absent(round(100 * min(annulus:budget_left{objective="availability"})) == 100)
        eval_time: 30m
        exp_samples: []

  - name: rate limits neither hide nor dilute other failures
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 1x20
      - series: annulus_requests_total{job="annulus", instance="a"}
        values: 240000+120000x20
      - series: annulus_request_errors_total{job="annulus", instance="a", kind="Overloaded"}
        values: 120000+60120x20
      - series: annulus_auth_refusals_total{job="annulus", instance="a", reason="rate_limited"}
        values: 120000+60000x20
      # In this cluster, only watches are refused.
      - series: up{job="annulus-b", instance="b"}
        values: 1x20
      - series: annulus_requests_total{job="annulus-b", instance="b"}
        values: 0+60000x20
      - series: annulus_request_errors_total{job="annulus-b", instance="b", kind="NoQuorum"}
        values: 0+120x20
      - series: annulus_auth_refusals_total{job="annulus-b", instance="b", reason="rate_limited"}
        values: 0+6000x20
    alert_rule_test:
      - alertname: AnnulusBudgetBurningFast
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: critical, job: annulus, objective: availability }
            exp_annotations: &twenty
              summary: The availability budget is being spent 20 times too fast.
              runbook: docs/operations/alerts.md#annulusbudgetburningfast
          - exp_labels: { severity: critical, job: annulus-b, objective: availability }
            exp_annotations: *twenty

  - name: errors among very few requests are quiet
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 1x60
      - series: annulus_requests_total{job="annulus", instance="a"}
        values: 0+50x60
      - series: annulus_request_errors_total{job="annulus", instance="a", kind="Internal"}
        values: 0+1x60
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 1h, exp_samples: [] }

  - name: failures that have paged already do not page again
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 1x30
      - series: annulus_requests_total{job="annulus", instance="a"}
        values: 0+600x30
      - series: annulus_request_errors_total{job="annulus", instance="a", kind="NoQuorum"}
        values: 0+300x30
    alert_rule_test:
      - { alertname: AnnulusBudgetBurningFast, eval_time: 30m, exp_alerts: [] }

  - name: a slow burn needs a day of data
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 1x1510
      - series: annulus_requests_total{job="annulus", instance="a"}
        values: 0+60000x1510
      - series: annulus_request_errors_total{job="annulus", instance="a", kind="DeadlineExceeded"}
        values: 0+12x1510
    alert_rule_test:
      - { alertname: AnnulusBudgetBurningSlowly, eval_time: 23h, exp_alerts: [] }
      - { alertname: AnnulusBudgetBurningFast, eval_time: 1510m, exp_alerts: [] }
      - alertname: AnnulusBudgetBurningSlowly
        eval_time: 1510m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, objective: availability }
            exp_annotations:
              summary: The availability budget is being spent 2.0 times too fast.
              runbook: docs/operations/alerts.md#annulusbudgetburningslowly

  - name: half of the puts are slow, as are all scans
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 1x20
      - series: annulus_request_duration_seconds_count{job="annulus", instance="a", operation="put"}
        values: 0+600x20
      - series: annulus_request_duration_seconds_bucket{job="annulus", instance="a", operation="put", le="0.05"}
        values: 0+300x20
      - series: annulus_request_duration_seconds_count{job="annulus", instance="a", operation="scan"}
        values: 0+600x20
      - series: annulus_request_duration_seconds_bucket{job="annulus", instance="a", operation="scan", le="0.05"}
        values: 0x20
    alert_rule_test:
      - alertname: AnnulusBudgetBurningFast
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, objective: latency }
            exp_annotations:
              summary: The latency budget is being spent 10 times too fast.
              runbook: docs/operations/alerts.md#annulusbudgetburningfast

  - name: a minute without a leader and one without nodes count as downtime, even without requests
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 1x19 0 1x80
      - series: annulus_node_info{job="annulus", instance="a", node="1"}
        values: 1x19 stale 1x80
      - series: annulus_group_term{job="annulus", instance="a", group="1"}
        values: 1x100
      - series: annulus_group_gate_open{job="annulus", instance="a", group="1"}
        values: 1x49 0 1x50
    alert_rule_test:
      - { alertname: AnnulusBudgetBurningFast, eval_time: 30m, exp_alerts: [] }
      - { alertname: AnnulusBudgetBurningFast, eval_time: 60m, exp_alerts: [] }
    promql_expr_test:
      - expr: absent(round(max(annulus:burn_rate{objective="uptime", window="6h"})) == 200)
        eval_time: 99m
        exp_samples: []

  - name: a cluster without targets never counts as up
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 1x9 stale
      - series: annulus_node_info{job="annulus", instance="a", node="1"}
        values: 1x9 stale
    promql_expr_test:
      - { expr: 'absent(annulus:objective_misses{objective="uptime"} == 1)', eval_time: 1h, exp_samples: [] }
      # tests/interop/prometheus.py adds a healthy cluster in that namespace.
      - expr: annulus:objective_misses{objective="uptime", namespace!="staging"} == 0
        eval_time: 2h
        exp_samples: []
