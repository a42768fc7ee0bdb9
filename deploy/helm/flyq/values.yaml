# See docs/operations/kubernetes.md. In host names, {ordinal} stands for a pod's number, from 0.

# The number of brokers: 1, or 3 to 32. Raising it adds brokers; lowering it moves their replicas first.
replicas: 3
# The brokers that keep the metadata quorum: 1, 3 or 5. 0 means 1 for one broker, otherwise 3.
voters: 0
# The number of voters with which the cluster was created. Helm looks it up; with `helm template` or Argo CD, set it
# and `voters` before the number changes. Remove it for a new cluster.
initialVoters: 0

image:
  # No image is published: build deploy/Dockerfile and push it to your registry.
  repository: flyq
  # Empty means the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets with registry credentials.
  pullSecrets: []

# A broker uses about one core. Here and for the Jobs, "" removes a default.
resources:
  requests: {cpu: 500m, memory: 1Gi}
  limits: {memory: 2Gi}

storage:
  size: 10Gi
  # Empty means the default storage class.
  className: ""

# Broker settings by section, as in flyq.toml. For example: {kafka: {num_partitions: 6}, log: {retention_ms: 3d}}
# `oauth` has a section for each identity provider. `service_accounts: true` there fetches the keys from this cluster's
# API server: {oauth: {pods: {issuer: URL, audience: [flyq], principals: [RULE], service_accounts: true}}}
# Tiered topics need {storage: {remote_url: "s3://BUCKET/PREFIX"}}, and the bucket's credentials in extraEnvFrom.
config: {}

# The node label that gives each broker its rack, such as topology.kubernetes.io/zone. Setting it adds a ClusterRole to
# read nodes. Empty means the zone label that pods have from Kubernetes 1.35 on. config.broker.rack overrides both.
rackNodeLabel: ""

kafka:
  enabled: true

tls:
  # A Secret with tls.crt, tls.key and, unless its CA is public, ca.crt. Clients then see this certificate instead of one
  # from the cluster's own CA. It must cover *.NAME-headless.NAMESPACE.svc.cluster.local and NAME.NAMESPACE.svc.cluster.local.
  existingSecret: ""
  # Whether every volume has the key of the cluster's own CA, besides the Secret NAME-cluster. auto means false, unless
  # the volumes have had the key since the cluster was created.
  caKeyOnVolumes: auto

# A second listener, with a Service for each broker, for clients outside Kubernetes.
external:
  enabled: false
  # LoadBalancer, NodePort, or ClusterIP for use behind your own TCP proxy.
  type: LoadBalancer
  # The name under which clients reach each broker, such as "flyq-{ordinal}.example.com".
  host: ""
  # With NodePort, these are the first broker's node ports, and each further broker takes the next ones.
  port: 31100
  kafkaPort: 31200
  # Like tls.existingSecret, for this listener only.
  existingSecret: ""
  # For the Services. {ordinal} is replaced in the values.
  annotations: {}
  # The client networks that a LoadBalancer admits, such as 203.0.113.0/24. Empty means all.
  loadBalancerSourceRanges: []

# Admits only brokers to the replication and Raft ports. Outgoing traffic is not restricted.
networkPolicy:
  enabled: false
  # Who may use the client and Kafka ports besides this release's pods, as in a NetworkPolicy's `from`. Empty means all.
  clients: []
  # The same for the external listener.
  externalClients: []

# These create objects of the Prometheus Operator, which must be installed.
metrics:
  # A PodMonitor, and a token for it.
  enabled: false
  interval: 15s
  # A PrometheusRule with FlyQ's alerts. They cover all FlyQ clusters, so enable them in one release.
  alerts: false
  # The labels by which your Prometheus selects these objects.
  labels: {}

# A CronJob that runs `flyq admin backup create`, and a suspended one from which a restore can be started.
backup:
  enabled: false
  schedule: "0 3 * * *"
  # Makes this cluster a standby: `backup restore --standby` runs on this schedule, instead of the backup and apply Jobs.
  standbySchedule: ""
  # An s3://, gs:// or az:// URL, or a directory under /backup if existingClaim is set.
  location: ""
  # --keep and --keep-for, such as 14 and 30d. With neither, the retention stored in the location applies.
  # With either, the last backup before a topic's deletion or a data loss expires like the others.
  keep: 0
  keepFor: ""
  # A backup that runs longer fails, so that it cannot block the next ones. 0 means no limit.
  activeDeadlineSeconds: 0
  # A backup that cannot start within this time of its schedule is skipped. 0 means no limit.
  startingDeadlineSeconds: 0
  # Further arguments of `flyq admin backup restore`, such as --backup=ID.
  restoreArgs: []
  # A Secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID.
  existingSecret: ""
  # A PersistentVolumeClaim to mount at /backup.
  existingClaim: ""
  # A service account with access to the bucket, as an alternative to existingSecret.
  serviceAccountName: ""
  # Further environment variables, such as AWS_ENDPOINT_URL.
  env: {}
  resources:
    requests: {cpu: 100m, memory: 512Mi}

# A Job that runs `flyq admin apply` after every install and upgrade, if `content` or `file` is set.
apply:
  # The file's sections as YAML: defaults, topics, schemas, users, acls and quotas. Helm can drop a key that has no
  # value, so write topics and users as lists if you prune them:
  # topics: [{name: audit}, {name: orders, partitions: 6}]
  content: {}
  # Alternatively, the text of a file: --set-file apply.file=cluster.toml
  file: ""
  # The sections whose unlisted entries are deleted, if an earlier run listed them.
  prune: []
  # --prune-unmanaged; see docs/operations/apply.md.
  pruneUnmanaged: false
  # Secrets with passwords. Each is mounted at /secrets/NAME, for use in password_file.
  secrets: []
  resources:
    requests: {cpu: 100m, memory: 128Mi}

# `preferred` places brokers on different nodes where possible; `required` leaves a pod pending otherwise.
# Both also spread them over zones where possible.
spread: preferred
nodeSelector: {}
tolerations: []
# These two replace the corresponding part of `spread`.
affinity: {}
topologySpreadConstraints: []
priorityClassName: ""

# For the brokers' service account, such as the role with which they reach the bucket of tiered topics.
serviceAccountAnnotations: {}

# These apply to the brokers and the Jobs. The same keys under `backup` or `apply` add to them for those Jobs only, and
# `labels` and `annotations` there apply to the Job and CronJob objects.
podLabels: {}
podAnnotations: {}
# As in a pod's env, envFrom, volumes and volumeMounts.
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []

# Set runAsUser, runAsGroup and fsGroup to "" where the platform assigns them.
podSecurityContext:
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001

disruptionBudget:
  enabled: true

# A broker normally stops within seconds. This limits how long it first waits for a scale-down to move its replicas,
# or for other replicas to catch up during an update or a drain.
terminationGracePeriodSeconds: 1800

# How long DNS servers and clients may cache a pod's address. A restarted broker is not ready before this has passed.
dnsCacheSeconds: 30

clusterDomain: cluster.local
# The name of the StatefulSet and the prefix of all other names. Empty means a name derived from the release's.
fullnameOverride: ""
