# Backups to Azure Blob Storage, and a cluster that starts from there.
spec:
  backup:
    azure:
      account: shop
      container: backups
      clientID: 0b7e6c1a-5f2d-4c1e-8a3b-8e045f2d9c1e
      prefix: shop/orders
      endpoint: https://storage.example.com
      credentialsSecretRef: {name: azure}
      serviceAccountName: backups
      ambientCredentials: false
      caSecretRef: {name: storage-ca}
      proxy: {url: "http://proxy.example.com:3128", noProxy: [.example.com]}
  bootstrap:
    restore:
      azure:
        account: shop
        container: backups
        clientID: 0b7e6c1a-5f2d-4c1e-8a3b-8e045f2d9c1e
        prefix: shop/orders
        endpoint: https://storage.example.com
        credentialsSecretRef: {name: azure}
        serviceAccountName: backups
        ambientCredentials: false
        caSecretRef: {name: storage-ca}
        proxy: {url: "http://proxy.example.com:3128", noProxy: [.example.com]}
  replication:
    site: west
    role: Primary
    promotion: {abandonCluster: cdf818194e3a8c32, withoutClaim: true}
    source:
      archive:
        azure:
          account: shop
          container: east
          clientID: 0b7e6c1a-5f2d-4c1e-8a3b-8e045f2d9c1e
          prefix: shop/orders
          endpoint: https://storage.example.com
          credentialsSecretRef: {name: east-bucket}
          serviceAccountName: backups
          ambientCredentials: false
          caSecretRef: {name: storage-ca}
          proxy: {url: "http://proxy.example.com:3128", noProxy: [.example.com]}
