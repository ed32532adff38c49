{{- /* `helm upgrade --reuse-values` has no defaults for values that the previous chart lacked. */}}
{{- $redis := .Values.redis | default dict }}
{{- if $redis.enabled }}
{{- $name := include "annulus.name" . }}
{{- $labels := include "annulus.labels" (list . "redis") }}
{{- $tls := .Values.tls }}
{{- /* While `accept` rolls out, some nodes have no TLS yet. Clients may use plain text until `require`. */}}
{{- $dialsTls := and $tls.enabled (ne $tls.mode "accept") }}
{{- $servesTls := and $tls.enabled (eq $tls.mode "require") }}
{{- $scheme := $servesTls | ternary "HTTPS" "HTTP" }}
{{- $host := $redis.listenHost | default "0.0.0.0" }}
{{- $args := list "redis" (printf "--listen=%s:6379" $host) (printf "--http-listen=%s:7402" $host) }}
{{- if $dialsTls }}{{ $args = append $args "--ca=/tls/ca.crt" }}{{ end }}
{{- $args = concat $args ($servesTls | ternary (list "--tls-cert=/tls/tls.crt" "--tls-key=/tls/tls.key") (list "--insecure")) }}
{{- $secret := $redis.tlsSecret | default (printf "%s-redis-tls" $name) }}
{{- $nodeSecret := $tls.nodeSecret | default (printf "%s-node-tls" $name) }}
{{- $adminSecret := $tls.adminSecret | default (printf "%s-admin-tls" $name) }}
{{- if has $secret (list $nodeSecret $adminSecret .Values.backup.tlsSecret) }}
{{- fail (printf "redis.tlsSecret: the key in %s gives access to all data; issue a separate server certificate" $secret) }}
{{- end -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-redis
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: {{ $redis.replicas | default 2 }}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata: {{- include "annulus.podMetadata" (dict "root" . "component" "redis" "annotations" $redis.podAnnotations) | nindent 6 }}
    spec:
      {{- include "annulus.pod" . | nindent 6 }}
      {{- with include "annulus.serviceAccount" . }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      topologySpreadConstraints:
        {{- range $key, $rule := dict "topology.kubernetes.io/zone" .Values.spread.zones "kubernetes.io/hostname" .Values.spread.hosts }}
        - topologyKey: {{ $key }}
          maxSkew: 1
          whenUnsatisfiable: {{ $rule }}
          labelSelector:
            matchLabels: {{- $labels | nindent 14 }}
          # Neither the pods that an update replaces nor tainted machines may keep a gateway from starting.
          matchLabelKeys: [pod-template-hash]
          nodeTaintsPolicy: Honor
        {{- end }}
      containers:
        - name: redis
          {{- include "annulus.container" . | nindent 10 }}
          args: {{ toJson (concat $args ($redis.extraArgs | default list)) }}
          env:
            # A gateway learns of the other nodes from these, so scaling does not restart it.
            - name: ANNULUS_ENDPOINTS
              value: {{ include "annulus.addresses" (list . (min 3 .Values.replicas) 7400) }}
          ports:
            - {name: redis, containerPort: 6379}
            - {name: http, containerPort: 7402}
          resources: {{ toJson ($redis.resources | default dict) }}
          livenessProbe:
            httpGet: {path: /healthz, port: http, scheme: {{ $scheme }}}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
          # Keeps serving while the Service drops the pod.
          lifecycle:
            preStop: {sleep: {seconds: 3}}
      {{- if $dialsTls }}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes: {{- include "annulus.tlsVolume" $secret | nindent 8 }}
      {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-redis
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- $labels | nindent 4 }}
spec:
  selector: {{- $labels | nindent 4 }}
  ports:
    - {name: redis, port: 6379}
    - {name: http, port: 7402}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-redis
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  # An unready gateway serves no client, and has no data.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- $labels | nindent 6 }}
{{- end }}
