{{- /* `helm upgrade --reuse-values` has no defaults for values that the previous chart lacked. */}}
{{- $log := .Values.backup.log | default dict }}
{{- if $log.enabled }}
{{- if not .Values.backup.enabled }}
{{- fail "backup.log.enabled: needs backup.enabled=true, because only the backup job takes regular backups and prunes the log" }}
{{- end }}
{{- $pod := include "annulus.backupPod" . | fromJson }}
{{- if and .Values.backup.claim (not $log.claimIsShared) }}
{{- $claim := lookup "v1" "PersistentVolumeClaim" .Release.Namespace .Values.backup.claim }}
{{- if not (has "ReadWriteMany" (dig "spec" "accessModes" list $claim)) }}
{{- $found := empty $claim | ternary "Helm cannot see it" "it lacks the access mode ReadWriteMany" }}
{{- fail (printf "backup.claim: the log and the backup job must mount %q at once, but %s; use a ReadWriteMany claim or backup.s3, or set backup.log.claimIsShared=true if two pods can mount it" .Values.backup.claim $found) }}
{{- end }}
{{- end }}
{{- $args := concat $pod.args (list "--follow" (printf "--http-listen=%s:7402" ($log.listenHost | default "0.0.0.0"))) }}
{{- with $log.interval }}
{{- $unit := get (dict "ms" 1 "s" 1000 "m" 60000 "h" 3600000) (regexReplaceAll "^[0-9]{1,7}" . "") }}
{{- $ms := mul (regexFind "^[0-9]+" . | atoi) ($unit | default 0) }}
{{- if or (lt $ms 100) (gt $ms 3600000) }}
{{- fail (printf "backup.log.interval: must be from 100ms to 1h, with one unit, such as 30s; got %q" .) }}
{{- end }}
{{- $args = append $args (printf "--interval=%s" .) }}
{{- end }}
{{- $_ := set $pod "root" . }}
{{- $_ := set $pod "component" "backup-log" }}
{{- $_ := set $pod "restart" "Always" }}
{{- $template := include "annulus.jobPod" (set $pod "args" $args) | fromYaml }}
{{- $container := first $template.spec.containers }}
{{- $_ := set $container "ports" (list (dict "name" "http" "containerPort" 7402)) }}
{{- $_ := set $container "resources" ($log.resources | default dict) }}
{{- $name := printf "%s-backup-log" (include "annulus.name" .) }}
{{- $labels := include "annulus.labels" (list . "backup-log") -}}
# It has no probes: the process retries through outages, and a restart would lose the changes that wait in its memory.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: 1
  # Two processes may write one log, so the old pod keeps running until the new one has lasted this long.
  minReadySeconds: 15
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template: {{- toYaml $template | nindent 4 }}
---
# Only for metrics. A pod that keeps failing stays a target.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- $labels | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- $labels | nindent 4 }}
  ports:
    - {name: http, port: 7402}
{{- end }}
