# Three nodes in three zones, with TLS, a role, read leases, backups and monitoring. Copy this file,
# and put your application's namespace and service account in place of `shop` and `checkout`.
#
#   helm install larder charts/larder --namespace larder --create-namespace \
#     -f charts/larder/examples/production.yaml
#
# production-application.yaml connects from that namespace, and production-shards.yaml adds shards.
replicas: 3

resources:
  limits:
    # The one size to choose: see docs/sizing.md. Helm then warns if the memory request or a volume
    # does not fit, and names the size that does.
    memory: 4Gi
  requests:
    memory: 4Gi
    cpu: "1"

persistence:
  # Fixed at installation.
  size: 15Gi
  # Every write waits for an fsync, so choose a fast class.
  # storageClass: fast-ssd

# A pod without a host and a zone of its own stays pending. The hosts need the label
# topology.kubernetes.io/zone.
antiAffinity: hard
topologySpread:
  whenUnsatisfiable: DoNotSchedule

# Each node answers `lease` reads from its own memory: see docs/zones.md.
readLeases: true
redis:
  consistency: lease

# On Kubernetes 1.31 or later, this sends clients to the node in their own zone.
# service:
#   trafficDistribution: PreferClose

# Refuses clients without TLS.
tls:
  plaintext: none

# The application authenticates with the token of its service account, so it needs no Secret.
roles:
  checkout:
    write: [default]
    serviceAccounts: [shop/checkout]

# Only this namespace reaches the client ports. In the release's namespace, so do its own pods, and
# those with the label `larder/client: larder`.
networkPolicy:
  clients:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: shop

# Do not add --wait to helm: this volume may be bound only by the first backup.
backup:
  schedule: 0 3 * * *
  keep: 7
  # Enough for two shards.
  size: 50Gi

# These need the Prometheus operator and Grafana's sidecar. Add the labels that they select.
metrics:
  podMonitor:
    enabled: true
  prometheusRule:
    enabled: true
  dashboard:
    enabled: true

config:
  log_format: json

# Protects the nodes from less important pods. `kubectl get priorityclasses` lists the classes.
# priorityClassName: high
