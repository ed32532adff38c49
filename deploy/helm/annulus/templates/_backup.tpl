{{/* Returns, as JSON, the arguments of annulus.jobPod that the backup job and the log share. */}}
{{- define "annulus.backupPod" -}}
{{- $backup := .Values.backup }}
{{- $s3 := $backup.s3 }}
{{- if eq (empty $backup.claim) (empty $s3.url) }}
{{- fail "backup: set exactly one of backup.claim and backup.s3.url" }}
{{- end }}
{{- $pod := dict "pods" 3 "tlsSecret" $backup.tlsSecret }}
{{- $args := list "kvctl" "backup" ($s3.url | default "/backups") "--timeout=30s" }}
{{- if $backup.compress }}{{ $args = append $args "--compress" }}{{ end }}
{{- range $backup.encryptTo }}{{ $args = append $args (printf "--encrypt-to=%s" .) }}{{ end }}
{{- if $backup.claim }}
{{- $_ := set $pod "volumes" (list (dict "name" "backups" "persistentVolumeClaim" (dict "claimName" $backup.claim))) }}
{{- $_ := set $pod "mounts" (list (dict "name" "backups" "mountPath" "/backups")) }}
{{- else }}
{{- if not (or $s3.secret $s3.serviceAccount) }}
{{- fail "backup.s3: credentials are missing; set backup.s3.secret or backup.s3.serviceAccount" }}
{{- end }}
{{- with $s3.secret }}{{ $_ := set $pod "envFrom" (list (dict "secretRef" (dict "name" .))) }}{{ end }}
{{- with $s3.serviceAccount }}
{{- $_ := set $pod "serviceAccount" . }}
{{- $args = append $args "--s3-role" }}
{{- end }}
{{- with $s3.caConfigMap }}
{{- $_ := set $pod "volumes" (list (dict "name" "s3-ca" "configMap" (dict "name" .))) }}
{{- $_ := set $pod "mounts" (list (dict "name" "s3-ca" "mountPath" "/s3-ca" "readOnly" true)) }}
{{- $_ := set $pod "env" (list (dict "name" "AWS_CA_BUNDLE" "value" "/s3-ca/ca.crt")) }}
{{- end }}
{{- end }}
{{- toJson (set $pod "args" $args) }}
{{- end }}
