{{/* The pod template of a node, without the annotation annulus/pod-checksum. */}}
{{- define "annulus.nodePod" -}}
{{- $name := include "annulus.name" . }}
{{- $host := printf "$(POD_NAME).%s" (include "annulus.domain" .) }}
{{- $labels := include "annulus.labels" (list . "node") }}
{{- /* Leaves out the join list, so that scaling restarts no pod. */}}
{{- $checksums := dict "checksum/settings" (include "annulus.settings" . | sha256sum) }}
{{- $pod := dict "root" . "component" "node" "checksums" $checksums "annotations" .Values.podAnnotations }}
{{- $scheme := .Values.tls.enabled | ternary "HTTPS" "HTTP" -}}
metadata: {{- include "annulus.podMetadata" $pod | nindent 2 }}
spec:
  {{- include "annulus.pod" . | nindent 2 }}
  {{- with include "annulus.serviceAccount" . }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  affinity: {{ toJson .Values.affinity }}
  {{- with .Values.priorityClassName }}
  priorityClassName: {{ quote . }}
  {{- end }}
  topologySpreadConstraints:
    {{- range $key, $rule := dict "topology.kubernetes.io/zone" .Values.spread.zones "kubernetes.io/hostname" .Values.spread.hosts }}
    - topologyKey: {{ $key }}
      maxSkew: 1
      whenUnsatisfiable: {{ $rule }}
      labelSelector:
        matchLabels: {{- $labels | nindent 10 }}
    {{- end }}
  containers:
    - name: node
      {{- include "annulus.container" . | nindent 6 }}
      args: [statefulset, start, --ordinal=$(POD_ORDINAL), --volume=/data, --config=/config/annulus.toml]
      env:
        - name: POD_NAME
          valueFrom: {fieldRef: {fieldPath: metadata.name}}
        - name: POD_ORDINAL
          valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
        # Empty unless Kubernetes copies topology labels to pods (PodTopologyLabelsAdmission).
        - name: ANNULUS_ZONE
          valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
        - {name: ANNULUS_ADVERTISE, value: "{{ $host }}:7400"}
        - {name: ANNULUS_PEER_ADVERTISE, value: "{{ $host }}:7401"}
        # For `kubectl exec POD -- /annulus kvctl`.
        - {name: ANNULUS_ENDPOINTS, value: "{{ $host }}:7400"}
        {{- if and .Values.tls.enabled (ne .Values.tls.mode "accept") }}
        {{- include "annulus.tlsEnv" . | nindent 8 }}
        {{- end }}
        {{- with .Values.extraEnv }}{{ toYaml . | nindent 8 }}{{ end }}
      ports:
        - {name: client, containerPort: 7400}
        - {name: peer, containerPort: 7401}
        - {name: http, containerPort: 7402}
      resources: {{- include "annulus.resources" . | nindent 8 }}
      # Allows an hour, because a node may have to scan or rebuild its storage engine.
      startupProbe:
        httpGet: {path: /healthz, port: http, scheme: {{ $scheme }}}
        periodSeconds: 2
        failureThreshold: 1800
      livenessProbe:
        httpGet: {path: /healthz, port: http, scheme: {{ $scheme }}}
        timeoutSeconds: 5
        failureThreshold: 6
      readinessProbe:
        httpGet: {path: "/readyz{{ if .Values.readinessNeedsLeader }}?serving{{ end }}", port: http, scheme: {{ $scheme }}}
        initialDelaySeconds: {{ .Values.readinessDelaySeconds }}
        periodSeconds: 2
        timeoutSeconds: 2
      # Keeps serving while the client Service drops the pod.
      lifecycle:
        preStop: {sleep: {seconds: 3}}
      volumeMounts:
        - {name: data, mountPath: /data}
        - {name: config, mountPath: /config, readOnly: true}
        {{- if .Values.tls.enabled }}
        - {name: tls, mountPath: /tls, readOnly: true}
        {{- end }}
        {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 8 }}{{ end }}
  volumes:
    - name: config
      configMap: {name: {{ $name }}}
    {{- if .Values.tls.enabled }}
    {{- include "annulus.tlsVolume" (.Values.tls.nodeSecret | default (printf "%s-node-tls" $name)) | nindent 4 }}
    {{- end }}
    {{- with .Values.extraVolumes }}{{ toYaml . | nindent 4 }}{{ end }}
{{- end }}

{{/* The value of the annotation annulus/pod-checksum. An upgrade replaces the pods that have another one. */}}
{{- define "annulus.nodeChecksum" -}}
{{- include "annulus.nodePod" . | fromYaml | toJson | sha256sum }}
{{- end }}
