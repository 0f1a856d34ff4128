{{- if .Values.resp.enabled -}}
{{- $name := printf "%s-resp" (include "mneme.name" .) -}}
{{- $component := list . "resp" -}}
{{- $resp := .Values.resp -}}
{{- if not (and $resp.passwordSecret $resp.tlsSecret) -}}
{{- fail "the Redis gateway needs resp.passwordSecret and resp.tlsSecret" -}}
{{- end -}}
{{- $resources := $resp.resources | default dict -}}
{{- $cpu := dig "cpu" "" ($resources.limits | default dict) | default (dig "cpu" "" ($resources.requests | default dict)) | toString -}}
{{- $cores := hasSuffix "m" $cpu | ternary 1000 1 | divf (trimSuffix "m" $cpu | float64) | ceil | int -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "mneme.labels" $component | nindent 4 }}
spec:
  selector: {{- include "mneme.selector" $component | nindent 4 }}
  ports:
    - {name: resp, port: {{ $resp.port }}, targetPort: resp}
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
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "mneme.labels" $component | nindent 4 }}
spec:
  replicas: {{ $resp.replicas }}
  selector:
    matchLabels: {{- include "mneme.selector" $component | nindent 6 }}
  template:
    metadata: {{- include "mneme.podMetadata" $component | nindent 6 }}
    spec:
      {{- include "mneme.pod" . | nindent 6 }}
      {{- include "mneme.placement" (list . $resp "resp") | nindent 6 }}
      automountServiceAccountToken: false
      containers:
        - name: resp
          {{- include "mneme.container" . | nindent 10 }}
          command: [mneme, resp]
          args:
            - --listen={{ include "mneme.anyAddress" . }}:6379
            - --password-file=/etc/mneme/password/password
            - --tls-cert=/etc/mneme/tls/tls.crt
            - --tls-key=/etc/mneme/tls/tls.key
            {{- if and $cores (not (join " " $resp.extraArgs | contains "--threads")) }}
            - --threads={{ $cores }}
            {{- end }}
            {{- range $prefix, $table := $resp.map }}
            - {{ printf "--map=%s=%s" $prefix (include "mneme.text" $table) | quote }}
            {{- end }}
            {{- range $resp.padded }}
            - {{ include "mneme.text" . | printf "--padded=%s" | quote }}
            {{- end }}
            {{- include "mneme.items" $resp.extraArgs | indent 12 }}
          env:
            - {name: MNEME_CONFIG, value: /etc/mneme/client/client.toml}
          ports:
            - {name: resp, containerPort: 6379}
          readinessProbe: {tcpSocket: {port: resp}, periodSeconds: 5}
          # The Service sends new connections here until every host has heard that the pod ends.
          lifecycle: {preStop: {exec: {command: [sleep, "5"]}}}
          resources: {{ toJson $resp.resources }}
          volumeMounts:
            - {name: client, mountPath: /etc/mneme/client, readOnly: true}
            - {name: password, mountPath: /etc/mneme/password, readOnly: true}
            - {name: tls, mountPath: /etc/mneme/tls, readOnly: true}
      volumes:
        {{- include "mneme.clientVolume" (list . "client-resp") | nindent 8 }}
        - {name: password, secret: {secretName: {{ quote $resp.passwordSecret }}, defaultMode: 0400}}
        - {name: tls, secret: {secretName: {{ quote $resp.tlsSecret }}, defaultMode: 0400}}
{{- end }}
