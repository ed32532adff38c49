{{/*
Returns, as JSON, the state in which an upgrade finds the release. Without a cluster to look at, as in `helm template`,
nothing blocks the upgrade and nothing is recreated.

  blocker        a pod that is down, if the rolling update would stop a ready pod without waiting for it
  victim         that ready pod
  recreates      whether the upgrade replaces all pods at once, because none is ready
  unboundClaims  the names of the claims that have no volume yet
  hasCluster     whether `annulus init` may have created the cluster
*/}}
{{- define "annulus.live" -}}
{{- /* Cached, so that all templates act on the same state. */}}
{{- $key := printf "Live %s" (include "annulus.name" .) }}
{{- if not (hasKey .Release $key) }}
{{- $_ := set .Release $key (include "annulus.lookUpLive" .) }}
{{- end }}
{{- get .Release $key }}
{{- end }}

{{- define "annulus.lookUpLive" -}}
{{- $name := include "annulus.name" . }}
{{- $live := dict }}
{{- $set := dict }}
{{- if .Release.IsUpgrade }}
{{- $set = lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $_ := set $live "hasCluster" (empty (include "annulus.awaitsFirstInit" .)) }}
{{- end }}
{{- if $set }}
{{- $before := int $set.spec.replicas }}
{{- $after := int (include "annulus.replicas" .) }}
{{- $checksum := include "annulus.nodeChecksum" . }}
{{- $pods := dict }}
{{- range (lookup "v1" "Pod" .Release.Namespace "").items }}{{ $_ := set $pods .metadata.name . }}{{ end }}

{{- /* Kubernetes updates the highest ordinal first, and waits only for pods above the one that it stops next. */}}
{{- $lowestDown := "" }}
{{- $hasReady := false }}
{{- $hasOutdated := false }}
{{- range $ordinal := until $before }}
{{- $podName := printf "%s-%d" $name $ordinal }}
{{- $pod := get $pods $podName | default dict }}
{{- $isReady := include "annulus.isReady" $pod }}
{{- $isOutdated := and $pod (ne (dig "metadata" "annotations" "annulus/pod-checksum" "" $pod) $checksum) }}
{{- if $isReady }}{{ $hasReady = true }}{{ end }}
{{- if $isOutdated }}{{ $hasOutdated = true }}{{ end }}
{{- if not $isReady }}
{{- $lowestDown = $lowestDown | default $podName }}
{{- else if and $lowestDown $isOutdated (lt $ordinal $after) }}
{{- $_ := set $live "blocker" $lowestDown }}
{{- $_ := set $live "victim" $podName }}
{{- end }}
{{- end }}

{{- if $hasReady }}
{{- $_ := set $live "hasCluster" true }}
{{- else }}
{{- $_ := set $live "unboundClaims" (include "annulus.unboundClaims" . | fromJsonArray) }}
{{- $canHelp := or $hasOutdated (ne $before $after) (not (empty $live.unboundClaims)) }}
{{- /* The drain job needs a cluster's surplus pods, and only the StatefulSet knows the autoscaler's number of them. */}}
{{- $mustKeep := and $live.hasCluster (lt (int .Values.replicas) $before) }}
{{- $_ := set $live "recreates" (and $canHelp (not $mustKeep)) }}
{{- end }}

{{- /* With this strategy, the operator decides which pod stops. */}}
{{- if eq $set.spec.updateStrategy.type "OnDelete" }}{{ $live = pick $live "hasCluster" }}{{ end }}
{{- end }}
{{- toJson $live }}
{{- end }}

{{/* Takes a pod, or an empty dict for a missing one. Returns "true" or nothing. */}}
{{- define "annulus.isReady" -}}
{{- if not (dig "metadata" "deletionTimestamp" "" .) }}
{{- range dig "status" "conditions" list . }}
{{- if and (eq .type "Ready") (eq .status "True") }}true{{ end }}
{{- end }}
{{- end }}
{{- end }}

{{/* Returns "true" if the release has init jobs, of which none has succeeded or followed one that had. */}}
{{- define "annulus.awaitsFirstInit" -}}
{{- $own := include "annulus.labels" (list . "init") | fromYaml }}
{{- $hasJob := false }}
{{- $hasCluster := false }}
{{- range (lookup "batch/v1" "Job" .Release.Namespace "").items }}
{{- if include "annulus.hasLabels" (list . $own) }}
{{- $hasJob = true }}
{{- if or (dig "status" "succeeded" 0 .) (dig "metadata" "annotations" "annulus/has-cluster" "" .) }}
{{- $hasCluster = true }}
{{- end }}
{{- end }}
{{- end }}
{{- if and $hasJob (not $hasCluster) }}true{{ end }}
{{- end }}

{{/* Returns the names as JSON. Claims that the StatefulSet has not created lack its labels, and are left out. */}}
{{- define "annulus.unboundClaims" -}}
{{- $own := include "annulus.labels" (list . "node") | fromYaml }}
{{- $names := list }}
{{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items }}
{{- if and (include "annulus.hasLabels" (list . $own)) (not .spec.volumeName) }}
{{- $names = append $names .metadata.name }}
{{- end }}
{{- end }}
{{- toJson $names }}
{{- end }}

{{/* Takes an object and a dict of labels. Returns "true" or nothing. */}}
{{- define "annulus.hasLabels" -}}
{{- $found := (first .).metadata.labels | default dict }}
{{- if deepEqual $found (merge (deepCopy (last .)) $found) }}true{{ end }}
{{- end }}
