# Every value with its default. values.schema.json refuses others, and wrong types.

# Shared with a parent chart.
global:
  # The registry of the test's image, if it names none. The operator's chart sets that of the members.
  imageRegistry: ""
  # Added to the pull secrets of the members and the test: [my-secret] or [{name: my-secret}].
  imagePullSecrets: []

# Name of the EtcdCluster; the release's when empty. At most 42 characters, a letter first.
name: ""
# Further labels and annotations of the EtcdCluster.
labels: {}
annotations: {}

# The EtcdCluster's spec, every field of it (`kubectl explain etcdcluster.spec`). What is not here gets the default of the CRD.
spec:
  # Voting members: 1, 3, 5, 7 or 9.
  replicas: 3
  storage:
    # Size of each member's volume. It is expanded if its StorageClass allows that. Otherwise, and for a smaller size, members are replaced one by one.
    size: 8704Mi

# `helm test` writes a key through the client Service, reads it back and deletes it.
test:
  enabled: true
  # The operator's image, which has the program that does it.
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
  # How long the cluster may take to serve, in seconds.
  timeoutSeconds: 120
