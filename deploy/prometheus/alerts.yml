# m2t recovers from most failures by itself. These alerts mean that it cannot, or that it does so too often.
groups:
  - name: m2t
    rules:
      - alert: M2tCoordinatorGone
        # A coordinator whose run ends says so in its last scrape.
        expr: up{job="m2t"} == 0 and on (instance) last_over_time(m2t_ended[7d]) == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The coordinator at {{ $labels.instance }} does not answer"
          description: "If it crashed, training continues but does not recover from a lost machine. If a signal stopped it, the workers wait. Start it again with the same command."
      - alert: M2tRunFailed
        # Lasts for a day, or for 15 minutes if the coordinator is started again.
        expr: last_over_time(m2t_phase{phase="failed"}[1d]) == 1 or max_over_time(m2t_phase{phase="failed"}[15m]) == 1
        labels: { severity: critical }
        annotations:
          summary: "The run on {{ $labels.instance }} failed"
          description: "The last lines of its log and of events.jsonl give the reason."
      - alert: M2tPausedByFault
        expr: m2t_paused_by_fault == 1
        labels: { severity: critical }
        annotations:
          summary: "The run paused itself: {{ $labels.cause }}"
          description: "Its events say what to do. `m2t resume` continues it."
      - alert: M2tNoSteps
        expr: rate(m2t_steps_committed_total[10m]) == 0 and on (instance) m2t_phase{phase="training"} == 1 unless on (instance) m2t_evaluating == 1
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
        expr: increase(m2t_steps_not_finite_total[1h]) > 0
        labels: { severity: critical }
        annotations:
          summary: "A step was dropped, because it was not finite"
          description: "The event not_finite names the ranks and images."
      - alert: M2tResultsDiffer
        expr: increase(m2t_mismatches_total[1h]) > 0
        labels: { severity: critical }
        annotations:
          summary: "Devices differed in their data, arithmetic or results"
          description: "The event names the file or the device, and says whether steps are repeated."
      - alert: M2tDeviceQuarantined
        expr: m2t_devices_quarantined > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} devices are in quarantine"
          description: "The status names them. Test or replace them, then run `m2t readmit`."
      - alert: M2tMachineLost
        expr: m2t_machine_lost_timestamp_seconds > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Machine {{ $labels.machine }} is lost: {{ $labels.cause }}"
          description: "Start its worker again, or run `m2t dismiss {{ $labels.machine }}`."
      - alert: M2tFewerDevices
        expr: m2t_devices_with_ranks < m2t_devices_with_ranks_peak and on (instance) m2t_phase{phase="training"} == 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Only {{ $value }} devices host all ranks, which slows the run down"
          description: "The run had more. If that is intended, a restart of the coordinator ends this alert."
      - alert: M2tSlowDevice
        expr: m2t_device_slow == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Device {{ $labels.machine }}:{{ $labels.device }} holds the group back"
          description: "m2t_device_step_seconds shows whether it computes or loads slowly. `m2t drain` removes its machine."
      - alert: M2tManyRegroups
        expr: increase(m2t_regroups_unplanned_total[1h]) > 6
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanize }} regroups after faults in an hour"
          description: "Each interrupts the training, and their cause persists. The table of regroups on the coordinator's page names it."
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
          description: "The status gives the reason. `m2t readmit` takes back a machine that was excluded."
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
        # The old checkpoint of a run that was stopped or paused meanwhile still has all steps.
        expr: >-
          time() - m2t_checkpoint_last_timestamp_seconds > 6 * 3600
          and on (instance) m2t_step offset 6h > m2t_checkpoint_last_step
          and on (instance) m2t_phase{phase="training"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The newest checkpoint is {{ $value | humanizeDuration }} old"
          description: "A power failure would lose all steps since then. run.checkpoint_interval sets the interval."
      - alert: M2tMirrorFailing
        expr: m2t_mirror_failing == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The mirror cannot be written"
          description: "Training continues, but its new steps are only on the coordinator's disk. The status gives the cause."
      - alert: M2tMirrorBehind
        expr: m2t_mirror_lag_seconds > 1800
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The mirror is {{ $value | humanizeDuration }} behind the run's checkpoints"
          description: "The coordinator's disk or its link to the store is slow. Losing that disk would lose the steps since m2t_mirror_step."
      - alert: M2tTokenExpires
        expr: m2t_token_expiry_timestamp_seconds - time() < 7 * 86400
        labels: { severity: warning }
        annotations:
          summary: "A {{ $labels.role }} token in use expires in {{ $value | humanizeDuration }}"
          description: "Copies of tokens are not renewed. Replace it with one of `m2t-coordinator token new --days N`."
