{{- include "larder.defaults" . -}}
{{- if .Values.backup.schedule }}
{{- $fullname := include "larder.fullname" . -}}
{{- $component := dict "app.kubernetes.io/component" "backup" -}}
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
  suspend: {{ or .Values.backup.suspend (and (eq .Values.mode "statefulset") (eq (int .Values.replicas) 0)) }}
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
        metadata:
          labels:
            {{- $labels := include "larder.releaseLabels" . | fromYaml }}
            {{- $own := merge (dict) $component .Values.backup.podLabels .Values.commonLabels }}
            {{- merge $labels $own | toYaml | nindent 12 }}
          {{- with .Values.backup.podAnnotations }}
          annotations:
            {{- toYaml . | nindent 12 }}
          {{- end }}
        spec:
          {{- include "larder.clientPod" (list . .Values.backup) | nindent 10 }}
          containers:
            - name: backup
              image: {{ include "larder.image" . | quote }}
              imagePullPolicy: {{ .Values.image.pullPolicy }}
              command: [/usr/local/bin/larder]
              args:
                - backup
                - /backups
                - --keep
                - {{ int .Values.backup.keep | quote }}
              envFrom:
                - configMapRef:
                    name: {{ $fullname }}-connection
              volumeMounts:
                - name: backups
                  mountPath: /backups
                {{- if .Values.keys.enabled }}
                - name: keys
                  mountPath: /etc/larder/keys
                  readOnly: true
                {{- end }}
              resources:
                {{- toYaml .Values.backup.resources | nindent 16 }}
              securityContext:
                {{- include "larder.containerSecurity" . | nindent 16 }}
          volumes:
            - name: backups
              persistentVolumeClaim:
                claimName: {{ default (printf "%s-backups" $fullname) .Values.backup.existingClaim | quote }}
            {{- if .Values.keys.enabled }}
            # Only an administrator may read everything.
            {{- include "larder.clientKeys" (list . "admin-token") | nindent 12 }}
            {{- end }}
{{- if not .Values.backup.existingClaim }}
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
{{- end }}
