{{- $name := include "flyq.name" . }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-headless
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "flyq.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Brokers must find each other before they are ready, and while they stop.
  publishNotReadyAddresses: true
  selector: {{- include "flyq.brokerLabels" . | nindent 4 }}
  ports:
    - {name: probes, port: 7170}
    - {name: client, port: 7171}
    - {name: peer, port: 7172}
    - {name: raft, port: 7173}
    {{- if .Values.kafka.enabled }}
    - {name: kafka, port: 9092}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "flyq.labels" . | nindent 4 }}
spec:
  selector: {{- include "flyq.brokerLabels" . | nindent 4 }}
  ports:
    - {name: client, port: 7171}
    {{- if .Values.kafka.enabled }}
    - {name: kafka, port: 9092}
    {{- end }}
{{- with .Values.external }}{{ if .enabled }}{{ range $ordinal := until (int $.Values.replicas) }}
{{- $external := $.Values.external }}
{{- $nodePort := eq $external.type "NodePort" }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-external-{{ $ordinal }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "flyq.labels" $ | nindent 4 }}
  {{- with $external.annotations }}
  annotations: {{ toJson . | replace "{ordinal}" (toString $ordinal) }}
  {{- end }}
spec:
  type: {{ $external.type }}
  {{- with $external.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  # A broker can lead partitions before its pod is ready.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ $ordinal }}
  ports:
    - name: client
      port: {{ int $external.port }}
      targetPort: 7181
      {{- if $nodePort }}
      nodePort: {{ add $external.port $ordinal }}
      {{- end }}
    {{- if $.Values.kafka.enabled }}
    - name: kafka
      port: {{ int $external.kafkaPort }}
      targetPort: 9094
      {{- if $nodePort }}
      nodePort: {{ add $external.kafkaPort $ordinal }}
      {{- end }}
    {{- end }}
{{- end }}{{ end }}{{ end }}
