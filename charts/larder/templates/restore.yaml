{{- include "larder.defaults" . -}}
{{- if .Values.restore.enabled }}
{{- $pod := include "larder.transferPod" (list . "restore" "larder.restoreSteps") -}}
# It may run again, because the cluster records that it has been restored.
apiVersion: batch/v1
kind: Job
metadata:
  {{- /* The pod of a Job cannot change, so another pod needs another name. */}}
  name: {{ include "larder.fullname" . }}-restore-{{ sha256sum $pod | trunc 8 }}
  {{- $component := dict "app.kubernetes.io/component" "restore" }}
  {{- include "larder.metadata" (dict "of" . "labels" $component) | nindent 2 }}
spec:
  backoffLimit: 6
  # A restore that has skipped refused keys is recorded too, so a retry would report success.
  podFailurePolicy:
    rules:
      - action: FailJob
        onExitCodes: {containerName: restore, operator: In, values: [3]}
        # The schema of Kubernetes 1.27 requires this field.
        onPodConditions: []
  template:
    {{- $pod | nindent 4 }}
{{- end }}
