{{- /* `helm upgrade --reuse-values` has no defaults for values that the previous chart lacked. */}}
{{- $account := .Values.serviceAccount | default dict }}
{{- $name := include "annulus.name" . }}
{{- if has $account.name (list (printf "%s-autoscale" $name) (printf "%s-drain" $name)) }}
{{- fail (printf "serviceAccount.name: the chart reserves %s for one of its pods; choose another name" $account.name) }}
{{- end }}
{{- $annotations := include "annulus.strings" (list $account.annotations) | fromJson }}
{{- if and $annotations (not $account.create) }}
{{- fail "serviceAccount.annotations: needs serviceAccount.create=true; annotate an existing account yourself" }}
{{- end }}
{{- if $account.create -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "annulus.serviceAccount" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "annulus.labels" (list . "node") | nindent 4 }}
  annotations: {{ toJson $annotations }}
automountServiceAccountToken: false
{{- end }}
