# A non-default setting of every value that affects mode statefulset. test_chart.py adds shards.
replicas: 4
maxVoters: 3
commonAnnotations: {example.com/owner: shop}
image:
  repository: registry.example.com/larder
  digest: sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
  pullPolicy: Always
  pullSecrets: [{name: my-registry}]
config:
  log_level: "larder=debug,\"x\""
  log_format: json
  snapshot_log_bytes: 134217728
  heartbeat_ms: 200
  election_timeout_min_ms: 1000
  election_timeout_max_ms: 2000
upgradeHold: 7days
readLeases: true
keyspaces:
  default: {policy: volatile}
  payments: {maxMemory: 32Mi}
keys:
  existingSecret: larder-keys
tls:
  plaintext: none
redis:
  scripts: true
  cluster: true
  consistency: lease
  nodePort: 30679
persistence:
  size: 1.5Gi
  storageClass: fast
  accessModes: [ReadWriteOncePod]
  whenDeleted: Delete
  whenScaled: Delete
  labels: {team: shop}
  annotations: {example.com/snapshots: daily}
resources:
  requests:
    cpu: "1"
    memory: 1Gi
    ephemeral-storage: 1Gi
  limits:
    cpu: "2"
    memory: 1.5Gi
antiAffinity: hard
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms:
        - matchExpressions:
            - key: kubernetes.io/arch
              operator: In
              values: [amd64]
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels:
            noisy: "true"
topologySpread:
  topologyKey: example.com/rack
  maxSkew: 2
  whenUnsatisfiable: DoNotSchedule
nodeSelector:
  disk: ssd
tolerations:
  - key: dedicated
    operator: Equal
    value: cache
    effect: NoSchedule
priorityClassName: high
podLabels:
  team: shop
podAnnotations:
  example.com/note: "yes"
podSecurity:
  runAsUser: null
  runAsGroup: null
  fsGroup: null
updateStrategy:
  type: OnDelete
terminationGracePeriodSeconds: 90
probes:
  startup: {periodSeconds: 3, timeoutSeconds: 6, failureThreshold: 100}
  liveness: {periodSeconds: 4, timeoutSeconds: 7, failureThreshold: 5}
  readiness: {periodSeconds: 5, timeoutSeconds: 8, failureThreshold: 3}
service:
  type: LoadBalancer
  # The chart has this label, too.
  labels: {a: b, app.kubernetes.io/managed-by: shop}
  annotations: {example.com/internal: "true"}
  nodePort: 30740
  externalTrafficPolicy: Local
  internalTrafficPolicy: Cluster
  loadBalancerIP: 192.0.2.10
  loadBalancerClass: example.com/lb
  loadBalancerSourceRanges: [192.0.2.0/24]
  allocateLoadBalancerNodePorts: true
ipFamilyPolicy: PreferDualStack
ipFamilies: [IPv6, IPv4]
networkPolicy:
  clients:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: shop
  http:
    - podSelector:
        matchLabels:
          app: prometheus
serviceAccount:
  name: cache
  annotations: {example.com/role: cache}
backup:
  schedule: "30 2 * * 0"
  suspend: true
  timeZone: Europe/Berlin
  deadlineSeconds: 7200
  keep: 3
  size: 1.5Ti
  storageClass: slow
  existingClaim: my-backups
  resources: &small
    requests:
      cpu: "1"
      memory: 1Gi
    limits:
      cpu: "2"
      memory: 1.5Gi
  priorityClassName: low
  podLabels: &labels {team: shop}
  podAnnotations: &annotations {sidecar.istio.io/inject: "false"}
test:
  resources: *small
  priorityClassName: low
  podLabels: *labels
  podAnnotations: *annotations
metrics:
  podMonitor:
    enabled: true
    interval: 15s
    labels: {prometheus: main, app.kubernetes.io/managed-by: shop}
  prometheusRule:
    enabled: true
    labels: {prometheus: main}
    alertLabels: {team: shop}
    disabledAlerts: [LarderLag]
  dashboard:
    enabled: true
    annotations: {folder: Caches}
extraEnv:
  - name: LARDER_LOG_LEVEL
    value: debug
  - name: ZONE
    valueFrom:
      fieldRef:
        fieldPath: metadata.namespace
extraVolumes:
  - name: more
    emptyDir: {}
extraVolumeMounts:
  - name: more
    mountPath: /more
podPatch:
  metadata:
    annotations: {example.com/patched: pod}
statefulSetPatch:
  metadata:
    annotations: {example.com/patched: set}
extraObjects:
  - apiVersion: v1
    kind: ConfigMap
    metadata:
      name: extra
    data:
      release: "{{ .Release.Name }}"
