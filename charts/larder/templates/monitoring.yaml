{{- include "larder.defaults" . -}}
{{- $fullname := include "larder.fullname" . -}}
{{- $sharded := include "larder.sharded" . -}}
{{- with .Values.metrics.podMonitor }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $fullname | quote }}
  {{- include "larder.metadata" (dict "of" $ "labels" .labels) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include (ternary "larder.selector" "larder.releaseLabels" (not $sharded)) $ | nindent 6 }}
    {{- if $sharded }}
    matchExpressions:
      - key: app.kubernetes.io/component
        operator: In
        values: [{{ include "larder.components" $ | replace "," ", " }}]
    {{- end }}
  podMetricsEndpoints:
    - port: http
      path: /metrics
      interval: {{ .interval }}
{{- if $.ReplicaSets }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $fullname }}-replica
  {{- include "larder.metadata" (dict "of" $ "labels" .labels) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- $selector := include "larder.selector" (first $.ReplicaSets) | fromYaml }}
      {{- omit $selector "app.kubernetes.io/component" | toYaml | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      path: /metrics
      interval: {{ .interval }}
{{- end }}
{{- end }}
{{- end }}
{{- with .Values.metrics.dashboard }}
{{- if .enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $fullname }}-dashboard
  {{- include "larder.metadata" (set (pick . "labels" "annotations") "of" $) | nindent 2 }}
data:
  {{- /* Grafana saves no dashboard if two have the same uid, or the same title in a folder. */}}
  {{- $place := printf "%s-%s" $.Namespace $fullname }}
  {{- $uid := printf `"uid": "larder-%s"` (sha256sum $place | trunc 16) }}
  {{- $title := printf `"title": "Larder %s in %s"` $fullname $.Namespace }}
  {{- $board := $.Files.Get "dashboards/larder.json" }}
  {{- if $sharded }}
  {{- /* A panel of shards.json changes the panel with the same id, or is added. */}}
  {{- $whole := fromJson $board }}
  {{- range $panel := $.Files.Get "dashboards/shards.json" | fromJsonArray }}
  {{- $same := dict }}
  {{- range $whole.panels }}
  {{- if eq .id $panel.id }}{{ $same = mergeOverwrite . $panel }}{{ end }}
  {{- end }}
  {{- if not $same }}{{ $_ := set $whole "panels" (append $whole.panels $panel) }}{{ end }}
  {{- end }}
  {{- $board = toPrettyJson $whole }}
  {{- end }}
  {{ $place }}.json: |
    {{- $board | trim | replace `"uid": "larder"` $uid | replace `"title": "Larder"` $title | nindent 4 }}
{{- end }}
{{- end }}
{{- with .Values.metrics.prometheusRule }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $fullname | quote }}
  {{- include "larder.metadata" (dict "of" $ "labels" .labels) | nindent 2 }}
{{- $own := . }}
spec:
  groups:
    {{- $promoted := $.Values.readReplicas.promoted }}
    {{- range concat (ternary list $.Shards $promoted) $.ReplicaSets }}
    {{- $rules := list }}
    {{- /* No write waits for a read replica, and any fault of its own makes it lag. */}}
    {{- $votes := or $promoted (not .ReadReplicas) }}
    {{- range include "larder.alerts" . | fromYamlArray }}
    {{- $applies := or $votes (has .alert (list "LarderNodeDown" "LarderLag")) }}
    {{- if and $applies (not (has .alert $own.disabledAlerts)) }}
    {{- $rules = append $rules (set . "labels" (mergeOverwrite .labels $own.alertLabels)) }}
    {{- end }}
    {{- end }}
    - name: {{ include "larder.workloadName" . | quote }}
      rules:
        {{- toYaml $rules | nindent 8 }}
    {{- end }}
{{- end }}
{{- end }}
