# m2t recovers from most failures by itself. These alerts mean that it cannot, or that it does so too often.
groups:
  - name: m2t
    rules:
      - alert: M2tCoordinatorGone
        expr: up{job="m2t"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The coordinator at {{ $labels.instance }} does not answer"
          description: "Training continues without it, but does not recover if a machine is lost. Start the coordinator again with the same command."
      - alert: M2tRunFailed
        expr: m2t_phase{phase="failed"} == 1
        labels: { severity: critical }
        annotations:
          summary: "The run on {{ $labels.instance }} failed"
          description: "The status and the last lines of events.jsonl give the reason."
      - alert: M2tNoSteps
        expr: rate(m2t_steps_committed_total[10m]) == 0 and on (instance) m2t_phase{phase="training"} == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "No step was committed for ten minutes during training"
      - alert: M2tWaitsForDevices
        expr: sum by (instance) (m2t_phase{phase=~"gathering|regrouping|recovering|forming"}) == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The run has been waiting for devices for ten minutes"
          description: "The status gives the reason."
      - alert: M2tLossNotFinite
        expr: m2t_loss != m2t_loss or abs(m2t_loss) == +Inf
        labels: { severity: critical }
        annotations:
          summary: "The loss is not finite"
      - alert: M2tFewerDevices
        expr: m2t_devices_with_ranks < m2t_world_ranks and on (instance) m2t_phase{phase="training"} == 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Only {{ $value }} devices host all ranks, which slows the run down"
      - alert: M2tManyRegroups
        expr: increase(m2t_regroups_total[1h]) > 6
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanize }} regroups in an hour"
          description: "Each takes about a second, and their cause persists. The table of regroups on the coordinator's page names it."
      - alert: M2tSlowRecovery
        expr: rate(m2t_recovery_seconds_sum[1h]) / rate(m2t_recovery_seconds_count[1h]) > 10
        labels: { severity: warning }
        annotations:
          summary: "Regroups take {{ $value | humanizeDuration }} on average"
      - alert: M2tMachineOut
        expr: sum by (instance, state) (m2t_devices{state=~"set_aside|cannot_train"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} devices do not train: {{ $labels.state }}"
          description: "The status gives the reason. `m2t readmit` takes back a machine that was set aside."
      - alert: M2tWaitsForData
        expr: avg_over_time(m2t_data_wait_ratio[15m]) > 0.2
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of each step is spent waiting for data"
          description: "The status names the slowest stage (read, decode, augment) and slow files."
      - alert: M2tEncoderIsBad
        expr: m2t_verdict == 1
        labels: { severity: warning }
        annotations:
          summary: "The run's verdict on its encoder is {{ $labels.kind }}"
          description: "The encoder has collapsed, or is worse than at the start. The status says what to change."
      - alert: M2tCheckpointFailed
        expr: increase(m2t_checkpoints_failed_total[1h]) > 0
        labels: { severity: critical }
        annotations:
          summary: "A checkpoint could not be written or was damaged"
          description: "Training continues. Check the free disk space; the status and events.jsonl give the cause."
      - alert: M2tCheckpointOld
        expr: time() - m2t_checkpoint_last_timestamp_seconds > 6 * 3600 and on (instance) m2t_phase{phase="training"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The newest checkpoint is {{ $value | humanizeDuration }} old"
          description: "A power failure would lose all steps since then. run.checkpoint_every sets the interval."
