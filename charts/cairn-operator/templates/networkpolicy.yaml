{{- $policy := .Values.networkPolicy | default dict }}
{{- if $policy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "cairn-operator.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn-operator.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "cairn-operator.selector" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports:
        - port: {{ .Values.metrics.port }}
          protocol: TCP
      {{- with $policy.metricsFrom }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
  # No selector finds the API server on every platform, so the default allows all.
  egress:
    {{- toYaml ($policy.egress | default (list dict)) | nindent 4 }}
{{- end }}
