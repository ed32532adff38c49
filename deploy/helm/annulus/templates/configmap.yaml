apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "annulus.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "annulus.labels" (list . "node") | nindent 4 }}
data:
  annulus.toml: |
    join = {{ include "annulus.addresses" (list . .Values.replicas 7401) | splitList "," | toJson }}
    {{- include "annulus.settings" . | trim | nindent 4 }}
