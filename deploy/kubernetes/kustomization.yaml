# Apply with `kubectl apply -k deploy/kubernetes`. README.md lists the settings to change first.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: m2t
resources:
  - namespace.yaml
  - storage.yaml
  - coordinator.yaml
  - worker.yaml
  - network.yaml
images:
  - name: m2t
    newName: registry.example/m2t
    newTag: "0.19.0"
