{{- if .Values.test.enabled }}
{{- $secure := include "cairn-cluster.secure" . }}
# Writes a key through the cluster's client Service, reads it back and deletes it.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "cairn-cluster.name" . }}-test
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn-cluster.labels" . | nindent 4 }}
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
    runAsNonRoot: true
    seccompProfile:
      type: RuntimeDefault
  {{- with include "cairn-cluster.pullSecrets" (list . .Values.test.imagePullSecrets) }}
  imagePullSecrets:
    {{- . | nindent 4 }}
  {{- end }}
  containers:
    - name: probe
      image: {{ include "cairn-cluster.testImage" . | quote }}
      imagePullPolicy: {{ .Values.test.image.pullPolicy }}
      args:
        - probe
        - --endpoint={{ ternary "https" "http" (not (empty $secure)) }}://{{ include "cairn-cluster.name" . }}-client.{{ .Release.Namespace }}.svc:2379
        - --timeout={{ .Values.test.timeoutSeconds }}s
        {{- if $secure }}
        - --cacert=/trusted/ca.crt
        - --cert=/certificates/tls.crt
        - --key=/certificates/tls.key
        {{- end }}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: [ALL]
      resources:
        requests:
          cpu: 10m
          memory: 32Mi
      {{- if $secure }}
      volumeMounts:
        - name: trusted
          mountPath: /trusted
          readOnly: true
        - name: certificates
          mountPath: /certificates
          readOnly: true
  volumes:
    - name: trusted
      secret:
        secretName: {{ include "cairn-cluster.trusted" . }}
    - name: certificates
      secret:
        secretName: {{ include "cairn-cluster.shown" . }}
      {{- end }}
{{- end }}
