{{- if .Values.metrics.service.enabled }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "cairn-operator.fullname" . }}-metrics
  namespace: {{ .Release.Namespace }}
  labels:
    {{- toYaml (merge (include "cairn-operator.selector" . | fromYaml) (include "cairn-operator.labels" . | fromYaml)) | nindent 4 }}
  {{- with .Values.metrics.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: ClusterIP
  selector:
    {{- include "cairn-operator.selector" . | nindent 4 }}
  ports:
    - name: metrics
      port: {{ .Values.metrics.port }}
      targetPort: metrics
      protocol: TCP
{{- end }}
