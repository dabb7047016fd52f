{{- if and .Values.podDisruptionBudget.enabled (gt (include "cairn-operator.replicas" . | int) 1) }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "cairn-operator.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn-operator.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "cairn-operator.selector" . | nindent 6 }}
{{- end }}
