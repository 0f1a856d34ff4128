{{- if eq .Values.certificates.source "job" -}}
{{- $prefix := include "mneme.name" . -}}
{{- $name := printf "%s-certificates" $prefix -}}
{{- $component := list . "certificates" -}}
{{- $principals := include "mneme.principals" . | splitList " " -}}
{{- $hook := dict "helm.sh/hook" "pre-install,pre-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- include "mneme.labels" $component | nindent 4 }}
  annotations: {{- toYaml $hook | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {{- include "mneme.labels" $component | nindent 4 }}
  annotations: {{- toYaml $hook | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  - apiGroups: [""]
    resources: [secrets]
    verbs: [update]
    resourceNames:
      {{- range $principals }}
      - {{ splitList ":" . | first }}
      {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: {{- include "mneme.labels" $component | nindent 4 }}
  annotations: {{- toYaml $hook | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }}}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  labels: {{- include "mneme.labels" $component | nindent 4 }}
  annotations:
    {{- toYaml $hook | nindent 4 }}
    helm.sh/hook-weight: "1"
spec:
  ttlSecondsAfterFinished: 600
  template:
    metadata:
      labels: {{- include "mneme.labels" $component | nindent 8 }}
    spec:
      {{- include "mneme.pod" . | nindent 6 }}
      {{- include "mneme.placement" (list . .Values.members "certificates") | nindent 6 }}
      serviceAccountName: {{ $name }}
      restartPolicy: Never
      containers:
        - name: issue
          {{- include "mneme.container" . | nindent 10 }}
          command:
            - /bin/sh
            - -euc
            - | {{- .Files.Get "files/certificates.sh" | trim | nindent 14 }}
            - issue
          args: {{- toYaml $principals | nindent 12 }}
          env:
            - {name: AUTHORITY_SECRET, value: {{ $prefix }}-authority}
            - {name: DAYS, value: {{ quote .Values.certificates.days }}}
            - {name: RELEASE, value: {{ quote .Release.Name }}}
            - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
          resources:
            requests: {cpu: 100m, memory: 64Mi}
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
