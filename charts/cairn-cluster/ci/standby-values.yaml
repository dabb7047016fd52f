# A standby of the cluster at another site.
spec:
  replication:
    site: west
    role: Standby
    reads: Stale
    delay: 1h
    successor: east
    source:
      endpoints: [https://db.east.example.com:2379]
      tlsSecretRef: {name: east-client}
      archive:
        encryptionKeySecretRefs: [{name: backup-key}]
        s3:
          bucket: east
          region: eu-central-1
          kmsKeyID: alias/backups
          virtualHosted: true
          prefix: shop/orders
          endpoint: https://storage.example.com
          credentialsSecretRef: {name: east-bucket}
          serviceAccountName: backups
          ambientCredentials: false
          caSecretRef: {name: storage-ca}
          proxy: {url: "http://proxy.example.com:3128", noProxy: [.example.com]}
