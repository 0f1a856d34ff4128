{{/*
`helm upgrade --reuse-values` renders these templates with the values of the installed chart. So
they must work without any value that is newer than release 0.3.0, and repeat its default.
*/}}

{{/* The prefix of all names. It leaves room for suffixes within the 63 characters of a label. */}}
{{- define "mneme.name" -}}
{{- $name := contains "mneme" .Release.Name | ternary .Release.Name (printf "%s-mneme" .Release.Name) -}}
{{- if gt (len $name) 44 }}{{ fail "the name of the release is too long: give at most 38 characters" }}{{ end -}}
{{- $name -}}
{{- end }}

{{/* The labels that select a component's pods. Takes (list $ COMPONENT). */}}
{{- define "mneme.selector" -}}
app.kubernetes.io/name: mneme
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The labels of a component's objects. Takes (list $ COMPONENT). */}}
{{- define "mneme.labels" -}}
{{ include "mneme.selector" . }}
app.kubernetes.io/managed-by: {{ (first .).Release.Service }}
{{- end }}

{{/* A pod's labels and annotations. Takes (list $ COMPONENT [PORT OF METRICS]). */}}
{{- define "mneme.podMetadata" -}}
{{- $values := (first .).Values -}}
{{- $labels := include "mneme.labels" (slice . 0 2) | fromYaml -}}
{{- range $key, $value := $values.podLabels -}}
{{- if hasKey $labels $key }}{{ fail (printf "podLabels: the chart sets %s itself: leave it out" $key) }}{{ end -}}
{{- if kindIs "string" $value }}{{ $_ := set $labels $key $value }}{{ end -}}
{{- end -}}
{{- $scrape := ternary (dict "prometheus.io/scrape" "true" "prometheus.io/port" (last .)) dict (eq (len .) 3) -}}
labels: {{- toYaml $labels | nindent 2 }}
{{- $own := eq (index . 1) "node" | ternary $values.nodes.podAnnotations dict }}
{{- with mergeOverwrite $scrape ($values.podAnnotations | default dict) ($own | default dict) }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The domain under which a component's pods have their names. Takes (list $ COMPONENT). */}}
{{- define "mneme.domain" -}}
{{- $ := first . -}}
{{ include "mneme.name" $ }}-{{ last . }}.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}
{{- end }}

{{/* The addresses of all members, joined by commas. */}}
{{- define "mneme.catalogue" -}}
{{- range $at := until (int .Values.members.replicas) -}}
{{ if $at }},{{ end }}{{ include "mneme.name" $ }}-meta-{{ $at }}.{{ include "mneme.domain" (list $ "meta") }}:7400
{{- end -}}
{{- end }}

{{/* The address on which a pod listens. */}}
{{- define "mneme.anyAddress" -}}
{{ if .Values.ipv6 }}[::]{{ else }}0.0.0.0{{ end }}
{{- end }}

{{/* A string or a number as text. Helm reads numbers as floats, and would print 6.801028e+06. */}}
{{- define "mneme.text" -}}
{{ kindIs "float64" . | ternary (toJson .) . }}
{{- end }}

{{/* The same in quotes. */}}
{{- define "mneme.string" -}}
{{ include "mneme.text" . | quote }}
{{- end }}

{{/* The items of a list, to continue another one. */}}
{{- define "mneme.items" -}}
{{- range . }}
- {{ kindIs "map" . | ternary (toJson .) (include "mneme.string" .) }}
{{- end }}
{{- end }}

{{/* The pods' user and group, or nothing if the cluster assigns them. */}}
{{- define "mneme.user" -}}
{{- $user := include "mneme.text" (.Values.user | default 7400) -}}
{{ if ne $user "auto" }}{{ $user }}{{ end }}
{{- end }}

{{/* A size such as 4Gi, in MiB. */}}
{{- define "mneme.mebibytes" -}}
{{ mul (regexFind "^[0-9]+" .) (get (dict "Mi" 1 "Gi" 1024 "Ti" 1048576) (regexFind "[A-Za-z]+$" .)) }}
{{- end }}

{{/* Everybody who needs a certificate, as SECRET:ROLE:NAME, joined by spaces. */}}
{{- define "mneme.principals" -}}
{{- $name := include "mneme.name" . -}}
{{- $all := list (printf "%s-admin:admin:admin" $name) -}}
{{- range $at := until (int .Values.members.replicas) -}}
{{- $all = append $all (printf "%s-meta-%d:catalogue:%s-meta-%d" $name $at $name $at) -}}
{{- end -}}
{{- range $at := until (int .Values.nodes.replicas) -}}
{{- $all = append $all (printf "%s-node-%d:node:%s-node-%d" $name $at $name $at) -}}
{{- end -}}
{{- range concat .Values.certificates.clients (.Values.resp.enabled | ternary (list "resp") list) | uniq -}}
{{- $all = append $all (printf "%s-client-%s:client:%s" $name . .) -}}
{{- end -}}
{{ join " " $all }}
{{- end }}

{{/* The files of a certificate's secret, under mneme's names. Takes the prefix of their paths. */}}
{{- define "mneme.certificateItems" -}}
[{key: ca.crt, path: {{ . }}ca.pem}, {key: tls.crt, path: {{ . }}cert.pem}, {key: tls.key, path: {{ . }}key.pem}]
{{- end }}

{{/*
The volume with a directory for each pod's certificate. A StatefulSet gives all its pods the same
volumes, so each pod picks its own. Takes (list $ COUNT COMPONENT).
*/}}
{{- define "mneme.podCertificates" -}}
- name: certificates
  projected:
    defaultMode: 0400
    sources:
      {{- range $at := until (int (index . 1)) }}
      {{- $pod := printf "%s-%s-%d" (include "mneme.name" (first $)) (last $) $at }}
      - secret: {name: {{ $pod }}, optional: true, items: {{ include "mneme.certificateItems" (printf "%s/" $pod) }}}
      {{- end }}
{{- end }}

{{/* The start of a pod's script. As a container's first process, it would ignore SIGTERM. */}}
{{- define "mneme.awaitCertificate" -}}
trap 'exit 1' TERM
cert=/etc/mneme/certs/$POD_NAME
[ -e "$cert/key.pem" ] || echo "waiting for the secret $POD_NAME" >&2
until [ -e "$cert/key.pem" ]; do sleep 1; done
{{- end }}

{{/* The volumes of a pod that is a client. Takes (list $ SECRET_SUFFIX). */}}
{{- define "mneme.clientVolume" -}}
{{- $name := include "mneme.name" (first .) -}}
- name: client
  projected:
    defaultMode: 0400
    sources:
      - configMap: {name: {{ $name }}-client}
      - secret: {name: {{ $name }}-{{ last . }}, items: {{ include "mneme.certificateItems" "identity/" }}}
{{- end }}

{{/* What all pods have. */}}
{{- define "mneme.pod" -}}
# Variables such as MNEME_META_PORT would be taken for options.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  {{- with include "mneme.user" . }}
  runAsUser: {{ . }}
  runAsGroup: {{ . }}
  fsGroup: {{ . }}
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- end }}

{{- define "mneme.image" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion | include "mneme.text" }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{/* What all unprivileged containers have. */}}
{{- define "mneme.container" -}}
{{ include "mneme.image" . }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* The command that runs a script of the folder `files`. Takes (list $ NAME). */}}
{{- define "mneme.script" -}}
command:
  - /bin/sh
  - -euc
  - |
    {{- (first .).Files.Get "files/api.sh" | trim | nindent 4 }}
    {{- printf "files/%s.sh" (last .) | (first .).Files.Get | trim | nindent 4 }}
  - {{ last . }}
{{- end }}

{{/*
A job's account, and its role. The role's rules must follow. Takes (list $ ANNOTATIONS COMPONENT).
*/}}
{{- define "mneme.jobAccount" -}}
{{- $name := printf "%s-%s" (include "mneme.name" (first .)) (last .) -}}
{{- $metadata := dict "name" $name "labels" (include "mneme.labels" . | fromYaml) -}}
{{- with index . 1 }}{{ $_ := set $metadata "annotations" . }}{{ end -}}
apiVersion: v1
kind: ServiceAccount
metadata: {{- toYaml $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- toYaml $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ (first .).Release.Namespace | quote }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- toYaml $metadata | nindent 2 }}
{{- end }}

{{/*
A job's pod, which runs the script of the component's name. It ends inside the container's list of
variables. Takes (list $ COMPONENT).
*/}}
{{- define "mneme.jobPod" -}}
{{- $ := first . -}}
metadata: {{- include "mneme.podMetadata" . | nindent 2 }}
spec:
  {{- include "mneme.pod" $ | nindent 2 }}
  {{- include "mneme.placement" (list $ $.Values.members (last .)) | nindent 2 }}
  serviceAccountName: {{ include "mneme.name" $ }}-{{ last . }}
  restartPolicy: Never
  containers:
    - name: {{ last . }}
      {{- include "mneme.container" $ | nindent 6 }}
      {{- include "mneme.script" . | nindent 6 }}
      {{- include "mneme.scriptResources" ($.Values.jobs).resources | nindent 6 }}
      env:
        - {name: NAME, value: {{ include "mneme.name" $ }}}
        - {name: RELEASE, value: {{ quote $.Release.Name }}}
        - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
{{- end }}

{{/* The resources of a job or an init container. Takes their value. */}}
{{- define "mneme.scriptResources" -}}
resources: {{ . | default (dict "requests" (dict "cpu" "100m" "memory" "64Mi")) | toJson }}
{{- end }}

{{/* How the pods of a StatefulSet are replaced: by the job of update-job.yaml. */}}
{{- define "mneme.updateStrategy" -}}
# With Parallel, a rolling update stops a pod although another one is down.
updateStrategy:
  type: OnDelete
  rollingUpdate: null
{{- end }}

{{/*
Spreads a component's pods over zones and hosts. topologySpreadConstraints would not: they leave out
every host that lacks the zone's label. Takes (list $ VALUES COMPONENT).
*/}}
{{- define "mneme.placement" -}}
{{- $selector := include "mneme.selector" (list (first .) (last .)) | fromYaml | toJson -}}
affinity:
  podAntiAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      {{- range list (first .).Values.zoneLabel "kubernetes.io/hostname" | compact | uniq }}
      - weight: 100
        podAffinityTerm: {topologyKey: {{ . }}, labelSelector: {matchLabels: {{ $selector }}}}
      {{- end }}
    {{- if and (eq (last .) "node") (not (index . 1).shareHosts) }}
    requiredDuringSchedulingIgnoredDuringExecution:
      - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {{ $selector }}}}
    {{- end }}
{{- range $key, $value := pick (index . 1) "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* The claim of a pod's data volume. Takes the values `storage`. */}}
{{- define "mneme.dataClaim" -}}
- metadata: {name: data}
  spec:
    accessModes: [ReadWriteOnce]
    resources: {requests: {storage: {{ .size }}}}
    {{- with .className }}
    storageClassName: {{ . | quote }}
    {{- end }}
{{- end }}
