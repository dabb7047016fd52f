# Every value with its default. values.schema.json refuses others, and wrong types.

# Shared with a parent chart.
global:
  # The registry of each image that names none.
  imageRegistry: ""
  # Added to the pull secrets of the operator and its test: [my-secret] or [{name: my-secret}].
  imagePullSecrets: []

# Replaces the chart's name in the names of objects.
nameOverride: ""
# Replaces the whole name.
fullnameOverride: ""
# Further labels for every object.
commonLabels: {}

# Number of operator pods. One is the leader; another one takes over within seconds.
replicas: 1
# The same under its usual name; it takes precedence.
replicaCount: null

# The operator's image. Without a registry here or in global.imageRegistry, it must be loaded into the nodes.
image:
  registry: ""
  repository: cairn-operator
  # appVersion when empty.
  tag: ""
  # sha256:...; used in place of the tag.
  digest: ""
  pullPolicy: IfNotPresent
# Secrets with the registry's credentials: [{name: my-secret}].
imagePullSecrets: []

# The servers' image, where an EtcdCluster names none. The version of the cluster is the tag.
serverImage:
  registry: ""
  repository: cairn

crds:
  # Whether this chart installs and upgrades the CRDs.
  enabled: true
  # Whether they, and so all EtcdClusters, stay when the chart is uninstalled.
  keep: true

# Namespaces to watch; all when empty. With names the operator has no permissions outside of them: the README lists what it then cannot do.
watchNamespaces: []

# Whether the API server refuses to delete an EtcdCluster with spec.deletionProtection, and its namespace: by ValidatingAdmissionPolicies
# for all namespaces. With false, the chart's CRD refuses that field.
deletionProtection: true

# Name of the Kubernetes cluster in DNS.
clusterDomain: cluster.local
# Maximum number of EtcdClusters that are reconciled at the same time.
concurrency: 8
# trace, debug, info, warn or error.
logLevel: info
# json, or console for people.
logFormat: json
# Traces of what the operator does, for an OpenTelemetry collector that speaks OTLP over gRPC, without TLS.
tracing:
  # Its host and port; no traces are made when empty.
  address: ""
  # Traced reconciliations per million.
  samplingRate: 1000000
# Further environment variables, as in a pod.
extraEnv: []
# Flags of cairn-operator. They take precedence over the values above.
extraArgs: []

serviceAccount:
  create: true
  # The release's name when empty.
  name: ""
  annotations: {}

rbac:
  # Whether the chart grants the operator its permissions.
  create: true
  # Whether Kubernetes' own roles view, edit and admin include EtcdClusters.
  aggregate: true

metrics:
  # Metrics and health are served here.
  port: 8080
  service:
    enabled: true
    annotations: {}
  # For the Prometheus operator; its CRDs must be there. One for the operator and one for the members of all clusters.
  podMonitor:
    enabled: false
    interval: 30s
    labels: {}
  # Scrapes the operator through its Service, instead of by its PodMonitor. Members still need podMonitor.
  serviceMonitor:
    enabled: false
    interval: 30s
    labels: {}
  # A PrometheusRule; docs/troubleshooting/alerts.md says what to do for each alert.
  alerts:
    enabled: false
    labels: {}
    # URL of that page. Each alert then links to its section.
    runbookURL: ""
  # Two Grafana dashboards, as a ConfigMap for its sidecar.
  dashboards:
    enabled: false
    labels:
      grafana_dashboard: "1"

# For the operator's pods. It also lets them work in a namespace that denies all traffic.
networkPolicy:
  enabled: false
  # Peers that may reach the metrics port; all when empty. Other ports are closed.
  metricsFrom: []
  # Egress rules; all is allowed when empty. The operator needs the API server, and the pods of its clusters.
  egress: []

# A PodDisruptionBudget exists only with more than one replica.
podDisruptionBudget:
  enabled: true

resources:
  requests:
    cpu: 10m
    memory: 32Mi
# Null lets the platform choose, as OpenShift wants it for this pod; what
# members need there is in docs/start/kubernetes.md.
runAsUser: 65532
runAsGroup: 65532
# Of the pod and of the container. Each field replaces the default, which meets the pod security standard `restricted`.
podSecurityContext: {}
securityContext: {}

podLabels: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
topologySpreadConstraints: []
priorityClassName: ""

# `helm test` makes an EtcdCluster of one member, writes to it, reads back and deletes it with its disk.
test:
  enabled: true
  # The Kubernetes cluster's default class when empty.
  storageClassName: ""
  size: 1Gi
  # How long the cluster may take to serve, in seconds.
  timeoutSeconds: 180
