{{- include "larder.defaults" . -}}
{{- /* Checks that the schema cannot express, or not with a clear message. Renders nothing. */ -}}
{{- $values := .Values -}}
{{- $fullname := include "larder.fullname" . -}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]*[a-z0-9])?$" $fullname) -}}
{{- fail (printf "the name %q cannot be a Service's name: set fullnameOverride to a name of a-z, 0-9 and '-' that begins with a letter" $fullname) -}}
{{- end -}}
{{- if gt (len $fullname) 52 -}}
{{- fail (printf "the name %q has %d characters, but a StatefulSet allows at most 52: choose a shorter release name, or set fullnameOverride" $fullname (len $fullname)) -}}
{{- end -}}
{{- if and (or $values.backup.schedule $values.restore.enabled) (gt (len $fullname) 45) -}}
{{- fail (printf "the name %q has %d characters, but the CronJob for backups allows at most 45: choose a shorter release name, or set fullnameOverride" $fullname (len $fullname)) -}}
{{- end -}}

{{- $shards := len .Shards -}}
{{- if or (lt (int $values.shards) 1) (gt $shards 32) -}}
{{- fail (printf "shards is %d: set a number from 1 to 32" (int $values.shards)) -}}
{{- end -}}
{{- $active := .ActiveShards -}}
{{- if or (lt $active 1) (gt $active (int $values.shards)) -}}
{{- fail (printf "activeShards is %d, but shards is %d: set a number from 1 to %d, or 0 for all" $active (int $values.shards) (int $values.shards)) -}}
{{- end -}}
{{- if and (eq $values.mode "daemonset") (or (gt $shards 1) $values.shardReplicas) -}}
{{- fail "shards or shardReplicas is set, but mode daemonset runs only one shard: remove them, or set mode to statefulset" -}}
{{- end -}}
{{- range $name, $it := $values.keyspaces -}}
{{- if kindIs "invalid" $it -}}
{{- else if and $it.splitMulti (not $it.spread) -}}
{{- $how := "set spread to true, or splitMulti to false" -}}
{{- fail (printf "keyspaces.%s.splitMulti applies only to a spread keyspace: %s" $name $how) -}}
{{- else if eq $name "default" -}}
{{- if or $it.maxMemory $it.shard -}}
{{- fail "keyspaces.default has the memory that the others leave on shard 0: set only its policy, spread and splitMulti" -}}
{{- end -}}
{{- else if not $it.maxMemory -}}
{{- fail (printf "the keyspace %s needs a max memory: set keyspaces.%s.maxMemory, such as 32Mi" $name $name) -}}
{{- else if ge (int $it.shard) $active -}}
{{- fail (printf "keyspaces.%s.shard is %d, but the last active shard is %d: lower it, or raise shards or activeShards" $name (int $it.shard) (sub $active 1)) -}}
{{- end -}}
{{- end -}}
{{- $spread := include "larder.spreadKeyspaces" . | splitList "," | len -}}
{{- if gt $spread 4 -}}
{{- fail (printf "%d keyspaces have `spread: true`: spread at most 4" $spread) -}}
{{- end -}}
{{- $longest := include "larder.shardName" (last .Shards) -}}
{{- if gt (len $longest) 52 -}}
{{- fail (printf "the name %q of the last shard has %d characters, but a StatefulSet allows at most 52: install a release with a shorter name or fullnameOverride" $longest (len $longest)) -}}
{{- end -}}
{{- range $number, $_ := $values.shardReplicas -}}
{{- if ge (atoi $number) $shards -}}
{{- fail (printf "shardReplicas names shard %s, but the last shard is %d: raise shards, or set shardReplicas.%s=null" $number (sub $shards 1) $number) -}}
{{- end -}}
{{- end -}}

{{- $image := $values.image -}}
{{- $tagIsDigest := and (hasPrefix "sha256:" $image.tag) (not $image.digest) -}}
{{- if contains "://" (include "larder.image" .) -}}
{{- fail (printf "the image %s has a scheme: remove it" (include "larder.image" .)) -}}
{{- else if or (contains "@sha256:" $image.repository) $tagIsDigest -}}
{{- fail "image.repository or image.tag has a digest: move it to image.digest" -}}
{{- else if and (contains ":" (base $image.repository)) (not $image.digest) -}}
{{- $parts := base $image.repository | splitList ":" -}}
{{- fail (printf "image.repository has a tag: remove it, and set image.tag=%s" (last $parts)) -}}
{{- else if and $image.registry (include "larder.ownRegistry" .) -}}
{{- fail "image.registry is set, but image.repository begins with a registry: remove one" -}}
{{- end -}}

{{- with $values.backup.schedule -}}
{{- if not (include "larder.isSchedule" .) -}}
{{- fail (printf "backup.schedule is %q, which is not a cron schedule of Kubernetes: give minute, hour, day of the month, month and day of the week, such as `0 3 * * *`; set the time zone in backup.timeZone" .) -}}
{{- end -}}
{{- end -}}

{{- $store := $values.backup.objectStore -}}
{{- if and $store.path (not $store.config.type) (not $store.existingSecret) -}}
{{- fail "backup.objectStore.path is set, but not the kind of store: set backup.objectStore.config.type, such as s3" -}}
{{- else if and (not $store.path) (or $store.config $store.existingSecret) -}}
{{- fail "backup.objectStore has settings, but no path: set backup.objectStore.path to BUCKET/FOLDER" -}}
{{- end -}}
{{- /* The cluster whose backups are restored may still run, and depend on them. */ -}}
{{- $source := $values.restore.path -}}
{{- if not $values.restore.enabled -}}
{{- else if and $source (not $store.path) -}}
{{- fail "restore.path needs an object store: set backup.objectStore, or remove restore.path to restore from the backup volume" -}}
{{- else if and $store.path (eq (print "/" ($source | default $store.path) | clean) (print "/" $store.path | clean)) -}}
{{- fail (printf "a restored release needs a folder of its own, or it would prune the backups in %[1]s: set restore.path to %[1]s, and backup.objectStore.path to a new folder" $store.path) -}}
{{- end -}}

{{- $replicas := $values.readReplicas -}}
{{- if and $replicas.count (eq $values.mode "daemonset") -}}
{{- fail "readReplicas needs mode statefulset: remove it, or change the mode" -}}
{{- else if and $replicas.count (gt (len $longest) 44) -}}
{{- fail (printf "the name %q has %d characters, but read replicas allow at most 44: install a release with a shorter name or fullnameOverride" $longest (len $longest)) -}}
{{- else if and $replicas.voters (or (int $values.replicas) (gt $shards 1) (not $replicas.count) (not $replicas.domain)) -}}
{{- fail "readReplicas.voters makes this release a standby for one shard: set replicas to 0, shards to 1, readReplicas.count and readReplicas.domain" -}}
{{- else if and $replicas.voters (include "larder.makesKeys" .) -}}
{{- fail "a standby needs the credentials of its voters: copy their Secret, and set keys.existingSecret" -}}
{{- else if and $replicas.promoted (or (not $replicas.voters) (lt (int $replicas.count) 3)) -}}
{{- fail "readReplicas.promoted is only for a standby with three nodes or more: set readReplicas.voters and readReplicas.count, as docs/zones.md shows" -}}
{{- end -}}

{{- $memory := $values.resources.limits.memory -}}
{{- if lt (include "larder.bytes" (list "resources.limits.memory" $memory) | int64) 134217728 -}}
{{- fail (printf "resources.limits.memory is %q: a node needs 128Mi or more" $memory) -}}
{{- end -}}

{{- if eq (mod (int $values.maxVoters) 2) 0 -}}
{{- fail (printf "maxVoters is %d: an even number of voters survives no more losses than the odd number below it; set 1, 3, 5, 7 or 9" (int $values.maxVoters)) -}}
{{- end -}}

{{- $seeds := $values.daemonset.seedNodes -}}
{{- if eq $values.mode "daemonset" -}}
{{- if not (has (len $seeds) (list 1 3)) -}}
{{- fail (printf "daemonset.seedNodes names %d hosts: name the one or three that bootstrap the cluster, as `kubectl get nodes` shows them" (len $seeds)) -}}
{{- end -}}
{{- if gt (len $seeds) (int $values.maxVoters) -}}
{{- fail (printf "daemonset.seedNodes names 3 hosts, which all vote, but maxVoters is %d: name one host, or raise maxVoters" (int $values.maxVoters)) -}}
{{- end -}}
{{- if $values.persistence.storageClass -}}
{{- fail "persistence.storageClass is set, but mode daemonset keeps its data in daemonset.hostPath: remove it" -}}
{{- end -}}
{{- if $values.daemonset.initDir.enabled -}}
{{- if not $values.persistence.enabled -}}
{{- fail "daemonset.initDir.enabled prepares the host's directory, but persistence is disabled: disable initDir, or enable persistence" -}}
{{- end -}}
{{- if or (kindIs "invalid" $values.podSecurity.runAsUser) (kindIs "invalid" $values.podSecurity.runAsGroup) -}}
{{- $how := "in podSecurity, set runAsUser and runAsGroup, and not clusterAssignsIds" -}}
{{- fail (printf "daemonset.initDir.enabled needs an owner for the directory: %s" $how) -}}
{{- end -}}
{{- end -}}
{{- else if or $seeds $values.daemonset.hostAliases $values.daemonset.initDir.enabled -}}
{{- fail "daemonset.seedNodes, hostAliases and initDir have no effect in mode statefulset: remove them, or set mode to daemonset" -}}
{{- end -}}

{{- if and $values.persistence.enabled (eq $values.ephemeral.onMajorityLost "recover") -}}
{{- fail "ephemeral.onMajorityLost is recover, but applies only without persistence: remove it, or set persistence.enabled to false" -}}
{{- end -}}

{{- if or $values.tls.existingSecret $values.tls.name -}}
{{- if not $values.keys.enabled -}}
{{- fail "keys.enabled is false: remove tls.existingSecret and tls.name, or set keys.enabled=true" -}}
{{- else if $values.keys.existingSecret -}}
{{- else if $values.tls.existingSecret -}}
{{- $how := "set keys.existingSecret to a Secret with `token` and `admin-token`" -}}
{{- fail (printf "tls.existingSecret has no tokens: %s, as in examples/cert-manager.yaml" $how) -}}
{{- else -}}
{{- fail "tls.name is for a certificate of your own: set keys.existingSecret, or remove it" -}}
{{- end -}}
{{- end -}}
{{- if and (include "larder.makesKeys" .) (not $values.rbac.create) -}}
{{- fail "the nodes cannot create their credentials with rbac.create=false: run `larder init-keys keys` and `kubectl create secret generic larder-keys --from-file=keys`, and set keys.existingSecret=larder-keys; or set keys.enabled=false, which lets anyone do everything" -}}
{{- end -}}
{{- if and $values.keys.existingSecret (not $values.keys.enabled) -}}
{{- fail "keys.existingSecret is set, but keys.enabled is false: remove one of them" -}}
{{- end -}}

{{- /* A node does not start with an invalid access file. */ -}}
{{- range $name, $role := $values.roles -}}
{{- if not $values.keys.enabled -}}
{{- fail "roles need authentication, but keys.enabled is false: remove roles, or set keys.enabled=true" -}}
{{- else if has $name (list "anyone" "data" "admin") -}}
{{- fail (printf "the role %s is built in: choose another name" $name) -}}
{{- end -}}
{{- range concat ($role.read | default list) ($role.write | default list) -}}
{{- if not (regexMatch "^([*]|[a-z0-9][a-z0-9._-]{0,62}(/.*)?)$" .) -}}
{{- fail (printf "roles.%s has the permission %q: write KEYSPACE, KEYSPACE/PREFIX or *" $name .) -}}
{{- end -}}
{{- end -}}
{{- range $role.tokens -}}
{{- if not (regexMatch "^sha256:[0-9a-fA-F]{64}$" .) -}}
{{- $how := "write sha256: and the 64 digits of `printf %s TOKEN | sha256sum`" -}}
{{- fail (printf "roles.%s.tokens takes only hashes: %s" $name $how) -}}
{{- end -}}
{{- end -}}
{{- range $role.serviceAccounts -}}
{{- if not (regexMatch "^[^/]+/[^/]+$" .) -}}
{{- fail (printf "roles.%s.serviceAccounts has %q: write NAMESPACE/NAME" $name .) -}}
{{- end -}}
{{- end -}}
{{- $generated := include "larder.roleSecret" (list $ $name) -}}
{{- $label := "[a-z0-9]([-a-z0-9]*[a-z0-9])?" -}}
{{- $isName := regexMatch (printf "^%s([.]%s)*$" $label $label) $generated -}}
{{- if and $role.generateToken $role.existingSecret -}}
{{- fail (printf "roles.%s has both generateToken and existingSecret: remove one" $name) -}}
{{- else if and $role.generateToken (or (not $isName) (gt (len $generated) 253)) -}}
{{- $how := "give the role a short name of a-z, 0-9 and '-', or use existingSecret" -}}
{{- fail (printf "roles.%s.generateToken cannot name a Secret %q: %s" $name $generated $how) -}}
{{- else if eq ($role.existingSecret | default "") $generated -}}
{{- $why := "Helm deletes a generated Secret once generateToken is off" -}}
{{- fail (printf "roles.%s.existingSecret is %s, but %s: rename it" $name $generated $why) -}}
{{- else if eq ($role.existingSecret | default "") (include "larder.keysSecret" $) -}}
{{- $why := "has the token for all data" -}}
{{- fail (printf "roles.%s.existingSecret %s: give the role its own Secret" $name $why) -}}
{{- end -}}
{{- end -}}

{{- /* Other objects, or the nodes themselves, depend on these fields. */ -}}
{{- $node := dict -}}
{{- range ($values.podPatch.spec).containers -}}
{{- if eq (.name | default "") "larder" }}{{ $node = . }}{{ end -}}
{{- end -}}
{{- $set := $values.statefulSetPatch -}}
{{- $fixed := "remove it, because the nodes could not form a cluster" -}}
{{- range list
  (list "podPatch" $values.podPatch.spec "terminationGracePeriodSeconds" "set the value terminationGracePeriodSeconds instead")
  (list "podPatch" $node "resources" "set the value resources instead")
  (list "statefulSetPatch" $set.metadata "name" "set the value fullnameOverride instead")
  (list "statefulSetPatch" $set.metadata "namespace" "set the value namespaceOverride instead")
  (list "statefulSetPatch" $set.spec "replicas" "set the value replicas instead")
  (list "statefulSetPatch" $set.spec "template" "set the value podPatch instead")
  (list "statefulSetPatch" $set.spec "selector" $fixed)
  (list "statefulSetPatch" $set.spec "serviceName" $fixed)
  (list "statefulSetPatch" $set.spec "podManagementPolicy" $fixed)
  (list "statefulSetPatch" $set.spec "ordinals" $fixed)
-}}
{{- if hasKey (index . 1 | default dict) (index . 2) -}}
{{- fail (printf "%s sets %s: %s" (first .) (index . 2) (last .)) -}}
{{- end -}}
{{- end -}}
{{- if and $set (eq $values.mode "daemonset") -}}
{{- fail "statefulSetPatch has no effect in mode daemonset: remove it" -}}
{{- end -}}

{{- $own := list -}}
{{- range include "larder.env" . | fromYamlArray -}}
{{- $own = append $own .name -}}
{{- end -}}
{{- range $value, $env := dict "extraEnv" $values.extraEnv "podPatch" $node.env -}}
{{- range $env -}}
{{- if has .name $own -}}
{{- fail (printf "%s sets %s, which the chart sets itself: use the chart's value for it" $value .name) -}}
{{- end -}}
{{- if has .name (list "LARDER_PEERS" "LARDER_SEEDS" "LARDER_NAME" "LARDER_CLIENT_ADDR" "LARDER_PEER_ADDR" "LARDER_HTTP_ADDR" "LARDER_REDIS_ADDR") -}}
{{- fail (printf "%s sets %s, but the chart's Services and probes depend on its default: remove it" $value .name) -}}
{{- end -}}
{{- if eq .name "LARDER_ACTIVE_SHARDS" -}}
{{- fail (printf "%s sets LARDER_ACTIVE_SHARDS: set the value activeShards instead" $value) -}}
{{- end -}}
{{- if has .name (list "LARDER_SHARD" "LARDER_SHARDS") -}}
{{- fail (printf "%s sets %s: set the value shards instead, which also creates the shards" $value .name) -}}
{{- end -}}
{{- if eq .name "LARDER_REDIS_CLUSTER_ADDR" -}}
{{- fail (printf "%s sets LARDER_REDIS_CLUSTER_ADDR: set redis.cluster=true instead, which also opens the port in the Services" $value) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- include "larder.checkSettings" (list $values.config (concat $values.extraEnv ($node.env | default list))) -}}

{{- $claims := and $values.persistence.enabled (eq $values.mode "statefulset") -}}
{{- if and (or $values.persistence.labels $values.persistence.annotations) (not $claims) -}}
{{- fail "the nodes have no volume claims: remove persistence.labels and annotations" -}}
{{- end -}}

{{- $names := list "larder" "init-dir" -}}
{{- /* Services, probes and policies name these ports, and would select a sidecar's as well. */ -}}
{{- $ports := list "client" "peer" "http" "redis" "redis-cluster" "shard-cluster" -}}
{{- $ports = concat $ports (list "7400" "7401" "7402" "6379" "6380") -}}
{{- range $container := concat $values.initContainers $values.sidecars -}}
{{- if has .name $names -}}
{{- fail (printf "the container name %s is taken: give each container its own" .name) -}}
{{- end -}}
{{- $names = append $names .name -}}
{{- range .ports -}}
{{- range list .name (int .containerPort | toString) -}}
{{- if has . $ports -}}
{{- fail (printf "the port %s belongs to the node: give %s another one" . $container.name) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- if and $values.metrics.podMonitor.enabled $values.metrics.prometheusRule.enabled -}}
{{- if ge (include "larder.scrapeSeconds" . | int) 300 -}}
{{- $why := "Prometheus forgets a sample after 5m, so the alerts would not work" -}}
{{- fail (printf "%s: set metrics.podMonitor.interval to less, such as 30s" $why) -}}
{{- end -}}
{{- end -}}

{{- $service := $values.service -}}
{{- if eq $service.type "ClusterIP" -}}
{{- if or $service.nodePort $values.redis.nodePort $service.externalTrafficPolicy -}}
{{- fail "service.nodePort, redis.nodePort or service.externalTrafficPolicy is set, but service.type is ClusterIP: set it to NodePort or LoadBalancer" -}}
{{- end -}}
{{- end -}}
{{- if ne $service.type "LoadBalancer" -}}
{{- if or $service.loadBalancerIP $service.loadBalancerClass $service.loadBalancerSourceRanges (not $service.allocateLoadBalancerNodePorts) -}}
{{- fail (printf "a load balancer setting of service is set, but service.type is %s: set it to LoadBalancer" $service.type) -}}
{{- end -}}
{{- end -}}
{{- if and (eq $values.ipFamilyPolicy "SingleStack") (gt (len $values.ipFamilies) 1) -}}
{{- fail "ipFamilyPolicy is SingleStack, but ipFamilies names two families: name one, or set PreferDualStack or RequireDualStack" -}}
{{- end -}}
