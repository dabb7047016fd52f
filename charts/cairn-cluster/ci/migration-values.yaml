# A cluster that replaces a running etcd, which excludes a restore.
spec:
  auth:
    rootPasswordSecretRef: {name: etcd, key: etcd-root-password}
    jwt:
      keySecretRef: {name: etcd-jwt-token, key: jwt-token.pem}
      signMethod: RS256
      ttl: 10m
  tls:
    client:
      certificatesOptional: true
  bootstrap:
    migrate:
      endpoints: [https://etcd-0.etcd-headless.prod.svc:2379]
      statefulSet: etcd
      services: [etcd, etcd-headless]
      caSecretRef: {name: etcd-ca}
      clientSecretRef: {name: etcd-root}
      maxPause: 20s
