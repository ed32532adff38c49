# Tests which targets count as nodes, and nodes that have no target. Run with `promtool test rules targets.test.yml`.
rule_files: [alerts.yml]
group_eval_order:
  [annulus-availability, annulus-replication, annulus-requests, annulus-storage, annulus-tls, annulus-objectives,
   annulus-budgets, annulus-mirror, annulus-autoscale, annulus-backup-log]

tests:
  - name: a job with a prefix is quiet
    interval: 1m
    input_series:
      - series: up{job="prod-annulus-peers", instance="a"}
        values: 1x60
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 1h, exp_samples: [] }

  - name: a job with a prefix is down, and has never been scraped
    interval: 1m
    input_series:
      - series: up{job="prod-annulus-peers", instance="a"}
        values: 0x9
      - series: up{job="annulus-staging", instance="b"}
        values: 1x9
    alert_rule_test:
      - alertname: AnnulusClusterDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: critical, job: prod-annulus-peers }
            exp_annotations:
              summary: Prometheus cannot scrape any node.
              runbook: docs/operations/alerts.md#annulusclusterdown

  - name: a proxy or Redis gateway that is down is no cluster
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 1x60
      - series: up{job="shop-annulus-proxy", instance="b"}
        values: 0x60
      - series: up{job="annulus-redis", instance="c"}
        values: 0x60
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 1h, exp_samples: [] }

  - name: alerts keep the labels of their target
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a", service="db", endpoint="http"}
        values: 0x9
      - series: up{job="annulus", instance="b", service="db", endpoint="http"}
        values: 1x9
      - series: annulus_disk_free_bytes{job="annulus", instance="b", service="db", endpoint="http"}
        values: 1024x9
      - series: annulus_disk_reserve_bytes{job="annulus", instance="b", service="db", endpoint="http"}
        values: 2048x9
    alert_rule_test:
      - alertname: AnnulusNodeDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, instance: a, service: db, endpoint: http }
            exp_annotations:
              summary: Prometheus cannot scrape a.
              runbook: docs/operations/alerts.md#annulusnodedown
      - alertname: AnnulusDiskFull
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: critical, job: annulus, instance: b, service: db, endpoint: http }
            exp_annotations:
              summary: b is using its disk reserve, with 1kiB left.
              runbook: docs/operations/alerts.md#annulusdiskfull

  - name: a job with any name counts once its targets have served metrics
    interval: 1m
    input_series:
      - series: up{job="pods", instance="a"}
        values: 1 0x9
      - series: annulus_node_info{job="pods", instance="a", node="1"}
        values: 1 stale
      - series: up{job="pods", instance="shop"}
        values: 1x10
    alert_rule_test:
      - alertname: AnnulusClusterDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: critical, job: pods }
            exp_annotations:
              summary: Prometheus cannot scrape any node.
              runbook: docs/operations/alerts.md#annulusclusterdown
      - { alertname: AnnulusNodeDown, eval_time: 5m, exp_alerts: [] }

  - name: a failing target does not count if its pod is scraped through another
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a:7400", pod="p"}
        values: 0x60
      - series: up{job="annulus-peers", instance="a:7402", pod="p"}
        values: 1x60
      - series: annulus_node_ready{job="annulus-peers", instance="a:7402", pod="p"}
        values: 1x60
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 1h, exp_samples: [] }

  - name: all pods of one cluster are pending
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 1 stale
      - series: annulus_node_info{job="annulus", instance="a", node="1"}
        values: 1 stale
      - series: up{job="annulus-staging", instance="b"}
        values: 1x70
    alert_rule_test:
      - alertname: AnnulusClusterDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: critical, job: annulus }
            exp_annotations:
              summary: Prometheus cannot scrape any node.
              runbook: docs/operations/alerts.md#annulusclusterdown
      - { alertname: AnnulusClusterDown, eval_time: 70m, exp_alerts: [] }

  - name: a renamed job is quiet
    interval: 1m
    input_series:
      - series: up{job="annulus-old", instance="a"}
        values: 1 stale
      - series: annulus_node_info{job="annulus-old", instance="a", node="1"}
        values: 1 stale
      - series: up{job="prod-annulus-peers", instance="a"}
        values: _ 1x60
      - series: annulus_node_info{job="prod-annulus-peers", instance="a", node="1"}
        values: _ 1x60
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 1h, exp_samples: [] }

  - name: the pod of node 3 is pending, and node 2 has a failing target
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 1x9
      - series: up{job="annulus", instance="b"}
        values: 1 0x8
      - series: annulus_node_info{job="annulus", instance="b", node="2"}
        values: 1 stale
      - series: annulus_manager_node_down{job="annulus", instance="a", node="1"}
        values: 0x9
      - series: annulus_manager_node_down{job="annulus", instance="a", node="2"}
        values: 0 1x8
      - series: annulus_manager_node_down{job="annulus", instance="a", node="3"}
        values: 0 1x8
    alert_rule_test:
      - { alertname: AnnulusNodeDown, eval_time: 2m, exp_alerts: [] }
      - alertname: AnnulusNodeDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, instance: b }
            exp_annotations:
              summary: Prometheus cannot scrape b.
              runbook: docs/operations/alerts.md#annulusnodedown
          - exp_labels: { severity: warning, job: annulus, node: "3" }
            exp_annotations:
              summary: Node 3 is down.
              runbook: docs/operations/alerts.md#annulusnodedown

  - name: a node stays down while the manager has no leader
    interval: 1m
    input_series:
      - series: annulus_manager_node_down{job="annulus", instance="a", node="3"}
        values: 1 stale
      - series: annulus_health_findings{job="annulus", instance="a", check="node-down", severity="critical", node="3"}
        values: 1x5
    alert_rule_test:
      - alertname: AnnulusNodeDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus, node: "3" }
            exp_annotations:
              summary: Node 3 is down.
              runbook: docs/operations/alerts.md#annulusnodedown
