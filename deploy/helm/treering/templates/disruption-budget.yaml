apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "treering.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "treering.labels" . | nindent 4 }}
spec:
  # Any 2 nodes may be the majority of some tablet's 3 replicas.
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "treering.selector" . | nindent 6 }}
