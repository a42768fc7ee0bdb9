{{- with .Values.networkPolicy }}{{ if .enabled }}
{{- $brokers := dict "matchLabels" (include "flyq.brokerLabels" $ | fromYaml) }}
{{- $release := dict "matchLabels" (include "flyq.commonLabels" $ | fromYaml) }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "flyq.name" $ }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "flyq.labels" $ | nindent 4 }}
spec:
  podSelector: {{ toJson $brokers }}
  policyTypes: [Ingress]
  ingress:
    # The kubelet's probes need no rule: a pod's own node is always admitted.
    - ports: [{port: 7170}, {port: 7172}, {port: 7173}]
      from:
        - podSelector: {{ toJson $brokers }}
    - ports: [{port: 7171}{{ if $.Values.kafka.enabled }}, {port: 9092}{{ end }}]
      {{- with .clients }}
      from: {{ prepend . (dict "podSelector" $release) | toJson }}
      {{- end }}
    {{- if $.Values.external.enabled }}
    - ports: [{port: 7181}{{ if $.Values.kafka.enabled }}, {port: 9094}{{ end }}]
      {{- with .externalClients }}
      from: {{ toJson . }}
      {{- end }}
    {{- end }}
{{- end }}{{ end }}
