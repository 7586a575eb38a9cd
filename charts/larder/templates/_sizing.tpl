{{/* Compares the other sizes with the memory limit, by the rules of docs/sizing.md. */}}

{{/* The usable memory for a memory limit, both in bytes, as in admission/memory_budget.rs. */}}
{{- define "larder.usableMemory" -}}
{{- $mi := 1048576 -}}
{{- $buffer := div . 64 | max (mul 8 $mi) | min (mul 64 $mi) -}}
{{- $rest := div (add (sub . (mul 256 $mi) | max 0) (sub . (mul 4096 $mi) | max 0)) 16 -}}
{{- $state := sub . (add (mul 96 $mi) (mul 5 $buffer) $rest) -}}
{{- sub $state (div $state 8) | max (div . 16) -}}
{{- end -}}

{{/* The startup probe's failureThreshold, raised to 30 s for each GiB of the memory limit. In that
     time, a disk of 50 MiB/s reads the snapshot and the log of a full node. */}}
{{- define "larder.startupFailures" -}}
{{- $limit := include "larder.quantity" .resources.limits.memory | float64 -}}
{{- $seconds := divf $limit 1073741824 | mulf 30 -}}
{{- divf $seconds .probes.startup.periodSeconds | ceil | max .probes.startup.failureThreshold -}}
{{- end -}}

{{/* The memory limit of a backup or a restore, which holds a few copies of the largest value. That
     is `value_bytes` of docs/limits.md. */}}
{{- define "larder.backupMemory" -}}
{{- $limit := include "larder.quantity" .resources.limits.memory | float64 -}}
{{- $valueMi := divf $limit 1048576 64 | minf 64 -}}
{{- mulf $valueMi 6 | ceil | add 64 | max 128 }}Mi
{{- end -}}

{{/* One line for each size that does not fit. They are no errors, because a release with little
     data works, and must be able to upgrade. */}}
{{- define "larder.sizingWarnings" -}}
{{- $values := .Values -}}
{{- $mi := 1048576 -}}
{{- $gi := 1073741824 -}}
{{- $memory := $values.resources.limits.memory -}}
{{- $limit := include "larder.bytes" (list "resources.limits.memory" $memory) | int64 -}}
{{- $usable := include "larder.usableMemory" $limit | int64 -}}
{{- $holds := printf "a node of %v holds %dMi of data" $memory (div $usable $mi) -}}
{{- $lines := list -}}

{{- /* The keyspace `default` keeps a sixteenth. */ -}}
{{- $assignable := sub $usable (div $usable 16) -}}
{{- range $shard := until .ShardCount -}}
{{- $names := list -}}
{{- $sum := 0 -}}
{{- range $name, $it := $values.keyspaces -}}
{{- /* The max memory of a spread keyspace applies on each shard. */ -}}
{{- $spread := and ($it).spread (lt $shard $.ActiveShards) -}}
{{- if and ($it).maxMemory (or $spread (eq (int ($it).shard) $shard)) -}}
{{- $names = append $names $name -}}
{{- $sum = include "larder.quantity" (trimSuffix "B" $it.maxMemory) | float64 | add $sum -}}
{{- end -}}
{{- end -}}
{{- if gt $sum $assignable -}}
{{- $lines = printf "The keyspaces of shard %d (%s) need %dMi, but a node of %v has %dMi for them, so the cluster cannot create or grow them all. Lower their maxMemory, or raise resources.limits.memory." $shard (join ", " $names) (div $sum $mi) $memory (div $assignable $mi) | append $lines -}}
{{- end -}}
{{- end -}}

{{- $request := $values.resources.requests.memory -}}
{{- if lt (include "larder.quantity" $request | default $limit | float64 | int64) $limit -}}
{{- $lines = printf "resources.requests.memory is %v, but a cache fills its limit, so Kubernetes may evict the pods. Set it to %v." $request $memory | append $lines -}}
{{- end -}}

{{- $disk := mul 5 $usable -}}
{{- $diskGi := divf $disk $gi | ceil | int -}}
{{- $size := $values.persistence.size -}}
{{- $claims := and $values.persistence.enabled (eq $values.mode "statefulset") -}}
{{- if and $claims (lt (include "larder.quantity" $size | float64 | int64) $disk) -}}
{{- $lines = printf "persistence.size is %v, but %s, and a full disk stops writes. Use volumes of %dGi; for existing ones, see Storage in the chart's README." $size $holds $diskGi | append $lines -}}
{{- end -}}
{{- $emptyDir := include "larder.diskLimit" . | default $disk | int64 -}}
{{- if lt $emptyDir $disk -}}
{{- $lines = printf "The emptyDir may take %dMi, but %s, and a full disk stops writes. Allow %dGi in ephemeral.sizeLimit and in a limit on ephemeral-storage." (div $emptyDir $mi) $holds $diskGi | append $lines -}}
{{- end -}}

{{- $backup := $values.backup -}}
{{- if and $backup.schedule (not $backup.existingClaim) (not $backup.objectStore.path) -}}
{{- /* The oldest backup is deleted only after the next one is complete. */ -}}
{{- $needed := mul $usable .ActiveShards (add1 $backup.keep) -}}
{{- if lt (include "larder.quantity" $backup.size | float64 | int64) $needed -}}
{{- $lines = printf "backup.size is %v, but the backups of a full cache may take %dGi. Raise it, or lower backup.keep." $backup.size (divf $needed $gi | ceil | int) | append $lines -}}
{{- end -}}
{{- end -}}
{{- join "\n" $lines -}}
{{- end -}}
