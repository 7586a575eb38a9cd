# All values of the chart. Null, or nothing after the colon, means the default. The table in
# tests/deploy/chart/values_table.py --write generates README.md and defaults.yaml from this file.

# How the nodes run: `statefulset`, or `daemonset` for one node on each labelled host (Kubernetes
# node), with that host's disk and network.
mode: statefulset

# Number of nodes in mode `statefulset`. Three survive the loss of one, five the loss of two. An
# even number survives no more than the odd number below it. 0 stops all nodes and keeps their data.
replicas: 3

# Number of shards in mode `statefulset`, 1 to 32. Each is a StatefulSet with `replicas` nodes, and
# holds whole keyspaces, or partitions of spread ones: see docs/shards.md. A change restarts the
# pods one by one. Lowering it drains the last shards, and a later upgrade removes the empty ones.
shards: 1

# Number of shards that hold data; 0 means all of `shards`. The others are drained. With tools that
# cannot read the cluster, such as Argo CD, lower this first, and `shards` once they are empty.
activeShards: 0

# Number of nodes of individual shards, in place of `replicas`: `{"1": 5}`. `replicas: 0` still
# stops all shards.
shardReplicas: {}

# Keyspaces by name, each with `maxMemory`, and optionally `policy` (default `noeviction`) and the
# `shard` on which it is created: `{"payments": {"maxMemory": "32Mi"}}`. `spread: true` spreads up
# to 4 of them over all shards, with `maxMemory` on each; `splitMulti: true` then lets MULTI span
# hash slots. `default` has no `maxMemory` or `shard`, and keeps its policy if you set only these
# two switches. The cluster creates the keyspaces, and keeps these settings. Removing one here
# deletes nothing, and a spread keyspace stays spread. A change restarts the pods one by one. The
# Redis databases 1 to 15 need no entry: without one, they share the memory and policy of `default`,
# which is the database 0.
keyspaces: {}

# Roles by name: see docs/kubernetes.md. Each has lists of permissions (`read`, `write`) and of
# credentials (`tokens` as hashes, `serviceAccounts`, `certificates`). `generateToken: true` puts a
# token into the Secret `NAME-role-ROLE`, and `existingSecret` names a Secret with your own. Adding
# the first role or service account restarts the pods one by one, as does removing the last. Other
# changes do not.
roles: {}

# Maximum number of voting nodes: 1, 3, 5, 7 or 9. The largest odd number of nodes up to this votes;
# the others are learners, which serve reads.
maxVoters: 5

# Lets followers answer `lease` reads from their own memory. Writes then wait for these followers.
# For Redis clients, also set `redis.consistency: lease`. See docs/zones.md.
readLeases: false

readReplicas:
  # Number of read replicas of each shard: nodes that hold all data and never vote. They have the
  # nodes' other values, and the Service `NAME-replica`. See docs/zones.md.
  count: 0
  # Read consistency for their Redis clients: `local`, `lease` or `linearizable`.
  redisConsistency: local
  # Keeps unready read replicas in their Service, so that `local` reads work without a leader. One
  # that has not caught up yet then refuses its clients.
  serveUnready: false
  # Labels of the Kubernetes nodes that they may run on, in place of `nodeSelector`.
  nodeSelector: {}
  # Their tolerations, in place of `tolerations`.
  tolerations: []
  # Their affinity rules, in place of `affinity`.
  affinity: {}
  # Annotations of their client Service.
  serviceAnnotations: {}
  # Annotations of their headless Service, for example for ExternalDNS.
  headlessAnnotations: {}
  # Domain in which all members resolve each of their pods, as POD.DOMAIN. Empty: that of their
  # headless Service. Never change it, because it is part of their names.
  domain: ""
  # Makes this release a standby of another one, whose voters are at these addresses:
  # `larder-{name}.eu.example.com:7401`. `{name}` stands for a pod's ordinal.
  voters: ""
  # Turns the pods of a standby into voters, after `larder recover`.
  promoted: false

image:
  # Image registry, such as `registry.example.com`. `global.imageRegistry` takes precedence.
  registry: ""
  # Image repository, without a tag. If it begins with a registry, no other value changes that.
  repository: larder
  # Image tag. Empty: the chart's appVersion.
  tag: ""
  # Image digest, `sha256:...`. Takes precedence over the tag.
  digest: ""
  # Always, IfNotPresent or Never.
  pullPolicy: IfNotPresent
  # Image pull secrets: `[my-registry]` or `[{name: my-registry}]`. Those of
  # `global.imagePullSecrets` are added.
  pullSecrets: []

# Replaces the chart's name in object names and in the label `app.kubernetes.io/name`. Never change
# it for a running cluster, because it is part of the selector.
nameOverride: ""

# Replaces `RELEASE-larder` as the name of all objects. Never change it for a running cluster,
# because the nodes and their volumes are named after it.
fullnameOverride: ""

# Namespace of all objects, which must exist. Empty: the release's. Never change it for a running
# cluster, because the volumes stay in the old namespace.
namespaceOverride: ""

# Labels of all objects and pods of the chart. A change restarts the pods one by one. The nodes'
# volumes have `persistence.labels` instead.
commonLabels: {}

# Annotations of all objects of the chart. Pods have `podAnnotations` instead, and the nodes'
# volumes `persistence.annotations`.
commonAnnotations: {}

# The Kubernetes cluster's DNS domain.
clusterDomain: cluster.local

# Settings for the nodes' configuration file: log_level, log_format, snapshot_log_bytes,
# history_bytes, history_days, heartbeat_ms, election_timeout_min_ms, election_timeout_max_ms. A
# change restarts the pods one by one.
config: {}

# How long an upgraded cluster can roll back to the earlier release: `24h`, `7days`. `0`: until all
# nodes are upgraded. Empty: `24h`. See docs/upgrading.md.
upgradeHold: ""

# Address that all ports listen on. Empty: all addresses of the pod, IPv4 and IPv6.
listenAddress: ""

keys:
  # Enables mTLS between the nodes, and token authentication for clients. If false, anyone who
  # reaches a port may do everything. To enable it on a running cluster, see docs/security.md.
  enabled: true
  # Secret with the credentials from `larder init-keys`. Empty: the first node creates the Secret
  # `NAME-keys`. Required if rbac.create is false. With `tls.existingSecret`, it needs only `token`
  # and `admin-token`.
  existingSecret: ""

tls:
  # Who may connect without TLS: `clients`, which still need a token, or `none`. Anyone who can read
  # the network can read tokens and data in plain text. `all` leaves the cluster open, and is only
  # for enabling TLS on a running cluster: see docs/security.md.
  plaintext: clients
  # Secret with `ca.crt`, `tls.crt` and `tls.key`, as cert-manager creates it. The tokens are then
  # in `keys.existingSecret`. Empty: one Secret has both.
  existingSecret: ""
  # DNS name in your own certificate, which `larder` expects in all pods of the chart. Empty:
  # `larder`.
  name: ""

redis:
  # Serves Redis clients too, on port 6379.
  enabled: true
  # `true` lets them run any Lua script, `false` only those of known libraries. Empty: `true`.
  scripts: ""
  # Serves clients of Redis Cluster too, on port 6380. They must reach each node by its own name.
  cluster: false
  # Read consistency for Redis clients: `linearizable`; `lease`, which is faster and relies on the
  # hosts' clocks; or `local`, which may be stale.
  consistency: linearizable
  # Node port, for types NodePort and LoadBalancer. 0: Kubernetes chooses.
  nodePort: 0

persistence:
  # Stores the data on volumes. If false, the data is in an emptyDir, and each restarted pod is a
  # new, empty member: see `ephemeral`.
  enabled: true
  # Size of each node's volume: see docs/sizing.md. An upgrade cannot change this; see the README.
  size: 4Gi
  # Storage class of the volumes, in mode `statefulset` only. Empty: the cluster's default. `-`:
  # none, for volumes that you provision. Fixed at installation.
  storageClass: ""
  # Access modes of the volumes. Fixed at installation.
  accessModes: [ReadWriteOnce]
  # Labels of the volume claims. An upgrade cannot change this; see the README.
  labels: {}
  # Annotations of the volume claims. An upgrade cannot change this; see the README.
  annotations: {}
  # What happens to the volumes when the StatefulSet is deleted: Retain or Delete. The volumes of
  # shards other than 0 always stay.
  whenDeleted: Retain
  # What happens to a node's volume when the node is scaled down: Retain or Delete. The cluster no
  # longer needs that volume.
  whenScaled: Retain

ephemeral:
  # Medium of the emptyDir if persistence is disabled. Empty: the host's disk. `Memory`: memory,
  # which counts against the memory limit. Set that limit to twice the `sizeLimit` and 256Mi more.
  medium: ""
  # Size limit of the emptyDir: see docs/sizing.md. The node refuses writes before it reaches this
  # limit or `resources.limits.ephemeral-storage`, because Kubernetes evicts the pods above them.
  # Empty: none.
  sizeLimit: ""
  # What a lone survivor does if persistence is disabled and a majority restarted at once: `wait`
  # for an operator, or `recover` with the data that it holds.
  onMajorityLost: wait

daemonset:
  # The nodes that bootstrap the cluster in mode `daemonset`: the names of one or three hosts, as
  # `kubectl get nodes` shows them. Required in that mode. Only nodes without data read it.
  seedNodes: []
  # Data directory on each host. A host that keeps this directory remains the same member.
  hostPath: /var/lib/larder
  initDir:
    # Adds an init container that gives `hostPath` to the node's user. It runs as uid 0 with CHOWN
    # as its only capability. If false, you must set the owner on each host.
    enabled: false
    resources:
      requests:
        # CPU reserved for the init container.
        cpu: 10m
        # Memory reserved for the init container.
        memory: 32Mi
      limits:
        # Memory limit of the init container.
        memory: 32Mi
  # Entries for /etc/hosts of the nodes and of `helm test`, for hosts that DNS does not know:
  # `[{ip: 192.0.2.1, hostnames: [machine-1]}]`.
  hostAliases: []

resources:
  requests:
    # CPU reserved for each node.
    cpu: 100m
    # Memory reserved for each node. Set it to the limit, so that the host's memory is not
    # overcommitted. A default request above its limit is lowered to the limit.
    memory: 512Mi
  limits:
    # Memory limit of each node. Required, 128Mi or more. The default holds 315 MiB of data: see
    # docs/sizing.md.
    memory: 512Mi

# `soft`: nodes prefer separate hosts. `hard`: nodes require separate hosts, and a pod without one
# stays pending. `none`: no rule. Mode `daemonset` always has one node per host.
antiAffinity: soft

# Additional affinity rules, for example nodeAffinity. A podAntiAffinity here is added to the
# preset.
affinity: {}

topologySpread:
  # Spreads the nodes over zones.
  enabled: true
  # Kubernetes node label that names the zone.
  topologyKey: topology.kubernetes.io/zone
  # How many more nodes one zone may have than another.
  maxSkew: 1
  # What happens if that is impossible: ScheduleAnyway or DoNotSchedule.
  whenUnsatisfiable: ScheduleAnyway

# Labels of the Kubernetes nodes that the pods may run on.
nodeSelector: {}

# Tolerations for the taints of Kubernetes nodes.
tolerations: []

# Priority class of the nodes' pods. Those of backups and of `helm test` have values of their own.
priorityClassName: ""

# Additional labels of the nodes' pods.
podLabels: {}

# Additional annotations of the nodes' pods.
podAnnotations: {}

podSecurity:
  # Leaves the next three ids out of all pods, so that the cluster assigns them. OpenShift's
  # restricted policy needs this.
  clusterAssignsIds: false
  # User id of the processes. `null`: the cluster chooses.
  runAsUser: 65532
  # Group id of the processes. `null`: the cluster chooses.
  runAsGroup: 65532
  # Group id that owns the volumes. `null`: the cluster chooses.
  fsGroup: 65532

updateStrategy:
  # RollingUpdate: Kubernetes replaces the pods one by one, each after the previous one is ready.
  # OnDelete: a pod is replaced when you delete it.
  type: RollingUpdate

# Seconds that a pod has to stop or to leave the cluster. That usually takes a few. While another
# pod is down, a pod that the majority (quorum) needs keeps serving for up to this long.
terminationGracePeriodSeconds: 600

probes:
  startup:
    # Seconds between two startup probes.
    periodSeconds: 2
    # Timeout in seconds.
    timeoutSeconds: 5
    # Failures before the pod is restarted. Multiplied by the period, this is the time allowed for
    # loading the data. The default rises to allow 30 s for each GiB of the memory limit.
    failureThreshold: 300
  liveness:
    # Seconds between two liveness probes. They check only that the process responds, never the
    # disk, the load or the quorum.
    periodSeconds: 10
    # Timeout in seconds.
    timeoutSeconds: 5
    # Failures before the pod is restarted.
    failureThreshold: 6
  readiness:
    # Seconds between two readiness probes. They check that the node is a member, has caught up, and
    # knows a leader.
    periodSeconds: 2
    # Timeout in seconds.
    timeoutSeconds: 2
    # Failures before the client Service leaves the pod out.
    failureThreshold: 2

podDisruptionBudget:
  # Creates a PodDisruptionBudget: a drain evicts one pod at a time, and a single replica at any
  # time. Not created in mode `daemonset`, whose pods are never evicted.
  enabled: true

service:
  # Type of the client Service: ClusterIP, NodePort or LoadBalancer.
  type: ClusterIP
  # Labels of the client Service.
  labels: {}
  # Annotations of the client Service.
  annotations: {}
  # Node port, for types NodePort and LoadBalancer. 0: Kubernetes chooses.
  nodePort: 0
  # Cluster or Local, for types NodePort and LoadBalancer. Empty: the Kubernetes default.
  externalTrafficPolicy: ""
  # Cluster or Local. Empty: the Kubernetes default. Local suits mode `daemonset` if every client's
  # host runs a node.
  internalTrafficPolicy: ""
  # PreferClose (Kubernetes 1.31) or PreferSameZone (1.34) sends clients to a ready node in their
  # own zone, which saves a round trip. Empty: to any node.
  trafficDistribution: ""
  # Address to request from the load balancer, if it supports that.
  loadBalancerIP: ""
  # Class of the load balancer. Fixed once set.
  loadBalancerClass: ""
  # Client networks that the load balancer admits: `[192.0.2.0/24]`. Empty: all.
  loadBalancerSourceRanges: []
  # Whether the load balancer needs node ports.
  allocateLoadBalancerNodePorts: true

# SingleStack, PreferDualStack or RequireDualStack, for both Services. Empty: the cluster's default.
ipFamilyPolicy: ""

# IPv4, IPv6, or both in order of preference, for both Services. Empty: the cluster's default.
ipFamilies: []

networkPolicy:
  # Admits only the nodes to the peer port. Egress is not restricted. Not created in mode
  # `daemonset`, because policies do not apply to the host network.
  enabled: true
  # Sources that may reach the client ports, in the form of a NetworkPolicy's `from`. Empty: all.
  # The release's own pods are always admitted, and so are pods of its namespace with the label
  # `larder/client: NAME`, where NAME is that of the client Service.
  clients: []
  # Further sources that may reach the peer port, in the same form: the pods of a standby, or in a
  # standby those of the voters.
  peers: []
  # Sources that may reach the port for probes and metrics, in the form of a NetworkPolicy's `from`.
  # Empty: all.
  http: []

serviceAccount:
  # Creates a service account for the nodes.
  create: true
  # Name of the service account. Empty: the release's full name, or `default` if none is created.
  name: ""
  # Annotations of the service account.
  annotations: {}

rbac:
  # Creates a Role that lets the nodes read the replicas of their StatefulSet, keep the cluster's id
  # in a ConfigMap, and create the Secret with the credentials. If false, the nodes read the
  # replicas from a mounted file, which is updated late and only by this chart.
  create: true

backup:
  # When to back up the whole cluster, as a cron schedule: `0 3 * * *`. Empty: never. docs/backup.md
  # describes the restore.
  schedule: ""
  # Pauses the scheduled backups. The CronJob stays, so you can still create Jobs from it.
  suspend: false
  # Time zone of the schedule, such as `Europe/Berlin`. Empty: that of Kubernetes, mostly UTC.
  timeZone: ""
  # Seconds after which a backup that has not ended counts as failed. No other backup begins before.
  deadlineSeconds: 3600
  # Number of backups to keep.
  keep: 7
  # Size of the volume for the backups. It needs space for one more than `keep`, and for the last
  # backup of each lost cluster: see docs/backup.md.
  size: 10Gi
  # Storage class of that volume. Empty: the cluster's default. `-`: none. Fixed once the volume
  # exists.
  storageClass: ""
  # PersistentVolumeClaim of your own for the backups. Empty: the chart creates `NAME-backups`,
  # which stays when the release is uninstalled or the schedule is emptied.
  existingClaim: ""
  # Labels of the claim that the chart creates.
  claimLabels: {}
  # Annotations of the claim that the chart creates.
  claimAnnotations: {}
  resources:
    requests:
      # CPU reserved for a backup.
      cpu: 100m
      # Memory reserved for a backup.
      memory: 64Mi
    limits:
      # Memory limit of a backup or a restore. The default rises with the nodes' largest value
      # (`value_bytes`), to 448Mi for nodes of 4Gi or more.
      memory: 128Mi
  # Priority class of the backup pods.
  priorityClassName: ""
  # Additional labels of these pods.
  podLabels: {}
  # Additional annotations of these pods. A sidecar that never ends makes every backup fail.
  podAnnotations: {}
  # Affinity rules of these pods.
  affinity: {}
  # Merged into these pods, as `podPatch` is into those of the nodes.
  podPatch: {}
  objectStore:
    # Bucket and folder for the backups, in place of the volume: `my-bucket/larder`. Give each
    # release its own folder. A standby adds `readReplicas.domain` as a subfolder. See
    # docs/backup.md.
    path: ""
    # Settings of rclone for the store: `{type: s3, provider: AWS, region: eu-central-1}`.
    config: {}
    # Secret with environment variables of rclone, such as `RCLONE_CONFIG_STORE_ACCESS_KEY_ID`.
    existingSecret: ""
    # Service account of your own for the pods that reach the store. Empty: the chart creates
    # `NAME-backup`.
    serviceAccountName: ""
    # Annotations of the service account that the chart creates, for a workload identity.
    serviceAccountAnnotations: {}
    # Volume source that holds one backup on its way, and is empty for each pod: `{ephemeral: ...}`.
    # Empty: an emptyDir on the host's disk.
    workVolume: {}
    # Image of rclone, with its registry and tag.
    image: docker.io/rclone/rclone:1.73.3
    resources:
      requests:
        # CPU reserved for rclone.
        cpu: 100m
        # Memory reserved for rclone.
        memory: 128Mi
      limits:
        # Memory limit of rclone.
        memory: 512Mi

restore:
  # Starts a Job that restores a backup from the object store, or else from the backup volume. The
  # cluster records the restore, so it happens only once, and backups wait for it. The Job's pod has
  # the values of `backup`.
  enabled: false
  # With an object store: the bucket and folder that the Job reads. It must differ from
  # `backup.objectStore.path`, so that this release never adds or removes a backup there.
  path: ""
  # File name of the backup. Empty: the newest one with keys.
  backup: ""

test:
  resources:
    requests:
      # CPU reserved for `helm test`.
      cpu: 10m
      # Memory reserved for `helm test`.
      memory: 32Mi
    limits:
      # Memory limit of `helm test`.
      memory: 64Mi
  # Priority class of the pod of `helm test`.
  priorityClassName: ""
  # Additional labels of this pod.
  podLabels: {}
  # Additional annotations of this pod.
  podAnnotations: {}

metrics:
  podMonitor:
    # Creates a PodMonitor for the Prometheus operator.
    enabled: false
    # Scrape interval. The alerts wait for two samples, so set it also if you scrape without the
    # PodMonitor. With alerts, it must be below 5m.
    interval: 30s
    # Labels that your Prometheus selects.
    labels: {}
  prometheusRule:
    # Creates alerts for the Prometheus operator.
    enabled: false
    # URL at which you can read docs/runbook.md. Each alert's `runbook_url` links to its section
    # there.
    runbookUrl: docs/runbook.md
    # Labels of every alert, by which Alertmanager routes it: `{team: shop}`. A `severity` here
    # replaces that of all alerts.
    alertLabels: {}
    # Names of alerts to leave out: `[LarderSlowDisk]`. Add your own rules in `literalObjects`.
    disabledAlerts: []
    # Labels that your Prometheus selects.
    labels: {}
  dashboard:
    # Creates a ConfigMap with a Grafana dashboard, for Grafana's sidecar.
    enabled: false
    # Labels that the sidecar selects.
    labels: {grafana_dashboard: "1"}
    # If false, the ConfigMap lacks the label `grafana_dashboard`, for a sidecar with another label.
    defaultLabel: true
    # Annotations, for example the folder.
    annotations: {}

# Additional environment variables of the nodes. Those that the chart sets are refused.
extraEnv: []

# Additional volumes of the pods.
extraVolumes: []

# Additional volume mounts of the nodes' container.
extraVolumeMounts: []

# Additional containers of the nodes' pods. One without a `securityContext` gets that of the node.
sidecars: []

# Init containers of the nodes' pods, with the same default. With `restartPolicy: Always`, one is a
# native sidecar (Kubernetes 1.29), which keeps running until the node has stopped.
initContainers: []

# Merged into the nodes' pod, for fields that have no value: `{spec: {runtimeClassName: gvisor}}`.
# Lists of named items, such as `containers`, are merged by name; other lists are replaced.
podPatch: {}

# Merged into each StatefulSet in the same way: `{spec: {minReadySeconds: 30}}`.
statefulSetPatch: {}

# Additional objects of the release. Templates in them are rendered.
extraObjects: []

# Additional objects whose `{{ ... }}` stay as they are, such as alert rules and ExternalSecrets.
literalObjects: []
