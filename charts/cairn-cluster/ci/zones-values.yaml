# Fields that exclude those of full-values.yaml, and the types of Kubernetes.
spec:
  commonLabels: {team: shop}
  commonAnnotations: {example.com/owner: shop}
  etcd:
    autoCompaction: {retention: 1h}
  pod:
    affinity:
      nodeAffinity:
        requiredDuringSchedulingIgnoredDuringExecution:
          nodeSelectorTerms:
            - matchExpressions: [{key: disk, operator: In, values: [nvme]}]
    topologySpreadConstraints:
      - {maxSkew: 1, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: DoNotSchedule}
    securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
    containerSecurityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
  services:
    client:
      type: LoadBalancer
      loadBalancerClass: example.com/internal
      loadBalancerSourceRanges: [10.0.0.0/8]
      externalTrafficPolicy: Local
  storage:
    retain: {onReplace: Retain}
  update:
    canary: {soak: 10m}
  tls:
    client:
      serverSecretRef: {name: orders-server}
      trustedCASecretRef: {name: orders-ca}
      operatorClientSecretRef: {name: orders-operator}
