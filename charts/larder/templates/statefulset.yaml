{{- include "larder.defaults" . -}}
{{- if eq .Values.mode "statefulset" }}
{{- range .Shards }}
---
{{ include "larder.patched" (list (include "larder.statefulSet" .) .Values.statefulSetPatch) }}
{{- end }}
{{- end }}

{{- define "larder.statefulSet" -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "larder.workloadName" . | quote }}
  {{- include "larder.metadata" (dict "of" .) | nindent 2 }}
spec:
  replicas: {{ int .Values.replicas }}
  # Start all pods at once. Three nodes found a cluster and a majority restores it, so no pod may
  # wait until another is ready.
  podManagementPolicy: Parallel
  serviceName: {{ include "larder.workloadName" . }}-headless
  selector:
    matchLabels:
      {{- include "larder.selector" . | nindent 6 }}
  updateStrategy:
    type: {{ .Values.updateStrategy.type }}
  template:
    {{- include "larder.podTemplate" . | nindent 4 }}
  {{- if .Values.persistence.enabled }}
  persistentVolumeClaimRetentionPolicy:
    {{- /* Lowering `shards` deletes StatefulSets. A rollback does it without any check. */}}
    whenDeleted: {{ if .Shard }}Retain{{ else }}{{ .Values.persistence.whenDeleted }}{{ end }}
    whenScaled: {{ .Values.persistence.whenScaled }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels:
          {{- /* Not commonLabels, which must be able to change. */}}
          {{- include "larder.selector" . | nindent 10 }}
          {{- with .Values.persistence.labels }}
          {{- toYaml . | nindent 10 }}
          {{- end }}
        {{- with .Values.persistence.annotations }}
        annotations:
          {{- toYaml . | nindent 10 }}
        {{- end }}
      spec:
        accessModes:
          {{- toYaml .Values.persistence.accessModes | nindent 10 }}
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ include "larder.storageClass" . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size | quote }}
  {{- end }}
{{- end }}
