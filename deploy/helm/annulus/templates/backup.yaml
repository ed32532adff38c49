{{- if .Values.backup.enabled }}
{{- $backup := .Values.backup }}
{{- $pod := include "annulus.backupPod" . | fromJson }}
{{- $_ := set $pod "root" . }}
{{- $_ := set $pod "component" "backup" }}
{{- $args := $pod.args }}
{{- if $backup.incremental }}{{ $args = append $args "--incremental" }}{{ end }}
{{- if $backup.acceptDeletions }}
{{- if not (or $backup.keep $backup.keepWithin) }}
{{- fail "backup.acceptDeletions: needs backup.keep or backup.keepWithin" }}
{{- end }}
{{- $args = append $args "--accept-deletions" }}
{{- end }}
{{- with $backup.keep }}{{ $args = append $args (printf "--keep=%d" (int .)) }}{{ end }}
{{- with $backup.keepWithin }}{{ $args = append $args (printf "--keep-within=%s" .) }}{{ end -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "annulus.name" . }}-backup
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "annulus.labels" (list . "backup") | nindent 4 }}
spec:
  schedule: {{ quote $backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: {{ int $backup.deadlineSeconds }}
      template: {{- include "annulus.jobPod" (set $pod "args" $args) | nindent 8 }}
{{- end }}
