{{/* What the operator does to a cluster's objects, and no more: no exec, no rights to hand on. A test compares. */}}
{{- define "cairn-operator.rights" }}
  # patch is for the finalizer of spec.backup.beforeDeletion, and the list of completed restores.
  - apiGroups: [cairn.dev]
    resources: [etcdclusters]
    verbs: [get, list, watch, patch]
  # Scheduled bases are shown as objects. patch marks a request, so that no copy of it runs.
  - apiGroups: [cairn.dev]
    resources: [etcdbackups]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [cairn.dev]
    resources: [etcdrestores]
    verbs: [list, watch, patch]
  # patch is for their finalizer.
  - apiGroups: [cairn.dev]
    resources: [etcdusers, etcdroles]
    verbs: [list, watch, patch]
  - apiGroups: [cairn.dev]
    resources: [etcdclusters/status, etcdbackups/status, etcdrestores/status, etcdusers/status, etcdroles/status]
    verbs: [update]
  # Where the API server asks for it before an object may be named as an owner that blocks its own deletion.
  - apiGroups: [cairn.dev]
    resources: [etcdclusters/finalizers]
    verbs: [update]
  # A member that has left: its pod goes with its StatefulSet, its PVC by spec.storage.retain.
  - apiGroups: [apps]
    resources: [statefulsets]
    verbs: [get, list, watch, create, update, patch, delete]
  # The archiver.
  - apiGroups: [apps]
    resources: [deployments]
    verbs: [get, list, create, update, delete]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, watch, create, patch, delete]
  # delete is for a new load balancer. OpenShift also asks for it before an object gets another owner.
  - apiGroups: [""]
    resources: [services]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [get, list, watch, create, update, patch, delete]
  # The clusters' own CAs and certificates, found by label. Kubernetes cannot say so in a role. watch is for the Secrets of users.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, list, watch, create, patch, delete]
  # A rolling update evicts a member, and deletes one that does not run. A backup or a restore is one pod.
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [""]
    resources: [pods/eviction]
    verbs: [create]
  # A cluster of one member has none.
  - apiGroups: [policy]
    resources: [poddisruptionbudgets]
    verbs: [get, list, watch, create, patch, delete]
  # Network access to the members.
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create, patch]
{{- end }}

{{/* What is of no namespace: without it the operator does without, as the README says of watchNamespaces. */}}
{{- define "cairn-operator.widerRights" }}
  # Zones, and drained or failed nodes, decide about leadership, scale-in and replacements.
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list, watch]
  # Whether a volume can be expanded.
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses]
    verbs: [get]
  # Whether the CRD knows the fields that this operator relies on.
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    resourceNames: [etcdclusters.cairn.dev]
    verbs: [get]
{{- end }}

{{- if and .Values.rbac.create (not .Values.watchNamespaces) }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "cairn-operator.clusterwide" . }}
  labels:
    {{- include "cairn-operator.labels" . | nindent 4 }}
rules:
  {{- include "cairn-operator.rights" . }}
  {{- include "cairn-operator.widerRights" . }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ include "cairn-operator.clusterwide" . }}
  labels:
    {{- include "cairn-operator.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ include "cairn-operator.clusterwide" . }}
subjects:
  - kind: ServiceAccount
    name: {{ include "cairn-operator.serviceAccount" . }}
    namespace: {{ .Release.Namespace }}
{{- end }}
