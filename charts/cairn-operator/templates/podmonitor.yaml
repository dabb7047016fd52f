{{- if .Values.metrics.podMonitor.enabled }}
{{- /* Scraped twice, each series of the operator would count twice. */}}
{{- if not (.Values.metrics.serviceMonitor).enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "cairn-operator.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- toYaml (merge (include "cairn-operator.labels" . | fromYaml) .Values.metrics.podMonitor.labels) | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "cairn-operator.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      path: /metrics
      interval: {{ .Values.metrics.podMonitor.interval }}
      # The namespace in its series is that of the cluster that they are about.
      honorLabels: true
{{- end }}
{{- range $component := list "member" "archiver" }}
---
# The {{ $component }}s of all clusters.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "cairn-operator.fullname" $ }}-{{ $component }}s
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- toYaml (merge (include "cairn-operator.labels" $ | fromYaml) $.Values.metrics.podMonitor.labels) | nindent 4 }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/managed-by: cairn-operator
      app.kubernetes.io/component: {{ $component }}
  namespaceSelector:
    {{- with $.Values.watchNamespaces }}
    matchNames:
      {{- toYaml . | nindent 6 }}
    {{- else }}
    any: true
    {{- end }}
  podMetricsEndpoints:
    - port: metrics
      path: /metrics
      interval: {{ $.Values.metrics.podMonitor.interval }}
      relabelings:
        # One job for each cluster: etcd's own alerts and dashboard take a job for a cluster.
        - sourceLabels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_label_cairn_dev_cluster]
          separator: /
          targetLabel: job
          replacement: {{ ternary "etcd" "cairn-backup" (eq $component "member") }}/$1
{{- end }}
{{- end }}
