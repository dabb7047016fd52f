# Backups to Google Cloud Storage, and a cluster that starts from there.
spec:
  backup:
    schedule: "0 3 * * *"
    timeZone: Europe/Berlin
    gcs:
      bucket: backups
      prefix: shop/orders
      endpoint: https://storage.example.com
      credentialsSecretRef: {name: google}
      serviceAccountName: backups
      ambientCredentials: false
      caSecretRef: {name: storage-ca}
      proxy: {url: "http://proxy.example.com:3128", noProxy: [.example.com]}
  bootstrap:
    restore:
      gcs:
        bucket: backups
        prefix: shop/orders
        endpoint: https://storage.example.com
        credentialsSecretRef: {name: google}
        serviceAccountName: backups
        ambientCredentials: false
        caSecretRef: {name: storage-ca}
        proxy: {url: "http://proxy.example.com:3128", noProxy: [.example.com]}
  replication:
    site: west
    role: Primary
    promotion: {token: v1.cdf818194e3a8c32.41.0000beef.e3069283}
    source:
      archive:
        gcs:
          bucket: east
          prefix: shop/orders
          endpoint: https://storage.example.com
          credentialsSecretRef: {name: east-bucket}
          serviceAccountName: backups
          ambientCredentials: false
          caSecretRef: {name: storage-ca}
          proxy: {url: "http://proxy.example.com:3128", noProxy: [.example.com]}
