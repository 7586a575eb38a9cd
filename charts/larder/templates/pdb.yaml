{{- include "larder.defaults" . -}}
{{- if and .Values.podDisruptionBudget.enabled (eq .Values.mode "statefulset") }}
{{- range .Shards }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "larder.shardName" . | quote }}
  {{- include "larder.metadata" (dict "of" .) | nindent 2 }}
spec:
  # One node at a time. A fixed minAvailable would be wrong after scaling.
  maxUnavailable: 1
  {{- if le (int .Values.replicas) 1 }}
  # Otherwise a single node could not be evicted while it is not ready.
  unhealthyPodEvictionPolicy: AlwaysAllow
  {{- end }}
  selector:
    matchLabels:
      {{- include "larder.selector" . | nindent 6 }}
{{- end }}
{{- end }}
