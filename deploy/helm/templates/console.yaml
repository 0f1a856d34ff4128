{{- if .Values.console.enabled -}}
{{- $component := list . "console" -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "mneme.name" . }}-console
  labels: {{- include "mneme.labels" $component | nindent 4 }}
spec:
  replicas: 1
  selector:
    matchLabels: {{- include "mneme.selector" $component | nindent 6 }}
  template:
    metadata: {{- include "mneme.podMetadata" $component | nindent 6 }}
    spec:
      {{- include "mneme.pod" . | nindent 6 }}
      {{- include "mneme.placement" (list . .Values.members "console") | nindent 6 }}
      # Imports and exports reach S3 from here, with the nodes' role.
      serviceAccountName: {{ include "mneme.name" . }}-node
      automountServiceAccountToken: false
      containers:
        - name: console
          {{- include "mneme.container" . | nindent 10 }}
          # The pod must stay while the catalogue is away: the commands that mend it run here.
          command:
            - /bin/sh
            - -euc
            - |
              trap exit TERM
              while :; do
                mneme console --listen=127.0.0.1:7490 &
                wait $! || sleep 2
              done
          workingDir: /tmp
          env:
            - {name: MNEME_CONFIG, value: /etc/mneme/client/client.toml}
            {{- include "mneme.items" .Values.console.extraEnv | indent 12 }}
          resources: {{ toJson .Values.console.resources }}
          volumeMounts:
            - {name: client, mountPath: /etc/mneme/client, readOnly: true}
            - {name: scratch, mountPath: /tmp}
            {{- include "mneme.items" .Values.console.extraVolumeMounts | indent 12 }}
      volumes:
        {{- include "mneme.clientVolume" (list . "admin") | nindent 8 }}
        - {name: scratch, emptyDir: {}}
        {{- include "mneme.items" .Values.console.extraVolumes | indent 8 }}
{{- end }}
