{{- include "larder.defaults" . -}}
{{- if eq .Values.mode "daemonset" }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ include "larder.fullname" . | quote }}
  {{- include "larder.metadata" (dict "of" .) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "larder.selector" . | nindent 6 }}
  updateStrategy:
    type: {{ .Values.updateStrategy.type }}
    {{- if eq .Values.updateStrategy.type "RollingUpdate" }}
    rollingUpdate:
      maxUnavailable: 1
    {{- end }}
  template:
    {{- include "larder.podTemplate" . | nindent 4 }}
{{- end }}
