{{/* The alerts of one shard, or of its read replicas, as a list of Prometheus rules. */}}
{{- define "larder.alerts" -}}
{{- $fullname := include "larder.fullname" . }}
{{- $sharded := include "larder.sharded" . }}
{{- /* No alert fires on one sample, and a rate always has several. */}}
{{- $scrape := include "larder.scrapeSeconds" $ | int }}
{{- $short := max 60 (mul 2 $scrape) }}
{{- $long := max 300 (mul 2 $scrape) }}
{{- $window := max 300 (mul 4 $scrape) }}
{{- $runbook := .Values.metrics.prometheusRule.runbookUrl }}
{{- $name := include "larder.workloadName" . }}
{{- /* This shard's pods: an ordinal, or a DaemonSet's suffix, has no dash. */}}
{{- $pods := printf `namespace="%s",pod=~"%s-[a-z0-9]+"` $.Namespace $name }}
{{- /* The number of nodes: that of the chart, unless kube-state-metrics knows better. */}}
{{- $wanted := printf `(max(kube_statefulset_replicas{namespace="%s",statefulset="%s"}) or vector(%d))` $.Namespace $name (int .Values.replicas) }}
{{- if eq $.Values.mode "daemonset" }}
{{- $wanted = printf `(max(kube_daemonset_status_desired_number_scheduled{namespace="%s",daemonset="%s"}) or vector(%d))` $.Namespace $name (len $.Values.daemonset.seedNodes) }}
{{- end }}
{{- /* Without this label, the same alert of two shards would count as one. */}}
{{- $label := "" }}
{{- if $sharded }}
{{- $label = printf `shard: "%d"` .Shard | nindent 4 }}
{{- end }}
{{- $replicas := and .ReadReplicas (not .Values.readReplicas.promoted) }}
{{- if $replicas }}
{{- $label = print $label ("component: replica" | nindent 4) }}
{{- end }}
- alert: LarderNoLeader
  expr: (sum(larder_raft_role{role="leader",{{ $pods }}}) or vector(0)) < 1 and {{ $wanted }} > 0
  for: {{ $short }}s
  labels:
    severity: critical{{ $label }}
  annotations:
    runbook_url: {{ print $runbook "#lardernoleader" | quote }}
    summary: The cluster has no leader and serves only LOCAL reads
    description: >-
      Bring back a majority (quorum) of the voters. /readyz of each node says what it waits
      for. If the cluster works, Prometheus cannot scrape its nodes.
- alert: LarderNodeDown
  expr: up{container="larder",{{ $pods }}} == 0 or {{ $wanted }} - (count(count by (pod) (up{container="larder",{{ $pods }}})) or vector(0)) > 0
  for: {{ $long }}s
  labels:
    severity: warning{{ $label }}
  annotations:
    runbook_url: {{ print $runbook "#lardernodedown" | quote }}
    summary: '{{ `{{ with $labels.pod }}Node {{ . }} is unreachable{{ else }}Nodes without a running pod: {{ $value }}{{ end }}` }}'
    {{- if $replicas }}
    description: The quorum does not depend on a read replica, but its clients and a promotion do.
    {{- else }}
    description: The cluster continues while a majority is up, but survives fewer further failures.
    {{- end }}
- alert: LarderElections
  # The term is 0 while a node starts.
  expr: max(larder_raft_term{{ printf "{%s}" $pods }}) - max(larder_raft_term{{ printf "{%s}" $pods }} offset 15m > 0) > 5
  labels:
    severity: warning{{ $label }}
  annotations:
    runbook_url: {{ print $runbook "#larderelections" | quote }}
    summary: The leader changes repeatedly
    description: Check for slow disks, CPU throttling, and packet loss between the nodes.
- alert: LarderLag
  expr: larder_raft_lag_seconds{{ printf "{%s}" $pods }} >= 5 or larder_raft_lag{{ printf "{%s}" $pods }} > 10000
  for: {{ $long }}s
  labels:
    severity: warning{{ $label }}
  annotations:
    runbook_url: {{ print $runbook "#larderlag" | quote }}
    summary: '{{ `Node {{ $labels.pod }} lags behind` }}'
    description: The node receives or applies log entries too late. Check its network, disk and CPU.
- alert: LarderSlowDisk
  expr: histogram_quantile(0.99, sum by (le, pod) (rate(larder_log_sync_seconds_bucket{{ printf "{%s}" $pods }}[{{ $window }}s]))) > 0.1
  for: {{ mul 2 $window }}s
  labels:
    severity: warning{{ $label }}
  annotations:
    runbook_url: {{ print $runbook "#larderslowdisk" | quote }}
    summary: '{{ `The p99 fsync latency of node {{ $labels.pod }} is above 100 ms` }}'
    description: Every write waits for the disks of a majority of the nodes.
- alert: LarderDiskHung
  expr: larder_disk_hung_seconds{{ printf "{%s}" $pods }} > 0
  for: {{ $short }}s
  labels:
    severity: critical{{ $label }}
  annotations:
    runbook_url: {{ print $runbook "#larderdiskhung" | quote }}
    summary: '{{ `The disk of node {{ $labels.pod }} hangs` }}'
    description: Repair the volume, and restart no other node meanwhile. A majority needs working disks.
- alert: LarderDiskFillsUp
  # Each snapshot frees the log, so the lowest recent value counts. A starting node reports 0.
  expr: min_over_time((larder_disk_headroom_bytes{{ printf "{%s}" $pods }} / (larder_disk_free_bytes{{ printf "{%s}" $pods }} + larder_disk_bytes{{ printf "{%s}" $pods }} > 0))[{{ mul 3 $window }}s:{{ $scrape }}s]) < 0.2
  for: {{ $short }}s
  labels:
    severity: warning{{ $label }}
  annotations:
    runbook_url: {{ print $runbook "#larderdiskfillsup" | quote }}
    summary: '{{ `Node {{ $labels.pod }} can use less than 20 % more of its disk before it refuses writes` }}'
    description: A node keeps space free for its next snapshot. Enlarge the disk, or lower the max memory.
- alert: LarderMembersDiffer
  expr: larder_differing_members{{ printf "{%s}" $pods }} > 0
  for: {{ $short }}s
  labels:
    severity: critical{{ $label }}
  annotations:
    runbook_url: {{ print $runbook "#lardermembersdiffer" | quote }}
    summary: '{{ `The data of a member differ from those of the leader {{ $labels.pod }}` }}'
    description: Reads can return wrong values. `larder check --deep` shows which member to replace.
- alert: LarderWritesRefused
  expr: sum(increase(larder_requests_total{code="RESOURCE_EXHAUSTED",{{ $pods }}}[{{ $window }}s])) > 0 or sum(increase(larder_limit_refusals_total{{ printf "{%s}" $pods }}[{{ $window }}s])) > 0 or sum(increase(larder_disk_refusals_total{{ printf "{%s}" $pods }}[{{ $window }}s])) > 0 or sum(increase(larder_redis_failures_total{code="OOM",{{ $pods }}}[{{ $window }}s])) > 0
  for: {{ $window }}s
  labels:
    severity: critical{{ $label }}
  annotations:
    runbook_url: {{ print $runbook "#larderwritesrefused" | quote }}
    summary: Requests are refused because a disk or a keyspace is full, or a limit is reached
    description: larder_disk_refusals_total counts full disks, and larder_limit_refusals_total names a limit. Writes resume once there is free capacity.
- alert: LarderErrors
  expr: sum(rate(larder_requests_total{code=~"UNAVAILABLE|DEADLINE_EXCEEDED|INTERNAL|DATA_LOSS|UNKNOWN",{{ $pods }}}[{{ $window }}s])) / sum(rate(larder_requests_total{{ printf "{%s}" $pods }}[{{ $window }}s])) > 0.05
  for: {{ $window }}s
  labels:
    severity: warning{{ $label }}
  annotations:
    runbook_url: {{ print $runbook "#lardererrors" | quote }}
    summary: More than 5 % of the gRPC requests fail
    description: larder_requests_total shows the methods and codes.
- alert: LarderRedisErrors
  expr: sum(rate(larder_redis_failures_total{{ printf "{%s}" $pods }}[{{ $window }}s])) / sum(rate(larder_redis_commands_total{{ printf "{%s}" $pods }}[{{ $window }}s])) > 0.05
  for: {{ $window }}s
  labels:
    severity: warning{{ $label }}
  annotations:
    runbook_url: {{ print $runbook "#larderrediserrors" | quote }}
    summary: More than 5 % of the Redis commands fail
    description: larder_redis_failures_total shows the codes.
- alert: LarderKeyspaceFillsUp
  expr: max by (keyspace) (larder_keyspace_unevictable_ratio{{ printf "{%s}" $pods }}) >= 0.8
  for: {{ $long }}s
  labels:
    severity: warning{{ $label }}
  annotations:
    runbook_url: {{ print $runbook "#larderkeyspacefillsup" | quote }}
    summary: '{{ `Keys that cannot be evicted take 80 % of the max memory of keyspace {{ $labels.keyspace }}` }}'
    description: The keyspace refuses writes once it is full. Give keys a TTL, add memory, or choose the policy allkeys.
- alert: LarderQueuesEvicted
  expr: max by (keyspace) (increase(larder_keyspace_queue_evictions_total{{ printf "{%s}" $pods }}[{{ mul 6 $window }}s])) > 0
  for: {{ $short }}s
  labels:
    severity: warning{{ $label }}
  annotations:
    runbook_url: {{ print $runbook "#larderqueuesevicted" | quote }}
    summary: '{{ `Keyspace {{ $labels.keyspace }} has evicted a list, stream or sorted set without a TTL` }}'
    description: '{{ `If it holds jobs, run: larder keyspace set {{ $labels.keyspace }} --policy noeviction` }}'
- alert: LarderPeersRefused
  expr: sum by (reason) (increase(larder_peer_refused_total{{ printf "{%s}" $pods }}[{{ $window }}s])) > 0
  for: {{ mul 3 $window }}s
  labels:
    severity: warning{{ $label }}
  annotations:
    runbook_url: {{ print $runbook "#larderpeersrefused" | quote }}
    summary: '{{ `Calls from other nodes are refused: {{ $labels.reason }}` }}'
    description: A node of another cluster, a replaced member, or a copied volume keeps calling.
{{- if and $.Values.backup.schedule (eq .Shard 0) }}
{{- $backups := printf `{namespace="%s",cronjob="%s-backup"}` $.Namespace $fullname }}
- alert: LarderBackupMissing
  expr: kube_cronjob_status_last_schedule_time{{ $backups }} > (kube_cronjob_status_last_successful_time{{ $backups }} or kube_cronjob_created{{ $backups }}) unless kube_cronjob_spec_suspend{{ $backups }} == 1
  # As long as a backup may take.
  for: {{ add (int $.Values.backup.deadlineSeconds) 600 }}s
  labels:
    severity: critical
  annotations:
    runbook_url: {{ print $runbook "#larderbackupmissing" | quote }}
    summary: No backup has succeeded since the last one was due
    description: >-
      The pods and events of the CronJob {{ $fullname }}-backup say why. The alert needs
      kube-state-metrics.
{{- end }}
{{- if $.Values.keys.enabled }}
- alert: LarderCertificatesExpire
  expr: larder_certificate_days_left{{ printf "{%s}" $pods }} < 21
  for: 1h
  labels:
    severity: critical{{ $label }}
  annotations:
    runbook_url: {{ print $runbook "#lardercertificatesexpire" | quote }}
    summary: '{{ `The certificates of node {{ $labels.pod }} expire in {{ $value }} days` }}'
    description: Peers refuse expired certificates. docs/security.md describes certificate rotation.
{{- end }}
{{- if and $.Values.persistence.enabled (eq $.Values.mode "statefulset") }}
{{- $volumes := printf `{namespace="%s",persistentvolumeclaim=~"data-%s-[0-9]+"}` $.Namespace $name }}
- alert: LarderVolumeFillsUp
  expr: kubelet_volume_stats_available_bytes{{ $volumes }} / kubelet_volume_stats_capacity_bytes{{ $volumes }} < 0.15
  for: 5m
  labels:
    severity: warning{{ $label }}
  annotations:
    runbook_url: {{ print $runbook "#lardervolumefillsup" | quote }}
    summary: '{{ `Volume {{ $labels.persistentvolumeclaim }} has less than 15 % left` }}'
    description: Larder refuses writes before the volume is full. The chart's README explains how to enlarge it.
{{- end }}
{{- if $sharded }}
{{- $all := printf `namespace="%s",pod=~"%s-[0-9]+|%s-shard[0-9]+-[0-9]+"` $.Namespace $fullname $fullname }}
- alert: LarderShardDown
  # Only the nodes of the other shards can tell whether they reach this one.
  expr: max(larder_shard_up{shard="{{ .Shard }}",{{ $all }},pod!~"{{ $name }}-[0-9]+"}) == 0
  for: {{ $long }}s
  labels:
    severity: critical{{ $label }}
  annotations:
    runbook_url: {{ print $runbook "#lardersharddown" | quote }}
    summary: Shard {{ .Shard }} is unreachable from the other shards, or does not serve its keyspaces
    description: Run `larder shards`, which says why. The keyspaces of the other shards still work.
{{- if eq .Shard 0 }}
- alert: LarderMoveWaits
  expr: max by (keyspace) (larder_keyspace_move_waiting{{ printf "{%s}" $all }}) == 1
  for: 15m
  labels:
    severity: warning
  annotations:
    runbook_url: {{ print $runbook "#lardermovewaits" | quote }}
    summary: '{{ `The move of keyspace {{ $labels.keyspace }} makes no progress` }}'
    description: >-
      `larder shards` says what the move waits for. `larder keyspace move NAME --cancel`
      aborts it, unless the keyspace is spread.
- alert: LarderKeyspaceFrozen
  # A move freezes its keyspace for some milliseconds, so two samples in a row are a fault.
  expr: max by (keyspace) (larder_keyspace_move_frozen{{ printf "{%s}" $all }}) == 1
  for: {{ max 30 (mul 2 $scrape) }}s
  labels:
    severity: critical
  annotations:
    runbook_url: {{ print $runbook "#larderkeyspacefrozen" | quote }}
    summary: '{{ `Keyspace {{ $labels.keyspace }} is frozen by a move, and its requests wait` }}'
    description: >-
      The move ends once both shards have a leader and reach each other. `larder shards`
      says what is missing.
{{- end }}
{{- end }}
{{- end -}}
