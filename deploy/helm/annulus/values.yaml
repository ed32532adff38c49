# See docs/operations/kubernetes.md.

# NAME below: the name of the StatefulSet and the client Service, and the prefix of all other names. It has at most 45
# characters, and defaults to RELEASE-annulus, or to RELEASE if that contains "annulus". Set it only at the first
# install: another name means an empty cluster on new volumes. `helm upgrade` refuses that, but Argo CD cannot.
fullnameOverride: ""

# There is no published image. Build one as deploy/README.md describes, and push it to your registry.
image:
  repository: annulus
  # Defaults to the chart's appVersion.
  tag: ""
  # Such as sha256:…. It replaces the tag, so change it for every upgrade.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The number of nodes. Lower it only with `helm upgrade`, which drains the surplus nodes first. Its two jobs run on
# every upgrade. If the cluster is unreachable and DNS shows no surplus pod, they skip their work after 15 s.
# With autoscale.enabled, it is only the number at the first install.
replicas: 3

# Used once, when the cluster is created.
init:
  # Turn this off to run `annulus init` yourself.
  enabled: true
  # A power of two. Use 1024 if the cluster may exceed 512 GiB of data or 96 nodes.
  shards: 128
  replication: 3
  # Creates the cluster with access control on, and the certificate in tls.adminSecret as its only user. Needs TLS.
  # While this is set, an install or upgrade fails if it finds a cluster without access control.
  auth: false

# The node's `memory` setting. A pod requests, and is limited to, twice this amount plus 128 MiB.
# It must be a size, such as 2Gi or 10GB; `auto` would derive the same size from that limit.
memory: 512MiB
# Merged over the computed memory request and limit.
resources:
  requests:
    cpu: 500m

# One volume per node. These values cannot be changed once the claims have their volumes.
storage:
  size: 20Gi
  # Empty selects the default class.
  className: ""

# Further settings from `annulus config docs`, such as `log-format: json` or `wal.budget: 1GiB`. Changing them restarts
# the nodes one by one. `http-kv: true` also adds port 7402, with its console and metrics, to the client Service.
settings: {}

# Without TLS, every pod that can reach the nodes has full access.
tls:
  enabled: false
  # Secrets with the keys tls.crt, tls.key and ca.crt. They default to NAME-node-tls and NAME-admin-tls.
  nodeSecret: ""
  adminSecret: ""
  # Names that mark a node certificate. Defaults to *.NAME-peers.NAMESPACE.svc.CLUSTER_DOMAIN.
  nodeNames: []
  # `accept` and `dial` are the steps of turning TLS on in a running cluster.
  mode: require

backup:
  enabled: false
  schedule: "0 3 * * *"
  incremental: false
  compress: false
  # Public keys from age-keygen.
  encryptTo: []
  # If either is set, the job deletes old backups. It keeps this many, and those younger than an age such as 30d. With
  # log.enabled, every moment of that age stays restorable, so the last backup before it stays too.
  keep: 0
  keepWithin: ""
  # Also deletes an old backup from before a mass deletion of keys, which is otherwise protected. Set it for one run.
  acceptDeletions: false
  # The destination is either an existing PersistentVolumeClaim or an S3 URL.
  claim: ""
  s3:
    # s3://BUCKET/PATH
    url: ""
    # A Secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID and AWS_REGION.
    secret: ""
    # A ServiceAccount with an IAM role, instead of access keys.
    serviceAccount: ""
    # A ConfigMap with the key ca.crt, for a server with a private CA.
    caConfigMap: ""
  # A client certificate that may read all keys. Defaults to tls.adminSecret.
  tlsSecret: ""
  # A backup that takes longer fails, so that it cannot block later ones.
  deadlineSeconds: 21600
  # Also runs `kvctl backup --follow`, for `restore --at` and standbys. It shares the destination, credentials,
  # compression and encryption above. See docs/operations/backup-log.md for its costs.
  log:
    enabled: false
    # The time between restorable moments, from 100ms to 1h, with one unit. Defaults to 10s.
    interval: ""
    # The log and the job must mount backup.claim at once, so the chart looks for the access mode ReadWriteMany.
    # Set this to skip the check, if Helm cannot see the claim, as in Argo CD, or all pods run on one machine.
    claimIsShared: false
    # Serves the metrics without TLS on port 7402, behind the Service NAME-backup-log. Use "[::]" for IPv6.
    listenHost: 0.0.0.0
    # Up to 256 MiB of changes wait in memory while the destination is unavailable.
    resources:
      requests:
        cpu: 100m
        memory: 512Mi

# Redis gateways, behind the Service NAME-redis. See docs/redis.md.
redis:
  enabled: false
  replicas: 2
  # With TLS: a Secret with tls.crt, tls.key and ca.crt. Defaults to NAME-redis-tls. The certificate must cover
  # NAME-redis.NAMESPACE.svc.CLUSTER_DOMAIN, and must not be that of a node or a user.
  tlsSecret: ""
  # Use "[::]" for IPv6.
  listenHost: 0.0.0.0
  # Further flags of `annulus redis`, such as --log-format=json.
  extraArgs: []
  podAnnotations: {}
  resources:
    requests:
      cpu: 250m
      memory: 256Mi

# Runs `kvctl autoscale`, which may read and set the replicas of the StatefulSet. See docs/operations/autoscaling.md.
autoscale:
  enabled: false
  # The text of the policy file, as in `--set-file autoscale.policy=policy.toml`. Required.
  policy: ""
  # A client certificate with the operator role and access to annulus/{autoscale}/. Defaults to tls.adminSecret.
  tlsSecret: ""
  # Serves the metrics for the autoscaler's alerts, without TLS, at an address such as "0.0.0.0:7402" or "[::]:7402".
  httpListen: ""

# The resources of the init, scale-down and backup jobs, and of the autoscaler.
jobResources:
  requests:
    cpu: 50m
    memory: 128Mi

service:
  type: ClusterIP
  annotations: {}

# For all pods except the autoscaler, which has its own, and those that use backup.s3.serviceAccount. It needs no
# rights, and its token is not mounted.
serviceAccount:
  # The job NAME-drain runs before Helm creates this account, so it then gets a temporary one without annotations.
  create: false
  # Defaults to NAME with `create`, and otherwise to the namespace's default account.
  name: ""
  annotations: {}

# ServiceMonitors of the Prometheus Operator, for the nodes, the Redis gateways, the backup log and, with
# autoscale.httpListen, the autoscaler. With TLS, they trust the ca.crt in the Secret of the pods that they scrape.
serviceMonitor:
  enabled: false
  # Labels by which your Prometheus selects monitors, such as `release: kube-prometheus-stack`.
  labels: {}
  # The alert rules need 30s or less.
  interval: 15s
  # With access control: a Secret whose key `token` holds the API token of a user with the role monitor.
  tokenSecret: ""

# Restricts incoming connections to the nodes, the Redis gateways and the backup log. The chart's own pods can always
# reach the nodes. It needs a network plugin that enforces it, and does not restrict outgoing connections.
networkPolicy:
  enabled: false
  # Further sources, as entries of a NetworkPolicy's `from`, such as `podSelector: {matchLabels: {app: shop}}`.
  # An empty list allows none. Clients may reach port 7400, and monitoring may reach the metrics and console on 7402.
  # With the setting `http-kv`, both may reach 7402, and thus the keys.
  # On the gateways, clients may reach port 6379, and monitoring 7402. On the log, monitoring may reach 7402.
  clients: []
  monitoring: []

# For the nodes and the Redis gateways. `DoNotSchedule` makes a rule strict. A strict zone rule needs a zone label on
# every Kubernetes node.
spread:
  zones: ScheduleAnyway
  hosts: ScheduleAnyway

# `helm upgrade` fails if it would stop a ready pod while another is down. Its error names a Helm revision. Set that
# number here to upgrade anyway, and accept an outage. Later upgrades are checked again, also with --reuse-values.
unsafeUpgradeRevision: 0

# Peers cannot reach a new pod until cached DNS records of its old address expire, after 30 s with CoreDNS.
# The pod stays unready for this long, so that neither an update nor an eviction stops the next pod too early.
# Match it to your DNS cache time.
readinessDelaySeconds: 30
# Also makes a pod unready while it is cut off from the leaders, so that the client Service sends it no new connections.
# A lost majority then makes every pod unready, which stops even `any` reads through that Service, and stalls updates.
# See docs/operations/load-balancer.md.
readinessNeedsLeader: false

clusterDomain: cluster.local
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

# For all pods, including those of jobs and Redis gateways.
nodeSelector: {}
tolerations: []
podLabels: {}
# podAnnotations and redis.podAnnotations override these.
commonPodAnnotations: {}

# For the pods of nodes.
affinity: {}
priorityClassName: ""
podAnnotations: {}
# For IPv6, set ANNULUS_LISTEN, ANNULUS_PEER_LISTEN and ANNULUS_HTTP_LISTEN here.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
