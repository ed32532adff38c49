# Any two nodes may hold the majority of a group.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "annulus.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "annulus.labels" (list . "node") | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "annulus.labels" (list . "node") | nindent 6 }}
