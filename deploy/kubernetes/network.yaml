# Denies all traffic of these pods except what the policies below allow. Check that the cluster's network
# plugin enforces policies, because gradients between workers are not encrypted.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: m2t-nothing
spec:
  podSelector: {}
  policyTypes: [Ingress, Egress]
---
# DNS.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: m2t-names
spec:
  podSelector: {}
  policyTypes: [Egress]
  egress:
    - to:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: kube-system}
      ports:
        - {protocol: UDP, port: 53}
        - {protocol: TCP, port: 53}
---
# Allows the coordinator and workers to reach buckets, the model hub, and the services that give a pod its role.
# A run that uses none of them does not need this policy.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: m2t-stores
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: m2t}
    matchExpressions:
      - {key: app.kubernetes.io/component, operator: In, values: [coordinator, worker]}
  policyTypes: [Egress]
  egress:
    - ports:
        - {protocol: TCP, port: 443}
    - to:
        - ipBlock: {cidr: 169.254.170.23/32} # the agent of EKS Pod Identity
      ports:
        - {protocol: TCP, port: 80}
---
# Allows gRPC from workers and operators, and the page from operators and Prometheus.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: m2t-coordinator
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: m2t, app.kubernetes.io/component: coordinator}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: m2t, app.kubernetes.io/component: worker}
        - podSelector:
            matchLabels: {app.kubernetes.io/name: m2t, app.kubernetes.io/component: operator}
      ports:
        - {protocol: TCP, port: 7117}
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: m2t, app.kubernetes.io/component: operator}
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports:
        - {protocol: TCP, port: 7118}
---
# Allows workers to reach the coordinator's gRPC port, and each other on any port that Gloo and NCCL choose.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: m2t-worker
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: m2t, app.kubernetes.io/component: worker}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: m2t, app.kubernetes.io/component: worker}
  egress:
    - to:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: m2t, app.kubernetes.io/component: worker}
    - to:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: m2t, app.kubernetes.io/component: coordinator}
      ports:
        - {protocol: TCP, port: 7117}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: m2t-operator
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: m2t, app.kubernetes.io/component: operator}
  policyTypes: [Egress]
  egress:
    - to:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: m2t, app.kubernetes.io/component: coordinator}
      ports:
        - {protocol: TCP, port: 7117}
        - {protocol: TCP, port: 7118}
