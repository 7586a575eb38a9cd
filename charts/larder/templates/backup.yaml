{{- include "larder.defaults" . -}}
{{- $fullname := include "larder.fullname" . -}}
{{- $component := dict "app.kubernetes.io/component" "backup" -}}
{{- $store := .Values.backup.objectStore -}}
{{- if .Values.backup.schedule }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $fullname }}-backup
  {{- include "larder.metadata" (dict "of" . "labels" $component) | nindent 2 }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  {{- with .Values.backup.timeZone }}
  timeZone: {{ . | quote }}
  {{- end }}
  # Without nodes there is nothing to back up.
  suspend: {{ or .Values.backup.suspend (and (eq .Values.mode "statefulset") (eq (int .Values.replicas) 0) (not .Values.readReplicas.promoted)) }}
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 3
  jobTemplate:
    {{- with .Values.commonLabels }}
    metadata:
      labels:
        {{- toYaml . | nindent 8 }}
    {{- end }}
    spec:
      backoffLimit: 3
      # Ends a pod that cannot start or never ends, because no other backup begins before that.
      activeDeadlineSeconds: {{ int .Values.backup.deadlineSeconds }}
      template:
        {{- include "larder.transferPod" (list . "backup" "larder.backupSteps") | nindent 8 }}
{{- end }}
{{- if not (or .Values.backup.schedule .Values.restore.enabled) }}
{{- else if $store.path }}
{{- if not $store.serviceAccountName }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "larder.storeAccount" . }}
  {{- $annotations := $store.serviceAccountAnnotations }}
  {{- include "larder.metadata" (dict "of" . "labels" $component "annotations" $annotations) | nindent 2 }}
automountServiceAccountToken: false
{{- end }}
{{- else if not .Values.backup.existingClaim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $fullname }}-backups
  {{- /* The backups outlive the release and the schedule. */}}
  {{- $kept := merge (dict "helm.sh/resource-policy" "keep") .Values.backup.claimAnnotations }}
  {{- $labels := merge (dict) $component .Values.backup.claimLabels }}
  {{- include "larder.metadata" (dict "of" . "labels" $labels "annotations" $kept "noPrune" true) | nindent 2 }}
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.backup.storageClass }}
  storageClassName: {{ include "larder.storageClass" . }}
  {{- end }}
  resources:
    requests:
      storage: {{ .Values.backup.size | quote }}
{{- end }}
