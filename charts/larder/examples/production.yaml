# Three nodes that survive the loss of a host, or of a zone if the cluster has three zones.
#
#   helm install larder charts/larder --namespace larder --create-namespace \
#     -f charts/larder/examples/production.yaml
#
# Memory, CPU and disk are small here, so that the example runs on any cluster. A node holds
# 105 MiB of data. For production, take memory and disk from docs/sizing.md, one or two CPUs, and a
# storage class with a fast fsync, because every write waits for it.
replicas: 3

# Never runs two nodes on one host. A pod without a free host stays pending.
antiAffinity: hard

# Prefers separate zones. DoNotSchedule requires them, even if a zone is full.
topologySpread:
  whenUnsatisfiable: ScheduleAnyway

persistence:
  size: 2Gi
  # storageClass: fast-ssd

resources:
  requests:
    cpu: 100m
    memory: 256Mi
  limits:
    memory: 256Mi

# Refuses clients without TLS. They need ca.crt and token of the Secret larder-keys, as in
# client-pod.yaml.
tls:
  plaintext: none

# Protects the nodes from less important pods. `kubectl get priorityclasses` lists the classes.
# priorityClassName: high

# Opens the client port only to the namespaces that need it. The default admits the whole cluster.
# networkPolicy:
#   clients:
#     - namespaceSelector:
#         matchLabels:
#           kubernetes.io/metadata.name: shop

config:
  log_format: json

# For the Prometheus operator and Grafana's sidecar:
# metrics:
#   podMonitor:
#     enabled: true
#   prometheusRule:
#     enabled: true
#   dashboard:
#     enabled: true
