# Backups to a new volume, and a cluster that starts from another cluster's.
spec:
  backup:
    volume: {size: 20Gi, storageClassName: cheap}
  bootstrap:
    onExistingBackup: Restore
    restore: {cluster: orders, volume: {claimName: orders-backup}, to: {revision: 4711}}
