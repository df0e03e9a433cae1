{{/* Switches a StatefulSet of release 0.2.0 to OnDelete before the upgrade. That requires removing
the defaulted field `rollingUpdate`, which the server-side apply of Helm 4 cannot do. */}}
{{- $name := include "treering.name" . }}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $isRolling := eq (dig "spec" "updateStrategy" "type" "" $live) "RollingUpdate" }}
{{- if and $isRolling (include "treering.hasUpdater" .) }}
{{- $hook := printf "%s-strategy" $name }}
{{- $annotations := dict "helm.sh/hook" "pre-upgrade" }}
{{- $_ := set $annotations "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $earlier := merge (dict "helm.sh/hook-weight" "-1") $annotations }}
{{- include "treering.account" (dict "root" . "name" $hook "annotations" $earlier) }}
rules:
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [{{ $name }}]
    verbs: [patch]
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $hook }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "treering.labels" . | nindent 4 }}
  annotations: {{- toYaml $annotations | nindent 4 }}
spec:
  template:
    spec:
      serviceAccountName: {{ $hook }}
      restartPolicy: Never
      {{- include "treering.updaterPod" (list . "set_strategy") | nindent 6 }}
{{- end }}
