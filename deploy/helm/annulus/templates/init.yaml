{{- if .Values.init.enabled }}
{{- $args := list "init" (printf "--shards=%d" (int .Values.init.shards)) (printf "--replication=%d" (int .Values.init.replication)) }}
{{- /* One endpoint, so that a retry never starts a second bootstrap on another coordinator. */}}
{{- $pod := include "annulus.jobPod" (dict "root" . "component" "init" "args" $args "pods" 1 "restart" "OnFailure") -}}
# Not a hook: `helm install --wait` runs hooks only once the pods are ready, and they need this job for that.
apiVersion: batch/v1
kind: Job
metadata:
  # A job is immutable, so a changed one needs a new name. It finds the existing cluster and changes nothing.
  name: {{ include "annulus.name" . }}-init-{{ sha256sum $pod | trunc 6 }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "annulus.labels" (list . "init") | nindent 4 }}
spec:
  # Volumes and certificates may take long to appear.
  backoffLimit: 1000
  template: {{- $pod | nindent 4 }}
{{- end }}
