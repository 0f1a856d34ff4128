{{- $prefix := include "mneme.name" . -}}
{{- $name := printf "%s-update" $prefix -}}
{{- $component := list . "update" -}}
{{- /* The account is no hook, so that the job keeps it when helm stops waiting. */ -}}
{{ include "mneme.jobAccount" (list . dict "update") }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], verbs: [get], resourceNames: [{{ $prefix }}-meta, {{ $prefix }}-node]}
  - {apiGroups: [""], resources: [pods], verbs: [list]}
  {{- range $resource, $verb := dict "pods" "delete" "pods/eviction" "create" }}
  - apiGroups: [""]
    resources: [{{ $resource }}]
    verbs: [{{ $verb }}]
    resourceNames:
      {{- range until 5 }}
      - {{ $prefix }}-meta-{{ . }}
      {{- end }}
      {{- range until (int $.Values.certificates.maxNodes) }}
      - {{ $prefix }}-node-{{ . }}
      {{- end }}
  {{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  labels: {{- include "mneme.labels" $component | nindent 4 }}
  annotations:
    # It also follows an install, because `--wait` does not wait for StatefulSets with OnDelete.
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    # As PostSync it would wait for the pods that it is to mend. Jobs are applied after StatefulSets.
    argocd.argoproj.io/hook: Sync
spec:
  activeDeadlineSeconds: {{ (.Values.jobs).updateDeadlineSeconds | default 86400 | int }}
  ttlSecondsAfterFinished: 86400
  template:
    {{- include "mneme.jobPod" $component | nindent 4 }}
            - {name: MNEME_CONFIG, value: /etc/mneme/client/client.toml}
          volumeMounts:
            - {name: client, mountPath: /etc/mneme/client, readOnly: true}
            - {name: work, mountPath: /run/mneme-work}
      volumes:
        {{- include "mneme.clientVolume" (list . "admin") | nindent 8 }}
        - {name: work, emptyDir: {}}
