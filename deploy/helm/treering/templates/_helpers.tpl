{{/* The name of the StatefulSet and of the client service. Kubernetes appends 11 characters to it in
a label of at most 63. */}}
{{- define "treering.name" -}}
{{- $name := .Release.Name }}
{{- if not (contains "treering" $name) }}{{ $name = printf "%s-treering" $name }}{{ end }}
{{- $name | replace "." "-" | trunc 52 | trimSuffix "-" }}
{{- end }}

{{/* The DNS name of the client service. */}}
{{- define "treering.clientHost" -}}
{{ include "treering.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The DNS name of the headless service. It resolves to all pods, and each pod has a subdomain. */}}
{{- define "treering.peersHost" -}}
{{ include "treering.name" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "treering.selector" -}}
app.kubernetes.io/name: treering
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "treering.labels" -}}
{{ include "treering.selector" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The peer addresses of the first 3 pods. They do not follow the autoscaler, so that scaling
restarts no pod. */}}
{{- define "treering.founders" -}}
{{- $founders := list }}
{{- range until (int (min .Values.replicas 3)) }}
{{- $pod := printf "%s-%d" (include "treering.name" $) . }}
{{- $founders = append $founders (printf "%s.%s:4201" $pod (include "treering.peersHost" $)) }}
{{- end }}
{{- join "," $founders }}
{{- end }}

{{/* The replica count. An upgrade keeps the autoscaler's count, and never lowers the count, because
that would delete nodes that have not been drained. */}}
{{- define "treering.replicas" -}}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "treering.name" .) }}
{{- if not $live }}
{{- int .Values.replicas }}
{{- else if .Values.autoscaling.enabled }}
{{- int $live.spec.replicas }}
{{- else if lt (int .Values.replicas) (int $live.spec.replicas) }}
{{- fail (printf "replicas is %d, but the StatefulSet has %d pods; keep that number, or first drain and remove the last nodes and lower it with `kubectl scale`" (int .Values.replicas) (int $live.spec.replicas)) }}
{{- else }}
{{- int .Values.replicas }}
{{- end }}
{{- end }}

{{/* The fields that all pods of the chart share. */}}
{{- define "treering.podSettings" -}}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The fields that all containers of the chart share. */}}
{{- define "treering.containerSettings" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}

{{/* A probe's action. The kubelet cannot present a client certificate, so curl does that. Takes the
root context and a path. */}}
{{- define "treering.probe" -}}
{{- $root := index . 0 }}
{{- $path := index . 1 }}
{{- if $root.Values.tls.clientSecretName -}}
exec:
  command:
    - curl
    - --fail
    - --silent
    - --show-error
    - --noproxy
    - "*"
    - --cacert
    - /etc/treering/tls/ca.crt
    - --cert
    - /etc/treering/client/tls.crt
    - --key
    - /etc/treering/client/tls.key
    - --connect-to
    - "::127.0.0.1:"
    - https://{{ include "treering.clientHost" $root }}:4200{{ $path }}
{{- else -}}
httpGet:
  path: {{ $path }}
  port: client
  scheme: {{ ternary "HTTP" "HTTPS" $root.Values.insecure }}
{{- end }}
{{- end }}

{{/* Rejects combinations of values that the schema allows. */}}
{{- define "treering.validate" -}}
{{- with .Values }}
{{- if not .image.repository }}
{{- fail "image.repository is required; build the image from deploy/Containerfile and push it to your registry" }}
{{- end }}
{{- if and .insecure (or .tls.secretName .tls.clientSecretName .tokens.secretName) }}
{{- fail "insecure turns off TLS and tokens; unset it, or the secret names under tls and tokens" }}
{{- end }}
{{- if not (or .insecure .tokens.enabled .tls.clientSecretName) }}
{{- fail "clients must authenticate; set tokens.enabled or tls.clientSecretName, or else insecure" }}
{{- end }}
{{- if and .tokens.secretName (not .tokens.enabled) }}
{{- fail "tokens.secretName requires tokens.enabled" }}
{{- end }}
{{- if and .autoscaling.enabled (lt (int .replicas) 3) }}
{{- fail "autoscaling requires 3 or more replicas, so that the loss of one founder's volume cannot create a second cluster" }}
{{- end }}
{{- if and .autoscaling.enabled (eq .persistence.whenScaled "Retain") }}
{{- fail "autoscaling requires persistence.whenScaled=Delete, because a new pod cannot start from the claim of a removed node" }}
{{- end }}
{{- end }}
{{- end }}

{{/* A shell command that sets TOKEN, followed by a newline. Empty if commands need no token. */}}
{{- define "treering.setToken" }}
{{- $secret := printf "%s-tokens" (include "treering.name" .) }}
{{- if .Values.tokens.secretName -}}
{{ "  " }}TOKEN=... # an admin token from the secret {{ .Values.tokens.secretName }}
{{ else if include "treering.tokenFlag" . -}}
{{ "  " }}TOKEN=$(kubectl --namespace {{ .Release.Namespace }} get secret {{ $secret }} \
    --output 'jsonpath={.data.admin-token}' | base64 --decode)
{{ end }}
{{- end }}

{{- define "treering.tokenFlag" }}
{{- if and .Values.tokens.enabled (not .Values.insecure) }} --token "$TOKEN"{{ end }}
{{- end }}

{{/* The operator's steps after a rollout, for the notes and the updater's log. `kubectl logs` with
a selector prints only the last 10 lines. */}}
{{- define "treering.upgradeSteps" -}}
{{- $namespace := printf "--namespace %s" .Release.Namespace }}
{{- $pod := printf "%s-0" (include "treering.name" .) }}
{{- $setToken := include "treering.setToken" . }}
{{- $token := include "treering.tokenFlag" . -}}
An upgrade to a new release of Treering is complete once you finalize it, which cannot be undone:
{{ $setToken }}  kubectl {{ $namespace }} exec {{ $pod }} -- treering upgrade status{{ $token }}
  kubectl {{ $namespace }} exec -it {{ $pod }} -- treering upgrade finalize{{ $token }}
Until then, you can return to a revision of 0.3.0 or later, with its secrets and replica count:
  helm {{ $namespace }} history {{ .Release.Name }}
  helm {{ $namespace }} rollback {{ .Release.Name }} REVISION --wait
If either has changed since that revision, run `helm upgrade` with the old image.tag instead.
{{- end }}
