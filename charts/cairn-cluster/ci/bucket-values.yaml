# Backups to a bucket, and a cluster that starts from one.
spec:
  backup:
    s3:
      bucket: backups
      prefix: shop/orders
      region: eu-central-1
      endpoint: https://s3.example.com
      credentialsSecretRef: {name: s3}
      serviceAccountName: backups
      ambientCredentials: false
      caSecretRef: {name: s3-ca}
      kmsKeyID: alias/backups
      virtualHosted: true
      proxy: {url: "http://proxy.example.com:3128", noProxy: [.example.com]}
    encryptionKeySecretRef: {name: backup-key}
    formerEncryptionKeySecretRefs: [{name: old-backup-key}]
    allowUnencrypted: false
    baseInterval: 12h
    keep: {within: 168h, last: 3, hourly: 6, daily: 30, weekly: 8, monthly: 12}
    beforeUpgrade: true
    beforeDeletion: true
    scratch: {size: 30Gi, storageClassName: fast}
    resources:
      requests: {cpu: 100m}
      limits: {memory: 1Gi}
      claims: [{name: disk, request: one}]
  bootstrap:
    restore:
      s3:
        bucket: backups
        prefix: shop/orders
        region: eu-central-1
        endpoint: https://s3.example.com
        credentialsSecretRef: {name: s3}
        serviceAccountName: backups
        ambientCredentials: false
        caSecretRef: {name: s3-ca}
        kmsKeyID: alias/backups
        virtualHosted: true
        proxy: {url: "http://proxy.example.com:3128", noProxy: [.example.com]}
      encryptionKeySecretRef: {name: backup-key}
      formerEncryptionKeySecretRefs: [{name: old-backup-key}]
      to: {time: "2026-12-24T18:00:00Z", history: 5f2d9c1e7a3b8e04}
      keepUsers: true
      restoreUsers: false
