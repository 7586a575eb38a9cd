{{- include "larder.defaults" . -}}
{{- $own := .Values.readReplicas -}}
{{- range $replicas := .ReplicaSets }}
{{- $values := .Values }}
{{- $name := include "larder.workloadName" $replicas }}
{{- $selector := include "larder.selector" $replicas }}
---
{{ include "larder.statefulSet" $replicas }}
{{- range $headless := list true false }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}{{ if $headless }}-headless{{ end }}
  {{- $annotations := ternary $own.headlessAnnotations $own.serviceAnnotations $headless }}
  {{- include "larder.metadata" (dict "of" $replicas "annotations" $annotations) | nindent 2 }}
spec:
  type: ClusterIP
  {{- if $headless }}
  clusterIP: None
  {{- end }}
  # A read replica without a leader is unready, but still serves `local` reads.
  publishNotReadyAddresses: {{ or $headless $own.serveUnready }}
  {{- with include "larder.ipFamilies" $replicas }}
  {{- . | nindent 2 }}
  {{- end }}
  selector:
    {{- $selector | nindent 4 }}
  ports:
    - {name: client, port: 7400, targetPort: client}
    {{- if $headless }}
    - {name: peer, port: 7401, targetPort: peer}
    {{- end }}
    {{- if $values.redis.enabled }}
    - {name: redis, port: 6379, targetPort: redis}
    {{- end }}
{{- end }}
{{- if $values.networkPolicy.enabled }}
---
{{ include "larder.networkPolicy" $replicas }}
{{- end }}
{{- if and $own.promoted $values.podDisruptionBudget.enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  {{- include "larder.metadata" (dict "of" $replicas) | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
{{- end }}
{{- end }}
