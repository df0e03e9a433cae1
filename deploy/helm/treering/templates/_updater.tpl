{{/* Empty if the updater is off. With `--reuse-values`, values of 0.2.0 lack the key. */}}
{{- define "treering.hasUpdater" -}}
{{- if dig "enabled" true (.Values.updater | default dict) }}true{{ end }}
{{- end }}

{{/* Differs from the nodes' selector, so that the services and the budget exclude the updater. */}}
{{- define "treering.updaterSelector" -}}
app.kubernetes.io/name: treering-updater
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* A service account, its role binding and its role, to which the caller appends the rules. Takes
a dictionary with root, name and optional annotations. */}}
{{- define "treering.account" }}
{{- $namespace := .root.Release.Namespace }}
{{- $labels := include "treering.labels" .root | fromYaml }}
{{- $metadata := dict "name" .name "namespace" $namespace "labels" $labels }}
{{- $metadata = merge $metadata (pick . "annotations") }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- toYaml $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- toYaml $metadata | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ .name }}
subjects:
  - kind: ServiceAccount
    name: {{ .name }}
    namespace: {{ quote $namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- toYaml $metadata | nindent 2 }}
{{- end }}

{{/* The fields of a pod that runs files/updater.sh. The caller may append fields of the container.
Takes the root context and the script's argument. */}}
{{- define "treering.updaterPod" -}}
{{- $argument := index . 1 }}
{{- with index . 0 -}}
{{ include "treering.podSettings" . }}
containers:
  - name: updater
    {{- include "treering.containerSettings" . | nindent 4 }}
    command:
      - bash
      - -c
      - |
        {{- .Files.Get "files/updater.sh" | replace "\r" "" | trim | nindent 8 }}
      - updater
    args: [{{ $argument }}]
    env:
      - {name: NAMESPACE, value: {{ quote .Release.Namespace }}}
      - {name: STATEFUL_SET, value: {{ include "treering.name" . | quote }}}
      - name: SELECTOR
        value: app.kubernetes.io/name=treering,app.kubernetes.io/instance={{ .Release.Name }}
      {{- if .Release.IsUpgrade }}
      - name: NEXT_STEPS
        value: |-
          {{- include "treering.upgradeSteps" . | nindent 10 }}
      {{- end }}
    resources:
      requests: {cpu: 20m, memory: 32Mi}
      limits: {cpu: 500m, memory: 128Mi}
{{- end }}
{{- end }}
