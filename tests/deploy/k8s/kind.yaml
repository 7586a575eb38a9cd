# The cluster of tests/deploy/k8s/kind. The control plane is tainted, and the chart's examples need
# three Kubernetes nodes.
apiVersion: kind.x-k8s.io/v1alpha4
kind: Cluster
nodes:
  - role: control-plane
  - role: worker
    labels: {topology.kubernetes.io/zone: a}
  - role: worker
    labels: {topology.kubernetes.io/zone: b}
  - role: worker
    labels: {topology.kubernetes.io/zone: c}
kubeadmConfigPatches:
  # By default, a changed Secret takes up to 90 seconds to reach a pod.
  - |
    kind: KubeletConfiguration
    syncFrequency: 10s
