{{- if .Values.test.enabled }}
# Writes a key through the test cluster's client Service, reads it back and deletes it.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "cairn-operator.fullname" . }}-test
  namespace: {{ include "cairn-operator.testNamespace" . }}
  labels:
    {{- include "cairn-operator.labels" . | nindent 4 }}
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    # Stays after a failure, for its log.
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-succeeded,hook-failed
spec:
  restartPolicy: Never
  activeDeadlineSeconds: {{ add .Values.test.timeoutSeconds 60 }}
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    {{- include "cairn-operator.podSecurity" . | nindent 4 }}
  {{- with include "cairn-operator.pullSecrets" (list . .Values.imagePullSecrets) }}
  imagePullSecrets:
    {{- . | nindent 4 }}
  {{- end }}
  {{- with .Values.nodeSelector }}
  nodeSelector:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with .Values.tolerations }}
  tolerations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  containers:
    - name: probe
      image: {{ include "cairn-operator.image" . | quote }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      args:
        - probe
        - --endpoint=https://{{ include "cairn-operator.testCluster" . }}-client.{{ include "cairn-operator.testNamespace" . }}.svc:2379
        - --timeout={{ .Values.test.timeoutSeconds }}s
        - --cacert=/certificates/ca.crt
        - --cert=/certificates/tls.crt
        - --key=/certificates/tls.key
      securityContext:
        {{- include "cairn-operator.containerSecurity" . | nindent 8 }}
      {{- with .Values.resources }}
      resources:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      volumeMounts:
        - name: certificates
          mountPath: /certificates
          readOnly: true
  volumes:
    - name: certificates
      secret:
        secretName: {{ include "cairn-operator.testCluster" . }}-client-tls
{{- end }}
