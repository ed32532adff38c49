# The values of the chart of release 0.1.3. `helm upgrade --reuse-values` uses them in place of the current defaults.
image:
  repository: annulus
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []
replicas: 3
init:
  enabled: true
  shards: 128
  replication: 3
memory: 512MiB
resources:
  requests:
    cpu: 500m
storage:
  size: 20Gi
  className: ""
settings: {}
tls:
  enabled: false
  nodeSecret: ""
  adminSecret: ""
  nodeNames: []
  mode: require
backup:
  enabled: false
  schedule: "0 3 * * *"
  incremental: false
  claim: ""
  s3:
    url: ""
    secret: ""
    serviceAccount: ""
    caConfigMap: ""
  tlsSecret: ""
  deadlineSeconds: 21600
jobResources:
  requests:
    cpu: 50m
    memory: 128Mi
service:
  type: ClusterIP
  annotations: {}
spread:
  zones: ScheduleAnyway
  hosts: ScheduleAnyway
readinessDelaySeconds: 30
clusterDomain: cluster.local
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
podAnnotations: {}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
