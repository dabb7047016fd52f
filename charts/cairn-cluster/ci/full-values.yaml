# Every field of the spec; a test compares with the CRD.
name: orders
labels:
  team: shop
  # The chart's own wins.
  app.kubernetes.io/name: other
annotations:
  example.com/note: hello
spec:
  replicas: 5
  version: 0.3.0
  image:
    repository: registry.example:5000/cairn
    digest: sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
    pullPolicy: Always
    pullSecrets:
      - name: registry
  etcd:
    quotaBackendBytes: 4Gi
    heartbeatInterval: 200
    electionTimeout: 2000
    maxRequestBytes: 2097152
    maxTxnOps: 256
    logLevel: debug
    extraArgs:
      - name: auto-compaction-retention
        value: 1h
  storage:
    size: 20Gi
    storageClassName: fast
    wal:
      size: 4Gi
      storageClassName: fastest
    retain:
      onDelete: Delete
      onScaleDown: Retain
      onReplace: 72h
  pod:
    env:
      - {name: TZ, value: UTC}
    volumes:
      - {name: keys, secret: {secretName: keys}}
      - {name: lists, configMap: {name: lists}}
      - {name: vault, csi: {driver: secrets-store.csi.k8s.io}}
    labels:
      team: shop
    annotations:
      example.com/note: hello
    resources:
      requests:
        cpu: 500m
        memory: 1Gi
      limits:
        cpu: 2
        memory: 1Gi
      claims:
        - name: none
          request: none
    antiAffinity: Required
    nodeSelector:
      disk: nvme
    tolerations:
      - key: dedicated
        operator: Equal
        value: etcd
        effect: NoExecute
        tolerationSeconds: 60
    priorityClassName: high
    serviceAccountName: etcd
    terminationGracePeriodSeconds: 60
  services:
    client:
      type: LoadBalancer
      labels:
        team: shop
      annotations:
        example.com/lb: internal
  networkPolicy:
    enabled: true
    clientFrom: &peers
      - namespaceSelector:
          matchLabels:
            kubernetes.io/metadata.name: shop
          matchExpressions:
            - key: team
              operator: In
              values: [shop]
        podSelector:
          matchLabels:
            app: shop
          matchExpressions:
            - key: tier
              operator: Exists
              values: []
      - ipBlock:
          cidr: 10.0.0.0/8
          except: [10.1.0.0/16]
    metricsFrom: *peers
    egressTo: *peers
  defrag:
    schedule: 0 3 * * 0
    timeZone: Europe/Berlin
    rule:
      freeSpaceAbove: 1Gi
      quotaUsageAbove: 80
      minReclaim: 64Mi
  repair:
    mode: Manual
    diskGrace: 5m
    unreachableTimeout: 30m
    learnerTimeout: 1h
    maxPerHour: 1
    earlyCompaction: false
  update:
    paused: true
    onlyInWindows: true
    canary:
      soakSeconds: 600
      pauseAfterCanary: true
  maintenanceWindows:
    - schedule: 0 2 * * 6
      timeZone: Europe/Berlin
      duration: 4h
  tls:
    enabled: true
    client:
      extraSANs:
        - etcd.example.com
        - 192.0.2.10
      bundleGrace: 24h
      secretRef:
        server: orders-server
        trustedCA: orders-ca
        operatorClient: orders-operator
    peer:
      secretRef:
        name: orders-peer
  paused: true
  hibernated: true
  deletionProtection: true
test:
  image:
    registry: registry.example:5000
    repository: cairn-operator
    digest: sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
  imagePullSecrets:
    - name: registry
  timeoutSeconds: 30
