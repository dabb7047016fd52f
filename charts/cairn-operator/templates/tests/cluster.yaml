{{- if .Values.test.enabled }}
# A cluster of one member, for as long as the test runs. Its disk goes with it.
apiVersion: cairn.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: {{ include "cairn-operator.testCluster" . }}
  namespace: {{ include "cairn-operator.testNamespace" . }}
  labels:
    {{- include "cairn-operator.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
spec:
  replicas: 1
  {{- with include "cairn-operator.pullSecrets" (list . .Values.imagePullSecrets) }}
  image:
    pullSecrets:
      {{- . | nindent 6 }}
  {{- end }}
  {{- if not .Values.runAsUser }}
  pod:
    securityContext:
      {{- include "cairn-operator.podSecurity" . | nindent 6 }}
  {{- end }}
  tls:
    enabled: true
  storage:
    size: {{ .Values.test.size | quote }}
    {{- with .Values.test.storageClassName }}
    storageClassName: {{ . | quote }}
    {{- end }}
    retain:
      onDelete: Delete
{{- end }}
