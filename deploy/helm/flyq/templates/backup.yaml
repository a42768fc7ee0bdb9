{{- $scheduled := ternary "backup" "standby" (empty .Values.backup.standbySchedule) }}
{{- range $task := list $scheduled "restore" }}{{ with $.Values.backup }}{{ if .enabled }}
{{- $restore := eq $task "restore" }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "flyq.name" $ }}-{{ $task }}
  namespace: {{ $.Release.Namespace | quote }}
  {{- include "flyq.jobMetadata" (list $ . dict) | nindent 2 }}
spec:
  {{- if $restore }}
  # Only a template for `kubectl create job`. The date does not exist, so resuming it starts no restore either.
  suspend: true
  schedule: "0 0 31 2 *"
  {{- else }}
  schedule: {{ quote (.standbySchedule | default .schedule) }}
  {{- with .startingDeadlineSeconds }}
  startingDeadlineSeconds: {{ int . }}
  {{- end }}
  {{- end }}
  concurrencyPolicy: Forbid
  jobTemplate:
    metadata: {{- include "flyq.jobMetadata" (list $ . dict) | nindent 6 }}
    spec:
      backoffLimit: 3
      {{- if and .activeDeadlineSeconds (not $restore) }}
      activeDeadlineSeconds: {{ int .activeDeadlineSeconds }}
      {{- end }}
      template:
        metadata: {{- include "flyq.jobPodMetadata" (list $ . $task) | nindent 10 }}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          {{- with .serviceAccountName }}
          serviceAccountName: {{ quote . }}
          {{- end }}
          {{- include "flyq.podFields" $ | nindent 10 }}
          containers:
            - name: {{ $task }}
              {{- include "flyq.containerFields" $ | nindent 14 }}
              args:
                - kubernetes
                - job
                - --tls-dir=/etc/flyq/authority
                {{- if ne $task "backup" }}
                # A restore limits the replication factor to the brokers that are present.
                - --brokers={{ int $.Values.replicas }}
                - backup
                - restore
                - {{ include "flyq.literal" .location }}
                - --yes
                {{- if not $restore }}
                - --standby
                {{- end }}
                {{- range .restoreArgs }}
                - {{ include "flyq.literal" . }}
                {{- end }}
                {{- else }}
                - backup
                - create
                - {{ include "flyq.literal" .location }}
                {{- with .keep }}
                - --keep={{ int . }}
                {{- end }}
                {{- with .keepFor }}
                - {{ printf "--keep-for=%s" . | quote }}
                {{- end }}
                {{- end }}
              env:
                {{- include "flyq.jobEnv" $ | nindent 16 }}
                {{- range $key, $value := .env }}
                - {name: {{ quote $key }}, value: {{ include "flyq.literal" $value }}}
                {{- end }}
                {{- include "flyq.extra" (list "extraEnv" $.Values .) | indent 16 }}
              {{- if or .existingSecret .extraEnvFrom $.Values.extraEnvFrom }}
              envFrom:
                {{- include "flyq.extra" (list "extraEnvFrom" $.Values .) | indent 16 }}
                {{- with .existingSecret }}
                - secretRef: {name: {{ quote . }}}
                {{- end }}
              {{- end }}
              resources: {{ include "flyq.resources" .resources }}
              volumeMounts:
                {{- include "flyq.jobMounts" $ | nindent 16 }}
                {{- if .existingClaim }}
                - {name: backup, mountPath: /backup}
                {{- end }}
                {{- include "flyq.extra" (list "extraVolumeMounts" $.Values .) | indent 16 }}
          volumes:
            {{- include "flyq.jobVolumes" $ | nindent 12 }}
            {{- with .existingClaim }}
            - {name: backup, persistentVolumeClaim: {claimName: {{ quote . }}}}
            {{- end }}
            {{- include "flyq.extra" (list "extraVolumes" $.Values .) | indent 12 }}
{{- end }}{{ end }}{{ end }}
