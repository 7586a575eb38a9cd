# A non-default setting of every value that affects mode daemonset.
mode: daemonset
maxVoters: 1
daemonset:
  seedNodes: [machine-1.example.com]
  hostPath: /data/larder
  initDir:
    enabled: true
    resources:
      requests: {cpu: 20m, memory: 64Mi}
      limits: {cpu: 20m, memory: 64Mi}
  hostAliases:
    - ip: 192.0.2.1
      hostnames: [machine-1.example.com, machine-1]
    - ip: 2001:db8::1
      hostnames: [machine-2]
podSecurity:
  runAsUser: 1000
  runAsGroup: 1001
  fsGroup: null
nodeSelector:
  larder/node: "true"
tolerations:
  - operator: Exists
updateStrategy:
  type: OnDelete
redis:
  enabled: false
service:
  internalTrafficPolicy: Local
listenAddress: "[::]"
serviceAccount:
  create: false
metrics:
  podMonitor:
    enabled: true
  prometheusRule:
    enabled: true
  dashboard:
    enabled: true
