{{- /* `helm upgrade --reuse-values` has no defaults for values that the previous chart lacked. */}}
{{- $monitor := .Values.serviceMonitor | default dict }}
{{- if $monitor.enabled }}
{{- $name := include "annulus.name" . }}
{{- $tls := .Values.tls }}
{{- /* While `accept` rolls out, some nodes have no TLS yet. */}}
{{- $dialsTls := and $tls.enabled (ne $tls.mode "accept") }}
{{- if and .Values.init.auth (not $monitor.tokenSecret) }}
{{- fail "serviceMonitor.tokenSecret: is required with init.auth; name a Secret for the token of a user with the role monitor" }}
{{- end }}
{{- if and $monitor.tokenSecret (not $dialsTls) }}
{{- fail "serviceMonitor.tokenSecret: needs tls.enabled=true, and tls.mode=dial or require" }}
{{- end }}
{{- $policy := .Values.networkPolicy | default dict }}
{{- if and $policy.enabled (not $policy.monitoring) }}
{{- fail "serviceMonitor.enabled: the NetworkPolicy would block Prometheus; list it in networkPolicy.monitoring" }}
{{- end }}

{{- /* The Services to scrape, by their component label. Prometheus connects to IP addresses, so TLS needs a name. */}}
{{- $services := dict "peers" (dict "token" $monitor.tokenSecret) }}
{{- if $dialsTls }}
{{- $_ := set $services.peers "ca" ($tls.nodeSecret | default (printf "%s-node-tls" $name)) }}
{{- $_ := set $services.peers "host" (printf "%s-0.%s" $name (include "annulus.domain" .)) }}
{{- end }}
{{- $redis := .Values.redis | default dict }}
{{- if $redis.enabled }}
{{- $_ := set $services "redis" dict }}
{{- if and $tls.enabled (eq $tls.mode "require") }}
{{- $_ := set $services.redis "ca" ($redis.tlsSecret | default (printf "%s-redis-tls" $name)) }}
{{- $_ := set $services.redis "host" (printf "%s-redis.%s.svc.%s" $name .Release.Namespace .Values.clusterDomain) }}
{{- end }}
{{- end }}
{{- if (.Values.backup.log | default dict).enabled }}{{ $_ := set $services "backup-log" dict }}{{ end }}
{{- $autoscale := .Values.autoscale | default dict }}
{{- if and $autoscale.enabled $autoscale.httpListen }}{{ $_ := set $services "autoscale" dict }}{{ end }}

{{- /* The rules in deploy/monitoring/alerts.yml recognise a target that is down by the name of its job. */}}
{{- $job := regexMatch "^annulus|-annulus$" $name | ternary $name (printf "annulus-%s" $name) }}
{{- range $component, $service := $services }}
{{- $labels := include "annulus.labels" (list $ $component) }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}-{{ $component }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{ include "annulus.strings" (list (fromYaml $labels) $monitor.labels) }}
spec:
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  endpoints:
    - port: http
      interval: {{ $monitor.interval | default "15s" }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ $job }}-{{ $component }}}
      {{- with $service.ca }}
      scheme: https
      tlsConfig:
        serverName: {{ $service.host }}
        ca:
          secret: {name: {{ quote . }}, key: ca.crt}
      {{- end }}
      {{- with $service.token }}
      authorization:
        credentials: {name: {{ quote . }}, key: token}
      {{- end }}
{{- end }}
{{- end }}
