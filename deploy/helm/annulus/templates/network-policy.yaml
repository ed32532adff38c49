{{- /* `helm upgrade --reuse-values` has no defaults for values that the previous chart lacked. */}}
{{- $policy := .Values.networkPolicy | default dict }}
{{- if $policy.enabled }}
{{- $hasRedis := (.Values.redis | default dict).enabled }}
{{- $gateways := include "annulus.labels" (list . "redis") }}
{{- $nodes := include "annulus.labels" (list . "node") -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "annulus.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- $nodes | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- $nodes | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 7400}, {port: 7401}, {port: 7402}]
      from:
        - podSelector:
            matchLabels: {{- $nodes | nindent 14 }}
    - ports: [{port: 7400}]
      from:
        {{- range list "init" "check-auth" "drain" "remove" "backup" "backup-log" "autoscale" }}
        - podSelector:
            matchLabels: {{- include "annulus.labels" (list $ .) | nindent 14 }}
        {{- end }}
        {{- if $hasRedis }}
        - podSelector:
            matchLabels: {{- $gateways | nindent 14 }}
        {{- end }}
        {{- with $policy.clients }}{{ toYaml . | nindent 8 }}{{ end }}
    {{- /* A rule with an empty `from` would allow everyone. */}}
    {{- with $policy.monitoring }}
    - ports: [{port: 7402}]
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
    {{- if and $policy.clients (get (.Values.settings | default dict) "http-kv") }}
    - ports: [{port: 7402}]
      from: {{- toYaml $policy.clients | nindent 8 }}
    {{- end }}
{{- if $hasRedis }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "annulus.name" . }}-redis
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- $gateways | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- $gateways | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    {{- with $policy.clients }}
    - ports: [{port: 6379}]
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
    {{- with $policy.monitoring }}
    - ports: [{port: 7402}]
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
{{- end }}
{{- if (.Values.backup.log | default dict).enabled }}
{{- $log := include "annulus.labels" (list . "backup-log") }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "annulus.name" . }}-backup-log
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- $log | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- $log | nindent 6 }}
  policyTypes: [Ingress]
  {{- with $policy.monitoring }}
  ingress:
    - ports: [{port: 7402}]
      from: {{- toYaml . | nindent 8 }}
  {{- end }}
{{- end }}
{{- end }}
