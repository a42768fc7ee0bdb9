{{- with .Values.apply }}{{ if and (or .content .file) (not $.Values.backup.standbySchedule) }}
{{- $name := include "flyq.name" $ }}
{{- $content := deepCopy .content }}
{{- range $section := list "topics" "users" }}
{{- $entries := get $content $section }}
{{- if kindIs "slice" $entries }}
{{- $byName := dict }}
{{- range $entries }}
{{- if hasKey $byName .name }}{{ fail (printf "apply.content.%s lists %s twice" $section .name) }}{{ end }}
{{- $_ := set $byName .name (omit . "name") }}
{{- end }}
{{- $_ := set $content $section $byName }}
{{- else if and (eq $section "topics") (kindIs "map" $entries) (has $section $.Values.apply.prune) (contains "/charts/" $.Template.BasePath) }}
{{- /* Helm 4 always drops the nulls in a parent chart's values, so fail before the Job does. */}}
{{- fail (printf "apply.content.%s must be a list, such as [{name: a}, {name: b}], to be pruned in a subchart: Helm can drop a key that has no value, and pruning would then delete that entry" $section) }}
{{- end }}
{{- end }}
{{- /* List the scraper's user, so that pruning keeps it. */}}
{{- if and $.Values.metrics.enabled (hasKey $content "users") }}
{{- $_ := set $content.users "flyq-metrics" dict }}
{{- end }}
{{- if and $.Values.metrics.enabled (hasKey $content "acls") }}
{{- $_ := set $content "acls" (append $content.acls (dict "principal" "User:flyq-metrics" "operations" (list "describe") "cluster" true)) }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-apply
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "flyq.labels" $ | nindent 4 }}
data:
  cluster: {{ .file | default (toPrettyJson $content) | toJson }}
---
# The brokers do not depend on this hook, so it also works with `helm install --wait`.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-apply
  namespace: {{ $.Release.Namespace | quote }}
  {{- /* Not after a rollback: with pruning, the earlier file would delete the topics that were added since. */}}
  {{- $hook := dict "helm.sh/hook" "post-install,post-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation" }}
  {{- include "flyq.jobMetadata" (list $ . $hook) | nindent 2 }}
spec:
  backoffLimit: 3
  # Exit code 2 is a mistake in the file, which another attempt would not fix.
  podFailurePolicy:
    rules:
      - {action: FailJob, onExitCodes: {operator: In, values: [2]}}
  template:
    metadata: {{- include "flyq.jobPodMetadata" (list $ . "apply") | nindent 6 }}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      {{- include "flyq.podFields" $ | nindent 6 }}
      containers:
        - name: apply
          {{- include "flyq.containerFields" $ | nindent 10 }}
          args:
            - kubernetes
            - job
            - --tls-dir=/etc/flyq/authority
            - --brokers={{ int $.Values.replicas }}
            - apply
            - /etc/flyq/apply/cluster
            - --yes
            {{- range .prune }}
            - --prune={{ . }}
            {{- /* A template cannot tell whether a key was dropped, so the Job refuses to delete. Helm never changes a list. */}}
            {{- if kindIs "map" (get $.Values.apply.content .) }}
            - --helm-map={{ . }}
            {{- end }}
            {{- end }}
            {{- if .pruneUnmanaged }}
            - --prune-unmanaged
            {{- end }}
          env:
            {{- include "flyq.jobEnv" $ | nindent 12 }}
            {{- include "flyq.extra" (list "extraEnv" $.Values .) | indent 12 }}
          {{- with include "flyq.extra" (list "extraEnvFrom" $.Values .) }}
          envFrom: {{- indent 12 . }}
          {{- end }}
          resources: {{ include "flyq.resources" .resources }}
          volumeMounts:
            {{- include "flyq.jobMounts" $ | nindent 12 }}
            - {name: file, mountPath: /etc/flyq/apply, readOnly: true}
            {{- range $index, $secret := .secrets }}
            - {name: secret-{{ $index }}, mountPath: /secrets/{{ $secret }}, readOnly: true}
            {{- end }}
            {{- include "flyq.extra" (list "extraVolumeMounts" $.Values .) | indent 12 }}
      volumes:
        {{- include "flyq.jobVolumes" $ | nindent 8 }}
        - {name: file, configMap: {name: {{ $name }}-apply}}
        {{- range $index, $secret := .secrets }}
        - {name: secret-{{ $index }}, secret: {secretName: {{ quote $secret }}, defaultMode: 288}}  # mode 0440
        {{- end }}
        {{- include "flyq.extra" (list "extraVolumes" $.Values .) | indent 8 }}
{{- end }}{{ end }}
