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
  # Neither does one that evaluates.
  - interval: 1m
    input_series:
      - { series: 'm2t_steps_committed_total{instance="a"}', values: "100x60" }
      - { series: 'm2t_phase{phase="training",instance="a"}', values: "1x60" }
      - { series: 'm2t_evaluating{instance="a"}', values: "1x60" }
    alert_rule_test:
      - { eval_time: 30m, alertname: M2tNoSteps, exp_alerts: [] }
  # A run continues after a pause of ten hours, and writes no checkpoint for seven more.
  - interval: 1m
    input_series:
      - { series: 'm2t_checkpoint_last_timestamp_seconds{instance="a"}', values: "0x1020" }
      - { series: 'm2t_checkpoint_last_step{instance="a"}', values: "100x1020" }
      - { series: 'm2t_step{instance="a"}', values: "100x600 101+1x420" }
      - { series: 'm2t_phase{phase="training",instance="a"}', values: "0x600 1x420" }
    alert_rule_test:
      - { eval_time: 15h, alertname: M2tCheckpointOld, exp_alerts: [] }
      - eval_time: 17h
        alertname: M2tCheckpointOld
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: "The newest checkpoint is 17h 0m 0s old"
              description: "A power failure would lose all steps since then. run.checkpoint_interval sets the interval."
  - interval: 1m
    input_series:
      - { series: 'm2t_devices_with_ranks{instance="a"}', values: "8x10 4x60" }
      - { series: 'm2t_devices_with_ranks_peak{instance="a"}', values: "8x70" }
      - { series: 'm2t_phase{phase="training",instance="a"}', values: "1x70" }
    alert_rule_test:
      - { eval_time: 20m, alertname: M2tFewerDevices, exp_alerts: [] }
      - eval_time: 60m
        alertname: M2tFewerDevices
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: "Only 4 devices host all ranks, which slows the run down"
              description: "The run had more. If that is intended, a restart of the coordinator ends this alert."
