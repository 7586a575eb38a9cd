{{/* Names, labels, and other parts that several objects share. */}}

{{/* Every template begins with this. A null means the default, but Helm then leaves the value out,
     or keeps the null if values.yaml lacks the key. `--reuse-values` leaves out the values that are
     new in this version of the chart.

     It also sets `.Shards`, one context for each shard. There, `.Shard` is the shard's number, and
     `.Values.replicas` its number of nodes. Elsewhere, names and selectors are those of
     shard 0. `.Namespace` is the namespace of all objects. `.ShardCount` counts the shards, also
     those beyond the value `shards` that still have data. `.ActiveShards` should have data.

     `.ReplicaSets` has a context for the read replicas of each shard, from which the templates of
     the nodes render them. */}}
{{- define "larder.defaults" -}}
{{- $defaults := .Files.Get "defaults.yaml" | fromYaml -}}
{{- include "larder.fill" (list .Values $defaults) -}}
{{- $limits := .Values.backup.resources.limits -}}
{{- if eq (toString $limits.memory) $defaults.backup.resources.limits.memory -}}
{{- $_ := set $limits "memory" (include "larder.backupMemory" .Values) -}}
{{- end -}}
{{- range $path := list "" "backup." "backup.objectStore." "test." "daemonset.initDir." -}}
{{- $own := $.Values -}}
{{- $default := $defaults -}}
{{- range splitList "." $path | compact -}}
{{- $own = get $own . -}}
{{- $default = get $default . -}}
{{- end -}}
{{- include "larder.fitRequests" (list $path $own.resources $default.resources) -}}
{{- end -}}
{{- $startup := .Values.probes.startup -}}
{{- if eq (int $startup.failureThreshold) (int $defaults.probes.startup.failureThreshold) -}}
{{- $_ := set $startup "failureThreshold" (include "larder.startupFailures" .Values | int) -}}
{{- end -}}
{{- /* Some tools drop a null from the values, so each null that means "none" has a switch. */ -}}
{{- if .Values.podSecurity.clusterAssignsIds -}}
{{- $_ := set .Values "podSecurity" (pick .Values.podSecurity "clusterAssignsIds") -}}
{{- end -}}
{{- if not .Values.metrics.dashboard.defaultLabel -}}
{{- $_ := unset .Values.metrics.dashboard.labels "grafana_dashboard" -}}
{{- end -}}
{{- $_ := set . "Namespace" (.Values.namespaceOverride | default .Release.Namespace) -}}
{{- $_ := set . "ActiveShards" (int (.Values.activeShards | default .Values.shards)) -}}
{{- /* All templates share one answer. `helm template` and `helm rollback` get none. */ -}}
{{- if not (hasKey . "ShardCount") -}}
{{- $fullname := include "larder.fullname" . -}}
{{- $noted := lookup "v1" "ConfigMap" .Namespace (printf "%s-shards" $fullname) -}}
{{- $count := int .Values.shards -}}
{{- range regexFindAll "[0-9]+" (dig "data" "used" "" $noted) -1 -}}
{{- $count = max $count (add1 (atoi .)) | int -}}
{{- end -}}
{{- $_ := set . "ShardCount" $count -}}
{{- end -}}
{{- $shards := list -}}
{{- range $number := until .ShardCount -}}
{{- $own := get $.Values.shardReplicas (toString $number) | default $.Values.replicas -}}
{{- $replicas := ternary 0 (int $own) (eq (int $.Values.replicas) 0) -}}
{{- $values := set (omit $.Values "replicas") "replicas" $replicas -}}
{{- $shard := set (pick $ "Chart" "Release" "Namespace" "ShardCount") "Values" $values -}}
{{- $shards = append $shards (set $shard "Shard" $number) -}}
{{- end -}}
{{- $_ := set . "Shards" $shards -}}
{{- $_ := set . "Shard" 0 -}}
{{- $own := .Values.readReplicas -}}
{{- $sets := list -}}
{{- range ternary $shards list (gt (int $own.count) 0) -}}
{{- $values := set (deepCopy .Values) "replicas" $own.count -}}
{{- range $key, $value := pick $own "nodeSelector" "tolerations" "affinity" -}}
{{- $_ := set $values $key $value -}}
{{- end -}}
{{- $_ := set $values.redis "cluster" (and $values.redis.cluster $own.promoted) -}}
{{- $sets = append $sets (set (set (omit . "Values") "Values" $values) "ReadReplicas" true) -}}
{{- end -}}
{{- $_ := set . "ReplicaSets" $sets -}}
{{- end -}}

{{/* Arguments: some values, and their defaults. */}}
{{- define "larder.fill" -}}
{{- $values := index . 0 -}}
{{- $defaults := index . 1 -}}
{{- range $key, $value := $values -}}
{{- if kindIs "invalid" $value -}}
{{- $_ := unset $values $key -}}
{{- else if kindIs "map" $value -}}
{{- /* In these maps, null means none: the cluster chooses the user, and a label is removed. */ -}}
{{- $none := has $key (list "podSecurity" "labels") -}}
{{- include "larder.fill" (list $value (ternary dict (get $defaults $key | default dict) $none)) -}}
{{- end -}}
{{- end -}}
{{- range $key, $default := $defaults -}}
{{- if not (hasKey $values $key) -}}
{{- $_ := set $values $key $default -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* Kubernetes refuses a pod with a request above its limit. This lowers a default request, and
     refuses any other. Arguments: the path to the resources, the resources, their defaults. */}}
{{- define "larder.fitRequests" -}}
{{- $path := index . 0 -}}
{{- $requests := (index . 1).requests -}}
{{- $defaults := (index . 2).requests -}}
{{- range $name, $limit := (index . 1).limits -}}
{{- $request := get $requests $name -}}
{{- $most := include "larder.quantity" $limit -}}
{{- if and $most (gt (include "larder.quantity" $request | float64) (float64 $most)) -}}
{{- if ne (toString $request) (get $defaults $name) -}}
{{- $what := printf "%sresources.requests.%s is %v" $path $name $request -}}
{{- fail (printf "%s, above its limit of %v: lower it, or raise the limit" $what $limit) -}}
{{- end -}}
{{- $_ := set $requests $name $limit -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* A Kubernetes quantity as a number. Empty if it has another form. */}}
{{- define "larder.quantity" -}}
{{- $number := regexFind "^[0-9]*[.]?[0-9]+([eE][+-]?[0-9]+)?" (toString .) -}}
{{- $factors := dict "m" 1e-3 "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 -}}
{{- $factors = merge $factors (dict "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776) -}}
{{- $factor := get $factors (trimPrefix $number (toString .)) -}}
{{- if and $number $factor }}{{ mulf $number $factor }}{{ end -}}
{{- end -}}

{{- define "larder.name" -}}
{{- default .Chart.Name .Values.nameOverride -}}
{{- end -}}

{{/* Never truncated, because truncated names could collide. validate.yaml refuses long names. */}}
{{- define "larder.fullname" -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride -}}
{{- else if contains (include "larder.name" .) .Release.Name -}}
{{- .Release.Name -}}
{{- else -}}
{{- printf "%s-%s" .Release.Name (include "larder.name" .) -}}
{{- end -}}
{{- end -}}

{{/* "true" if there are several shards, else empty. */}}
{{- define "larder.sharded" -}}
{{- if gt .ShardCount 1 }}true{{ end -}}
{{- end -}}

{{/* The end of a shard's names. Shard 0 has none, so a release grows and renames nothing. */}}
{{- define "larder.shardSuffix" -}}
{{- with .Shard }}-shard{{ . }}{{ end -}}
{{- end -}}

{{/* The name of a shard's StatefulSet, and the beginning of the names of its other objects. */}}
{{- define "larder.shardName" -}}
{{- include "larder.fullname" . }}{{ include "larder.shardSuffix" . -}}
{{- end -}}

{{/* The name of the StatefulSet of a shard's nodes, or of its read replicas. */}}
{{- define "larder.workloadName" -}}
{{- include "larder.shardName" . }}{{ if .ReadReplicas }}-replica{{ end -}}
{{- end -}}

{{/* The domain below which all members resolve the pods of a shard's read replicas. */}}
{{- define "larder.replicaDomain" -}}
{{- $headless := printf "%s-replica-headless" (include "larder.shardName" .) -}}
{{- .Values.readReplicas.domain | default (include "larder.dnsName" (list . $headless)) -}}
{{- end -}}

{{/* The value of LARDER_SHARDS. A headless Service also lists pods that are not ready, and the pods
     of a new shard become ready only after the other shards have reached them. */}}
{{- define "larder.shardAddresses" -}}
{{- $items := list -}}
{{- range $number := until .ShardCount -}}
{{- $service := include "larder.headless" (set (omit $ "Shard") "Shard" $number) -}}
{{- $items = append $items (printf "%d=%s.:7400" $number (include "larder.dnsName" (list $ $service))) -}}
{{- end -}}
{{- join "," $items -}}
{{- end -}}

{{/* The value of LARDER_KEYSPACES. Only the nodes of shard 0 read it. */}}
{{- define "larder.keyspaces" -}}
{{- $items := list -}}
{{- range $name, $it := ternary dict .Values.keyspaces (gt (int .Shard) 0) -}}
{{- if kindIs "invalid" $it -}}
{{- else if and (eq $name "default") (not $it.policy) (pick $it "spread" "splitMulti") -}}
{{- /* Spreading `default` must not change its policy. */ -}}
{{- else -}}
{{- /* Nodes of earlier releases refuse the names of Redis. */ -}}
{{- $policy := $it.policy | default "noeviction" | trimSuffix "-lru" | trimSuffix "-lfu" -}}
{{- $items = append $items (printf "%s:%s:%s:%d" $name ($it.maxMemory | default "0") $policy (int $it.shard)) -}}
{{- end -}}
{{- end -}}
{{- join "," $items -}}
{{- end -}}

{{/* One line for each value that is valid, but probably a mistake. */}}
{{- define "larder.warnings" -}}
{{- $lines := include "larder.sizingWarnings" . | splitList "\n" | compact -}}
{{- with get .Values.keyspaces "0" -}}
{{- $lines = printf "keyspaces.0 is not the Redis database 0, which is the keyspace `default`. No Redis client reaches the keyspace 0, and `default` loses its %s. For database 0, remove keyspaces.0, and set keyspaces.default.policy=%s. An existing keyspace 0 keeps that memory until `larder keyspace drop 0` deletes it with its keys." .maxMemory (.policy | default "noeviction") | prepend $lines -}}
{{- end -}}
{{- join "\n" $lines -}}
{{- end -}}

{{/* The value of LARDER_SPREAD_KEYSPACES. Only the nodes of shard 0 read it. */}}
{{- define "larder.spreadKeyspaces" -}}
{{- $items := list -}}
{{- range $name, $it := ternary dict .Values.keyspaces (gt (int .Shard) 0) -}}
{{- if ($it).spread -}}
{{- $items = append $items (print $name (ternary "" ":split-multi" (not $it.splitMulti))) -}}
{{- end -}}
{{- end -}}
{{- join "," $items -}}
{{- end -}}

{{/* The pods' name for the port of Redis Cluster. A Service leaves out pods that lack the name of
     its target port, so the client Service sends these clients to shard 0 only. */}}
{{- define "larder.clusterPort" -}}
{{- if .Shard }}shard-cluster{{ else }}redis-cluster{{ end -}}
{{- end -}}

{{- define "larder.headless" -}}
{{- printf "%s-headless" (include "larder.shardName" .) -}}
{{- end -}}

{{- define "larder.serviceAccountName" -}}
{{- default (ternary (include "larder.fullname" .) "default" .Values.serviceAccount.create) .Values.serviceAccount.name -}}
{{- end -}}

{{/* Labels of all pods of the release: the nodes, and the pod of `helm test`. */}}
{{- define "larder.releaseLabels" -}}
app.kubernetes.io/name: {{ include "larder.name" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{/* Selects the nodes of one shard. Must never change, because Kubernetes does not allow it. Shards
     differ in the component: an additional label would not keep shard 0 from selecting the others.
     Read replicas have another name too, by which the client Service of several shards selects. */}}
{{- define "larder.selector" -}}
{{- if .ReadReplicas -}}
app.kubernetes.io/name: {{ printf "%s-replica" (include "larder.name" .) | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/component: replica{{ include "larder.shardSuffix" . }}
{{- else -}}
{{ include "larder.releaseLabels" . }}
app.kubernetes.io/component: node{{ include "larder.shardSuffix" . }}
{{- end -}}
{{- end -}}

{{/* The components of the nodes of all shards, separated by commas. */}}
{{- define "larder.components" -}}
{{- range .Shards }}{{ if .Shard }},{{ end }}node{{ include "larder.shardSuffix" . }}{{ end -}}
{{- end -}}

{{/* Labels of all objects but pods and volumes: a new chart version must not restart pods. */}}
{{- define "larder.labels" -}}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{ include "larder.releaseLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end -}}

{{/* An object's namespace, labels and annotations. Arguments by name: `of`, the context, and
     optionally the object's own `labels` and `annotations`, which take precedence. With `noPrune`,
     GitOps tools keep the object when it leaves the manifest.

     GitOps tools render without `lookup`, so they cannot know whether a shard has data. They must
     not prune the objects of a shard, and a label lets the operator delete these. */}}
{{- define "larder.metadata" -}}
{{- $values := .of.Values -}}
{{- $labels := include "larder.labels" .of | fromYaml -}}
{{- $annotations := mergeOverwrite (dict) $values.commonAnnotations (.annotations | default dict) -}}
{{- if or .noPrune .of.Shard -}}
{{- $argo := "argocd.argoproj.io/sync-options" -}}
{{- $options := list (get $annotations $argo) "Prune=false" | compact | join "," -}}
{{- $_ := set $annotations $argo $options -}}
{{- $_ := set $annotations "kustomize.toolkit.fluxcd.io/prune" "disabled" -}}
{{- end -}}
{{- with .of.Shard -}}
{{- $_ := set $labels "larder/shard" (toString .) -}}
{{- end -}}
namespace: {{ .of.Namespace | quote }}
labels:
  {{- mergeOverwrite $labels $values.commonLabels (.labels | default dict) | toYaml | nindent 2 }}
{{- with $annotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* The registry with which image.repository begins, as container runtimes read it, or empty. */}}
{{- define "larder.ownRegistry" -}}
{{- regexFind "^(localhost|[^/]*[.:][^/]*)/" .Values.image.repository | trimSuffix "/" -}}
{{- end -}}

{{- define "larder.image" -}}
{{- $image := .Values.image -}}
{{- $registry := (.Values.global).imageRegistry | default $image.registry -}}
{{- if and $registry (not (include "larder.ownRegistry" .)) -}}
{{- trimSuffix "/" $registry }}/
{{- end -}}
{{- if $image.digest -}}
{{- printf "%s@%s" $image.repository $image.digest -}}
{{- else -}}
{{- printf "%s:%s" $image.repository (default .Chart.AppVersion $image.tag) -}}
{{- end -}}
{{- end -}}

{{/* A pod's imagePullSecrets, or empty. Charts write an item as a name or as `{name: ...}`. */}}
{{- define "larder.pullSecrets" -}}
{{- $secrets := list -}}
{{- range $given := list (.Values.global).imagePullSecrets .Values.image.pullSecrets -}}
{{- range ternary $given (list $given | compact) (kindIs "slice" $given) -}}
{{- $secrets = append $secrets (ternary . (dict "name" (toString .)) (kindIs "map" .)) -}}
{{- end -}}
{{- end -}}
{{- with $secrets }}{{ uniq . | toYaml }}{{ end -}}
{{- end -}}

{{/* The storageClassName for a value. `-` means no class, as in other charts. */}}
{{- define "larder.storageClass" -}}
{{- ternary "" . (eq . "-") | quote -}}
{{- end -}}

{{/* The DNS name of a Service. Arguments: the context and the Service's name. */}}
{{- define "larder.dnsName" -}}
{{- $context := index . 0 -}}
{{- printf "%s.%s.svc.%s" (index . 1) $context.Namespace $context.Values.clusterDomain -}}
{{- end -}}

{{/* "true" if the nodes read their StatefulSet, else empty. */}}
{{- define "larder.readsReplicas" -}}
{{- if and .Values.rbac.create (eq .Values.mode "statefulset") }}true{{ end -}}
{{- end -}}

{{/* "true" if the first node makes the Secret with the keys, else empty. */}}
{{- define "larder.makesKeys" -}}
{{- if and .Values.keys.enabled (not .Values.keys.existingSecret) }}true{{ end -}}
{{- end -}}

{{/* "true" if the nodes use the Kubernetes API, else empty. */}}
{{- define "larder.usesApi" -}}
{{- if and .Values.rbac.create (or (include "larder.readsReplicas" .) (include "larder.makesKeys" .)) }}true{{ end -}}
{{- end -}}

{{/* The Secret with the keys; empty without keys. */}}
{{- define "larder.keysSecret" -}}
{{- if .Values.keys.enabled -}}
{{- default (printf "%s-keys" (include "larder.fullname" .)) .Values.keys.existingSecret -}}
{{- end -}}
{{- end -}}

{{/* The appProtocol of a port. A mesh parses the traffic as this protocol, so a port that accepts
     both TLS and plain text is `tcp`. Arguments: the context and the port's name. */}}
{{- define "larder.appProtocol" -}}
{{- $values := (index . 0).Values -}}
{{- $port := index . 1 -}}
{{- $plaintext := $values.tls.plaintext -}}
{{- if not $values.keys.enabled -}}
{{- ternary "redis" "kubernetes.io/h2c" (eq $port "redis") -}}
{{- else if or (eq $plaintext "none") (and (eq $plaintext "clients") (eq $port "peer")) -}}
{{- ternary "tls" "https" (eq $port "redis") -}}
{{- else -}}
tcp
{{- end -}}
{{- end -}}

{{- define "larder.redisProtocol" -}}
{{- include "larder.appProtocol" (list . "redis") -}}
{{- end -}}

{{/* The volume with what a client needs: not the nodes' private key. Arguments: the context and the
     file of the token. */}}
{{- define "larder.clientKeys" -}}
{{- $token := index . 1 -}}
{{- with index . 0 -}}
- name: keys
  {{- if .Values.tls.existingSecret }}
  projected:
    sources:
      {{- include "larder.secretSource" (list .Values.tls.existingSecret "ca.crt") | nindent 6 }}
      {{- include "larder.secretSource" (list .Values.keys.existingSecret $token) | nindent 6 }}
  {{- else }}
  secret:
    secretName: {{ include "larder.keysSecret" . | quote }}
    items:
      - {key: ca.crt, path: ca.crt}
      - {key: {{ $token }}, path: {{ $token }}}
  {{- end }}
{{- end -}}
{{- end -}}

{{/* A source of a projected volume. Arguments: a Secret's name, then its files. */}}
{{- define "larder.secretSource" -}}
- secret:
    name: {{ first . | quote }}
    items:
      {{- range rest . }}
      - {key: {{ . }}, path: {{ . }}}
      {{- end }}
{{- end -}}

{{/* The number of voters: the largest odd number up to replicas and maxVoters, or 0. */}}
{{- define "larder.voters" -}}
{{- $most := min (int .Values.replicas) (int .Values.maxVoters) | int -}}
{{- if eq (mod $most 2) 0 }}{{ max 0 (sub $most 1) }}{{ else }}{{ $most }}{{ end -}}
{{- end -}}

{{/* The nodes that found the cluster: three if three may vote, else the first one. */}}
{{- define "larder.seeds" -}}
{{- if eq .Values.mode "daemonset" -}}
{{- join "," .Values.daemonset.seedNodes -}}
{{- else if ge (include "larder.voters" . | int) 3 -}}
0,1,2
{{- else -}}
0
{{- end -}}
{{- end -}}

{{/* A node's peer address. The last dot makes the name absolute, which skips the search list. */}}
{{- define "larder.peerTemplate" -}}
{{- if eq .Values.mode "daemonset" -}}
{name}:7401
{{- else if .Values.readReplicas.voters -}}
{{- .Values.readReplicas.voters -}}
{{- else -}}
{{- printf "%s-{name}.%s.:7401" (include "larder.shardName" .) (include "larder.dnsName" (list . (include "larder.headless" .))) -}}
{{- end -}}
{{- end -}}

{{/* "true" if Kubernetes accepts a text as the schedule of a CronJob, else empty. */}}
{{- define "larder.isSchedule" -}}
{{- $fields := splitList " " (regexReplaceAll "\\s+" (trim .) " ") -}}
{{- $months := splitList " " "jan feb mar apr may jun jul aug sep oct nov dec" -}}
{{- $days := splitList " " "sun mon tue wed thu fri sat" -}}
{{- $limits := list (list 0 59) (list 0 23) (list 1 31) (list 1 12) (list 0 6) -}}
{{- $wrong := ne (len $fields) 5 -}}
{{- if not $wrong -}}
{{- range $at, $field := $fields -}}
{{- $least := index $limits $at | first -}}
{{- $most := index $limits $at | last -}}
{{- $names := index (list list list list $months $days) $at -}}
{{- range $part := splitList "," (lower $field) -}}
{{- range $number, $name := $names -}}
{{- $part = regexReplaceAll (printf "\\b%s\\b" $name) $part (add $number $least | toString) -}}
{{- end -}}
{{- if not (regexMatch "^([*?]|[0-9]{1,2}(-[0-9]{1,2})?)(/0*[1-9][0-9]*)?$" $part) -}}
{{- $wrong = true -}}
{{- else if regexMatch "^[0-9]" $part -}}
{{- $ends := splitList "-" (first (splitList "/" $part)) -}}
{{- $from := first $ends | atoi -}}
{{- $to := last $ends | atoi -}}
{{- $wrong = or $wrong (lt $from $least) (gt $to $most) (gt $from $to) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- $word := regexMatch "^@(yearly|annually|monthly|weekly|daily|midnight|hourly|every ([0-9.]+(ns|us|ms|s|m|h))+)$" . -}}
{{- if or $word (not $wrong) }}true{{ end -}}
{{- end -}}

{{/* The scrape interval in seconds, rounded up. */}}
{{- define "larder.scrapeSeconds" -}}
{{- $units := dict "ms" 1 "s" 1000 "m" 60000 "h" 3600000 -}}
{{- $total := 999 -}}
{{- range regexFindAll "[0-9]+[a-z]+" .Values.metrics.podMonitor.interval -1 -}}
{{- $total = regexFind "[0-9]+" . | atoi | mul (get $units (regexFind "[a-z]+" .)) | add $total -}}
{{- end -}}
{{- div $total 1000 -}}
{{- end -}}

{{/* A quantity in bytes. Arguments: the value's name, for the error, and the quantity. */}}
{{- define "larder.bytes" -}}
{{- $text := index . 1 | toString -}}
{{- $number := regexFind "^[0-9]+([.][0-9]+)?([eE][+-]?[0-9]+)?" $text -}}
{{- $unit := trimPrefix $number $text -}}
{{- $factors := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 -}}
{{- if or (not $number) (not (hasKey $factors $unit)) -}}
{{- fail (printf "%s is %q: give a number of bytes, optionally with Ki, Mi, Gi, Ti, k, M, G or T" (index . 0) $text) -}}
{{- end -}}
{{- mulf $number (get $factors $unit) | int64 -}}
{{- end -}}

{{/* The bytes that the data may take in an emptyDir before the kubelet evicts the pod. Empty: no
     limit. */}}
{{- define "larder.diskLimit" -}}
{{- if not .Values.persistence.enabled -}}
{{- $limits := list -}}
{{- with .Values.ephemeral.sizeLimit -}}
{{- /* 0 means none, as in Kubernetes. */ -}}
{{- with include "larder.bytes" (list "ephemeral.sizeLimit" .) | int64 -}}
{{- $limits = append $limits . -}}
{{- end -}}
{{- end -}}
{{- $storage := get .Values.resources.limits "ephemeral-storage" -}}
{{- if and $storage (ne .Values.ephemeral.medium "Memory") -}}
{{- $bytes := include "larder.bytes" (list "resources.limits.ephemeral-storage" $storage) | int64 -}}
{{- /* This limit includes the container's output: five files of 10Mi, and what is written until the
       kubelet rotates them. */ -}}
{{- $limits = append $limits (max (div $bytes 2) (sub $bytes 67108864)) -}}
{{- end -}}
{{- /* A node does not start with less than 32Mi. */ -}}
{{- if $limits }}{{ min (first $limits) (last $limits) | max 33554432 }}{{ end -}}
{{- end -}}
{{- end -}}

{{/* The address in the configuration file. Empty: the node chooses it by LARDER_POD_IPS. During an
     upgrade, an old node may restart and not know that variable. It then needs `[::]` for IPv6. */}}
{{- define "larder.listenAddress" -}}
{{- if .Values.listenAddress -}}
{{- .Values.listenAddress -}}
{{- else if or (has "IPv6" .Values.ipFamilies) (eq .Values.ipFamilyPolicy "RequireDualStack") -}}
[::]
{{- end -}}
{{- end -}}

{{/* The nodes' configuration file. A JSON string is also a valid TOML string. */}}
{{- define "larder.config" -}}
# From the chart's values. The pod's variables have further settings.
{{- with include "larder.listenAddress" . }}
client_addr = "{{ . }}:7400"
peer_addr = "{{ . }}:7401"
http_addr = "{{ . }}:7402"
{{- end }}
{{- if not .Values.redis.enabled }}
redis_addr = "none"
{{- end }}
{{- if kindIs "bool" .Values.redis.scripts }}
redis_scripts = {{ .Values.redis.scripts }}
{{- end }}
{{- if ne .Values.redis.consistency "linearizable" }}
redis_consistency = "{{ .Values.redis.consistency }}"
{{- end }}
{{- range $key := keys .Values.config | sortAlpha }}
{{- $value := get $.Values.config $key }}
{{ $key }} = {{ if kindIs "string" $value }}{{ toJson $value }}{{ else }}{{ int64 $value }}{{ end }}
{{- end }}
{{- end -}}

{{/* A container's security context for the pod security level "restricted". */}}
{{- define "larder.containerSecurity" -}}
allowPrivilegeEscalation: false
capabilities:
  drop: [ALL]
readOnlyRootFilesystem: true
runAsNonRoot: true
seccompProfile:
  type: RuntimeDefault
{{- end -}}

{{/* A pod's security context for the same level. */}}
{{- define "larder.podSecurity" -}}
{{- $security := .Values.podSecurity -}}
runAsNonRoot: true
{{- if not (kindIs "invalid" $security.runAsUser) }}
runAsUser: {{ int64 $security.runAsUser }}
{{- end }}
{{- if not (kindIs "invalid" $security.runAsGroup) }}
runAsGroup: {{ int64 $security.runAsGroup }}
{{- end }}
{{- if not (kindIs "invalid" $security.fsGroup) }}
fsGroup: {{ int64 $security.fsGroup }}
fsGroupChangePolicy: OnRootMismatch
{{- end }}
seccompProfile:
  type: RuntimeDefault
{{- end -}}

{{/* The IP families of a Service. Empty: the cluster's default. */}}
{{- define "larder.ipFamilies" -}}
{{- $families := dict -}}
{{- with .Values.ipFamilyPolicy }}{{ $_ := set $families "ipFamilyPolicy" . }}{{ end -}}
{{- with .Values.ipFamilies }}{{ $_ := set $families "ipFamilies" . }}{{ end -}}
{{- if $families }}{{ toYaml $families }}{{ end -}}
{{- end -}}
