apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "treering.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "treering.labels" . | nindent 4 }}
spec:
  # Any 2 nodes may be the majority of some tablet's 3 replicas.
  maxUnavailable: 1
  {{- if eq (int .Values.replicas) 1 }}
  # By default, a single pod that is not ready cannot be evicted, so no upgrade could repair it.
  unhealthyPodEvictionPolicy: AlwaysAllow
  {{- end }}
  selector:
    matchLabels: {{- include "treering.selector" . | nindent 6 }}
