{{- if eq .Values.certificates.source "cert-manager" -}}
{{- $name := include "mneme.name" . -}}
{{- $component := list . "certificates" -}}
{{- $issuer := .Values.certificates.issuerRef | default (dict "name" (printf "%s-authority" $name) "kind" "Issuer") -}}
{{- if not .Values.certificates.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
  labels: {{- include "mneme.labels" $component | nindent 4 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-authority
  labels: {{- include "mneme.labels" $component | nindent 4 }}
spec:
  isCA: true
  commonName: {{ $name }} authority
  secretName: {{ $name }}-authority
  duration: 175200h
  # A new key would be a new authority, which the other certificates do not know.
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Never}
  issuerRef: {name: {{ $name }}-self-signed, kind: Issuer}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-authority
  labels: {{- include "mneme.labels" $component | nindent 4 }}
spec:
  ca: {secretName: {{ $name }}-authority}
{{- end }}
{{- range include "mneme.principals" . | splitList " " }}
{{- $principal := split ":" . }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $principal._0 }}
  labels: {{- include "mneme.labels" $component | nindent 4 }}
spec:
  secretName: {{ $principal._0 }}
  # This name is the principal. It is never resolved.
  dnsNames: [{{ $principal._2 }}.{{ $principal._1 }}.mneme]
  usages: [digital signature, client auth{{ if has $principal._1 (list "catalogue" "node") }}, server auth{{ end }}]
  duration: {{ mul 24 $.Values.certificates.days }}h
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  issuerRef: {{ toJson $issuer }}
{{- end }}
{{- end }}
