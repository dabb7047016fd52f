apiVersion: v2
name: cairn-cluster
description: One etcd cluster, run by cairn-operator.
type: application
version: 0.3.0
# Version of the operator whose EtcdCluster this chart writes; the test pod runs its image.
appVersion: "0.3.0"
kubeVersion: ">=1.33.0-0"
keywords: [etcd, database, raft]
maintainers:
  - name: The Cairn authors
annotations:
  artifacthub.io/prerelease: "true"
  artifacthub.io/license: Apache-2.0
  artifacthub.io/category: database
