{{/* A value that an earlier release lacks may be absent: `helm upgrade --reuse-values` adds no defaults. */}}

{{/*
The prefix of all names. It has at most 40 characters, so that suffixes fit, and is a valid Service name and a
string in YAML. A name that has to be changed for that gets a hash, so that releases stay distinct.
*/}}
{{- define "flyq.name" -}}
{{- $name := .Values.fullnameOverride | default (ternary .Release.Name (printf "%s-flyq" .Release.Name) (contains "flyq" .Release.Name)) -}}
{{- if and (regexMatch "^[a-z][-a-z0-9]{0,39}$" $name) (not (regexMatch "^(y|n|yes|no|on|off|true|false|null)$" $name)) -}}
{{- $name -}}
{{- else -}}
{{- $valid := ternary $name (printf "flyq-%s" $name) (regexMatch "^[a-z]" $name) | replace "." "-" -}}
{{- printf "%s-%s" ($valid | trunc 31 | trimAll "-") (sha256sum $name | trunc 8) -}}
{{- end -}}
{{- end }}

{{- define "flyq.voters" -}}
{{- int .Values.voters | default (ternary 1 3 (eq (int .Values.replicas) 1)) -}}
{{- end }}

{{/*
What `lookup` finds of an existing cluster, as JSON: its founding and its current number of voters. The Secret
outlives an uninstall.
*/}}
{{- define "flyq.installed" -}}
{{- $found := dict -}}
{{- $name := include "flyq.name" . -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}
{{- $founders := dig "spec" "selector" "matchLabels" "flyq/voters" "" . -}}
{{- $wanted := dig "metadata" "annotations" "flyq/wanted-voters" "" . -}}
{{- $found = dict "founders" $founders "voters" ($wanted | default $founders) "running" true -}}
{{- else }}{{ with lookup "v1" "Secret" .Release.Namespace (printf "%s-cluster" $name) -}}
{{- $cluster := dig "data" "cluster.json" "" . | b64dec | fromJson -}}
{{- $found = dict "founders" $cluster.voters "voters" ($cluster.current_voters | default list | len | default $cluster.voters) -}}
{{- end }}{{ end -}}
{{- toJson $found -}}
{{- end }}

{{- define "flyq.founders" -}}
{{- int .Values.initialVoters | default (include "flyq.installed" . | fromJson).founders | default (include "flyq.voters" .) -}}
{{- end }}

{{- define "flyq.serviceHost" -}}
{{ include "flyq.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "flyq.podDomain" -}}
{{ include "flyq.name" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The Secret whose ca.crt verifies the brokers for clients inside Kubernetes. */}}
{{- define "flyq.authoritySecret" -}}
{{ .Values.tls.existingSecret | default (printf "%s-authority" (include "flyq.name" .)) }}
{{- end }}

{{- define "flyq.commonLabels" -}}
app.kubernetes.io/name: flyq
flyq/cluster: {{ include "flyq.name" . | quote }}
{{- end }}

{{- define "flyq.labels" -}}
{{ include "flyq.commonLabels" . }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* Selects the brokers' pods, and not those of the Jobs. */}}
{{- define "flyq.brokerLabels" -}}
{{ include "flyq.commonLabels" . }}
app.kubernetes.io/component: broker
{{- end }}

{{/* The settings that flyq/app/kubernetes/pod.py reads. Scaling does not change them, so it restarts no pod. */}}
{{- define "flyq.settings" -}}
{{- $name := include "flyq.name" . -}}
{{- $namespace := .Release.Namespace -}}
{{- $settings := dict
  "name" $name
  "namespace" $namespace
  "voters" (include "flyq.founders" . | int)
  "host" (printf "%s-{ordinal}.%s" $name (include "flyq.podDomain" .))
  "names" (list (include "flyq.serviceHost" .) (printf "%s.%s.svc" $name $namespace) (printf "%s.%s" $name $namespace) $name)
  "kafka" .Values.kafka.enabled
  "tlsDirectory" (ternary "/etc/flyq/tls" "" (ne .Values.tls.existingSecret ""))
  "metricsToken" .Values.metrics.enabled
  "graceSeconds" (int .Values.terminationGracePeriodSeconds)
  "config" .Values.config
  "dnsCacheSeconds" (ternary .Values.dnsCacheSeconds 30 (hasKey .Values "dnsCacheSeconds") | int)
  "rackLabel" (.Values.rackNodeLabel | default "")
-}}
{{- if kindIs "bool" .Values.tls.caKeyOnVolumes }}{{ $_ := set $settings "caKeyOnVolumes" .Values.tls.caKeyOnVolumes }}{{ end -}}
{{- with .Values.external }}{{ if .enabled -}}
{{- $directory := ternary "/etc/flyq/external-tls" "" (ne .existingSecret "") -}}
{{- $_ := set $settings "external" (dict "type" .type "host" .host "port" (int .port) "kafkaPort" (int .kafkaPort) "tlsDirectory" $directory) -}}
{{- end }}{{ end -}}
{{- toJson $settings -}}
{{- end }}

{{/* The fields that the brokers' and the Jobs' pods share. */}}
{{- define "flyq.podFields" -}}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  seccompProfile: {type: RuntimeDefault}
  fsGroupChangePolicy: OnRootMismatch
  {{- range $key, $value := .Values.podSecurityContext }}{{ if $value }}
  {{ $key }}: {{ toJson $value }}
  {{- end }}{{ end }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- range $key := list "nodeSelector" "tolerations" "priorityClassName" }}{{ with get $.Values $key }}
{{ $key }}: {{ toJson . }}
{{- end }}{{ end }}
{{- end }}

{{- define "flyq.containerFields" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion | toJson | trimAll "\"") | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* Quotes a variable's value or an argument, in which Kubernetes would expand $(NAME) and turn $$ into $. */}}
{{- define "flyq.literal" -}}
{{ if kindIs "invalid" . }}""{{ else }}{{ toString . | replace "$" "$$" | quote }}{{ end }}
{{- end }}

{{/* A Job's connection settings. Kubernetes starts its container once the brokers have created the Secrets. */}}
{{- define "flyq.jobEnv" -}}
- {name: FLYQ_BOOTSTRAP_SERVERS, value: "{{ include "flyq.serviceHost" . }}:7171"}
- {name: FLYQ_CLIENT__USER, value: admin}
- name: FLYQ_CLIENT__PASSWORD
  valueFrom:
    secretKeyRef: {name: {{ include "flyq.name" . }}-admin, key: password}
{{- end }}

{{- define "flyq.jobMounts" -}}
- {name: authority, mountPath: /etc/flyq/authority, readOnly: true}
- {name: tmp, mountPath: /tmp}
{{- end }}

{{- define "flyq.jobVolumes" -}}
- name: authority
  secret:
    secretName: {{ include "flyq.authoritySecret" . | quote }}
    items: [{key: ca.crt, path: ca.crt}]
    # The Secret of a certificate from a public CA has no ca.crt.
    optional: {{ ne .Values.tls.existingSecret "" }}
- {name: tmp, emptyDir: {}}
{{- end }}

{{/* Omits the amounts that are "". Null cannot remove a default in every version of Helm. */}}
{{- define "flyq.resources" -}}
{{- $resources := deepCopy . -}}
{{- range $amounts := $resources }}{{ range $key, $value := $amounts }}{{ if eq (toString $value) "" -}}
{{- $_ := unset $amounts $key -}}
{{- end }}{{ end }}{{ end -}}
{{- toJson $resources -}}
{{- end }}

{{/* The items of a list such as extraEnv. Takes its key, followed by the maps that may have it. */}}
{{- define "flyq.extra" -}}
{{- range $values := rest . }}{{ range get $values (first $) | default list }}
- {{ toJson . }}
{{- end }}{{ end -}}
{{- end }}

{{/* The labels and annotations of a Job or CronJob. Takes the root, the Job's values and the chart's annotations. */}}
{{- define "flyq.jobMetadata" -}}
{{- $job := index . 1 -}}
labels: {{ merge (include "flyq.labels" (first .) | fromYaml) ($job.labels | default dict) | toJson }}
{{- with merge (last .) ($job.annotations | default dict) }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* The labels and annotations of a Job's pod. Takes the root, the Job's values and the component's name. */}}
{{- define "flyq.jobPodMetadata" -}}
{{- $root := first . -}}
{{- $job := index . 1 -}}
{{- $own := set (include "flyq.commonLabels" $root | fromYaml) "app.kubernetes.io/component" (last .) -}}
labels: {{ merge $own ($job.podLabels | default dict) $root.Values.podLabels | toJson }}
{{- with merge dict ($job.podAnnotations | default dict) $root.Values.podAnnotations }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}
