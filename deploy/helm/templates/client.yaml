apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "mneme.name" . }}-client
  labels: {{- include "mneme.labels" (list . "client") | nindent 4 }}
data:
  client.toml: |
    catalogue = {{ include "mneme.catalogue" . | splitList "," | toJson }}
    identity = "identity"
