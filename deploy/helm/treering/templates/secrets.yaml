{{/* Generates the credentials that the values do not name. An upgrade keeps them. Like the
volume claims, they outlive the release, and the next release of the same name adopts them. */}}
{{- $name := include "treering.name" . }}
{{- if not (or .Values.insecure .Values.tls.secretName) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-tls
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "treering.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
type: kubernetes.io/tls
data:
  {{- with lookup "v1" "Secret" .Release.Namespace (printf "%s-tls" $name) }}
  {{- toYaml .data | nindent 2 }}
  {{- else }}
  {{- $peers := include "treering.peersHost" . }}
  {{- $service := printf "%s.%s" $name .Release.Namespace }}
  {{- $hosts := list $peers (printf "*.%s" $peers) (include "treering.clientHost" .) }}
  {{- $hosts = concat $hosts (list $name $service (printf "%s.svc" $service) "localhost") }}
  {{- /* The CA's key is discarded, so it never signs another certificate. */}}
  {{- $ca := genCA (printf "%s-ca" $name) 3650 }}
  {{- $node := genSignedCert $name (list "127.0.0.1") $hosts 3650 $ca }}
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $node.Cert }}
  tls.key: {{ b64enc $node.Key }}
  {{- end }}
{{- end }}
{{- if and .Values.tokens.enabled (not (or .Values.insecure .Values.tokens.secretName)) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-tokens
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "treering.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
data:
  {{- with lookup "v1" "Secret" .Release.Namespace (printf "%s-tokens" $name) }}
  {{- toYaml .data | nindent 2 }}
  {{- else }}
  {{- $token := randAlphaNum 32 }}
  {{- $entry := "[[token]]\nname = \"admin\"\nsha256 = \"%s\"\nrights = \"admin\"\n" }}
  admin-token: {{ b64enc $token }}
  tokens.toml: {{ printf $entry (sha256sum $token) | b64enc }}
  {{- end }}
{{- end }}
