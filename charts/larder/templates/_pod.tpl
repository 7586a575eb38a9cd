{{/* The nodes' pod, for the StatefulSet and the DaemonSet. It must not depend on the number of
     replicas, because scaling would then restart all pods. */}}

{{/* The environment variables that the chart sets. */}}
{{- define "larder.env" -}}
- name: LARDER_CONFIG
  value: /etc/larder/config/larder.toml
- name: LARDER_SCALE_FILE
  value: /etc/larder/scale/scale.toml
- name: LARDER_DATA_DIR
  value: /var/lib/larder
- name: LARDER_POD_IPS
  valueFrom:
    fieldRef:
      apiVersion: v1
      fieldPath: status.podIPs
- name: LARDER_PEER_TEMPLATE
  value: {{ include "larder.peerTemplate" . | quote }}
- name: LARDER_MAX_VOTERS
  value: {{ int .Values.maxVoters | quote }}
- name: LARDER_GRACE_PERIOD_SECONDS
  value: {{ int .Values.terminationGracePeriodSeconds | quote }}
- name: LARDER_MEMORY_LIMIT
  valueFrom:
    resourceFieldRef:
      containerName: larder
      resource: limits.memory
      divisor: "1"
{{- with include "larder.diskLimit" . }}
- name: LARDER_DISK_LIMIT
  value: {{ . | quote }}
{{- end }}
{{- if .Values.readLeases }}
- name: LARDER_READ_LEASES
  value: "true"
{{- end }}
{{- with toString .Values.upgradeHold }}
- name: LARDER_UPGRADE_HOLD
  value: {{ . | quote }}
{{- end }}
{{- with include "larder.keyspaces" . }}
- name: LARDER_KEYSPACES
  value: {{ . | quote }}
{{- end }}
{{- with include "larder.spreadKeyspaces" . }}
- name: LARDER_SPREAD_KEYSPACES
  value: {{ . | quote }}
{{- end }}
{{- if .Values.roles }}
- name: LARDER_ACCESS_FILE
  value: /etc/larder/config/roles.toml
{{- end }}
{{- if .Values.redis.cluster }}
- name: LARDER_REDIS_CLUSTER_ADDR
  value: "6380"
{{- end }}
{{- if eq .Values.mode "daemonset" }}
- name: LARDER_NAME
  valueFrom:
    fieldRef:
      apiVersion: v1
      fieldPath: spec.nodeName
{{- end }}
{{- if .ReadReplicas }}
{{- include "larder.replicaEnv" . | nindent 0 }}
{{- else if include "larder.readsReplicas" . }}
- name: LARDER_STATEFULSET
  value: {{ printf "%s/%s" .Namespace (include "larder.shardName" .) | quote }}
{{- end }}
{{- if include "larder.sharded" . }}
- name: LARDER_SHARD
  value: {{ .Shard | quote }}
- name: LARDER_SHARDS
  value: {{ include "larder.shardAddresses" . | quote }}
{{- end }}
{{- if .Values.keys.enabled }}
- name: LARDER_KEYS_DIR
  value: /etc/larder/keys
- name: LARDER_PLAINTEXT
  value: {{ .Values.tls.plaintext | quote }}
{{- if include "larder.makesKeys" . }}
- name: LARDER_KEYS_SECRET
  value: {{ printf "%s/%s" .Namespace (include "larder.keysSecret" .) | quote }}
- name: LARDER_TLS_NAME
  value: {{ include "larder.dnsName" (list . (include "larder.fullname" .)) | quote }}
{{- else if .Values.tls.name }}
- name: LARDER_TLS_NAME
  value: {{ .Values.tls.name | quote }}
{{- end }}
{{- else }}
- name: LARDER_INSECURE
  value: "true"
{{- end }}
{{- if not .Values.persistence.enabled }}
- name: LARDER_EPHEMERAL
  value: "true"
- name: LARDER_ON_MAJORITY_LOST
  value: {{ .Values.ephemeral.onMajorityLost | quote }}
{{- end }}
{{- end -}}

{{/* A read replica is named by its host, with a final dot, so no member needs a setting for it. */}}
{{- define "larder.replicaEnv" -}}
{{- $own := .Values.readReplicas -}}
{{- $domain := include "larder.replicaDomain" . -}}
- name: POD_NAME
  valueFrom:
    fieldRef:
      apiVersion: v1
      fieldPath: metadata.name
- name: LARDER_NAME
  value: {{ printf "$(POD_NAME).%s." $domain | quote }}
{{- if $own.promoted }}
{{- $pod := printf "%s-%%d.%s." (include "larder.workloadName" .) $domain }}
- name: LARDER_SEEDS
  value: {{ printf $pod 0 }},{{ printf $pod 1 }},{{ printf $pod 2 }}
{{- else }}
- name: LARDER_READ_REPLICA
  value: "true"
- name: LARDER_REDIS_CONSISTENCY
  value: {{ $own.redisConsistency | quote }}
{{- if $own.voters }}
- name: LARDER_SEEDS
  value: "0,1,2"
{{- end }}
{{- end }}
{{- end -}}

{{- define "larder.podTemplate" -}}
{{- include "larder.patched" (list (include "larder.unpatchedPod" .) .Values.podPatch) -}}
{{- end -}}

{{- define "larder.unpatchedPod" -}}
{{- $daemonset := eq .Values.mode "daemonset" -}}
{{- $selector := include "larder.selector" . | fromYaml -}}
metadata:
  labels:
    {{- merge (deepCopy $selector) .Values.podLabels .Values.commonLabels | toYaml | nindent 4 }}
  annotations:
    {{- $checksum := dict "checksum/config" (include "larder.config" . | sha256sum) }}
    {{- merge $checksum .Values.podAnnotations | toYaml | nindent 4 }}
spec:
  serviceAccountName: {{ include "larder.serviceAccountName" . | quote }}
  {{- /* To verify the tokens of service accounts, a node reads the API server's public keys. */}}
  {{- $token := include "larder.usesApi" . }}
  {{- range .Values.roles }}{{ $token = or $token .serviceAccounts }}{{ end }}
  automountServiceAccountToken: {{ not (empty $token) }}
  {{- if $daemonset }}
  hostNetwork: true
  dnsPolicy: ClusterFirstWithHostNet
  {{- with .Values.daemonset.hostAliases }}
  hostAliases:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- end }}
  # Otherwise a Service named larder sets LARDER_PORT and similar variables in the pods.
  enableServiceLinks: false
  terminationGracePeriodSeconds: {{ int .Values.terminationGracePeriodSeconds }}
  {{- with .Values.priorityClassName }}
  priorityClassName: {{ . | quote }}
  {{- end }}
  {{- with include "larder.pullSecrets" . }}
  imagePullSecrets:
    {{- . | nindent 4 }}
  {{- end }}
  securityContext:
    {{- include "larder.podSecurity" . | nindent 4 }}
  {{- with .Values.nodeSelector }}
  nodeSelector:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with .Values.tolerations }}
  tolerations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with include "larder.affinity" . }}
  affinity:
    {{- . | nindent 4 }}
  {{- end }}
  {{- if and .Values.topologySpread.enabled (not $daemonset) }}
  topologySpreadConstraints:
    - maxSkew: {{ int .Values.topologySpread.maxSkew }}
      topologyKey: {{ .Values.topologySpread.topologyKey | quote }}
      whenUnsatisfiable: {{ .Values.topologySpread.whenUnsatisfiable }}
      labelSelector:
        matchLabels:
          {{- $selector | toYaml | nindent 10 }}
  {{- end }}
  {{- $initDir := and $daemonset .Values.daemonset.initDir.enabled }}
  {{- if or $initDir .Values.initContainers }}
  initContainers:
  {{- end }}
  {{- if $initDir }}
    # The only container that is not "restricted". It only gives the machine's directory to the
    # node's user.
    - name: init-dir
      image: {{ include "larder.image" . | quote }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: [/usr/local/bin/larder]
      args:
        - init-dir
        - /var/lib/larder
        - --owner
        - "{{ int64 .Values.podSecurity.runAsUser }}:{{ int64 .Values.podSecurity.runAsGroup }}"
      securityContext:
        allowPrivilegeEscalation: false
        capabilities:
          drop: [ALL]
          add: [CHOWN]
        readOnlyRootFilesystem: true
        runAsNonRoot: false
        runAsUser: 0
        runAsGroup: 0
        seccompProfile:
          type: RuntimeDefault
      resources:
        {{- toYaml .Values.daemonset.initDir.resources | nindent 8 }}
      volumeMounts:
        - name: data
          mountPath: /var/lib/larder
  {{- end }}
    {{- range .Values.initContainers }}
    {{- include "larder.extraContainer" . | nindent 4 }}
    {{- end }}
  containers:
    - name: larder
      image: {{ include "larder.image" . | quote }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: [/usr/local/bin/larder]
      args: [serve]
      env:
        {{- include "larder.env" . | nindent 8 }}
        {{- with .Values.extraEnv }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      ports:
        - name: client
          containerPort: 7400
        - name: peer
          containerPort: 7401
        - name: http
          containerPort: 7402
        {{- if .Values.redis.enabled }}
        - name: redis
          containerPort: 6379
        {{- end }}
        {{- if .Values.redis.cluster }}
        - name: {{ include "larder.clusterPort" . }}
          containerPort: 6380
        {{- end }}
      {{- range $name, $path := dict "startup" "/startupz" "liveness" "/livez" "readiness" "/readyz" }}
      {{- $probe := get $.Values.probes $name }}
      {{ $name }}Probe:
        httpGet:
          path: {{ $path }}
          port: http
        periodSeconds: {{ int $probe.periodSeconds }}
        timeoutSeconds: {{ int $probe.timeoutSeconds }}
        failureThreshold: {{ int $probe.failureThreshold }}
        {{- if ne $name "readiness" }}
        # A process that hangs is not worth the grace period of the pod.
        terminationGracePeriodSeconds: {{ min 60 (int $.Values.terminationGracePeriodSeconds) }}
        {{- end }}
      {{- end }}
      lifecycle:
        preStop:
          exec:
            command: [/usr/local/bin/larder, prestop]
      resources:
        {{- toYaml .Values.resources | nindent 8 }}
      # The node reads its memory limit when it starts.
      resizePolicy:
        - resourceName: memory
          restartPolicy: RestartContainer
      securityContext:
        {{- include "larder.containerSecurity" . | nindent 8 }}
      volumeMounts:
        - name: data
          mountPath: /var/lib/larder
        - name: config
          mountPath: /etc/larder/config
          readOnly: true
        - name: scale
          mountPath: /etc/larder/scale
          readOnly: true
        {{- if .Values.keys.enabled }}
        - name: keys
          mountPath: /etc/larder/keys
          {{- if .Values.keys.existingSecret }}
          readOnly: true
          {{- end }}
        {{- end }}
        {{- with .Values.extraVolumeMounts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    {{- range .Values.sidecars }}
    {{- include "larder.extraContainer" . | nindent 4 }}
    {{- end }}
  volumes:
    {{- if not .Values.persistence.enabled }}
    - name: data
      {{- with .Values.ephemeral }}
      {{- if or .medium .sizeLimit }}
      emptyDir:
        {{- with .medium }}
        medium: {{ . }}
        {{- end }}
        {{- with .sizeLimit }}
        sizeLimit: {{ . | quote }}
        {{- end }}
      {{- else }}
      emptyDir: {}
      {{- end }}
      {{- end }}
    {{- else if $daemonset }}
    - name: data
      hostPath:
        path: {{ .Values.daemonset.hostPath | quote }}
        type: DirectoryOrCreate
    {{- end }}
    - name: config
      configMap:
        name: {{ include "larder.fullname" . }}-config
    - name: scale
      configMap:
        name: {{ include "larder.shardName" . }}-scale
    {{- if .Values.keys.enabled }}
    - name: keys
      {{- if .Values.tls.existingSecret }}
      {{- $certificates := list .Values.tls.existingSecret "ca.crt" "tls.crt" "tls.key" }}
      {{- $tokens := list .Values.keys.existingSecret "token" "admin-token" }}
      projected:
        sources:
          {{- include "larder.secretSource" $certificates | nindent 10 }}
          {{- include "larder.secretSource" $tokens | nindent 10 }}
      {{- else if .Values.keys.existingSecret }}
      secret:
        secretName: {{ .Values.keys.existingSecret | quote }}
      {{- else }}
      # The node copies the Secret to this directory, because the Secret does not exist before the
      # first node makes it.
      emptyDir:
        medium: Memory
        sizeLimit: 1Mi
      {{- end }}
    {{- end }}
    {{- with .Values.extraVolumes }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end -}}

{{/* A container from the values, as an item of a list. */}}
{{- define "larder.extraContainer" -}}
{{- $security := .securityContext | default (include "larder.containerSecurity" . | fromYaml) -}}
{{- set (deepCopy .) "securityContext" $security | list | toYaml -}}
{{- end -}}

{{/* What the pods of backups and of `helm test` have in common. Arguments: the context, and the
     values for these pods. */}}
{{- define "larder.clientPod" -}}
{{- $own := index . 1 -}}
{{- with index . 0 -}}
# The log of each attempt stays with its pod.
restartPolicy: Never
serviceAccountName: {{ include "larder.serviceAccountName" . | quote }}
automountServiceAccountToken: false
enableServiceLinks: false
{{- with $own.priorityClassName }}
priorityClassName: {{ . | quote }}
{{- end }}
{{- with .Values.daemonset.hostAliases }}
# The pod connects to every node by its name.
hostAliases:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with include "larder.pullSecrets" . }}
imagePullSecrets:
  {{- . | nindent 2 }}
{{- end }}
securityContext:
  {{- include "larder.podSecurity" . | nindent 2 }}
{{- with .Values.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}
{{- end -}}

{{/* The affinity preset, combined with the value `affinity`; may be empty. */}}
{{- define "larder.affinity" -}}
{{- $affinity := deepCopy .Values.affinity -}}
{{- if and (ne .Values.antiAffinity "none") (ne .Values.mode "daemonset") -}}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "larder.selector" . | fromYaml)) -}}
{{- $anti := default dict $affinity.podAntiAffinity -}}
{{- if eq .Values.antiAffinity "hard" -}}
{{- $key := "requiredDuringSchedulingIgnoredDuringExecution" -}}
{{- $_ := set $anti $key (append (default list (get $anti $key)) $term) -}}
{{- else -}}
{{- $key := "preferredDuringSchedulingIgnoredDuringExecution" -}}
{{- $_ := set $anti $key (append (default list (get $anti $key)) (dict "weight" 100 "podAffinityTerm" $term)) -}}
{{- end -}}
{{- $_ := set $affinity "podAntiAffinity" $anti -}}
{{- end -}}
{{- if $affinity }}{{ toYaml $affinity }}{{ end -}}
{{- end -}}
