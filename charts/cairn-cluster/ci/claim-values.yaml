# Backups to an existing PVC, and a cluster that starts from it.
spec:
  backup:
    volume: {claimName: backups}
  bootstrap:
    restore: {volume: {claimName: backups}, to: {index: 815}}
  etcd:
    autoCompaction: {revisions: 10000}
