{{- $name := include "annulus.name" . }}
{{- $live := include "annulus.live" . | fromJson }}
{{- if and $live.blocker (ne (int .Values.unsafeUpgradeRevision) .Release.Revision) }}
{{- $problem := printf "%s is not ready, and this upgrade would also stop %s, which can cost groups their majority" $live.blocker $live.victim }}
{{- fail (printf "%s. Repair that pod first, or accept the outage with --set unsafeUpgradeRevision=%d" $problem .Release.Revision) }}
{{- end }}
{{- if $live.recreates }}
# No pod is ready. A rolling update would wait forever for its first pod, which needs the others. Helm deletes the
# StatefulSet and its pods to make room for this empty one, deletes that too, and then creates the new one.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "annulus.labels" (list . "node") | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "-3"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
spec:
  replicas: 0
  serviceName: {{ $name }}-peers
  selector:
    matchLabels: {{- include "annulus.labels" (list . "node") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "annulus.labels" (list . "node") | nindent 8 }}
    spec:
      {{- include "annulus.pod" . | nindent 6 }}
      containers:
        - name: node
          {{- include "annulus.container" . | nindent 10 }}
{{- range $live.unboundClaims }}
---
# Deletes a claim without a volume in the same way, so that a corrected class or size applies. This one never binds.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ . }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "annulus.labels" (list $ "node") | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "-2"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
spec:
  accessModes: [ReadWriteOncePod]
  storageClassName: {{ $name }}-no-such-class
  resources:
    requests:
      storage: {{ include "annulus.storageSize" $ }}
{{- end }}
{{- end }}
