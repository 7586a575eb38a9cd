{{- include "larder.defaults" . -}}
{{- $promoted := .Values.readReplicas.promoted -}}
{{- if or (eq .Values.mode "daemonset") (gt (int .Values.replicas) 0) $promoted }}
# `helm test`: writes and reads through the client Service, like any client.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "larder.fullname" . }}-check
  {{- $labels := merge (dict "app.kubernetes.io/component" "test") .Values.test.podLabels }}
  {{- /* The pod is kept after the test, so that `helm test --logs` can show its output. */}}
  {{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation" }}
  {{- $hook = merge $hook .Values.test.podAnnotations }}
  {{- include "larder.metadata" (dict "of" . "labels" $labels "annotations" $hook) | nindent 2 }}
spec:
  {{- include "larder.clientPod" (list . .Values.test) | nindent 2 }}
  containers:
    - name: check
      image: {{ include "larder.image" . | quote }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: [/usr/local/bin/larder]
      args:
        - check
        {{- $voters := list }}
        {{- range ternary .ReplicaSets .Shards $promoted }}
        {{- $voters = append $voters (include "larder.voters" .) | uniq }}
        {{- end }}
        {{- /* The flag applies to every shard. */}}
        {{- if and (eq .Values.mode "statefulset") (eq (len $voters) 1) }}
        - --expect-voters
        - {{ first $voters | quote }}
        {{- end }}
        {{- if include "larder.sharded" . }}
        - --expect-shards
        - {{ len .Shards | quote }}
        {{- end }}
        - --timeout
        - 30s
      envFrom:
        - configMapRef:
            name: {{ include "larder.fullname" . }}-connection
      {{- if .Values.keys.enabled }}
      volumeMounts:
        - name: keys
          mountPath: /etc/larder/keys
          readOnly: true
      {{- end }}
      resources:
        {{- toYaml .Values.test.resources | nindent 8 }}
      securityContext:
        {{- include "larder.containerSecurity" . | nindent 8 }}
  {{- if .Values.keys.enabled }}
  volumes:
    {{- include "larder.clientKeys" (list . "token") | nindent 4 }}
  {{- end }}
{{- end }}
