{{- $spec := deepCopy .Values.spec -}}
{{- with include "cairn-cluster.pullSecrets" (list . ($spec.image).pullSecrets) -}}
{{- $_ := set $spec "image" (set ($spec.image | default dict) "pullSecrets" (fromYamlArray .)) -}}
{{- end -}}
apiVersion: cairn.dev/v1alpha1
kind: EtcdCluster
metadata:
  name: {{ include "cairn-cluster.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn-cluster.labels" . | nindent 4 }}
  {{- with .Values.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- toYaml $spec | nindent 2 }}
