{{- if eq .Values.certificates.source "job" -}}
{{- $prefix := include "mneme.name" . -}}
{{- $name := printf "%s-certificates" $prefix -}}
{{- $component := list . "certificates" -}}
{{- $principals := include "mneme.principals" . | splitList " " -}}
{{- $hook := dict "helm.sh/hook" "pre-install,pre-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" -}}
{{ include "mneme.jobAccount" (list . $hook "certificates") }}
rules:
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  - {apiGroups: [""], resources: [secrets], verbs: [patch], resourceNames: [{{ $prefix }}-authority]}
  - {apiGroups: [""], resources: [secrets], verbs: [get], resourceNames: [{{ $prefix }}-admin]}
  - {apiGroups: [apps], resources: [statefulsets], verbs: [get], resourceNames: [{{ $prefix }}-meta]}
  - apiGroups: [""]
    resources: [secrets]
    verbs: [update]
    resourceNames:
      {{- range $principals }}
      - {{ splitList ":" . | first }}
      {{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  labels: {{- include "mneme.labels" $component | nindent 4 }}
  annotations:
    {{- toYaml $hook | nindent 4 }}
    helm.sh/hook-weight: "1"
    helm.sh/hook-output-log-policy: hook-failed
spec:
  # A refusal is to reach the user before helm's timeout does.
  backoffLimit: 2
  ttlSecondsAfterFinished: 600
  template:
    {{- include "mneme.jobPod" $component | nindent 4 }}
            - {name: DAYS, value: {{ include "mneme.string" .Values.certificates.days }}}
          args: {{- toYaml $principals | nindent 12 }}
          volumeMounts:
            - {name: authority, mountPath: /etc/mneme/authority, readOnly: true}
            - {name: work, mountPath: /run/mneme-work}
      volumes:
        - name: authority
          secret:
            secretName: {{ $prefix }}-authority
            optional: true
            defaultMode: 0400
            items: [{key: tls.crt, path: ca.pem}, {key: tls.key, path: ca.key}]
        - {name: work, emptyDir: {medium: Memory}}
{{- end }}
