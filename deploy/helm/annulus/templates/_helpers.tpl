{{/* The name of the StatefulSet and the client Service, and the prefix of all other names. */}}
{{- define "annulus.name" -}}
{{- $name := contains "annulus" .Release.Name | ternary .Release.Name (printf "%s-annulus" .Release.Name) }}
{{- $name = .Values.fullnameOverride | default $name }}
{{- /* Truncating the name instead could give two releases the same one. */}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,43}[a-z0-9])?$" $name) }}
{{- $source := empty .Values.fullnameOverride | ternary "release name" "fullnameOverride" }}
{{- fail (printf "%s: %q must have at most 45 lower-case letters, digits and inner hyphens, and start with a letter" $source $name) }}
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

{{/*
The labels and annotations of a pod. Takes a dict with root and component. Optional keys are checksums, the chart's own
annotations, and annotations, the user's for this component.
*/}}
{{- define "annulus.podMetadata" -}}
{{- $own := include "annulus.labels" (list .root .component) }}
{{- $labels := include "annulus.strings" (list .root.Values.podLabels) | fromJson }}
{{- /* A node reads its id and its zone from the last two. */}}
{{- range concat (keys (fromYaml $own) | sortAlpha) (list "apps.kubernetes.io/pod-index" "topology.kubernetes.io/zone") }}
{{- if hasKey $labels . }}{{ fail (printf "podLabels: the chart depends on the label %s; use another key" .) }}{{ end }}
{{- end }}
{{- $annotations := include "annulus.strings" (list .root.Values.commonPodAnnotations .annotations) | fromJson }}
{{- range $key, $checksum := .checksums }}
{{- /* A user's checksum under the same key is appended, so that a change of either one restarts the pods. */}}
{{- $_ := set $annotations $key (print $checksum (get $annotations $key)) }}
{{- end -}}
labels: {{- $own | nindent 2 }}
  {{- with $labels }}{{ toYaml . | nindent 2 }}{{ end }}
{{- with $annotations }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* Merges a list of maps, of which the last wins, and drops nulls. Returns JSON in which every value is a string. */}}
{{- define "annulus.strings" -}}
{{- $strings := dict }}
{{- range . }}
{{- range $key, $value := . }}
{{- if kindIs "string" $value }}
{{- $_ := set $strings $key $value }}
{{- else if not (kindIs "invalid" $value) }}
{{- /* toString would turn 1234567 into 1.234567e+06. */}}
{{- $_ := set $strings $key (toJson $value) }}
{{- end }}
{{- end }}
{{- end }}
{{- toJson $strings }}
{{- end }}

{{/* The ServiceAccount of the pods that have none of their own. Empty for the namespace's default. */}}
{{- define "annulus.serviceAccount" -}}
{{- $account := .Values.serviceAccount | default dict }}
{{- $account.name | default (empty $account.create | ternary "" (include "annulus.name" .)) }}
{{- end }}

{{/* Takes the name of a value, and its size. Returns the number of bytes. */}}
{{- define "annulus.bytes" -}}
{{- $size := index . 1 }}
{{- $number := regexFind "^[0-9]+(_[0-9]+)*([.][0-9]+)?" $size }}
{{- $units := dict "b" 1 "kb" 1000 "mb" 1000000 "gb" 1000000000 "tb" 1000000000000 }}
{{- range $unit, $bytes := dict "ki" 1024 "mi" 1048576 "gi" 1073741824 "ti" 1099511627776 }}
{{- $units = merge $units (dict $unit $bytes (printf "%sb" $unit) $bytes) }}
{{- end }}
{{- $factor := get $units (trimPrefix $number $size | trim | lower) }}
{{- if not (and $number $factor) }}
{{- fail (printf "%s: expected a size such as 512MiB, 1.5Gi or 10GB, got %q" (first .) $size) }}
{{- end }}
{{- mulf (replace "_" "" $number) $factor | int64 }}
{{- end }}

{{/* `storage.size` as a Kubernetes quantity. One that already is a quantity keeps its spelling. */}}
{{- define "annulus.storageSize" -}}
{{- $size := .Values.storage.size }}
{{- if regexMatch "^[0-9.]+[MGT]i?$" $size }}
{{- $size }}
{{- else if regexMatch "(?i)^[0-9]+([.][0-9]+)? ?[MGT](i|iB|B)$" $size }}
{{- $size | nospace | upper | trimSuffix "B" | replace "I" "i" }}
{{- else }}
{{- include "annulus.bytes" (list "storage.size" $size) | quote }}
{{- end }}
{{- end }}

{{/* Returns `settings` as JSON with dotted keys, without nulls. Fails on a name that settings.txt does not list. */}}
{{- define "annulus.userSettings" -}}
{{- $settings := dict }}
{{- range $key, $value := .Values.settings }}
{{- $isTable := and (kindIs "map" $value) (not (empty $value)) }}
{{- range $inner, $item := $isTable | ternary $value (dict "" $value) }}
{{- $name := $isTable | ternary (printf "%s.%s" $key $inner) $key }}
{{- if hasKey $settings $name }}{{ fail (printf "settings.%s: is given twice; remove one" $name) }}{{ end }}
{{- if not (kindIs "invalid" $item) }}{{ $_ := set $settings $name $item }}{{ end }}
{{- end }}
{{- end }}
{{- $known := regexFindAll "\\S+" (.Files.Get "settings.txt") -1 }}
{{- range $name, $value := $settings }}
{{- if and (kindIs "map" $value) (empty $value) (contains (printf " %s." $name) (printf " %s" (join " " $known))) }}
{{- $_ := unset $settings $name }}
{{- else if not (has $name $known) }}
{{- fail (printf "settings.%s: unknown setting; expected one of %s" $name (join ", " $known)) }}
{{- end }}
{{- end }}
{{- toJson $settings }}
{{- end }}

{{/* The node's configuration file, without the join list. */}}
{{- define "annulus.settings" -}}
{{- $own := dict "memory" .Values.memory }}
{{- /* Every image reads a number of bytes, so the node and the pod's limit cannot disagree about the size. */}}
{{- if not (regexMatch "^[0-9]+[MG]iB$" .Values.memory) }}
{{- $_ := set $own "memory" (printf "%sB" (include "annulus.bytes" (list "memory" .Values.memory))) }}
{{- end }}
{{- if .Values.tls.enabled }}
{{- $names := .Values.tls.nodeNames | default (list (printf "*.%s" (include "annulus.domain" .))) }}
{{- $own = merge $own (dict "tls-cert" "/tls/tls.crt" "tls-key" "/tls/tls.key" "tls-ca" "/tls/ca.crt") }}
{{- $own = merge $own (dict "tls-node-names" $names "tls-mode" .Values.tls.mode) }}
{{- end }}
{{- $_ := set $own "insecure" (not (and .Values.tls.enabled (eq .Values.tls.mode "require"))) }}
{{- $fixed := list "node-id" "data-dir" "join" "zone" "listen" "peer-listen" "http-listen" "advertise" "peer-advertise" }}
{{- $settings := include "annulus.userSettings" . | fromJson }}
{{- range $key, $_ := $settings }}
{{- if or (hasKey $own $key) (has $key $fixed) }}
{{- fail (printf "settings.%s: the chart controls this setting; remove it, and see values.yaml" $key) }}
{{- end }}
{{- end }}
{{- range $key, $value := merge $own $settings }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{- end }}

{{/* The process needs about 1.5 times its `memory` setting, and the limit also counts the page cache. */}}
{{- define "annulus.resources" -}}
{{- $mib := div (include "annulus.bytes" (list "memory" .Values.memory)) 1048576 }}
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
{{- $image := .Values.image -}}
image: "{{ $image.repository }}{{ with $image.digest }}@{{ . }}{{ else }}:{{ $image.tag | default .Chart.AppVersion }}{{ end }}"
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
endpoints. Optional keys are restart, tlsSecret, serviceAccount, checksums, env, envFrom, volumes and mounts.
*/}}
{{- define "annulus.jobPod" -}}
{{- $values := .root.Values }}
{{- /* While `accept` rolls out, some nodes have no TLS yet. */}}
{{- $tls := and $values.tls.enabled (ne $values.tls.mode "accept") -}}
metadata: {{- include "annulus.podMetadata" . | nindent 2 }}
spec:
  {{- include "annulus.pod" .root | nindent 2 }}
  restartPolicy: {{ .restart | default "Never" }}
  {{- with .serviceAccount | default (include "annulus.serviceAccount" .root) }}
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
