{{- $name := include "annulus.name" . }}
{{- $labels := include "annulus.labels" (list . "node") }}
{{- /* Under a new name, Helm would delete the nodes and start others on empty volumes. */}}
{{- if and .Release.IsUpgrade (not (lookup "apps/v1" "StatefulSet" .Release.Namespace $name)) }}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
{{- if deepEqual (dig "spec" "selector" "matchLabels" dict .) (fromYaml $labels) }}
{{- fail (printf "fullnameOverride: renaming %s to %s would replace the cluster with an empty one; set fullnameOverride=%s" .metadata.name $name .metadata.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- $pod := include "annulus.nodePod" . | fromYaml }}
{{- with $pod.Error }}{{ fail (printf "the values give an invalid pod: %s" .) }}{{ end }}
{{- $_ := set $pod.metadata.annotations "annulus/pod-checksum" (include "annulus.nodeChecksum" .) -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: {{ include "annulus.replicas" . }}
  serviceName: {{ $name }}-peers
  # No node is ready before the others run. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template: {{- toYaml $pod | nindent 4 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ include "annulus.storageSize" . }}
