{{- $name := printf "%s-meta" (include "mneme.name" .) -}}
{{- $component := list . "meta" -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "mneme.labels" $component | nindent 4 }}
spec:
  clusterIP: None
  # Members must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector: {{- include "mneme.selector" $component | nindent 4 }}
  ports:
    - {name: quic, port: 7400, protocol: UDP}
    - {name: http, port: 7480}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "mneme.labels" $component | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "mneme.selector" $component | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "mneme.labels" $component | nindent 4 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.members.replicas }}
  # No member is ready before the others run.
  podManagementPolicy: Parallel
  {{- include "mneme.updateStrategy" . | nindent 2 }}
  minReadySeconds: 5
  selector:
    matchLabels: {{- include "mneme.selector" $component | nindent 6 }}
  template:
    metadata: {{- include "mneme.podMetadata" (append $component "7480") | nindent 6 }}
    spec:
      {{- include "mneme.pod" . | nindent 6 }}
      {{- include "mneme.placement" (list . .Values.members "meta") | nindent 6 }}
      automountServiceAccountToken: false
      containers:
        - name: meta
          {{- include "mneme.container" . | nindent 10 }}
          command:
            - /bin/sh
            - -euc
            - |
              {{- include "mneme.awaitCertificate" . | nindent 14 }}
              exec mneme meta --id $((${POD_NAME##*-} + 1)) --cert "$cert" \
                --advertise "$POD_NAME.{{ include "mneme.domain" $component }}:7400" "$@"
            - start
          args:
            - --bootstrap
            - --join={{ include "mneme.catalogue" . }}
            - --listen={{ include "mneme.anyAddress" . }}:7400
            - --http={{ include "mneme.anyAddress" . }}:7480
            - --data=/var/lib/mneme/meta
            {{- include "mneme.items" .Values.members.extraArgs | indent 12 }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          ports:
            - {name: quic, containerPort: 7400, protocol: UDP}
            - {name: http, containerPort: 7480}
          startupProbe: {httpGet: {path: /livez, port: http}, periodSeconds: 2, failureThreshold: 300}
          livenessProbe: {httpGet: {path: /livez, port: http}, timeoutSeconds: 5, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /readyz, port: http}, periodSeconds: 2, timeoutSeconds: 2}
          resources: {{ toJson .Values.members.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/mneme}
            - {name: certificates, mountPath: /etc/mneme/certs, readOnly: true}
      volumes: {{- include "mneme.podCertificates" (list . 5 "meta") | nindent 8 }}
  volumeClaimTemplates: {{- include "mneme.dataClaim" .Values.members.storage | nindent 4 }}
