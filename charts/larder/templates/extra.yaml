{{- include "larder.defaults" . -}}
{{- range .Values.extraObjects }}
---
{{ tpl (toYaml .) $ }}
{{- end }}
{{- range .Values.literalObjects }}
---
{{ toYaml . }}
{{- end }}
