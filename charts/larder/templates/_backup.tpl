{{/* The pods that back up and restore. With an object store, Larder and rclone take turns, and pass
     files in /backups: neither image needs a shell. */}}

{{/* The pod template of a Job, with `backup.podPatch`. Arguments: the context, the component, and
     the name of the template that lists its containers in the order in which they run. */}}
{{- define "larder.transferPod" -}}
{{- include "larder.patched" (list (include "larder.unpatchedTransferPod" .) (first .).Values.backup.podPatch) -}}
{{- end -}}

{{- define "larder.unpatchedTransferPod" -}}
{{- $component := dict "app.kubernetes.io/component" (index . 1) -}}
{{- $steps := include (index . 2) (first .) | fromYamlArray -}}
{{- with first . -}}
{{- $backup := .Values.backup -}}
metadata:
  labels:
    {{- $labels := include "larder.releaseLabels" . | fromYaml }}
    {{- $own := merge (dict) $component $backup.podLabels .Values.commonLabels }}
    {{- merge $labels $own | toYaml | nindent 4 }}
  {{- with $backup.podAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- $pod := include "larder.clientPod" (list . $backup) | fromYaml }}
  {{- if $backup.objectStore.path }}
  {{- $_ := set $pod "serviceAccountName" (include "larder.storeAccount" .) }}
  {{- end }}
  {{- toYaml $pod | nindent 2 }}
  {{- with $backup.affinity }}
  affinity:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with initial $steps }}
  initContainers:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  containers:
    {{- last $steps | list | toYaml | nindent 4 }}
  volumes:
    - name: backups
      {{- if $backup.objectStore.path }}
      {{- $backup.objectStore.workVolume | default (dict "emptyDir" dict) | toYaml | nindent 6 }}
      {{- else }}
      persistentVolumeClaim:
        claimName: {{ default (printf "%s-backups" (include "larder.fullname" .)) $backup.existingClaim | quote }}
      {{- end }}
    {{- if .Values.keys.enabled }}
    # Only an administrator may read everything.
    {{- include "larder.clientKeys" (list . "admin-token") | nindent 4 }}
    {{- end }}
{{- end -}}
{{- end -}}

{{/* The service account that reaches the object store. That of the nodes must not. */}}
{{- define "larder.storeAccount" -}}
{{- .Values.backup.objectStore.serviceAccountName | default (printf "%s-backup" (include "larder.fullname" .)) -}}
{{- end -}}

{{/* A container that runs `larder`. Arguments: the context, its name, and its arguments. */}}
{{- define "larder.larderStep" -}}
{{- $of := first . -}}
- name: {{ index . 1 }}
  image: {{ include "larder.image" $of | quote }}
  imagePullPolicy: {{ $of.Values.image.pullPolicy }}
  command: [/usr/local/bin/larder]
  args: {{ index . 2 | toJson }}
  envFrom:
    - configMapRef:
        name: {{ include "larder.fullname" $of }}-connection
  volumeMounts:
    - name: backups
      mountPath: /backups
    {{- if $of.Values.keys.enabled }}
    - name: keys
      mountPath: /etc/larder/keys
      readOnly: true
    {{- end }}
  resources:
    {{- toYaml $of.Values.backup.resources | nindent 4 }}
  securityContext:
    {{- include "larder.containerSecurity" $of | nindent 4 }}
{{- end -}}

{{/* The same for rclone, the entrypoint of its image. It gets none of Larder's credentials. */}}
{{- define "larder.rcloneStep" -}}
{{- $of := first . -}}
{{- $store := $of.Values.backup.objectStore -}}
- name: {{ index . 1 }}
  image: {{ $store.image | quote }}
  imagePullPolicy: {{ $of.Values.image.pullPolicy }}
  args: {{ index . 2 | toJson }}
  env:
    - name: RCLONE_CONFIG
      value: /dev/null
    {{- range $name, $value := $store.config }}
    - name: RCLONE_CONFIG_STORE_{{ upper $name }}
      value: {{ toString $value | quote }}
    {{- end }}
  {{- with $store.existingSecret }}
  envFrom:
    - secretRef:
        name: {{ . | quote }}
  {{- end }}
  volumeMounts:
    - name: backups
      mountPath: /backups
  resources:
    {{- toYaml $store.resources | nindent 4 }}
  securityContext:
    {{- include "larder.containerSecurity" $of | nindent 4 }}
{{- end -}}

{{/* Writes the names in the object store to a file. Of rclone's listings, only `tree` can.
     Arguments: the context, and the folder as rclone names it. */}}
{{- define "larder.listStep" -}}
{{- include "larder.rcloneStep" (list (first .) "list" (list "tree" (last .) "--level=1" "--noindent" "--noreport" "--output=/backups/listed")) -}}
{{- end -}}

{{/* Old backups are removed only after the new one has arrived. */}}
{{- define "larder.backupSteps" -}}
{{- $keep := int .Values.backup.keep | toString -}}
{{- $backup := list "backup" "/backups" -}}
{{- $waits := ternary (list "--after-restore") list .Values.restore.enabled -}}
{{- with .Values.backup.objectStore.path }}
{{- $remote := print "store:" . }}
{{- /* A standby has the values of its voters, which may return and back up again. */}}
{{- if $.Values.readReplicas.voters }}
{{- $remote = printf "%s/%s" (trimSuffix "/" $remote) $.Values.readReplicas.domain }}
{{- end }}
{{ include "larder.larderStep" (list $ "backup" (concat $backup (list "--label") $waits)) }}
{{ include "larder.rcloneStep" (list $ "upload" (list "copy" "/backups" $remote "--include=/larder-*.backup" "--verbose")) }}
{{ include "larder.listStep" (list $ $remote) }}
{{ include "larder.larderStep" (list $ "select" (list "select-backups" "/backups/listed" "/backups/chosen" "--keep" $keep "--made" "/backups")) }}
{{ include "larder.rcloneStep" (list $ "prune" (list "delete" $remote "--files-from-raw=/backups/chosen" "--verbose")) }}
{{- else }}
{{ include "larder.larderStep" (list . "backup" (concat $backup (list "--keep" $keep) $waits)) }}
{{- end }}
{{- end -}}

{{/* The Job starts together with the nodes, so its commands wait for them. */}}
{{- define "larder.restoreSteps" -}}
{{- $name := .Values.restore.backup -}}
{{- $wait := list "--timeout" "2m" -}}
{{- $file := list "/backups" "--newest" -}}
{{- with .Values.restore.path }}
{{- $remote := print "store:" . }}
{{- $named := ternary list (list "--name" $name) (empty $name) }}
{{- $file = list "/backups/restore" "--newest" }}
{{ include "larder.listStep" (list $ $remote) }}
{{ include "larder.larderStep" (list $ "select" (concat (list "select-backups" "/backups/listed" "/backups/chosen") $named $wait)) }}
{{ include "larder.rcloneStep" (list $ "download" (list "copy" $remote "/backups/restore" "--files-from-raw=/backups/chosen" "--verbose")) }}
{{- end }}
{{- with $name }}{{ $file = list (print (first $file) "/" .) }}{{ end }}
{{ include "larder.larderStep" (list . "restore" (concat (list "restore") $file (list "--once") $wait)) }}
{{- end -}}
