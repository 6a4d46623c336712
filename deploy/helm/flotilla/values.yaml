# docs/operations/kubernetes.md explains these values.

image:
  repository: flotilla
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Such as [{name: registry-login}].
  pullSecrets: []

# Number of nodes. A new cluster forms when all of them run.
size: 3
# Confirms a lower size, after `flotilla cluster remove` for the pods that it deletes.
allowShrink: false
# Confirms an upgrade that restarts pods while another pod is down.
allowDegradedUpgrade: false
# How long a deleted pod keeps running if a majority needs its node.
stopWaitSeconds: 86400
# These two apply only to a new cluster. With 5 replicas of each shard, it can lose 2 nodes.
# After `flotilla cluster set-replicas`, enter that number here: the check of upgrades uses it.
# null means one shard, the fastest on three nodes; later, use `flotilla cluster set-shards`.
shards: null
replicasPerShard: 3

# The volume of each node. Kubernetes does not let an upgrade change these.
storage:
  size: 20Gi
  # The default is the default class of the Kubernetes cluster.
  className: ""

# A node sizes its caches and queues by the memory limit.
resources:
  requests: {cpu: 500m, memory: 1Gi}
  limits: {memory: 1Gi}

# "preferred" or "required": an even spread of the pods over zones, and one pod per machine.
spread:
  zones: preferred
  # With null, a new release requires it, and an upgrade keeps what the release has.
  # For a trial on one machine, set "preferred".
  machines: null

# The pods or zones that lead the shards, in order, such as [flotilla-0, flotilla-1].
# [] spreads the leaders again. With null, the chart leaves the cluster's setting alone.
preferLeaders: null

# Caches and quotas, such as {"1": {bytesMax: 2GiB, cache: true}, "2": {bytesMax: 20GiB}}.
# A database that has keys becomes a cache only with `force: true`. `bytesMax: none` removes a
# limit. The chart leaves the other databases alone.
databases: {}

# The only databases of the user `app`, such as [0, 1]. [] restores all of them. With null, the
# chart leaves its rights alone.
appDatabases: null

# true adds the user `worker`, which has the keys of `app` and may exceed quotas. false takes the
# latter away again. In a running cluster, first create that user: see kubernetes.md.
# Both give it the databases of appDatabases, or all if that names none.
workerBeyondQuota: null

disruptionBudget:
  enabled: true
  maxUnavailable: 1

redis:
  # true for Redis Cluster clients. Otherwise each node presents itself as a single server.
  cluster: false
  # Whether PING fails while a node serves no key. With null, it does in a new cluster, and an
  # existing one keeps its setting.
  strictPing: null
  sentinelMasterName: mymaster

auth:
  # A Secret with the keys cluster-secret, admin-token, app-token and metrics-token.
  # By default, the chart generates one. With Argo CD or `helm template`, set this value and
  # tls.existingSecret: each run would generate new Secrets, which lock out all clients.
  existingSecret: ""
  # The role of the user `app` in a new cluster: "data" may read, write and delete all keys, also
  # with FLUSHALL. "admin" may also manage the cluster and its users.
  appRole: data

tls:
  # false lets clients send their tokens and data unencrypted. Nodes always use TLS between them.
  enabled: true
  # A Secret with the keys tls.crt, tls.key and ca.crt. By default, the chart generates one.
  existingSecret: ""

# More names or IPv4 addresses under which clients reach the nodes.
hostNames: []
clusterDomain: cluster.local
# Listen on IPv6 too.
ipv6: false

metrics:
  # It needs the Prometheus Operator.
  serviceMonitor:
    enabled: false
    # The alert rules in deploy/prometheus need this interval.
    interval: 5s
    labels: {}

# A continuous backup runs if one of the first two values is set.
backup:
  # s3://BUCKET/PREFIX
  s3Url: ""
  # A PersistentVolumeClaim that outlives the cluster.
  existingClaim: ""
  # With "", nothing is deleted.
  keep: 14d
  # A Secret with the AWS_* variables.
  envSecret: ""
  # For web identity, in place of keys.
  serviceAccountName: ""
  # More flags of `flotilla backup --follow`, such as [--interval=1m].
  extraArgs: []
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 512Mi}

# With an archive, a new cluster becomes its standby. The fields are like those of `backup`.
standby:
  s3Url: ""
  existingClaim: ""
  # How far it stays behind, such as 1h.
  delay: ""
  envSecret: ""
  serviceAccountName: ""
  extraArgs: []
  resources: {}

# More flags of `flotilla serve`, such as [--log-format=json].
extraArgs: []
podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
