{{- $name := printf "%s-node" (include "mneme.name" .) -}}
{{- $component := list . "node" -}}
{{- $nodes := .Values.nodes -}}
{{- $pool := include "mneme.mebibytes" $nodes.memory | int -}}
{{- /* mneme keeps 1/64 of a limit free of rows, for page tables. */ -}}
{{- $overhead := include "mneme.mebibytes" $nodes.overhead | int | max (add1 (div $pool 63)) -}}
{{- $limits := dict "memory" (printf "%dMi" (add $pool $overhead)) -}}
{{- $request := $limits.memory -}}
{{- if $nodes.hugePages -}}
{{- /* The limit stays, because cgroups with memory_hugetlb_accounting count huge pages in it. */ -}}
{{- $request = printf "%dMi" $overhead -}}
{{- $_ := set $limits "hugepages-2Mi" $nodes.memory -}}
{{- end -}}
{{- $limits = merge $limits ($nodes.extraResources | default dict) -}}
{{- $capabilities := $nodes.extraCapabilities | default list -}}
{{- if $nodes.rdma.enabled -}}
{{- $limits = merge $limits $nodes.rdma.resources -}}
{{- $capabilities = concat (list "IPC_LOCK" "DAC_OVERRIDE" "FOWNER") $capabilities -}}
{{- end -}}
{{- if gt (int $nodes.replicas) (int .Values.certificates.maxNodes) -}}
{{- fail "nodes.replicas is above certificates.maxNodes: raise that too, which restarts the nodes one by one" -}}
{{- end -}}
{{- $user := include "mneme.user" . -}}
{{- if and $nodes.socketDir (not $user) -}}
{{- fail "nodes.socketDir needs a number as `user`, who is to own that directory" -}}
{{- end -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "mneme.labels" $component | nindent 4 }}
spec:
  clusterIP: None
  # A node serves, and receives its copies, before it is ready.
  publishNotReadyAddresses: true
  selector: {{- include "mneme.selector" $component | nindent 4 }}
  ports:
    - {name: quic, port: 7401, protocol: UDP}
    - {name: tcp, port: 7401}
    - {name: http, port: 7481}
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
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- include "mneme.labels" $component | nindent 4 }}
  {{- with (.Values.serviceAccount).annotations }}
  annotations: {{ toJson . }}
  {{- end }}
automountServiceAccountToken: false
{{- if .Values.zoneLabel }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}.{{ .Release.Namespace }}
  labels: {{- include "mneme.labels" $component | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}.{{ .Release.Namespace }}
  labels: {{- include "mneme.labels" $component | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }}.{{ .Release.Namespace }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }}}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "mneme.labels" $component | nindent 4 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ $nodes.replicas }}
  # A node may need the others to become ready.
  podManagementPolicy: Parallel
  {{- include "mneme.updateStrategy" . | nindent 2 }}
  # A primary may still remove the copy of a node that has only just come back.
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "mneme.selector" $component | nindent 6 }}
  template:
    metadata: {{- include "mneme.podMetadata" (append $component "7481") | nindent 6 }}
    spec:
      {{- include "mneme.pod" . | nindent 6 }}
      {{- include "mneme.placement" (list . $nodes "node") | nindent 6 }}
      serviceAccountName: {{ $name }}
      {{- if $nodes.hostNetwork }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      {{- if or .Values.zoneLabel $nodes.socketDir }}
      initContainers:
        {{- with .Values.zoneLabel }}
        - name: domain
          {{- include "mneme.container" $ | nindent 10 }}
          {{- include "mneme.script" (list $ "domain") | nindent 10 }}
          env:
            - {name: ZONE_LABEL, value: {{ quote . }}}
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          {{- include "mneme.scriptResources" $nodes.initResources | nindent 10 }}
          volumeMounts:
            - {name: work, mountPath: /run/mneme-work}
            - {name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
        {{- end }}
        {{- with $nodes.socketDir }}
        # Kubernetes makes a host's directory for root alone.
        - name: socket-dir
          {{- include "mneme.image" $ | nindent 10 }}
          command: [chown, "{{ $user }}:{{ $user }}", {{ quote . }}]
          securityContext: {runAsNonRoot: false, runAsUser: 0, capabilities: {drop: [ALL], add: [CHOWN]}}
          {{- include "mneme.scriptResources" $nodes.initResources | nindent 10 }}
          volumeMounts:
            - {name: socket, mountPath: {{ quote . }}}
        {{- end }}
      {{- end }}
      containers:
        - name: node
          {{- include "mneme.image" . | nindent 10 }}
          securityContext:
            {{- if $nodes.rdma.enabled }}
            # Registered memory counts as locked, and only root is given a container's capabilities.
            runAsNonRoot: false
            runAsUser: 0
            {{- end }}
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]{{ with $capabilities }}, add: {{ toJson . }}{{ end }}}
          command:
            - /bin/sh
            - -euc
            - |
              {{- include "mneme.awaitCertificate" . | nindent 14 }}
              {{- if .Values.zoneLabel }}
              read -r domain </run/mneme-work/domain
              {{- else }}
              domain=$NODE_NAME
              {{- end }}
              exec mneme server --cert "$cert" --domain "$domain" "$@"
            - start
          args:
            - --catalogue={{ include "mneme.catalogue" . }}
            - --listen={{ include "mneme.anyAddress" . }}:7401
            # A new address reaches clients with the map at once; a name would wait for DNS caches.
            - --advertise={{ if .Values.ipv6 }}[$(POD_IP)]{{ else }}$(POD_IP){{ end }}:7401
            - --http={{ include "mneme.anyAddress" . }}:7481
            - --data=/var/lib/mneme/server
            - --memory=dram:{{ $pool }}MiB{{ if $nodes.hugePages }},huge=2M{{ end }}
            - --threads={{ $nodes.cores }}
            - {{ $nodes.rdma.enabled | ternary (printf "--rdma=%s" $nodes.rdma.device) "--no-rdma" | quote }}
            {{- if $nodes.socketDir }}
            - --socket-dir={{ $nodes.socketDir }}
            {{- else if not $nodes.hostNetwork }}
            # No other pod could reach an abstract socket.
            - --no-local
            {{- end }}
            {{- include "mneme.items" $nodes.extraArgs | indent 12 }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            {{- include "mneme.items" $nodes.extraEnv | indent 12 }}
          ports:
            - {name: quic, containerPort: 7401, protocol: UDP}
            - {name: tcp, containerPort: 7401}
            - {name: http, containerPort: 7481}
          startupProbe: {httpGet: {path: /livez, port: http}, periodSeconds: 2, failureThreshold: 900}
          livenessProbe: {httpGet: {path: /livez, port: http}, timeoutSeconds: 5, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /readyz/copies, port: http}, periodSeconds: 2, timeoutSeconds: 2, failureThreshold: 1}
          resources:
            requests: {cpu: {{ quote $nodes.cores }}, memory: {{ $request }}}
            limits: {{ toJson $limits }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/mneme}
            - {name: certificates, mountPath: /etc/mneme/certs, readOnly: true}
            - {name: work, mountPath: /run/mneme-work, readOnly: true}
            {{- with $nodes.socketDir }}
            - {name: socket, mountPath: {{ quote . }}}
            {{- end }}
            {{- include "mneme.items" $nodes.extraVolumeMounts | indent 12 }}
      volumes:
        {{- include "mneme.podCertificates" (list . .Values.certificates.maxNodes "node") | nindent 8 }}
        - {name: work, emptyDir: {}}
        {{- if .Values.zoneLabel }}
        - name: account
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
        {{- end }}
        {{- with $nodes.socketDir }}
        - {name: socket, hostPath: {path: {{ quote . }}, type: DirectoryOrCreate}}
        {{- end }}
        {{- include "mneme.items" $nodes.extraVolumes | indent 8 }}
  volumeClaimTemplates: {{- include "mneme.dataClaim" $nodes.storage | nindent 4 }}
