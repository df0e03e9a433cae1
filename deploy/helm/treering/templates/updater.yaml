{{/* The updater restarts the pods after a change. files/updater.sh explains why and how. */}}
{{- if include "treering.hasUpdater" . }}
{{- $name := include "treering.name" . }}
{{- $updater := printf "%s-updater" $name }}
{{- include "treering.account" (dict "root" . "name" $updater) }}
rules:
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [{{ $name }}]
    verbs: [get]
  # RBAC cannot match a prefix of the pods' names.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list]
  - apiGroups: [""]
    resources: [pods/eviction]
    verbs: [create]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $updater }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "treering.labels" . | nindent 4 }}
spec:
  replicas: 1
  revisionHistoryLimit: 0
  # The largest value turns the deadline off. The duration of a rollout depends on the cluster.
  progressDeadlineSeconds: 2147483647
  selector:
    matchLabels: {{- include "treering.updaterSelector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "treering.updaterSelector" . | nindent 8 }}
      annotations:
        # Helm does not wait for an OnDelete StatefulSet. So each revision starts a new updater,
        # which becomes ready when the rollout is complete.
        treering/revision: {{ quote .Release.Revision }}
    spec:
      serviceAccountName: {{ $updater }}
      volumes:
        - {name: state, emptyDir: {}}
      {{- include "treering.updaterPod" (list . "roll_out") | nindent 6 }}
          volumeMounts:
            - {name: state, mountPath: /run/updater}
          readinessProbe:
            exec:
              command: [test, -e, /run/updater/complete]
            periodSeconds: 5
            timeoutSeconds: 5
{{- end }}
