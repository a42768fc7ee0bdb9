{{- if .Values.metrics.enabled }}
{{- $name := include "flyq.name" . }}
{{- $labels := merge (include "flyq.labels" . | fromYaml) .Values.metrics.labels }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "flyq.brokerLabels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: client
      scheme: https
      interval: {{ .Values.metrics.interval }}
      authorization:
        credentials: {name: {{ $name }}-metrics, key: token}
      tlsConfig:
        serverName: {{ include "flyq.serviceHost" . }}
        ca:
          secret: {name: {{ include "flyq.authoritySecret" . | quote }}, key: ca.crt}
      # The alerts and dashboards select by these labels. A pod keeps its name, but not its address.
      relabelings:
        - {action: replace, targetLabel: job, replacement: flyq}
        - {action: replace, targetLabel: cluster, replacement: "{{ .Release.Namespace }}/{{ $name }}"}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- if .Values.metrics.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- toYaml $labels | nindent 4 }}
{{- $alerts := .Files.Get "files/alerts.yml" | fromYaml }}
{{- range $group := $alerts.groups }}{{ range .rules }}
{{- if and (eq (get . "alert") "FlyqBackupMissing") (not $.Values.backup.enabled) }}
{{- $_ := set $group "rules" (without $group.rules .) }}
{{- end }}
{{- end }}{{ end }}
spec: {{- toYaml $alerts | nindent 2 }}
{{- end }}
{{- end }}
