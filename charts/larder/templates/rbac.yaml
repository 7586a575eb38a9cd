{{- include "larder.defaults" . -}}
{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "larder.serviceAccountName" . | quote }}
  {{- $annotations := .Values.serviceAccount.annotations }}
  {{- include "larder.metadata" (dict "of" . "annotations" $annotations) | nindent 2 }}
# Each pod requests the token itself if it needs one.
automountServiceAccountToken: false
{{- end }}
{{- if include "larder.usesApi" . }}
{{- range .Shards }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "larder.shardName" . | quote }}
  {{- include "larder.metadata" (dict "of" .) | nindent 2 }}
rules:
  {{- if include "larder.readsReplicas" . }}
  # A pod that stops reads the replicas to decide whether it leaves the cluster or restarts.
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [{{ include "larder.shardName" . | quote }}]
    verbs: [get]
  # The ConfigMap with the cluster's id prevents a second cluster if all seeds lose their data.
  # Kubernetes cannot restrict `create` to a name.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [create]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ include "larder.shardName" . }}-cluster]
    verbs: [get, patch]
  {{- if and (include "larder.sharded" .) (eq .Shard 0) }}
  # The leader lists the shards that have data.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ include "larder.shardName" . }}-shards]
    verbs: [get, patch]
  {{- end }}
  {{- end }}
  {{- if include "larder.makesKeys" . }}
  # The first node makes the Secret with the keys, and the others read it. A new release may add a
  # key to it.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ include "larder.keysSecret" . | quote }}]
    verbs: [get, patch]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "larder.shardName" . | quote }}
  {{- include "larder.metadata" (dict "of" .) | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "larder.shardName" . | quote }}
subjects:
  - kind: ServiceAccount
    name: {{ include "larder.serviceAccountName" . | quote }}
    namespace: {{ .Namespace | quote }}
{{- end }}
{{- end }}
