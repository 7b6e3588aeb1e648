# After the run: an export, and the published linear evaluation on one machine. No part of the kustomization, so name the image here.
apiVersion: batch/v1
kind: Job
metadata:
  name: m2t-evaluation
  labels: {app.kubernetes.io/name: m2t, app.kubernetes.io/component: evaluation}
spec:
  backoffLimit: 6 # a new pod continues from the evaluation's checkpoint
  podFailurePolicy:
    rules:
      - action: Ignore # not a failure: eviction, preemption or a drained node
        onPodConditions: [{type: DisruptionTarget, status: "True"}]
      - action: FailJob # 2: refused; 3: failed
        onExitCodes: {operator: In, values: [2, 3]}
  template:
    metadata:
      labels: {app.kubernetes.io/name: m2t, app.kubernetes.io/component: evaluation}
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 600 # SIGTERM stops the evaluation after the current step, with a checkpoint
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 7117
        runAsGroup: 7117
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: export
          image: registry.example/m2t:0.19.0
          command: [m2t]
          args: [export, /runs/resnet50, --to=/runs/resnet50/encoder.safetensors]
          resources:
            requests: {cpu: "1", memory: 4Gi}
            limits: {memory: 16Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: runs, mountPath: /runs}
            - {name: tmp, mountPath: /tmp}
      containers:
        - name: evaluation
          image: registry.example/m2t:0.19.0
          command: [m2t]
          args: [eval, /runs/resnet50, --output=/runs/resnet50-linear]
          env:
            - {name: M2T_CACHE, value: /tmp/cache}
            - {name: M2T_TOKENS, value: /tmp/tokens}
          resources:
            requests: {cpu: "80", memory: 128Gi, nvidia.com/gpu: "8"}
            limits: {memory: 256Gi, nvidia.com/gpu: "8"}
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
        - name: shared-memory
          emptyDir: {medium: Memory, sizeLimit: 16Gi}
