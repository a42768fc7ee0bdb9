{{- /* Combinations of values that the schema cannot reject with a clear message. */ -}}
{{- $replicas := int .Values.replicas -}}
{{- $voters := include "flyq.voters" . | int -}}
{{- if or (lt $replicas $voters) (and (eq $voters 1) (gt $replicas 1)) -}}
{{- $advice := ternary "replicas=1 or replicas=3" (printf "voters=%d" (ternary 1 3 (eq $replicas 1))) (eq $replicas 2) -}}
{{- fail (printf "replicas=%d does not fit %d voter(s): a cluster has one broker, or at least as many as its 3 or 5 voters; set %s" $replicas $voters $advice) -}}
{{- end -}}

{{- $installed := include "flyq.installed" . | fromJson -}}
{{- with $founders := int $installed.founders -}}
{{- $current := int $installed.voters -}}
{{- if ne $founders (include "flyq.founders" $ | int) -}}
{{- fail (printf "this cluster was created with %d voter(s): set initialVoters=%d, and use voters to change their number" $founders $founders) -}}
{{- end -}}
{{- if and (not $installed.running) (lt $replicas $current) -}}
{{- fail (printf "the cluster of Secret %s-cluster has %d voter(s): install it with replicas=%d,voters=%d, and scale it down afterwards" (include "flyq.name" $) $current (add $current (mod (add1 $current) 2)) (add $current (mod (add1 $current) 2))) -}}
{{- end -}}
{{- if and (lt $voters $current) (not $.Values.voters) -}}
{{- fail (printf "this cluster has %d voter(s). To keep them, set voters=%d and at least as many replicas. To reduce them, make sure that no topic has more than %d replica(s), and set voters=%d" $current $current $replicas $voters) -}}
{{- end -}}
{{- else -}}
{{- /* Without `lookup`, only initialVoters lets the number change, and the current one is unknown. */ -}}
{{- if and .Values.initialVoters (not .Values.voters) -}}
{{- fail "initialVoters needs voters (1, 3 or 5), so that a default cannot reduce their number; a new cluster needs neither" -}}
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

{{- range $name, $provider := .Values.config.oauth -}}
{{- if and $provider.service_accounts (pick $provider "jwks_url" "authority" "token_file") -}}
{{- fail (printf "config.oauth.%s.service_accounts determines jwks_url, authority and token_file; remove them" $name) -}}
{{- end -}}
{{- end -}}

{{- if and .Values.backup.standbySchedule (not .Values.backup.enabled) }}{{ fail "backup.standbySchedule needs backup.enabled" }}{{ end -}}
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
