{{- if and .Values.init.auth (not (and .Values.init.enabled .Values.tls.enabled (eq .Values.tls.mode "require"))) }}
{{- fail "init.auth: needs init.enabled=true, tls.enabled=true and tls.mode=require" }}
{{- end }}
{{- if .Values.init.enabled }}
{{- $args := list "init" (printf "--shards=%d" (int .Values.init.shards)) (printf "--replication=%d" (int .Values.init.replication)) }}
{{- if .Values.init.auth }}{{ $args = append $args "--auth" }}{{ end }}
{{- /* One endpoint, so that a retry never starts a second bootstrap on another coordinator. */}}
{{- $pod := include "annulus.jobPod" (dict "root" . "component" "init" "args" $args "pods" 1 "restart" "OnFailure") }}
{{- $live := include "annulus.live" . | fromJson }}
{{- /* Recreated pods get a new job, because the old one may wait minutes before its next attempt. */}}
{{- $identity := empty $live.recreates | ternary $pod (print $pod .Release.Revision) -}}
# Not a hook: `helm install --wait` runs hooks only once the pods are ready, and they need this job for that.
apiVersion: batch/v1
kind: Job
metadata:
  # A job is immutable, so a changed one needs a new name. It finds the existing cluster and changes nothing.
  name: {{ include "annulus.name" . }}-init-{{ sha256sum $identity | trunc 6 }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "annulus.labels" (list . "init") | nindent 4 }}
  {{- if $live.hasCluster }}
  # Tells later upgrades that there is data to drain, even if this job never succeeds.
  annotations: {annulus/has-cluster: "true"}
  {{- end }}
spec:
  # Volumes and certificates may take long to appear.
  backoffLimit: 1000
  template: {{- $pod | nindent 4 }}
{{- if .Values.init.auth }}
---
# Helm ignores the result of the job above. This one makes it fail if the cluster already exists and is open.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "annulus.name" . }}-check-auth
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "annulus.labels" (list . "check-auth") | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 10
  podFailurePolicy:
    rules:
      # With these exit codes, a retry would not help.
      - {action: FailJob, onExitCodes: {operator: In, values: [1, 2]}}
  template: {{- include "annulus.jobPod" (dict "root" . "component" "check-auth" "args" $args "pods" 1) | nindent 4 }}
{{- end }}
{{- end }}
