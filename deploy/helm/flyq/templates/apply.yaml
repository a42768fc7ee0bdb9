{{- with .Values.apply }}{{ if or .content .file }}
{{- $name := include "flyq.name" $ }}
{{- $content := deepCopy .content }}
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
  labels: {{- include "flyq.labels" $ | nindent 4 }}
  annotations:
    # Not after a rollback: with pruning, the earlier file would delete the topics that were added since.
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  backoffLimit: 3
  # Exit code 2 is a mistake in the file, which another attempt would not fix.
  podFailurePolicy:
    rules:
      - {action: FailJob, onExitCodes: {operator: In, values: [2]}}
  template:
    metadata:
      labels:
        {{- include "flyq.commonLabels" $ | nindent 8 }}
        app.kubernetes.io/component: apply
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
            {{- end }}
          env: {{- include "flyq.jobEnv" $ | nindent 12 }}
          resources: {{- toYaml .resources | nindent 12 }}
          volumeMounts:
            {{- include "flyq.jobMounts" $ | nindent 12 }}
            - {name: file, mountPath: /etc/flyq/apply, readOnly: true}
            {{- range $index, $secret := .secrets }}
            - {name: secret-{{ $index }}, mountPath: /secrets/{{ $secret }}, readOnly: true}
            {{- end }}
      volumes:
        {{- include "flyq.jobVolumes" $ | nindent 8 }}
        - {name: file, configMap: {name: {{ $name }}-apply}}
        {{- range $index, $secret := .secrets }}
        - {name: secret-{{ $index }}, secret: {secretName: {{ quote $secret }}, defaultMode: 288}}  # mode 0440
        {{- end }}
{{- end }}{{ end }}
