{{- $name := include "annulus.name" . }}
{{- range $step, $hooks := dict "drain" "pre-upgrade,pre-rollback" "remove" "post-upgrade,post-rollback" }}
{{- /* The autoscaler may act during an upgrade, which leaves the count alone. Only a rollback needs the jobs then. */}}
{{- $_ := include "annulus.replicas" $ }}
{{- /* An upgrade that recreates the pods has nothing to drain. */}}
{{- $recreates := (include "annulus.live" $ | fromJson).recreates }}
{{- if or $.Release.LiveReplicas (and $recreates (eq $step "drain")) }}
{{- $hooks = $hooks | splitList "," | last }}
{{- end }}
{{- $args := list "statefulset" $step "--name" $name "--domain" (include "annulus.domain" $) "--replicas" (include "annulus.replicas" $) }}
{{- $pod := dict "root" $ "component" $step "args" $args "pods" 3 }}
{{- $account := $.Values.serviceAccount | default dict }}
{{- if and $account.create (eq $step "drain") }}
{{- $_ := set $pod "serviceAccount" (printf "%s-drain" $name) }}
---
# The job below runs before Helm applies the release, whose ServiceAccount may not exist yet.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $pod.serviceAccount }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "annulus.labels" (list $ $step) | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $hooks }}
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
automountServiceAccountToken: false
{{- end }}
---
# Drains or removes the nodes of pods with an ordinal of `replicas` or more. Undrains those that a rollback keeps.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ $step }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "annulus.labels" (list $ $step) | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $hooks }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 3
  podFailurePolicy:
    rules:
      # Exit code 2 means that a retry would not help.
      - {action: FailJob, onExitCodes: {operator: In, values: [2]}}
  template: {{- include "annulus.jobPod" $pod | nindent 4 }}
{{- end }}
