{{/* Refuses the settings with which a node would exit, by the rules of src/config/settings.rs.
     Arguments: the value `config`, and the environment variables, which take precedence. */}}
{{- define "larder.checkSettings" -}}
{{- $settings := dict "heartbeat_ms" "100" "election_timeout_min_ms" "500" "election_timeout_max_ms" "700" -}}
{{- range $key, $value := first . -}}
{{- $_ := set $settings $key (ternary $value (int64 $value | toString) (kindIs "string" $value)) -}}
{{- end -}}
{{- range last . -}}
{{- /* The chart cannot know the value of a reference, and leaves it empty. */ -}}
{{- if and (hasPrefix "LARDER_" .name) (or .value .valueFrom) -}}
{{- $known := and .value (not (contains "$(" (toString .value))) -}}
{{- $_ := set $settings (trimPrefix "LARDER_" .name | lower) (ternary "" (toString .value) (not $known)) -}}
{{- end -}}
{{- end -}}

{{- $heartbeat := atoi $settings.heartbeat_ms -}}
{{- $min := atoi $settings.election_timeout_min_ms -}}
{{- $max := atoi $settings.election_timeout_max_ms -}}
{{- if and $min (lt $min (mul 3 $heartbeat)) -}}
{{- $what := printf "heartbeat_ms is %d, but election_timeout_min_ms is %d, less than three heartbeats" $heartbeat $min -}}
{{- $how := printf "set config.election_timeout_min_ms=%d and config.election_timeout_max_ms=%d" (mul 5 $heartbeat) (mul 7 $heartbeat) -}}
{{- fail (printf "%s: %s, or lower config.heartbeat_ms" $what $how) -}}
{{- else if and $max (le $max $min) -}}
{{- fail (printf "election_timeout_max_ms is %d: set config.election_timeout_max_ms above election_timeout_min_ms, which is %d" $max $min) -}}
{{- end -}}

{{- with $level := $settings.log_level -}}
{{- range splitList "," $level -}}
{{- if not (and (trim $level) (regexMatch "^([^=]*=)?((?i)off|error|warn|info|debug|trace|[+]?0*[0-5])?$" (trim .))) -}}
{{- fail (printf "log_level has the unknown level %q: set config.log_level to off, error, warn, info, debug or trace, or to target=level pairs separated by commas" .) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- range $key, $least := dict "snapshot_log_bytes" 1 "history_bytes" 3 -}}
{{- with $size := get $settings $key -}}
{{- $isSize := regexMatch "^[0-9]+( *|([.][0-9]+)? *([kKMGT]|[KMGT]i))B?$" (trim $size) -}}
{{- $quantity := regexReplaceAll "K$" (nospace $size | trimSuffix "B") "k" -}}
{{- if or (not $isSize) (lt (include "larder.quantity" $quantity | float64) (mulf $least 1048576)) -}}
{{- fail (printf "%s is %q: set config.%s to a size of %dMi or more" $key $size $key $least) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
