# Tests of the most important alerts: promtool test rules deploy/prometheus/alerts.test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  # Ten steps per minute for ten minutes, then none in phase training.
  - interval: 1m
    input_series:
      - { series: 'm2t_steps_committed_total{instance="a"}', values: "0+10x10 100x30" }
      - { series: 'm2t_phase{phase="training",instance="a"}', values: "1x60" }
    alert_rule_test:
      - { eval_time: 15m, alertname: M2tNoSteps, exp_alerts: [] }
      - eval_time: 30m
        alertname: M2tNoSteps
        exp_alerts:
          - exp_labels: { severity: critical, instance: a }
            exp_annotations: { summary: "No step was committed for ten minutes during training" }
  - interval: 1m
    input_series:
      - { series: 'm2t_verdict{kind="collapsed",instance="a"}', values: "0 1" }
    alert_rule_test:
      - { eval_time: 0m, alertname: M2tEncoderIsBad, exp_alerts: [] }
      - eval_time: 1m
        alertname: M2tEncoderIsBad
        exp_alerts:
          - exp_labels: { severity: warning, kind: collapsed, instance: a }
            exp_annotations:
              summary: "The run's verdict on its encoder is collapsed"
              description: "The encoder has collapsed, or is worse than at the start. The status says what to change."
  # A paused run commits no steps, without an alert.
  - interval: 1m
    input_series:
      - { series: 'm2t_steps_committed_total{instance="a"}', values: "100x60" }
      - { series: 'm2t_phase{phase="training",instance="a"}', values: "0x60" }
    alert_rule_test:
      - { eval_time: 30m, alertname: M2tNoSteps, exp_alerts: [] }
  - interval: 1m
    input_series:
      - { series: 'm2t_loss{instance="a"}', values: "1.5 NaN" }
    alert_rule_test:
      - { eval_time: 0m, alertname: M2tLossNotFinite, exp_alerts: [] }
      - eval_time: 1m
        alertname: M2tLossNotFinite
        exp_alerts:
          - exp_labels: { severity: critical, instance: a }
            exp_annotations: { summary: "The loss is not finite" }
  - interval: 1m
    input_series:
      - { series: 'm2t_devices_with_ranks{instance="a"}', values: "8x10 4x60" }
      - { series: 'm2t_world_ranks{instance="a"}', values: "8x70" }
      - { series: 'm2t_phase{phase="training",instance="a"}', values: "1x70" }
    alert_rule_test:
      - { eval_time: 20m, alertname: M2tFewerDevices, exp_alerts: [] }
      - eval_time: 60m
        alertname: M2tFewerDevices
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations: { summary: "Only 4 devices host all ranks, which slows the run down" }
