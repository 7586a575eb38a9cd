{{- include "larder.defaults" . -}}
{{- /* The roles' Secrets are in this file, so that a new token and its hash match. */ -}}
{{- $tokens := dict -}}
{{- range $name, $role := .Values.roles -}}
{{- $_ := set $tokens $name (include "larder.roleToken" (list $ $name)) -}}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "larder.fullname" . }}-config
  {{- /* `helm template` and GitOps tools do not show the notes. */}}
  {{- $annotations := dict }}
  {{- with include "larder.warnings" . }}
  {{- $annotations = dict "larder/warnings" . }}
  {{- end }}
  {{- include "larder.metadata" (dict "of" . "annotations" $annotations) | nindent 2 }}
data:
  larder.toml: |
    {{- include "larder.config" . | nindent 4 }}
  {{- /* Also without roles: a running node keeps the last ones if the file disappears. */}}
  roles.toml: |
    {{- include "larder.roles" (list . $tokens) | nindent 4 }}
{{- range $name, $role := .Values.roles }}
{{- if $role.generateToken }}
---
# For the role's application. The token has no newline, so it also works as a Redis password.
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "larder.roleSecret" (list $ $name) | quote }}
  {{- include "larder.metadata" (dict "of" $) | nindent 2 }}
type: Opaque
data:
  token: {{ get $tokens $name | b64enc | quote }}
{{- end }}
{{- end }}
{{- range .Shards }}
---
# The settings that scaling changes. Pods see the new file in their mount without a restart.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "larder.shardName" . }}-scale
  {{- include "larder.metadata" (dict "of" .) | nindent 2 }}
data:
  scale.toml: |
    seeds = {{ include "larder.seeds" . | quote }}
    {{- if eq .Values.mode "statefulset" }}
    replicas = {{ int .Values.replicas }}
    {{- /* Also with one shard: pods that still list removed shards must not send data there. */}}
    {{- if eq .Shard 0 }}
    active_shards = {{ $.ActiveShards }}
    {{- end }}
    {{- end }}
{{- end }}
{{- if include "larder.sharded" . }}
---
# The leader of shard 0 lists the shards that have data in `data.used`, and the chart then keeps
# them. This manifest has no `data`, so an upgrade leaves the key alone.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "larder.fullname" . }}-shards
  {{- include "larder.metadata" (dict "of" .) | nindent 2 }}
{{- end }}
---
# Client pods import this with `envFrom`. From the keys' Secret they take `password` as a variable,
# or mount `ca.crt` and `token`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "larder.fullname" . }}-connection
  {{- include "larder.metadata" (dict "of" .) | nindent 2 }}
data:
  {{- $service := include "larder.fullname" . }}
  LARDER_ENDPOINTS: {{ printf "%s:7400" (include "larder.dnsName" (list . $service)) | quote }}
  LARDER_CLIENT_PORT: "7400"
  LARDER_PROTOCOL: grpc
  {{- if .Values.redis.enabled }}
  {{- $scheme := ternary "rediss" "redis" (eq (include "larder.redisProtocol" .) "tls") }}
  LARDER_REDIS_URL: {{ printf "%s://%s:6379" $scheme (include "larder.dnsName" (list . $service)) | quote }}
  {{- end }}
  {{- if .Values.keys.enabled }}
  LARDER_KEYS_DIR: /etc/larder/keys
  {{- end }}
  {{- with .Values.tls.name }}
  LARDER_TLS_NAME: {{ . | quote }}
  {{- end }}
