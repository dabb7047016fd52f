{{- if and .Values.rbac.create .Values.rbac.aggregate (not .Values.watchNamespaces) }}
# Users that may view or edit a namespace may do the same to its EtcdClusters: Kubernetes adds these to its roles of the same names.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "cairn-operator.clusterwide" . }}:view
  labels:
    {{- include "cairn-operator.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-view: "true"
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
  - apiGroups: [cairn.dev]
    resources: [etcdclusters, etcdclusters/status, etcdclusters/scale, etcdbackups, etcdrestores, etcdusers, etcdroles]
    verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "cairn-operator.clusterwide" . }}:edit
  labels:
    {{- include "cairn-operator.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
  - apiGroups: [cairn.dev]
    resources: [etcdclusters, etcdbackups, etcdrestores]
    verbs: [create, update, patch, delete, deletecollection]
  - apiGroups: [cairn.dev]
    resources: [etcdclusters/scale]
    verbs: [update, patch]
  # These give full access to a cluster's data. So do its Secrets, which the same users may read.
  - apiGroups: [cairn.dev]
    resources: [etcdusers, etcdroles]
    verbs: [create, update, patch, delete, deletecollection]
{{- end }}
