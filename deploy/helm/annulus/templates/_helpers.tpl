{{/* The name of the StatefulSet and the client Service, and the prefix of all other names. */}}
{{- define "annulus.name" -}}
{{- $name := contains "annulus" .Release.Name | ternary .Release.Name (printf "%s-annulus" .Release.Name) }}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,44}$" $name) }}
{{- fail (printf "release name: %q must start with a letter, have no dots and at most 45 characters" $name) }}
{{- end }}
{{- $name }}
{{- end }}

{{/* The DNS name of the headless Service. Pod n is NAME-n in this domain. */}}
{{- define "annulus.domain" -}}
{{ include "annulus.name" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Takes the root context, a number of pods and a port. Returns the pods' addresses, separated by commas. */}}
{{- define "annulus.addresses" -}}
{{- $root := index . 0 }}
{{- $port := index . 2 }}
{{- range $n := until (int (index . 1)) }}
{{- if $n }},{{ end }}{{ include "annulus.name" $root }}-{{ $n }}.{{ include "annulus.domain" $root }}:{{ $port }}
{{- end }}
{{- end }}

{{/*
The number of nodes. An upgrade keeps the autoscaler's number. If Helm cannot look that up, it uses `replicas`, which is
safe because the scale-down jobs get the same number.
*/}}
{{- define "annulus.replicas" -}}
{{- if and (.Values.autoscale | default dict).enabled (not (hasKey .Release "LiveReplicas")) }}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "annulus.name" .) }}
{{- /* Cached, because the autoscaler could act between two lookups. */}}
{{- $_ := set .Release "LiveReplicas" (dig "spec" "replicas" 0 $live) }}
{{- end }}
{{- .Release.LiveReplicas | default .Values.replicas | int }}
{{- end }}

{{/* Takes the root context and a component. */}}
{{- define "annulus.labels" -}}
app.kubernetes.io/name: annulus
app.kubernetes.io/instance: {{ (index . 0).Release.Name | quote }}
app.kubernetes.io/component: {{ index . 1 }}
{{- end }}

{{/* The node's configuration file, without the join list. */}}
{{- define "annulus.settings" -}}
{{- $own := dict "memory" .Values.memory }}
{{- if .Values.tls.enabled }}
{{- $names := .Values.tls.nodeNames | default (list (printf "*.%s" (include "annulus.domain" .))) }}
{{- $own = merge $own (dict "tls-cert" "/tls/tls.crt" "tls-key" "/tls/tls.key" "tls-ca" "/tls/ca.crt") }}
{{- $own = merge $own (dict "tls-node-names" $names "tls-mode" .Values.tls.mode) }}
{{- end }}
{{- $_ := set $own "insecure" (not (and .Values.tls.enabled (eq .Values.tls.mode "require"))) }}
{{- $fixed := list "node-id" "data-dir" "join" "zone" "listen" "peer-listen" "http-listen" "advertise" "peer-advertise" }}
{{- range $key, $_ := .Values.settings }}
{{- if or (hasKey $own $key) (has $key $fixed) }}
{{- fail (printf "settings.%s: the chart controls this setting; remove it, and see values.yaml" $key) }}
{{- end }}
{{- end }}
{{- range $key, $value := merge $own .Values.settings }}
{{- if kindIs "map" $value }}
{{- range $inner, $item := $value }}
{{ $key }}.{{ $inner }} = {{ toJson $item }}
{{- end }}
{{- else }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* The process needs about 1.5 times its `memory` setting, and the limit also counts the page cache. */}}
{{- define "annulus.resources" -}}
{{- $mib := mul (regexFind "^[0-9]+" .Values.memory) (hasSuffix "GiB" .Values.memory | ternary 1024 1) }}
{{- if lt $mib 64 }}{{ fail (printf "memory: must be at least 64MiB, got %s" .Values.memory) }}{{ end }}
{{- $memory := printf "%dMi" (add (mul $mib 2) 128) }}
{{- $computed := dict "requests" (dict "memory" $memory) "limits" (dict "memory" $memory) }}
{{- toYaml (mergeOverwrite $computed (.Values.resources | default dict)) }}
{{- end }}

{{/* The fields that all pods share. */}}
{{- define "annulus.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext: {{ toJson .Values.podSecurityContext }}
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- end }}

{{/* The fields that all containers share. */}}
{{- define "annulus.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* Takes the name of a Secret. The mount must not use subPath, which would hide renewed certificates. */}}
{{- define "annulus.tlsVolume" -}}
- name: tls
  secret: {secretName: {{ quote . }}, defaultMode: 0440}
{{- end }}

{{/* Makes `kvctl` and `annulus init` use the mounted certificate. */}}
{{- define "annulus.tlsEnv" -}}
- {name: ANNULUS_CA, value: /tls/ca.crt}
- {name: ANNULUS_CERT, value: /tls/tls.crt}
- {name: ANNULUS_KEY, value: /tls/tls.key}
{{- end }}

{{/*
The pod template of a job or the autoscaler. Takes a dict with root, component, args, and the number of pods to use as
endpoints. Optional keys are restart, tlsSecret, serviceAccount, env, envFrom, volumes and mounts.
*/}}
{{- define "annulus.jobPod" -}}
{{- $values := .root.Values }}
{{- /* While `accept` rolls out, some nodes have no TLS yet. */}}
{{- $tls := and $values.tls.enabled (ne $values.tls.mode "accept") -}}
metadata:
  labels: {{- include "annulus.labels" (list .root .component) | nindent 4 }}
spec:
  {{- include "annulus.pod" .root | nindent 2 }}
  restartPolicy: {{ .restart | default "Never" }}
  {{- with .serviceAccount }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  containers:
    - name: {{ .component }}
      {{- include "annulus.container" .root | nindent 6 }}
      args: {{ toJson .args }}
      resources: {{ toJson $values.jobResources }}
      envFrom: {{ toJson (.envFrom | default list) }}
      env:
        - name: ANNULUS_ENDPOINTS
          value: {{ include "annulus.addresses" (list .root (min .pods $values.replicas) 7400) }}
        {{- if $tls }}{{ include "annulus.tlsEnv" . | nindent 8 }}{{ end }}
        {{- with .env }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- if or $tls .mounts }}
      volumeMounts:
        {{- if $tls }}
        - {name: tls, mountPath: /tls, readOnly: true}
        {{- end }}
        {{- with .mounts }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- end }}
  {{- if or $tls .volumes }}
  volumes:
    {{- if $tls }}
    {{- $secret := coalesce .tlsSecret $values.tls.adminSecret (printf "%s-admin-tls" (include "annulus.name" .root)) }}
    {{- include "annulus.tlsVolume" $secret | nindent 4 }}
    {{- end }}
    {{- with .volumes }}{{ toYaml . | nindent 4 }}{{ end }}
  {{- end }}
{{- end }}
