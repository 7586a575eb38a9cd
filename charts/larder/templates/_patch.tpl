{{/* Merges the values `podPatch` and `statefulSetPatch` into what the chart renders. */}}

{{/* An object with a patch, as YAML. Arguments: the object as YAML, and the patch. */}}
{{- define "larder.patched" -}}
{{- if last . -}}
{{- $object := first . | fromYaml -}}
{{- include "larder.merge" (list $object (last . | deepCopy)) -}}
{{- toYaml $object -}}
{{- else -}}
{{- first . -}}
{{- end -}}
{{- end -}}

{{/* Changes a map in place. Arguments: the map and the patch. Helm's own functions replace every
     list, and so would drop the node's container. */}}
{{- define "larder.merge" -}}
{{- $object := first . -}}
{{- range $key, $new := last . -}}
{{- $old := get $object $key -}}
{{- if kindIs "invalid" $new -}}
{{- else if and (kindIs "map" $old) (kindIs "map" $new) -}}
{{- include "larder.merge" (list $old $new) -}}
{{- else if and (kindIs "slice" $old) (kindIs "slice" $new) (include "larder.itemName" (first $old)) -}}
{{- $items := $old -}}
{{- range $item := $new -}}
{{- $name := include "larder.itemName" $item -}}
{{- $same := dict -}}
{{- range $old -}}
{{- if and $name (eq $name (include "larder.itemName" .)) }}{{ $same = . }}{{ end -}}
{{- end -}}
{{- if $same -}}
{{- include "larder.merge" (list $same $item) -}}
{{- else -}}
{{- $items = append $items $item -}}
{{- end -}}
{{- end -}}
{{- $_ := set $object $key $items -}}
{{- else -}}
{{- $_ := set $object $key $new -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* What identifies an item of a list, or empty. A volume may have several mounts. */}}
{{- define "larder.itemName" -}}
{{- if kindIs "map" . }}{{ .mountPath | default .name | default (.metadata).name | default "" }}{{ end -}}
{{- end -}}
