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
  auth:
    enabled: true
    serviceAccounts: {audiences: [etcd.example.com]}
    issuers:
      - name: company
        url: https://login.example.com
        audiences: [cairn]
        discoveryURL: https://dex.auth.svc:5556/.well-known/openid-configuration
        certificateAuthority: PEM
        userClaim: email
        userPrefix: "people:"
        requiredClaims: {hd: example.com}
      - {name: ci, url: "https://ci.example.com", audiences: [cairn], jwksURL: "https://ci.example.com/keys"}
      - {name: offline, url: "https://vault.example.com", audiences: [cairn], jwks: '{"keys": []}'}
  clientLimits:
    fairShare: {seats: 16}
    maxWaitSeconds: 0
    clients:
      - {name: "*", requestsPerSecond: 200, burst: 400, bytesPerSecond: 10Mi, concurrentRequests: 8, watches: 10,
         leases: 10, storedBytes: 50Mi, keyPrefix: "/home/{user}/", weight: 2}
    prefixes:
      - {prefix: /events/, requestsPerSecond: 1000, burst: 2000, bytesPerSecond: 10Mi, concurrentRequests: 8,
         watches: 10, storedBytes: 1Gi}
  audit: {stdout: false, otlpEndpoint: "http://collector:4317", reads: true, values: true, required: true}
  update:
    canary: {soak: 10m}
  tls:
    client:
      serverSecretRef: {name: orders-server}
      trustedCASecretRef: {name: orders-ca}
      operatorClientSecretRef: {name: orders-operator}
