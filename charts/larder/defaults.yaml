# Made from values.yaml by tests/deploy/chart/values_table.py --write.
mode: statefulset
replicas: 3
shards: 1
activeShards: 0
shardReplicas: {}
keyspaces: {}
roles: {}
maxVoters: 5
readLeases: false
readReplicas:
  count: 0
  redisConsistency: local
  serveUnready: false
  nodeSelector: {}
  tolerations: []
  affinity: {}
  serviceAnnotations: {}
  headlessAnnotations: {}
  domain: ""
  voters: ""
  promoted: false
image:
  registry: ""
  repository: larder
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent
  pullSecrets: []
nameOverride: ""
fullnameOverride: ""
namespaceOverride: ""
commonLabels: {}
commonAnnotations: {}
clusterDomain: cluster.local
config: {}
upgradeHold: ""
listenAddress: ""
keys:
  enabled: true
  existingSecret: ""
tls:
  plaintext: clients
  existingSecret: ""
  name: ""
redis:
  enabled: true
  scripts: ""
  cluster: false
  consistency: linearizable
  nodePort: 0
persistence:
  enabled: true
  size: 4Gi
  storageClass: ""
  accessModes: [ReadWriteOnce]
  labels: {}
  annotations: {}
  whenDeleted: Retain
  whenScaled: Retain
ephemeral:
  medium: ""
  sizeLimit: ""
  onMajorityLost: wait
daemonset:
  seedNodes: []
  hostPath: /var/lib/larder
  initDir:
    enabled: false
    resources:
      requests:
        cpu: 10m
        memory: 32Mi
      limits:
        memory: 32Mi
  hostAliases: []
resources:
  requests:
    cpu: 100m
    memory: 512Mi
  limits:
    memory: 512Mi
antiAffinity: soft
affinity: {}
topologySpread:
  enabled: true
  topologyKey: topology.kubernetes.io/zone
  maxSkew: 1
  whenUnsatisfiable: ScheduleAnyway
nodeSelector: {}
tolerations: []
priorityClassName: ""
podLabels: {}
podAnnotations: {}
podSecurity:
  clusterAssignsIds: false
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
updateStrategy:
  type: RollingUpdate
terminationGracePeriodSeconds: 600
probes:
  startup:
    periodSeconds: 2
    timeoutSeconds: 5
    failureThreshold: 300
  liveness:
    periodSeconds: 10
    timeoutSeconds: 5
    failureThreshold: 6
  readiness:
    periodSeconds: 2
    timeoutSeconds: 2
    failureThreshold: 2
podDisruptionBudget:
  enabled: true
service:
  type: ClusterIP
  labels: {}
  annotations: {}
  nodePort: 0
  externalTrafficPolicy: ""
  internalTrafficPolicy: ""
  trafficDistribution: ""
  loadBalancerIP: ""
  loadBalancerClass: ""
  loadBalancerSourceRanges: []
  allocateLoadBalancerNodePorts: true
ipFamilyPolicy: ""
ipFamilies: []
networkPolicy:
  enabled: true
  clients: []
  peers: []
  http: []
serviceAccount:
  create: true
  name: ""
  annotations: {}
rbac:
  create: true
backup:
  schedule: ""
  suspend: false
  timeZone: ""
  deadlineSeconds: 3600
  keep: 7
  size: 10Gi
  storageClass: ""
  existingClaim: ""
  claimLabels: {}
  claimAnnotations: {}
  resources:
    requests:
      cpu: 100m
      memory: 64Mi
    limits:
      memory: 128Mi
  priorityClassName: ""
  podLabels: {}
  podAnnotations: {}
  affinity: {}
  podPatch: {}
  objectStore:
    path: ""
    config: {}
    existingSecret: ""
    serviceAccountName: ""
    serviceAccountAnnotations: {}
    workVolume: {}
    image: docker.io/rclone/rclone:1.73.3
    resources:
      requests:
        cpu: 100m
        memory: 128Mi
      limits:
        memory: 512Mi
restore:
  enabled: false
  path: ""
  backup: ""
test:
  resources:
    requests:
      cpu: 10m
      memory: 32Mi
    limits:
      memory: 64Mi
  priorityClassName: ""
  podLabels: {}
  podAnnotations: {}
metrics:
  podMonitor:
    enabled: false
    interval: 30s
    labels: {}
  prometheusRule:
    enabled: false
    runbookUrl: docs/runbook.md
    alertLabels: {}
    disabledAlerts: []
    labels: {}
  dashboard:
    enabled: false
    labels: {grafana_dashboard: "1"}
    defaultLabel: true
    annotations: {}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
sidecars: []
initContainers: []
podPatch: {}
statefulSetPatch: {}
extraObjects: []
literalObjects: []
