{{- $name := include "flyq.name" . }}
{{- $secrets := dict "tls" .Values.tls.existingSecret "external-tls" (ternary .Values.external.existingSecret "" .Values.external.enabled) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "flyq.labels" . | nindent 4 }}
  annotations:
    flyq/wanted-voters: {{ include "flyq.voters" . | quote }}
spec:
  replicas: {{ int .Values.replicas }}
  serviceName: {{ $name }}-headless
  # No broker becomes ready without a quorum, so they must start together.
  podManagementPolicy: Parallel
  # Without `rollingUpdate`, a pod that is deleted during a stalled update can return with the old template.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 0}}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels:
      {{- include "flyq.brokerLabels" . | nindent 6 }}
      # A selector is immutable, so this stays the number with which the cluster was created. If the API server
      # refuses a change here, set initialVoters to that number.
      flyq/voters: {{ include "flyq.founders" . | quote }}
  template:
    metadata:
      {{- $labels := include "flyq.brokerLabels" . | fromYaml }}
      labels: {{- merge $labels (dict "flyq/voters" (include "flyq.founders" .)) .Values.podLabels | toYaml | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ $name }}
      terminationGracePeriodSeconds: {{ int .Values.terminationGracePeriodSeconds }}
      # As process 1, the broker would miss a SIGTERM that arrives while Python starts, and run for the whole grace period.
      shareProcessNamespace: true
      {{- include "flyq.podFields" . | nindent 6 }}
      {{- $brokers := dict "matchLabels" (include "flyq.brokerLabels" . | fromYaml) }}
      {{- $node := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $brokers }}
      {{- $apart := ternary
        (dict "requiredDuringSchedulingIgnoredDuringExecution" (list $node))
        (dict "preferredDuringSchedulingIgnoredDuringExecution" (list (dict "weight" 100 "podAffinityTerm" $node)))
        (eq .Values.spread "required") }}
      affinity: {{- mergeOverwrite (dict "podAntiAffinity" (.Values.affinity.podAntiAffinity | default $apart)) .Values.affinity | toYaml | nindent 8 }}
      {{- $zones := dict "maxSkew" 1 "topologyKey" "topology.kubernetes.io/zone" "whenUnsatisfiable" "ScheduleAnyway" "labelSelector" $brokers }}
      topologySpreadConstraints: {{- .Values.topologySpreadConstraints | default (list $zones) | toYaml | nindent 8 }}
      containers:
        - name: flyq
          {{- include "flyq.containerFields" . | nindent 10 }}
          args: [kubernetes, serve]
          env:
            - name: FLYQ_KUBERNETES
              value: {{ include "flyq.settings" . | include "flyq.literal" }}
            # For `kubectl exec POD -- flyq ...`
            - {name: FLYQ_CONFIG, value: /run/flyq/client.toml}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_UID
              valueFrom: {fieldRef: {fieldPath: metadata.uid}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: POD_REVISION
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['controller-revision-hash']"}}
            - name: POD_NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            {{- include "flyq.extra" (list "extraEnv" .Values) | indent 12 }}
          {{- with .Values.extraEnvFrom }}
          envFrom: {{ toJson . }}
          {{- end }}
          ports:
            - {name: probes, containerPort: 7170}
            - {name: client, containerPort: 7171}
            - {name: peer, containerPort: 7172}
            - {name: raft, containerPort: 7173}
            {{- if .Values.kafka.enabled }}
            - {name: kafka, containerPort: 9092}
            {{- end }}
            {{- if .Values.external.enabled }}
            - {name: external, containerPort: 7181}
            {{- if .Values.kafka.enabled }}
            - {name: external-kafka, containerPort: 9094}
            {{- end }}
            {{- end }}
          # /livez responds from the start, also during a recovery and without a quorum.
          livenessProbe:
            httpGet: {path: /livez, port: probes}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 12
            # A process that hangs does not handle SIGTERM either.
            terminationGracePeriodSeconds: 30
          readinessProbe:
            httpGet: {path: /readyz, port: probes}
            periodSeconds: 2
            timeoutSeconds: 5
            # Longer than a controller election.
            failureThreshold: 5
          resources: {{ include "flyq.resources" .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/flyq}
            - {name: run, mountPath: /run/flyq}
            - {name: tmp, mountPath: /tmp}
            {{- range $volume, $secret := $secrets }}{{ if $secret }}
            - {name: {{ $volume }}, mountPath: /etc/flyq/{{ $volume }}, readOnly: true}
            {{- end }}{{ end }}
            {{- include "flyq.extra" (list "extraVolumeMounts" .Values) | indent 12 }}
      volumes:
        - {name: run, emptyDir: {medium: Memory, sizeLimit: 8Mi}}
        - {name: tmp, emptyDir: {}}
        {{- range $volume, $secret := $secrets }}{{ if $secret }}
        - {name: {{ $volume }}, secret: {secretName: {{ quote $secret }}, defaultMode: 288}}  # mode 0440
        {{- end }}{{ end }}
        {{- include "flyq.extra" (list "extraVolumes" .Values) | indent 8 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels: {{- include "flyq.commonLabels" . | nindent 10 }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.storage.size }}}
{{- /* A budget for a single broker would block every node drain. */}}
{{- if and .Values.disruptionBudget.enabled (gt (int .Values.replicas) 1) }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "flyq.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "flyq.brokerLabels" . | nindent 6 }}
{{- end }}
