{{- include "larder.defaults" . -}}
{{- if and .Values.networkPolicy.enabled (eq .Values.mode "statefulset") }}
{{- range .Shards }}
---
{{ include "larder.networkPolicy" . }}
{{- end }}
{{- end }}

{{- define "larder.networkPolicy" -}}
{{- $shard := . -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "larder.workloadName" . | quote }}
  {{- include "larder.metadata" (dict "of" .) | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "larder.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # Without keys, the peer port has no other authentication.
    - from:
        - podSelector:
            matchLabels:
              {{- include "larder.selector" . | nindent 14 }}
        {{- if .Values.readReplicas.count }}
        - podSelector:
            matchLabels:
              {{- $others := set (omit . "ReadReplicas") "ReadReplicas" (not .ReadReplicas) }}
              {{- include "larder.selector" $others | nindent 14 }}
        {{- end }}
        {{- with .Values.networkPolicy.peers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      ports:
        - protocol: TCP
          port: peer
    - ports:
        - protocol: TCP
          port: client
        {{- if .Values.redis.enabled }}
        - protocol: TCP
          port: redis
        {{- end }}
        {{- if .Values.redis.cluster }}
        - protocol: TCP
          port: {{ include "larder.clusterPort" . }}
        {{- end }}
      {{- with .Values.networkPolicy.clients }}
      from:
        {{- /* This includes the nodes of the other shards. */}}
        - podSelector:
            matchLabels:
              {{- include "larder.releaseLabels" $shard | nindent 14 }}
        - podSelector:
            matchLabels:
              larder/client: {{ include "larder.fullname" $shard | quote }}
        {{- if $shard.Values.readReplicas.count }}
        - podSelector:
            matchLabels:
              {{- $replicas := set (omit $shard "ReadReplicas") "ReadReplicas" true }}
              {{- omit (include "larder.selector" $replicas | fromYaml) "app.kubernetes.io/component" | toYaml | nindent 14 }}
        {{- end }}
        {{- toYaml . | nindent 8 }}
      {{- end }}
    - ports:
        - protocol: TCP
          port: http
      {{- with .Values.networkPolicy.http }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
