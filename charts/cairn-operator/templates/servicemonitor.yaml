{{- $monitor := .Values.metrics.serviceMonitor | default dict }}
{{- if $monitor.enabled }}
{{- if not .Values.metrics.service.enabled }}
{{- fail "metrics.serviceMonitor needs a Service: set metrics.service.enabled, or use metrics.podMonitor" }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "cairn-operator.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- toYaml (merge (include "cairn-operator.labels" . | fromYaml) ($monitor.labels | default dict)) | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "cairn-operator.selector" . | nindent 6 }}
  endpoints:
    - port: metrics
      path: /metrics
      {{- with $monitor.interval }}
      interval: {{ . }}
      {{- end }}
      # The namespace in its series is that of the cluster that they are about.
      honorLabels: true
{{- end }}
