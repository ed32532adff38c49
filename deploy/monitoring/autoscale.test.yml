# Tests the alerts about `kvctl autoscale`. Run with `promtool test rules autoscale.test.yml`.
rule_files: [alerts.yml]
group_eval_order:
  [annulus-availability, annulus-replication, annulus-requests, annulus-storage, annulus-tls, annulus-objectives,
   annulus-budgets, annulus-mirror, annulus-autoscale, annulus-backup-log]

tests:
  - name: a drain makes no progress
    interval: 1m
    input_series:
      - series: annulus_autoscale_step_stalled_seconds{job="annulus-autoscale", instance="s"}
        values: 0+60x40 0x5
      - series: annulus_autoscale_hook_failed{job="annulus-autoscale", instance="s"}
        values: 0x46
    alert_rule_test:
      - { alertname: AnnulusAutoscaleStuck, eval_time: 30m, exp_alerts: [] }
      - alertname: AnnulusAutoscaleStuck
        eval_time: 35m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus-autoscale, instance: s }
            exp_annotations:
              summary: A step of the autoscaler has made no progress for 35m 0s.
              runbook: docs/operations/alerts.md#annulusautoscalestuck
      - { alertname: AnnulusAutoscaleStuck, eval_time: 45m, exp_alerts: [] }

  - name: a step halts
    interval: 1m
    input_series:
      - series: annulus_autoscale_step_stalled_seconds{job="annulus-autoscale", instance="s"}
        values: 0+60x5
      - series: annulus_autoscale_step_halted{job="annulus-autoscale", instance="s"}
        values: 0 1x4
      - series: annulus_autoscale_hook_failed{job="annulus-autoscale", instance="s"}
        values: 1x5
    alert_rule_test:
      - alertname: AnnulusAutoscaleStuck
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus-autoscale, instance: s }
            exp_annotations:
              summary: A step of the autoscaler has made no progress for 3m 0s.
              runbook: docs/operations/alerts.md#annulusautoscalestuck

  - name: a hook fails once, and later for good
    interval: 1m
    input_series:
      - series: annulus_autoscale_hook_failed{job="annulus-autoscale", instance="s"}
        values: 1x6 0x3 1x50
      - series: annulus_autoscale_step_stalled_seconds{job="annulus-autoscale", instance="s"}
        values: 0x10 0+60x50
    alert_rule_test:
      - { alertname: AnnulusAutoscaleHookFailing, eval_time: 15m, exp_alerts: [] }
      - alertname: AnnulusAutoscaleHookFailing
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus-autoscale, instance: s }
            exp_annotations:
              summary: The hook of the autoscaler fails or has no effect.
              runbook: docs/operations/alerts.md#annulusautoscalehookfailing
      - { alertname: AnnulusAutoscaleStuck, eval_time: 55m, exp_alerts: [] }

  - name: the load needs exactly max-nodes, and then more
    interval: 1m
    input_series:
      - series: annulus_autoscale_needed_nodes{job="annulus-autoscale", instance="s"}
        values: 9x20 12x20
      - series: annulus_autoscale_max_nodes{job="annulus-autoscale", instance="s"}
        values: 9x41
    alert_rule_test:
      - { alertname: AnnulusAutoscaleAtLimit, eval_time: 30m, exp_alerts: [] }
      - alertname: AnnulusAutoscaleAtLimit
        eval_time: 40m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus-autoscale, instance: s }
            exp_annotations:
              summary: The load needs 12 nodes, which is more than max-nodes.
              runbook: docs/operations/alerts.md#annulusautoscaleatlimit

  - name: an autoscaler that is down is not a node
    interval: 1m
    input_series:
      - series: up{job="annulus", instance="a"}
        values: 1x20
      - series: up{job="annulus-autoscale", instance="s"}
        values: 0x20
      - series: up{job="other-autoscale", instance="x"}
        values: 0x20
    alert_rule_test:
      - { alertname: AnnulusAutoscalerDown, eval_time: 5m, exp_alerts: [] }
      - alertname: AnnulusAutoscalerDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: annulus-autoscale, instance: s }
            exp_annotations:
              summary: Prometheus cannot scrape the autoscaler s.
              runbook: docs/operations/alerts.md#annulusautoscalerdown
      - { alertname: AnnulusClusterDown, eval_time: 20m, exp_alerts: [] }
