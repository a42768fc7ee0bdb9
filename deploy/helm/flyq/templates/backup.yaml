{{- with .Values.backup }}{{ if .enabled }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "flyq.name" $ }}-backup
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "flyq.labels" $ | nindent 4 }}
spec:
  schedule: {{ quote .schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      template:
        metadata:
          labels:
            {{- include "flyq.commonLabels" $ | nindent 12 }}
            app.kubernetes.io/component: backup
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          {{- with .serviceAccountName }}
          serviceAccountName: {{ quote . }}
          {{- end }}
          {{- include "flyq.podFields" $ | nindent 10 }}
          containers:
            - name: backup
              {{- include "flyq.containerFields" $ | nindent 14 }}
              args:
                - kubernetes
                - job
                - --tls-dir=/etc/flyq/authority
                - backup
                - create
                - {{ quote .location }}
                {{- with .keep }}
                - --keep={{ int . }}
                {{- end }}
                {{- with .keepFor }}
                - {{ printf "--keep-for=%s" . | quote }}
                {{- end }}
              env:
                {{- include "flyq.jobEnv" $ | nindent 16 }}
                {{- range $key, $value := .env }}
                - {name: {{ quote $key }}, value: {{ quote $value }}}
                {{- end }}
              {{- with .existingSecret }}
              envFrom:
                - secretRef: {name: {{ quote . }}}
              {{- end }}
              resources: {{- toYaml .resources | nindent 16 }}
              volumeMounts:
                {{- include "flyq.jobMounts" $ | nindent 16 }}
                {{- if .existingClaim }}
                - {name: backup, mountPath: /backup}
                {{- end }}
          volumes:
            {{- include "flyq.jobVolumes" $ | nindent 12 }}
            {{- with .existingClaim }}
            - {name: backup, persistentVolumeClaim: {claimName: {{ quote . }}}}
            {{- end }}
{{- end }}{{ end }}
