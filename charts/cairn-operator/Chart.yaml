apiVersion: v2
name: cairn-operator
description: Runs etcd clusters on Kubernetes with Cairn, an etcd 3.7-compatible server.
type: application
version: 0.3.0
# Version of cairn-operator, and of cairn where an EtcdCluster names none.
appVersion: "0.3.0"
# What the operator's client library supports.
kubeVersion: ">=1.33.0-0"
keywords: [etcd, operator, database, raft]
maintainers:
  - name: The Cairn authors
annotations:
  artifacthub.io/operator: "true"
  artifacthub.io/operatorCapabilities: Deep Insights
  artifacthub.io/prerelease: "true"
  artifacthub.io/license: Apache-2.0
  artifacthub.io/category: database
  artifacthub.io/crds: |
    - kind: EtcdCluster
      version: v1alpha1
      name: etcdclusters.cairn.dev
      displayName: etcd cluster
      description: An etcd cluster with its members, volumes and Services.
    - kind: EtcdBackup
      version: v1alpha1
      name: etcdbackups.cairn.dev
      displayName: etcd backup
      description: One full copy of a cluster in its archive.
    - kind: EtcdRestore
      version: v1alpha1
      name: etcdrestores.cairn.dev
      displayName: etcd restore
      description: Takes a cluster back to an earlier moment.
    - kind: EtcdUser
      version: v1alpha1
      name: etcdusers.cairn.dev
      displayName: etcd user
      description: A user of a cluster that logs in with a password, a certificate or a token.
    - kind: EtcdRole
      version: v1alpha1
      name: etcdroles.cairn.dev
      displayName: etcd role
      description: Permissions on keys of a cluster.
  artifacthub.io/crdsExamples: |
    - apiVersion: cairn.dev/v1alpha1
      kind: EtcdCluster
      metadata:
        name: my-etcd
      spec:
        replicas: 3
        storage:
          size: 8Gi
