{{- $backup := .Values.backup | default dict -}}
{{- if $backup.enabled -}}
{{- $component := list . "backup" -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "mneme.name" . }}-backup
  labels: {{- include "mneme.labels" $component | nindent 4 }}
spec:
  schedule: {{ $backup.schedule | default "17 3 * * *" | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    metadata:
      labels: {{- include "mneme.labels" $component | nindent 8 }}
    spec:
      # The command repeats what can be repeated. Another run would push out an older snapshot.
      backoffLimit: 0
      # A run that hangs must not hold up the next ones for ever.
      activeDeadlineSeconds: {{ $backup.deadlineSeconds | default 82800 | int }}
      template:
        metadata: {{- include "mneme.podMetadata" $component | nindent 10 }}
        spec:
          {{- include "mneme.pod" . | nindent 10 }}
          {{- include "mneme.placement" (list . .Values.members "backup") | nindent 10 }}
          automountServiceAccountToken: false
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "mneme.container" . | nindent 14 }}
              command:
                - mneme
                - snapshot
                - create
                - --all
                - --to={{ $backup.repository | default "backups" | include "mneme.text" }}
                - --keep={{ $backup.keep | default 7 | int }}
                {{- if not $backup.full }}
                - --since=latest
                {{- end }}
              env:
                - {name: MNEME_CONFIG, value: /etc/mneme/client/client.toml}
              resources: {{ $backup.resources | default (dict "requests" (dict "cpu" "100m" "memory" "256Mi")) | toJson }}
              volumeMounts:
                - {name: client, mountPath: /etc/mneme/client, readOnly: true}
          volumes:
            {{- include "mneme.clientVolume" (list . "admin") | nindent 12 }}
{{- end }}
