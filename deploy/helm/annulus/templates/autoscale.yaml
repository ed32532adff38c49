{{- /* `helm upgrade --reuse-values` has no defaults for values that the previous chart lacked. */}}
{{- $autoscale := .Values.autoscale | default dict }}
{{- if $autoscale.enabled }}
{{- $policy := required "autoscale.policy: is required; pass --set-file autoscale.policy=FILE" $autoscale.policy }}
{{- $nodes := include "annulus.name" . }}
{{- $name := printf "%s-autoscale" $nodes }}
{{- $labels := include "annulus.labels" (list . "autoscale") }}
{{- $hook := printf "/annulus statefulset scale --name=%s --namespace=%s --credentials=/kubernetes" $nodes .Release.Namespace }}
{{- $args := list "kvctl" "autoscale" "--policy=/config/policy.toml" "--by-ordinal" (printf "--exec=%s" $hook) }}
{{- with $autoscale.httpListen }}{{ $args = append $args (printf "--http-listen=%s" .) }}{{ end }}
{{- $token := dict "serviceAccountToken" (dict "path" "token") }}
{{- $ca := dict "configMap" (dict "name" "kube-root-ca.crt") }}
{{- $volumes := list (dict "name" "config" "configMap" (dict "name" $name)) (dict "name" "kubernetes" "projected" (dict "sources" (list $token $ca))) }}
{{- $mounts := list (dict "name" "config" "mountPath" "/config" "readOnly" true) (dict "name" "kubernetes" "mountPath" "/kubernetes" "readOnly" true) }}
{{- $pod := dict "root" . "component" "autoscale" "args" $args "pods" 3 "restart" "Always" "serviceAccount" $name }}
{{- $_ := set $pod "tlsSecret" $autoscale.tlsSecret }}
{{- $_ := set $pod "volumes" $volumes }}
{{- $_ := set $pod "mounts" $mounts }}
{{- /* The policy is read only at the start. */}}
{{- $_ := set $pod "checksums" (dict "checksum/policy" (sha256sum $policy)) }}
{{- $template := include "annulus.jobPod" $pod | fromYaml }}
{{- with $autoscale.httpListen }}
{{- $port := dict "name" "http" "containerPort" (regexFind "[0-9]+$" . | atoi) }}
{{- $_ := set (first $template.spec.containers) "ports" (list $port) }}
{{- end -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: 1
  # An invalid policy stops the new pod within this time, so the old one keeps running and `--wait` fails.
  minReadySeconds: 5
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template: {{- toYaml $template | nindent 4 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- $labels | nindent 4 }}
data:
  policy.toml: {{ quote $policy }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- $labels | nindent 4 }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- $labels | nindent 4 }}
rules:
  - apiGroups: [apps]
    resources: [statefulsets/scale]
    resourceNames: [{{ $nodes }}]
    verbs: [get, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }}}
{{- if and $autoscale.httpListen (.Values.serviceMonitor | default dict).enabled }}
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
    - {name: http, port: {{ regexFind "[0-9]+$" $autoscale.httpListen | atoi }}}
{{- end }}
{{- end }}
