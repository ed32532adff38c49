{{- $name := include "annulus.name" . -}}
# Gives each pod its DNS name. Nodes become ready only after they have found each other.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "annulus.labels" (list . "peers") | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "annulus.labels" (list . "node") | nindent 4 }}
  ports:
    - {name: client, port: 7400}
    - {name: peer, port: 7401}
    - {name: http, port: 7402}
---
# Leads clients to a ready node.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "annulus.labels" (list . "client") | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "annulus.labels" (list . "node") | nindent 4 }}
  ports:
    - {name: client, port: 7400}
    {{- if get (.Values.settings | default dict) "http-kv" }}
    {{- /* Not named http, which monitors would scrape as a second target for each node. */}}
    - {name: http-kv, port: 7402}
    {{- end }}
