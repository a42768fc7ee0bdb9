{{- /* Combinations of values that the schema cannot reject with a clear message. */ -}}
{{- $replicas := int .Values.replicas -}}
{{- $voters := include "flyq.voters" . | int -}}
{{- if or (lt $replicas $voters) (and (eq $voters 1) (gt $replicas 1)) -}}
{{- fail (printf "replicas=%d does not fit %d voter(s): a cluster has one broker, or at least as many as its 3 or 5 voters" $replicas $voters) -}}
{{- end -}}

{{- /* This only improves the message. Without `lookup`, the API server refuses the StatefulSet's changed selector. */ -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "flyq.name" .) -}}
{{- $installed := dig "spec" "selector" "matchLabels" "flyq/voters" (toString $voters) . -}}
{{- if ne $installed (toString $voters) -}}
{{- fail (printf "this cluster has %s voter(s), and cannot change to %d; install another release and restore a backup into it" $installed $voters) -}}
{{- end -}}
{{- end -}}

{{- with .Values.external }}{{ if .enabled -}}
{{- $nodePort := eq .type "NodePort" -}}
{{- if not (or (contains "{ordinal}" .host) (and .host (or $nodePort (eq $replicas 1)))) -}}
{{- fail "external.host must give each broker its own name, such as flyq-{ordinal}.example.com; with NodePort, one name or address is enough" -}}
{{- end -}}
{{- if and .loadBalancerSourceRanges (ne .type "LoadBalancer") -}}
{{- fail "external.loadBalancerSourceRanges needs external.type=LoadBalancer; otherwise use networkPolicy.externalClients" -}}
{{- end -}}
{{- if and $.Values.kafka.enabled (lt (sub (max .port .kafkaPort) (min .port .kafkaPort)) (ternary $replicas 1 $nodePort)) -}}
{{- fail "external.port and external.kafkaPort overlap; with NodePort, each needs one port per broker" -}}
{{- end -}}
{{- end }}{{ end -}}

{{- with .Values.backup }}{{ if .enabled -}}
{{- if not (regexMatch (ternary "^/backup(/|$)" "^(s3|gs|az)://." (ne .existingClaim "")) .location) -}}
{{- fail "backup.location must be an s3://, gs:// or az:// URL or, with backup.existingClaim, a directory under /backup" -}}
{{- end -}}
{{- end }}{{ end -}}

{{- with .Values.apply -}}
{{- if and .content .file }}{{ fail "set apply.content or apply.file, not both" }}{{ end -}}
{{- if and .pruneUnmanaged (not .prune) }}{{ fail "apply.pruneUnmanaged needs apply.prune" }}{{ end -}}
{{- end -}}
{{- if and .Values.metrics.alerts (not .Values.metrics.enabled) }}{{ fail "metrics.alerts needs metrics.enabled" }}{{ end -}}
