{{- $prefix := include "mneme.name" . -}}
{{- $component := list . "strategy" -}}
{{- $hook := dict "helm.sh/hook" "pre-upgrade,pre-rollback" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" -}}
{{ include "mneme.jobAccount" (list . $hook "strategy") }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], verbs: [patch], resourceNames: [{{ $prefix }}-meta, {{ $prefix }}-node]}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $prefix }}-strategy
  labels: {{- include "mneme.labels" $component | nindent 4 }}
  annotations:
    {{- toYaml $hook | nindent 4 }}
    helm.sh/hook-weight: "1"
spec:
  ttlSecondsAfterFinished: 600
  template:
    {{- include "mneme.jobPod" $component | nindent 4 }}
          volumeMounts:
            - {name: work, mountPath: /run/mneme-work}
      volumes:
        - {name: work, emptyDir: {}}
