# docs/operating/deployment.md in the Treering repository explains these values.

image:
  # Required. Build the image from deploy/Containerfile, and push it to your registry.
  repository: ""
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The number of nodes: 1, or 3 or more. With autoscaling, it applies only at installation.
replicas: 3

autoscaling:
  # Lets the nodes resize their StatefulSet. `treering autoscale` then turns the autoscaler on.
  enabled: false

updater:
  # Runs a small pod that restarts the nodes after an upgrade, one at a time. It may list and evict
  # the pods of the namespace. If false, a pod keeps its old settings until you delete it.
  enabled: true

dynamodb:
  # Serves the DynamoDB API on port 8000. With tokens, add access keys to the token file.
  enabled: false

# Prepares the nodes for backups to S3. `treering archive start` then turns the archive on.
archive:
  # A Secret with the file of --s3-config in s3.toml. It is mounted at /etc/treering/s3.
  s3SecretName: ""
  # A Secret with the encryption key in archive.key. Keep a copy outside the Kubernetes cluster.
  keySecretName: ""

tls:
  # A Secret with tls.crt, tls.key and ca.crt for the nodes. If empty, the chart generates one.
  secretName: ""
  # If set, clients need certificates. It names a Secret with their CA in ca.crt, and a client
  # certificate for the probes in tls.crt and tls.key.
  clientSecretName: ""

tokens:
  # May be false only if clients need certificates.
  enabled: true
  # A Secret with the token file in tokens.toml. If empty, the chart generates an admin token.
  secretName: ""

# Turns off TLS and tokens. Anything that can reach the pods then has full access.
insecure: false

persistence:
  size: 100Gi
  # If empty, the default class is used.
  storageClass: ""
  # What happens to a pod's volume claim when the StatefulSet shrinks: Delete or Retain. If empty,
  # Delete with autoscaling, which requires it, and otherwise Retain. With Delete, scaling to 0
  # erases the whole cluster.
  whenScaled: ""

# A node's memory budget is 25% of the memory limit, and the rest serves as page cache. The CPU
# request counts as 100% utilization.
resources:
  requests:
    cpu: 2
    memory: 8Gi
  limits:
    memory: 8Gi

zoneSpread:
  # ScheduleAnyway prefers an even spread over zones. DoNotSchedule requires it, and zone labels.
  whenUnsatisfiable: ScheduleAnyway

# Keeps two nodes from sharing a machine. Set it to false to try the chart on a small cluster.
onePodPerMachine: true

# The timing of the probes. The startup probe covers recovery and the wait for the other nodes.
# The liveness probe is patient, because restarting an overloaded node adds to the load.
probes:
  startup: {periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 720}
  readiness: {periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 3}
  liveness: {periodSeconds: 10, timeoutSeconds: 10, failureThreshold: 30}

clusterDomain: cluster.local
# Further flags of `treering serve`, such as --memory=4GiB. They override the chart's settings.
extraArgs: []
podAnnotations: {}
# For the account of the nodes, such as eks.amazonaws.com/role-arn for backups to S3.
serviceAccountAnnotations: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
