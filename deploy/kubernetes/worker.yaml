apiVersion: v1
kind: Service
metadata:
  name: m2t-worker
  labels: {app.kubernetes.io/name: m2t, app.kubernetes.io/component: worker}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: m2t, app.kubernetes.io/component: worker}
---
# One pod per machine. Indexed, so that a replacement pod gets the name and the ranks of the lost one.
apiVersion: batch/v1
kind: Job
metadata:
  name: m2t-worker
  labels: {app.kubernetes.io/name: m2t, app.kubernetes.io/component: worker}
spec:
  completionMode: Indexed
  completions: 4
  parallelism: 4
  backoffLimitPerIndex: 20
  podReplacementPolicy: Failed # the coordinator refuses a second daemon with the same name
  podFailurePolicy:
    rules:
      - action: Ignore # not a failure: eviction, preemption or a drained node
        onPodConditions: [{type: DisruptionTarget, status: "True"}]
      - action: Ignore # 5: stopped by a signal, as by `kubectl delete pod`
        onExitCodes: {containerName: worker, operator: In, values: [5]}
      - action: FailIndex # 2: refused, or no coordinator; 4: drained or stopped by an operator
        onExitCodes: {containerName: worker, operator: In, values: [2, 4]}
      - action: FailJob # 6: the run collapsed, or took no step for too long; this also removes pending pods
        onExitCodes: {containerName: worker, operator: In, values: [6]}
  template:
    metadata:
      labels: {app.kubernetes.io/name: m2t, app.kubernetes.io/component: worker}
    spec:
      subdomain: m2t-worker
      restartPolicy: Never # required by podFailurePolicy; the Job creates a new pod
      terminationGracePeriodSeconds: 120 # SIGTERM drains the machine after the current step
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 7117
        runAsGroup: 7117
        fsGroup: 7117
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: m2t, app.kubernetes.io/component: worker}
      containers:
        - name: worker
          image: m2t
          command: [m2t-worker]
          args:
            - --service
            - --coordinator=m2t-coordinator:7117
            - --name=m2t-worker-$(INDEX)
            - --devices=gpu:8
            - --join-timeout=30m # frees the GPUs of a pod that is scheduled after the run has ended
          env:
            - name: INDEX
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/job-completion-index']"}
            # Not a file, because fsGroup makes a secret's files readable by the group, and m2t refuses such
            # tokens. Trainers do not inherit this variable. The pod waits until the secret exists.
            - name: M2T_TOKEN
              valueFrom:
                secretKeyRef: {name: m2t-worker-token, key: worker.token}
            - {name: M2T_TOKENS, value: /tmp/tokens} # for the renewed token
            - {name: M2T_CACHE, value: /tmp/cache}
            # Below the sizeLimit of the volume tmp, which m2t cannot see and beyond which the pod is evicted.
            - {name: M2T_CACHE_SIZE, value: 16GiB}
          resources:
            # Ten cores for each GPU: eight loader threads, and two for the trainer and NCCL.
            requests: {cpu: "80", memory: 128Gi, nvidia.com/gpu: "8"}
            limits:
              memory: 256Gi
              nvidia.com/gpu: "8"
              rdma/rdma_shared_device_a: "1" # as the cluster's RDMA device plugin names it; remove it without RDMA
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data, readOnly: true}
            - {name: runs, mountPath: /runs}
            - {name: tmp, mountPath: /tmp}
            - {name: shared-memory, mountPath: /dev/shm}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: m2t-data, readOnly: true}
        - name: runs
          persistentVolumeClaim: {claimName: m2t-runs}
        - name: tmp
          emptyDir: {sizeLimit: 20Gi}
        # For NCCL between the trainers of a machine. Counts towards the container's memory limit.
        - name: shared-memory
          emptyDir: {medium: Memory, sizeLimit: 16Gi}
