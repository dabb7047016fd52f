{{- $replicas := include "cairn-operator.replicas" . | int -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "cairn-operator.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "cairn-operator.labels" . | nindent 4 }}
spec:
  replicas: {{ $replicas }}
  # A single pod is stopped only when its successor is ready, so a successor that fails replaces nothing. Of several pods,
  # which may each need a node of their own, one is stopped first.
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: {{ ternary 0 1 (gt $replicas 1) }}
      maxUnavailable: {{ ternary 1 0 (gt $replicas 1) }}
  selector:
    matchLabels:
      {{- include "cairn-operator.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "cairn-operator.podLabels" . | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ include "cairn-operator.serviceAccount" . }}
      automountServiceAccountToken: true
      # Otherwise a Service's name could set one of the operator's own variables.
      enableServiceLinks: false
      securityContext:
        {{- include "cairn-operator.podSecurity" . | nindent 8 }}
      {{- with include "cairn-operator.pullSecrets" (list . .Values.imagePullSecrets) }}
      imagePullSecrets:
        {{- . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: operator
          image: {{ include "cairn-operator.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          # Why it ended is then in `kubectl describe pod` as well.
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            {{- include "cairn-operator.containerSecurity" . | nindent 12 }}
          {{- with .Values.extraArgs }}
          args:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: CAIRN_LEASE_NAME
              value: {{ include "cairn-operator.fullname" . | quote }}
            - name: CAIRN_SERVER_IMAGE
              value: {{ include "cairn-operator.repository" (list . .Values.serverImage) | quote }}
            - name: CAIRN_METRICS_ADDRESS
              value: {{ printf "0.0.0.0:%d" (int .Values.metrics.port) | quote }}
            - name: CAIRN_CLUSTER_DOMAIN
              value: {{ .Values.clusterDomain | quote }}
            {{- with .Values.watchNamespaces }}
            - name: CAIRN_WATCH_NAMESPACES
              value: {{ join "," . | quote }}
            {{- end }}
            - name: CAIRN_CONCURRENCY
              value: {{ .Values.concurrency | int | quote }}
            - name: CAIRN_LOG_LEVEL
              value: {{ .Values.logLevel | quote }}
            - name: CAIRN_LOG_FORMAT
              value: {{ .Values.logFormat | quote }}
            {{- with .Values.tracing.address }}
            - name: CAIRN_TRACING_ADDRESS
              value: {{ . | quote }}
            - name: CAIRN_TRACING_SAMPLING_RATE
              value: {{ $.Values.tracing.samplingRate | int64 | quote }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: metrics
              containerPort: {{ .Values.metrics.port }}
              protocol: TCP
          livenessProbe:
            httpGet:
              path: /livez
              port: metrics
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              port: metrics
            periodSeconds: 2
            timeoutSeconds: 5
          {{- with .Values.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
