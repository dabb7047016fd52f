# Written by `make generate`; a test compares.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    cairn.dev/schema: "21"
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: etcdclusters.cairn.dev
spec:
  group: cairn.dev
  names:
    kind: EtcdCluster
    plural: etcdclusters
    shortNames:
    - etcd
    singular: etcdcluster
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - description: Healthy members and desired members
      jsonPath: .status.ready
      name: Ready
      type: string
    - jsonPath: .status.phase
      name: Status
      type: string
    - jsonPath: .status.leader
      name: Leader
      type: string
    - jsonPath: .status.runningVersion
      name: Version
      type: string
    - description: Size of the largest database of a member, rounded up
      jsonPath: .status.dbSize
      name: DB Size
      type: string
    - description: Archiving if backups are healthy, otherwise their problem
      jsonPath: .status.conditions[?(@.type=='BackupHealthy')].reason
      name: Backup
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    - jsonPath: .status.conditions[?(@.type=='Ready')].message
      name: Message
      priority: 1
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: "An etcd cluster: its members, their volumes and its Services."
        properties:
          spec:
            description: "An etcd cluster: its members, their volumes and its Services."
            properties:
              audit:
                description: "The audit stream: a record of each change, login and denied call. Write {} for the defaults. A change restarts the members one by one."
                nullable: true
                properties:
                  otlpEndpoint:
                    description: >-
                      Sends the records to an OpenTelemetry collector over gRPC, for example
                      http://collector.monitoring.svc:4317. With https, it needs a certificate of a public CA.
                    maxLength: 300
                    nullable: true
                    pattern: ^https?://([A-Za-z0-9][-A-Za-z0-9.]*|\[[0-9A-Fa-f:.]+\]):[1-9][0-9]{0,4}$
                    type: string
                  reads:
                    default: false
                    description: Records reads and new watchers too.
                    type: boolean
                  required:
                    default: false
                    description: >-
                      Refuses calls while an output fails, instead of dropping their records. The
                      operator's changes of members are refused then too.
                    type: boolean
                  stdout:
                    default: true
                    description: >-
                      Writes the records to the standard output of each member. Its own log is on the
                      standard error.
                    type: boolean
                  values:
                    default: false
                    description: Records the values of writes.
                    type: boolean
                type: object
                x-kubernetes-validations:
                - message: "the audit stream needs an output: set stdout to true, or otlpEndpoint"
                  rule: self.stdout || has(self.otlpEndpoint)
              auth:
                description: >-
                  Authentication of clients, and the issuers whose tokens members accept. If
                  unset, the operator neither enables nor disables authentication.
                nullable: true
                properties:
                  enabled:
                    default: true
                    description: "Enables authentication: a client may then do only what the roles of its user permit. This needs TLS, or rootPasswordSecretRef. With false, the operator disables authentication."
                    type: boolean
                  issuers:
                    description: >-
                      OpenID Connect issuers whose tokens members accept. Adding the first issuer, or
                      serviceAccounts, restarts the members one by one, and so does removing the last
                      one. Other changes need no restart.
                    items:
                      description: An OpenID Connect issuer.
                      properties:
                        audiences:
                          description: A token needs one of these audiences.
                          items:
                            maxLength: 253
                            minLength: 1
                            type: string
                          maxItems: 8
                          minItems: 1
                          type: array
                        certificateAuthority:
                          description: >-
                            The CAs that sign its server certificate, in PEM form. If unset, the public CAs
                            in the server's image are trusted.
                          maxLength: 65536
                          minLength: 1
                          nullable: true
                          type: string
                        discoveryURL:
                          description: >-
                            URL of its discovery document. If unset, it is url with
                            /.well-known/openid-configuration.
                          maxLength: 512
                          nullable: true
                          pattern: ^https://[^\s/?#@]+([/?][^\s#]*)?$
                          type: string
                        jwks:
                          description: >-
                            Its key set as JSON, for an issuer that members cannot reach. Update it when
                            the issuer rotates its keys.
                          maxLength: 65536
                          minLength: 1
                          nullable: true
                          type: string
                        jwksURL:
                          description: URL of its key set, for an issuer without a discovery document.
                          maxLength: 512
                          nullable: true
                          pattern: ^https://[^\s/?#@]+([/?][^\s#]*)?$
                          type: string
                        name:
                          description: Its name, by which EtcdUsers refer to it.
                          maxLength: 63
                          pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                          type: string
                        requiredClaims:
                          additionalProperties:
                            type: string
                          description: Claims that a token must have, with their values.
                          maxProperties: 16
                          type: object
                        url:
                          description: Its URL, exactly as in the claim iss of its tokens.
                          maxLength: 512
                          pattern: ^https://[^\s/?#@]+([/?][^\s#]*)?$
                          type: string
                        userClaim:
                          description: The claim that identifies a user. If unset, it is sub.
                          maxLength: 253
                          minLength: 1
                          nullable: true
                          type: string
                        userPrefix:
                          description: >-
                            What precedes that claim in the name of the etcd user. If unset, it is the
                            issuer's name and a colon.
                          maxLength: 64
                          minLength: 1
                          nullable: true
                          type: string
                      required:
                      - audiences
                      - name
                      - url
                      type: object
                      x-kubernetes-validations:
                      - message: "the name kubernetes is reserved for serviceAccounts: give this issuer another name"
                        rule: self.name != 'kubernetes'
                      - message: set only one of discoveryURL, jwksURL and jwks
                        rule: "(has(self.discoveryURL) ? 1 : 0) + (has(self.jwksURL) ? 1 : 0) + (has(self.jwks) ? 1 : 0) <= 1"
                      - message: "with jwks nothing is fetched: remove certificateAuthority"
                        rule: "!has(self.jwks) || !has(self.certificateAuthority)"
                    maxItems: 8
                    type: array
                    x-kubernetes-validations:
                    - message: two issuers have the same name
                      rule: self.all(issuer, self.exists_one(other, other.name == issuer.name))
                    - message: "two issuers have the same url: list all its audiences in one"
                      rule: self.all(issuer, self.exists_one(other, other.url == issuer.url))
                  jwt:
                    description: >-
                      Makes logins return JWTs, which stay valid across restarts and migrations. A
                      change restarts the members one by one.
                    nullable: true
                    properties:
                      keySecretRef:
                        description: >-
                          The private key in PEM form, or the shared secret. Members read it when they
                          start.
                        properties:
                          key:
                            default: password
                            description: Key of the entry.
                            maxLength: 253
                            pattern: ^[-._a-zA-Z0-9]+$
                            type: string
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                      signMethod:
                        description: The algorithm, such as RS256.
                        pattern: ^((RS|PS|ES|HS)(256|384|512)|EdDSA)$
                        type: string
                      ttl:
                        description: How long a token is valid. If unset, 5m.
                        maxLength: 21
                        minLength: 2
                        nullable: true
                        pattern: ^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$
                        type: string
                    required:
                    - keySecretRef
                    - signMethod
                    type: object
                  rootPasswordSecretRef:
                    description: >-
                      The password of the user root. Without TLS, the operator and backups log in
                      with it, and passwords travel in clear text. The operator sets it when it enables
                      authentication, and never changes it.
                    nullable: true
                    properties:
                      key:
                        default: password
                        description: Key of the entry.
                        maxLength: 253
                        pattern: ^[-._a-zA-Z0-9]+$
                        type: string
                      name:
                        description: Name of the Secret.
                        maxLength: 253
                        pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                        type: string
                    required:
                    - name
                    type: object
                  serviceAccounts:
                    description: >-
                      Accepts tokens of this Kubernetes' ServiceAccounts, as the issuer kubernetes.
                      Write {} for the defaults.
                    nullable: true
                    properties:
                      audiences:
                        description: >-
                          A token needs one of these audiences. If unset, it needs the name of the client
                          Service, such as db-client.prod.svc, so that no other server accepts the same
                          token.
                        items:
                          maxLength: 253
                          minLength: 1
                          type: string
                        maxItems: 8
                        type: array
                    type: object
                type: object
              backup:
                description: Continuous backups, from which the cluster can be restored to any moment.
                nullable: true
                properties:
                  allowUnencrypted:
                    default: false
                    description: >-
                      Lets backups be written without encryption to a new archive in a bucket, or to
                      an archive that is encrypted. Otherwise the archiver refuses that, since the key
                      was probably forgotten.
                    type: boolean
                  azure:
                    description: A container of Azure Blob Storage for the archive.
                    nullable: true
                    properties:
                      account:
                        description: Name of the storage account.
                        maxLength: 24
                        type: string
                        x-kubernetes-validations:
                        - message: "account is only the name of the storage account: lower-case letters and digits"
                          rule: self.matches('^[a-z0-9]+$')
                      ambientCredentials:
                        description: Uses the managed identity of the node, in place of a workload identity.
                        nullable: true
                        type: boolean
                      caSecretRef:
                        description: Secret whose ca.crt verifies the store, if it has a private CA.
                        nullable: true
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                      clientID:
                        description: >-
                          Client ID of the managed identity for ambientCredentials, if the node has
                          several.
                        nullable: true
                        pattern: ^[-0-9A-Fa-f]{36}$
                        type: string
                      container:
                        description: Name of the container. It must exist.
                        maxLength: 63
                        type: string
                        x-kubernetes-validations:
                        - message: "container is only the name, without a URL and without a path: put the path into prefix"
                          rule: self.matches('^[a-z0-9][-a-z0-9]*$')
                      credentialsSecretRef:
                        description: Secret with AZURE_STORAGE_KEY or AZURE_STORAGE_SAS_TOKEN.
                        nullable: true
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                      endpoint:
                        description: >-
                          URL of the account, such as that in another Azure cloud.
                          https://ACCOUNT.blob.core.windows.net if unset.
                        maxLength: 512
                        nullable: true
                        type: string
                        x-kubernetes-validations:
                        - message: endpoint is a URL without a query, such as https://storage.example.com
                          rule: self.matches('^https?://[^/?][^?]*$')
                      prefix:
                        description: >-
                          Path of the archive in it. NAMESPACE/CLUSTER if unset. Each cluster needs its
                          own.
                        maxLength: 512
                        minLength: 1
                        nullable: true
                        type: string
                      proxy:
                        description: An HTTP proxy through which the store is reached.
                        nullable: true
                        properties:
                          noProxy:
                            description: >-
                              Hosts, domains and networks that are reached without the proxy, for example
                              .example.com or 10.0.0.0/8. Services of this Kubernetes always are.
                            items:
                              maxLength: 253
                              pattern: ^[-A-Za-z0-9.:/*_]+$
                              type: string
                            maxItems: 64
                            type: array
                          url:
                            description: URL of the proxy, for example http://proxy.example.com:3128.
                            maxLength: 512
                            type: string
                            x-kubernetes-validations:
                            - message: url has a scheme, a host and no path, such as http://proxy.example.com:3128
                              rule: self.matches('^https?://[^/$ ]+/?$')
                        required:
                        - url
                        type: object
                      serviceAccountName:
                        description: >-
                          Service account of the pods that use the container, for Microsoft Entra
                          Workload ID.
                        maxLength: 253
                        nullable: true
                        pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                        type: string
                    required:
                    - account
                    - container
                    type: object
                    x-kubernetes-validations:
                    - message: >-
                        set credentialsSecretRef, or serviceAccountName for the identity of the pod, or
                        ambientCredentials for that of the node
                      rule: >-
                        has(self.credentialsSecretRef) || has(self.serviceAccountName) ||
                        (has(self.ambientCredentials) && self.ambientCredentials)
                  baseInterval:
                    description: >-
                      Longest time between two bases, which are copies of the whole database. A base
                      is taken earlier if the log would make a restore slow. Each one is verified by a
                      test restore. 24h if unset.
                    maxLength: 21
                    minLength: 2
                    nullable: true
                    pattern: ^([1-9][0-9]{0,3}d|([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?)$
                    type: string
                    x-kubernetes-validations:
                    - message: baseInterval is at least 1m
                      rule: self.endsWith('d') || duration(self) >= duration('1m')
                  beforeDeletion:
                    default: false
                    description: >-
                      Takes a base before the cluster is deleted. The deletion waits for at most 15
                      minutes.
                    type: boolean
                  beforeUpgrade:
                    default: false
                    description: >-
                      Takes a base before members are updated to a higher spec.version. The update
                      waits for it.
                    type: boolean
                  encryptionKeySecretRef:
                    description: "Secret whose entry \"key\" encrypts the archive: 32 random bytes in base64. Keep a copy outside of Kubernetes: nothing can be restored without it."
                    nullable: true
                    properties:
                      name:
                        description: Name of the Secret.
                        maxLength: 253
                        pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                        type: string
                    required:
                    - name
                    type: object
                  formerEncryptionKeySecretRefs:
                    description: >-
                      Secrets with the keys that encrypted the archive before, each in its entry
                      "key". They only decrypt. Keep one here as long as moments from its time may be
                      restored.
                    items:
                      description: A Secret in the namespace of the cluster.
                      properties:
                        name:
                          description: Name of the Secret.
                          maxLength: 253
                          pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                          type: string
                      required:
                      - name
                      type: object
                    maxItems: 16
                    type: array
                  gcs:
                    description: A bucket of Google Cloud Storage for the archive.
                    nullable: true
                    properties:
                      ambientCredentials:
                        description: Uses the Google service account of the node if there are no other credentials.
                        nullable: true
                        type: boolean
                      bucket:
                        description: Name of the bucket. It must exist.
                        maxLength: 222
                        type: string
                        x-kubernetes-validations:
                        - message: "bucket is only the name, without gs:// and without a path: put the path into prefix"
                          rule: self.matches('^[a-z0-9][-a-z0-9._]*$')
                      caSecretRef:
                        description: Secret whose ca.crt verifies the store, if it has a private CA.
                        nullable: true
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                      credentialsSecretRef:
                        description: Secret whose entry "key.json" is the key of a Google service account.
                        nullable: true
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                      endpoint:
                        description: >-
                          URL of the store, such as that of a private endpoint.
                          https://storage.googleapis.com if unset.
                        maxLength: 512
                        nullable: true
                        type: string
                        x-kubernetes-validations:
                        - message: endpoint is a URL without a query, such as https://storage.example.com
                          rule: self.matches('^https?://[^/?][^?]*$')
                      prefix:
                        description: >-
                          Path of the archive in it. NAMESPACE/CLUSTER if unset. Each cluster needs its
                          own.
                        maxLength: 512
                        minLength: 1
                        nullable: true
                        type: string
                      proxy:
                        description: An HTTP proxy through which the store is reached.
                        nullable: true
                        properties:
                          noProxy:
                            description: >-
                              Hosts, domains and networks that are reached without the proxy, for example
                              .example.com or 10.0.0.0/8. Services of this Kubernetes always are.
                            items:
                              maxLength: 253
                              pattern: ^[-A-Za-z0-9.:/*_]+$
                              type: string
                            maxItems: 64
                            type: array
                          url:
                            description: URL of the proxy, for example http://proxy.example.com:3128.
                            maxLength: 512
                            type: string
                            x-kubernetes-validations:
                            - message: url has a scheme, a host and no path, such as http://proxy.example.com:3128
                              rule: self.matches('^https?://[^/$ ]+/?$')
                        required:
                        - url
                        type: object
                      serviceAccountName:
                        description: >-
                          Service account of the pods that use the bucket, for Workload Identity
                          Federation for GKE.
                        maxLength: 253
                        nullable: true
                        pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                        type: string
                    required:
                    - bucket
                    type: object
                    x-kubernetes-validations:
                    - message: >-
                        set credentialsSecretRef, or serviceAccountName for the identity of the pod, or
                        ambientCredentials for that of the node
                      rule: >-
                        has(self.credentialsSecretRef) || has(self.serviceAccountName) ||
                        (has(self.ambientCredentials) && self.ambientCredentials)
                  keep:
                    default: {}
                    description: Which backups are kept.
                    properties:
                      daily:
                        description: Also keeps the last base of this many days, in UTC.
                        format: int32
                        maximum: 1000.0
                        minimum: 0.0
                        nullable: true
                        type: integer
                      hourly:
                        description: Also keeps the last base of this many hours.
                        format: int32
                        maximum: 1000.0
                        minimum: 0.0
                        nullable: true
                        type: integer
                      last:
                        description: Also keeps this many of the newest bases.
                        format: int32
                        maximum: 1000.0
                        minimum: 0.0
                        nullable: true
                        type: integer
                      monthly:
                        description: Also keeps the last base of this many months.
                        format: int32
                        maximum: 1000.0
                        minimum: 0.0
                        nullable: true
                        type: integer
                      weekly:
                        description: Also keeps the last base of this many weeks.
                        format: int32
                        maximum: 1000.0
                        minimum: 0.0
                        nullable: true
                        type: integer
                      within:
                        description: For how long every moment can be restored. 14d if unset.
                        maxLength: 21
                        minLength: 2
                        nullable: true
                        pattern: ^([1-9][0-9]{0,3}d|([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?)$
                        type: string
                        x-kubernetes-validations:
                        - message: within is at least 1m
                          rule: self.endsWith('d') || duration(self) >= duration('1m')
                    type: object
                  resources:
                    description: >-
                      Resources of the pods that back up and restore. If unset, they request 50m of
                      CPU and 128Mi of memory.
                    nullable: true
                    properties:
                      claims:
                        description: |-
                          Claims lists the names of resources, defined in spec.resourceClaims, that are used by this container.

                          This is an alpha field and requires enabling the DynamicResourceAllocation feature gate.

                          This field is immutable. It can only be set for containers.
                        items:
                          description: ResourceClaim references one entry in PodSpec.ResourceClaims.
                          properties:
                            name:
                              description: >-
                                Name must match the name of one entry in pod.spec.resourceClaims of the Pod
                                where this field is used. It makes that resource available inside a container.
                              type: string
                            request:
                              description: >-
                                Request is the name chosen for a request in the referenced claim. If empty,
                                everything from the claim is made available, otherwise only the result of this
                                request.
                              type: string
                          required:
                          - name
                          type: object
                        type: array
                      limits:
                        additionalProperties:
                          description: |-
                            Quantity is a fixed-point representation of a number. It provides convenient marshaling/unmarshaling in JSON and YAML, in addition to String() and AsInt64() accessors.

                            The serialization format is:

                            ``` <quantity>        ::= <signedNumber><suffix>

                            	(Note that <suffix> may be empty, from the "" case in <decimalSI>.)

                            <digit>           ::= 0 | 1 | ... | 9 <digits>          ::= <digit> | <digit><digits> <number>          ::= <digits> | <digits>.<digits> | <digits>. | .<digits> <sign>            ::= "+" | "-" <signedNumber>    ::= <number> | <sign><number> <suffix>          ::= <binarySI> | <decimalExponent> | <decimalSI> <binarySI>        ::= Ki | Mi | Gi | Ti | Pi | Ei

                            	(International System of units; See: http://physics.nist.gov/cuu/Units/binary.html)

                            <decimalSI>       ::= m | "" | k | M | G | T | P | E

                            	(Note that 1024 = 1Ki but 1000 = 1k; I didn't choose the capitalization.)

                            <decimalExponent> ::= "e" <signedNumber> | "E" <signedNumber> ```

                            No matter which of the three exponent forms is used, no quantity may represent a number greater than 2^63-1 in magnitude, nor may it have more than 3 decimal places. Numbers larger or more precise will be capped or rounded up. (E.g.: 0.1m will rounded up to 1m.) This may be extended in the future if we require larger or smaller quantities.

                            When a Quantity is parsed from a string, it will remember the type of suffix it had, and will use the same type again when it is serialized.

                            Before serializing, Quantity will be put in "canonical form". This means that Exponent/suffix will be adjusted up or down (with a corresponding increase or decrease in Mantissa) such that:

                            - No precision is lost - No fractional digits will be emitted - The exponent (or suffix) is as large as possible.

                            The sign will be omitted unless the number is negative.

                            Examples:

                            - 1.5 will be serialized as "1500m" - 1.5Gi will be serialized as "1536Mi"

                            Note that the quantity will NEVER be internally represented by a floating point number. That is the whole point of this exercise.

                            Non-canonical values will still parse as long as they are well formed, but will be re-emitted in their canonical form. (So always use canonical form, or don't diff.)

                            This format is intended to make it difficult to use these numbers without writing some sort of special handling code in the hopes that that will cause implementors to also use a fixed point implementation.
                          x-kubernetes-int-or-string: true
                        description: "Limits describes the maximum amount of compute resources allowed. More info: https://kubernetes.io/docs/concepts/configuration/manage-resources-containers/"
                        type: object
                      requests:
                        additionalProperties:
                          description: |-
                            Quantity is a fixed-point representation of a number. It provides convenient marshaling/unmarshaling in JSON and YAML, in addition to String() and AsInt64() accessors.

                            The serialization format is:

                            ``` <quantity>        ::= <signedNumber><suffix>

                            	(Note that <suffix> may be empty, from the "" case in <decimalSI>.)

                            <digit>           ::= 0 | 1 | ... | 9 <digits>          ::= <digit> | <digit><digits> <number>          ::= <digits> | <digits>.<digits> | <digits>. | .<digits> <sign>            ::= "+" | "-" <signedNumber>    ::= <number> | <sign><number> <suffix>          ::= <binarySI> | <decimalExponent> | <decimalSI> <binarySI>        ::= Ki | Mi | Gi | Ti | Pi | Ei

                            	(International System of units; See: http://physics.nist.gov/cuu/Units/binary.html)

                            <decimalSI>       ::= m | "" | k | M | G | T | P | E

                            	(Note that 1024 = 1Ki but 1000 = 1k; I didn't choose the capitalization.)

                            <decimalExponent> ::= "e" <signedNumber> | "E" <signedNumber> ```

                            No matter which of the three exponent forms is used, no quantity may represent a number greater than 2^63-1 in magnitude, nor may it have more than 3 decimal places. Numbers larger or more precise will be capped or rounded up. (E.g.: 0.1m will rounded up to 1m.) This may be extended in the future if we require larger or smaller quantities.

                            When a Quantity is parsed from a string, it will remember the type of suffix it had, and will use the same type again when it is serialized.

                            Before serializing, Quantity will be put in "canonical form". This means that Exponent/suffix will be adjusted up or down (with a corresponding increase or decrease in Mantissa) such that:

                            - No precision is lost - No fractional digits will be emitted - The exponent (or suffix) is as large as possible.

                            The sign will be omitted unless the number is negative.

                            Examples:

                            - 1.5 will be serialized as "1500m" - 1.5Gi will be serialized as "1536Mi"

                            Note that the quantity will NEVER be internally represented by a floating point number. That is the whole point of this exercise.

                            Non-canonical values will still parse as long as they are well formed, but will be re-emitted in their canonical form. (So always use canonical form, or don't diff.)

                            This format is intended to make it difficult to use these numbers without writing some sort of special handling code in the hopes that that will cause implementors to also use a fixed point implementation.
                          x-kubernetes-int-or-string: true
                        description: "Requests describes the minimum amount of compute resources required. If Requests is omitted for a container, it defaults to Limits if that is explicitly specified, otherwise to an implementation-defined value. Requests cannot exceed Limits. More info: https://kubernetes.io/docs/concepts/configuration/manage-resources-containers/"
                        type: object
                    type: object
                    x-kubernetes-validations:
                    - message: >-
                        memory and ephemeral-storage in resources.requests are at least 1Mi. Write
                        512Mi, not 512, which is 512 bytes, and not 512m, which is half a byte
                      rule: "!has(self.requests) || ['memory', 'ephemeral-storage'].all(name, !(name in self.requests) || quantity(string(self.requests[name])).compareTo(quantity('1Mi')) >= 0)"
                    - message: >-
                        memory and ephemeral-storage in resources.limits are at least 1Mi. Write 512Mi,
                        not 512, which is 512 bytes, and not 512m, which is half a byte
                      rule: "!has(self.limits) || ['memory', 'ephemeral-storage'].all(name, !(name in self.limits) || quantity(string(self.limits[name])).compareTo(quantity('1Mi')) >= 0)"
                    - message: "cpu in resources.requests is less than 100. Write 500m for half a CPU: 500 is 500 CPUs"
                      rule: "!has(self.requests) || !('cpu' in self.requests) || quantity(string(self.requests['cpu'])).isLessThan(quantity('100'))"
                    - message: "cpu in resources.limits is less than 100. Write 500m for half a CPU: 500 is 500 CPUs"
                      rule: "!has(self.limits) || !('cpu' in self.limits) || quantity(string(self.limits['cpu'])).isLessThan(quantity('100'))"
                  s3:
                    description: An S3 bucket for the archive.
                    nullable: true
                    properties:
                      ambientCredentials:
                        description: Uses the instance role of the node if there are no other credentials.
                        nullable: true
                        type: boolean
                      bucket:
                        description: Name of the bucket. It must exist.
                        maxLength: 255
                        type: string
                        x-kubernetes-validations:
                        - message: "bucket is only the name, without s3:// and without a path: put the path into prefix"
                          rule: self.matches('^[A-Za-z0-9][-A-Za-z0-9._]*$')
                      caSecretRef:
                        description: Secret whose ca.crt verifies the store, if it has a private CA.
                        nullable: true
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                      credentialsSecretRef:
                        description: >-
                          Secret with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and optionally
                          AWS_SESSION_TOKEN.
                        nullable: true
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                      endpoint:
                        description: URL of a store that is not Amazon's, without the bucket.
                        maxLength: 512
                        nullable: true
                        type: string
                        x-kubernetes-validations:
                        - message: endpoint is a URL, such as https://s3.example.com
                          rule: self.matches('^https?://[^/]')
                      kmsKeyID:
                        description: KMS key with which the store encrypts new objects (SSE-KMS).
                        maxLength: 2048
                        minLength: 1
                        nullable: true
                        type: string
                      prefix:
                        description: >-
                          Path of the archive in the bucket. NAMESPACE/CLUSTER if unset. Each cluster
                          needs its own.
                        maxLength: 512
                        minLength: 1
                        nullable: true
                        type: string
                      proxy:
                        description: An HTTP proxy through which the store is reached.
                        nullable: true
                        properties:
                          noProxy:
                            description: >-
                              Hosts, domains and networks that are reached without the proxy, for example
                              .example.com or 10.0.0.0/8. Services of this Kubernetes always are.
                            items:
                              maxLength: 253
                              pattern: ^[-A-Za-z0-9.:/*_]+$
                              type: string
                            maxItems: 64
                            type: array
                          url:
                            description: URL of the proxy, for example http://proxy.example.com:3128.
                            maxLength: 512
                            type: string
                            x-kubernetes-validations:
                            - message: url has a scheme, a host and no path, such as http://proxy.example.com:3128
                              rule: self.matches('^https?://[^/$ ]+/?$')
                        required:
                        - url
                        type: object
                      region:
                        description: >-
                          Region of the bucket. If unset, us-east-1 is asked first, and names the right
                          one.
                        maxLength: 64
                        minLength: 1
                        nullable: true
                        type: string
                      serviceAccountName:
                        description: >-
                          Service account of the pods that use the bucket, for EKS Pod Identity or IAM
                          roles for service accounts.
                        maxLength: 253
                        nullable: true
                        pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                        type: string
                      virtualHosted:
                        default: false
                        description: Puts the bucket into the host name of requests, and not into their path.
                        type: boolean
                    required:
                    - bucket
                    type: object
                    x-kubernetes-validations:
                    - message: >-
                        set credentialsSecretRef, or serviceAccountName for the identity of the pod, or
                        ambientCredentials for that of the node
                      rule: >-
                        has(self.credentialsSecretRef) || has(self.serviceAccountName) ||
                        (has(self.ambientCredentials) && self.ambientCredentials)
                  schedule:
                    description: "When bases are taken, in place of baseInterval, as a cron expression: minute, hour, day of month, month, day of week. For example 0 3 * * *, or @daily. Needs version 0.3.0."
                    maxLength: 100
                    nullable: true
                    type: string
                    x-kubernetes-validations:
                    - message: >-
                        schedule has five fields, such as 0 3 * * 0 for Sundays at 3:00, or is one of
                        @hourly, @daily, @weekly, @monthly and @yearly
                      rule: >-
                        self.matches('^([^ ]+( +[^
                        ]+){4}|@(hourly|daily|midnight|weekly|monthly|yearly|annually))$')
                    - message: >-
                        the first field of schedule is the minute, and * is every minute. Write 0 3 * *
                        * for once a day, at 3:00
                      rule: "!self.startsWith('* ')"
                  scratch:
                    description: >-
                      A volume for temporary files, with three times the size of the database. If
                      unset, they are on the node's disk.
                    nullable: true
                    properties:
                      size:
                        description: Size of the volume.
                        x-kubernetes-int-or-string: true
                        x-kubernetes-validations:
                        - message: "size is at least 1Mi. Write 8Gi, not 8: a number without a unit counts bytes"
                          rule: >-
                            isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('1Mi'))
                            >= 0
                      storageClassName:
                        description: Its StorageClass.
                        maxLength: 253
                        nullable: true
                        pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                        type: string
                    required:
                    - size
                    type: object
                  timeZone:
                    description: Time zone of the schedule, for example Europe/Berlin. The default is UTC.
                    maxLength: 64
                    minLength: 1
                    nullable: true
                    type: string
                  volume:
                    description: A volume for the archive. The operator never deletes it.
                    nullable: true
                    properties:
                      claimName:
                        description: An existing PVC. The archive is in a folder with the name of the cluster.
                        maxLength: 253
                        nullable: true
                        pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                        type: string
                      size:
                        description: >-
                          Size of the PVC CLUSTER-backup, which the operator creates. A larger size
                          expands it.
                        nullable: true
                        x-kubernetes-int-or-string: true
                        x-kubernetes-validations:
                        - message: "size is at least 1Mi. Write 8Gi, not 8: a number without a unit counts bytes"
                          rule: >-
                            isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('1Mi'))
                            >= 0
                      storageClassName:
                        description: StorageClass with which that PVC is created.
                        maxLength: 253
                        nullable: true
                        pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                        type: string
                    type: object
                    x-kubernetes-validations:
                    - message: >-
                        set either size, for a PVC that the operator creates, or only claimName, for
                        one that exists
                      rule: "has(self.claimName) ? !has(self.size) && !has(self.storageClassName) : has(self.size)"
                type: object
                x-kubernetes-validations:
                - message: set exactly one of s3, gcs, azure and volume
                  rule: "[has(self.s3), has(self.gcs), has(self.azure), has(self.volume)].exists_one(isSet, isSet)"
                - message: set either schedule or baseInterval
                  rule: "!has(self.schedule) || !has(self.baseInterval)"
                - message: timeZone needs a schedule
                  rule: "!has(self.timeZone) || has(self.schedule)"
              bootstrap:
                description: >-
                  The data that a new cluster starts with. It has no effect on a cluster that has
                  data.
                nullable: true
                properties:
                  migrate:
                    description: Copies a running etcd, and replaces it.
                    nullable: true
                    properties:
                      caSecretRef:
                        description: "Secret with the CAs that sign its certificates: ca.crt."
                        nullable: true
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                      clientSecretRef:
                        description: "Secret with a client certificate for it: tls.crt and tls.key. With authentication and no password, its user needs the role root."
                        nullable: true
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                      endpoints:
                        description: >-
                          The client URL of each of its members, such as
                          http://etcd-0.etcd-headless.prod.svc:2379.
                        items:
                          maxLength: 512
                          pattern: ^https?://[-A-Za-z0-9.:\[\]]+:[0-9]{1,5}$
                          type: string
                        maxItems: 16
                        minItems: 1
                        type: array
                      maxPause:
                        description: >-
                          The source accepts writes again if it still runs this long after they were
                          paused. If unset, 30s.
                        maxLength: 21
                        minLength: 2
                        nullable: true
                        pattern: ^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$
                        type: string
                        x-kubernetes-validations:
                        - message: "a maxPause of 0 would abort each cut-over: write 30s"
                          rule: self.matches('[1-9]')
                      services:
                        description: >-
                          Its Services, which lead to this cluster after the cut-over. They need that
                          label too.
                        items:
                          maxLength: 63
                          pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                          type: string
                        maxItems: 16
                        type: array
                      statefulSet:
                        description: >-
                          Its StatefulSet, which the cut-over scales to zero. It needs the label
                          cairn.dev/migrate-to with the name of this cluster.
                        maxLength: 253
                        pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                        type: string
                    required:
                    - endpoints
                    - statefulSet
                    type: object
                  onExistingBackup:
                    description: "What a new cluster does if the archive in spec.backup already has a backup. Refuse (the default): it waits for your decision. Restore: it starts from the newest moment there. Ignore: it starts as with an empty archive, and adds its backups to the earlier ones. This has no effect if restore names that archive."
                    enum:
                    - Refuse
                    - Restore
                    - Ignore
                    nullable: true
                    type: string
                  restore:
                    description: Restores the data from an archive.
                    nullable: true
                    properties:
                      azure:
                        description: The container of Azure Blob Storage with the archive.
                        nullable: true
                        properties:
                          account:
                            description: Name of the storage account.
                            maxLength: 24
                            type: string
                            x-kubernetes-validations:
                            - message: "account is only the name of the storage account: lower-case letters and digits"
                              rule: self.matches('^[a-z0-9]+$')
                          ambientCredentials:
                            description: Uses the managed identity of the node, in place of a workload identity.
                            nullable: true
                            type: boolean
                          caSecretRef:
                            description: Secret whose ca.crt verifies the store, if it has a private CA.
                            nullable: true
                            properties:
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          clientID:
                            description: >-
                              Client ID of the managed identity for ambientCredentials, if the node has
                              several.
                            nullable: true
                            pattern: ^[-0-9A-Fa-f]{36}$
                            type: string
                          container:
                            description: Name of the container. It must exist.
                            maxLength: 63
                            type: string
                            x-kubernetes-validations:
                            - message: "container is only the name, without a URL and without a path: put the path into prefix"
                              rule: self.matches('^[a-z0-9][-a-z0-9]*$')
                          credentialsSecretRef:
                            description: Secret with AZURE_STORAGE_KEY or AZURE_STORAGE_SAS_TOKEN.
                            nullable: true
                            properties:
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          endpoint:
                            description: >-
                              URL of the account, such as that in another Azure cloud.
                              https://ACCOUNT.blob.core.windows.net if unset.
                            maxLength: 512
                            nullable: true
                            type: string
                            x-kubernetes-validations:
                            - message: endpoint is a URL without a query, such as https://storage.example.com
                              rule: self.matches('^https?://[^/?][^?]*$')
                          prefix:
                            description: >-
                              Path of the archive in it. NAMESPACE/CLUSTER if unset. Each cluster needs its
                              own.
                            maxLength: 512
                            minLength: 1
                            nullable: true
                            type: string
                          proxy:
                            description: An HTTP proxy through which the store is reached.
                            nullable: true
                            properties:
                              noProxy:
                                description: >-
                                  Hosts, domains and networks that are reached without the proxy, for example
                                  .example.com or 10.0.0.0/8. Services of this Kubernetes always are.
                                items:
                                  maxLength: 253
                                  pattern: ^[-A-Za-z0-9.:/*_]+$
                                  type: string
                                maxItems: 64
                                type: array
                              url:
                                description: URL of the proxy, for example http://proxy.example.com:3128.
                                maxLength: 512
                                type: string
                                x-kubernetes-validations:
                                - message: url has a scheme, a host and no path, such as http://proxy.example.com:3128
                                  rule: self.matches('^https?://[^/$ ]+/?$')
                            required:
                            - url
                            type: object
                          serviceAccountName:
                            description: >-
                              Service account of the pods that use the container, for Microsoft Entra
                              Workload ID.
                            maxLength: 253
                            nullable: true
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - account
                        - container
                        type: object
                        x-kubernetes-validations:
                        - message: >-
                            set credentialsSecretRef, or serviceAccountName for the identity of the pod, or
                            ambientCredentials for that of the node
                          rule: >-
                            has(self.credentialsSecretRef) || has(self.serviceAccountName) ||
                            (has(self.ambientCredentials) && self.ambientCredentials)
                      cluster:
                        description: >-
                          Name of the cluster that was backed up. It is the folder on a volume, and part
                          of the default prefix in a bucket. The name of this cluster if unset.
                        maxLength: 253
                        nullable: true
                        pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                        type: string
                      encryptionKeySecretRef:
                        description: Secret whose entry "key" decrypts the archive.
                        nullable: true
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                      formerEncryptionKeySecretRefs:
                        description: >-
                          Secrets with the keys that encrypted the archive before, each in its entry
                          "key".
                        items:
                          description: A Secret in the namespace of the cluster.
                          properties:
                            name:
                              description: Name of the Secret.
                              maxLength: 253
                              pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                              type: string
                          required:
                          - name
                          type: object
                        maxItems: 16
                        type: array
                      gcs:
                        description: The bucket of Google Cloud Storage with the archive.
                        nullable: true
                        properties:
                          ambientCredentials:
                            description: Uses the Google service account of the node if there are no other credentials.
                            nullable: true
                            type: boolean
                          bucket:
                            description: Name of the bucket. It must exist.
                            maxLength: 222
                            type: string
                            x-kubernetes-validations:
                            - message: "bucket is only the name, without gs:// and without a path: put the path into prefix"
                              rule: self.matches('^[a-z0-9][-a-z0-9._]*$')
                          caSecretRef:
                            description: Secret whose ca.crt verifies the store, if it has a private CA.
                            nullable: true
                            properties:
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          credentialsSecretRef:
                            description: Secret whose entry "key.json" is the key of a Google service account.
                            nullable: true
                            properties:
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          endpoint:
                            description: >-
                              URL of the store, such as that of a private endpoint.
                              https://storage.googleapis.com if unset.
                            maxLength: 512
                            nullable: true
                            type: string
                            x-kubernetes-validations:
                            - message: endpoint is a URL without a query, such as https://storage.example.com
                              rule: self.matches('^https?://[^/?][^?]*$')
                          prefix:
                            description: >-
                              Path of the archive in it. NAMESPACE/CLUSTER if unset. Each cluster needs its
                              own.
                            maxLength: 512
                            minLength: 1
                            nullable: true
                            type: string
                          proxy:
                            description: An HTTP proxy through which the store is reached.
                            nullable: true
                            properties:
                              noProxy:
                                description: >-
                                  Hosts, domains and networks that are reached without the proxy, for example
                                  .example.com or 10.0.0.0/8. Services of this Kubernetes always are.
                                items:
                                  maxLength: 253
                                  pattern: ^[-A-Za-z0-9.:/*_]+$
                                  type: string
                                maxItems: 64
                                type: array
                              url:
                                description: URL of the proxy, for example http://proxy.example.com:3128.
                                maxLength: 512
                                type: string
                                x-kubernetes-validations:
                                - message: url has a scheme, a host and no path, such as http://proxy.example.com:3128
                                  rule: self.matches('^https?://[^/$ ]+/?$')
                            required:
                            - url
                            type: object
                          serviceAccountName:
                            description: >-
                              Service account of the pods that use the bucket, for Workload Identity
                              Federation for GKE.
                            maxLength: 253
                            nullable: true
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - bucket
                        type: object
                        x-kubernetes-validations:
                        - message: >-
                            set credentialsSecretRef, or serviceAccountName for the identity of the pod, or
                            ambientCredentials for that of the node
                          rule: >-
                            has(self.credentialsSecretRef) || has(self.serviceAccountName) ||
                            (has(self.ambientCredentials) && self.ambientCredentials)
                      keepUsers:
                        description: Takes the users, roles and passwords of the newest moment in the archive.
                        type: boolean
                      restoreUsers:
                        description: >-
                          Takes the users, roles and passwords of the moment, although access was
                          withdrawn since. Without this field or keepUsers, such a restore fails.
                        type: boolean
                      s3:
                        description: The S3 bucket with the archive.
                        nullable: true
                        properties:
                          ambientCredentials:
                            description: Uses the instance role of the node if there are no other credentials.
                            nullable: true
                            type: boolean
                          bucket:
                            description: Name of the bucket. It must exist.
                            maxLength: 255
                            type: string
                            x-kubernetes-validations:
                            - message: "bucket is only the name, without s3:// and without a path: put the path into prefix"
                              rule: self.matches('^[A-Za-z0-9][-A-Za-z0-9._]*$')
                          caSecretRef:
                            description: Secret whose ca.crt verifies the store, if it has a private CA.
                            nullable: true
                            properties:
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          credentialsSecretRef:
                            description: >-
                              Secret with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and optionally
                              AWS_SESSION_TOKEN.
                            nullable: true
                            properties:
                              name:
                                description: Name of the Secret.
                                maxLength: 253
                                pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          endpoint:
                            description: URL of a store that is not Amazon's, without the bucket.
                            maxLength: 512
                            nullable: true
                            type: string
                            x-kubernetes-validations:
                            - message: endpoint is a URL, such as https://s3.example.com
                              rule: self.matches('^https?://[^/]')
                          kmsKeyID:
                            description: KMS key with which the store encrypts new objects (SSE-KMS).
                            maxLength: 2048
                            minLength: 1
                            nullable: true
                            type: string
                          prefix:
                            description: >-
                              Path of the archive in the bucket. NAMESPACE/CLUSTER if unset. Each cluster
                              needs its own.
                            maxLength: 512
                            minLength: 1
                            nullable: true
                            type: string
                          proxy:
                            description: An HTTP proxy through which the store is reached.
                            nullable: true
                            properties:
                              noProxy:
                                description: >-
                                  Hosts, domains and networks that are reached without the proxy, for example
                                  .example.com or 10.0.0.0/8. Services of this Kubernetes always are.
                                items:
                                  maxLength: 253
                                  pattern: ^[-A-Za-z0-9.:/*_]+$
                                  type: string
                                maxItems: 64
                                type: array
                              url:
                                description: URL of the proxy, for example http://proxy.example.com:3128.
                                maxLength: 512
                                type: string
                                x-kubernetes-validations:
                                - message: url has a scheme, a host and no path, such as http://proxy.example.com:3128
                                  rule: self.matches('^https?://[^/$ ]+/?$')
                            required:
                            - url
                            type: object
                          region:
                            description: >-
                              Region of the bucket. If unset, us-east-1 is asked first, and names the right
                              one.
                            maxLength: 64
                            minLength: 1
                            nullable: true
                            type: string
                          serviceAccountName:
                            description: >-
                              Service account of the pods that use the bucket, for EKS Pod Identity or IAM
                              roles for service accounts.
                            maxLength: 253
                            nullable: true
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                          virtualHosted:
                            default: false
                            description: Puts the bucket into the host name of requests, and not into their path.
                            type: boolean
                        required:
                        - bucket
                        type: object
                        x-kubernetes-validations:
                        - message: >-
                            set credentialsSecretRef, or serviceAccountName for the identity of the pod, or
                            ambientCredentials for that of the node
                          rule: >-
                            has(self.credentialsSecretRef) || has(self.serviceAccountName) ||
                            (has(self.ambientCredentials) && self.ambientCredentials)
                      to:
                        default: {}
                        description: The moment to restore. The newest if unset.
                        properties:
                          history:
                            description: >-
                              ID of the history that has the moment. Each restore begins a new history.
                              Needed only if several have the moment.
                            nullable: true
                            pattern: ^[0-9a-f]{16}$
                            type: string
                          index:
                            description: The index of a log entry.
                            format: int64
                            minimum: 1.0
                            nullable: true
                            type: integer
                          revision:
                            description: A revision of the keys.
                            format: int64
                            minimum: 1.0
                            nullable: true
                            type: integer
                          time:
                            description: A time with its zone, for example 2026-12-24T18:00:00Z.
                            maxLength: 40
                            nullable: true
                            type: string
                            x-kubernetes-validations:
                            - message: >-
                                time has seconds and a zone, such as 2026-12-24T18:00:00Z or
                                2026-12-24T19:00:00+01:00
                              rule: >-
                                self.matches('^[0-9]{4}-[0-9]{2}-[0-9]{2}[T
                                ][0-9]{2}:[0-9]{2}:[0-9]{2}([.][0-9]+)?(Z|[-+][0-9]{2}:[0-9]{2})$')
                        type: object
                        x-kubernetes-validations:
                        - message: set only one of time, revision and index
                          rule: "(has(self.time) ? 1 : 0) + (has(self.revision) ? 1 : 0) + (has(self.index) ? 1 : 0) <= 1"
                      volume:
                        description: The volume with the archive.
                        nullable: true
                        properties:
                          claimName:
                            description: Name of the PVC.
                            maxLength: 253
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - claimName
                        type: object
                    type: object
                    x-kubernetes-validations:
                    - message: set exactly one of s3, gcs, azure and volume
                      rule: "[has(self.s3), has(self.gcs), has(self.azure), has(self.volume)].exists_one(isSet, isSet)"
                    - message: set either keepUsers or restoreUsers
                      rule: "!(has(self.keepUsers) && self.keepUsers && has(self.restoreUsers) && self.restoreUsers)"
                  snapshot:
                    description: >-
                      Restores the data from a snapshot file of etcd or Cairn. The cluster waits
                      until 'kubectl cairn import' has uploaded it.
                    nullable: true
                    properties:
                      sha256:
                        description: SHA-256 of the file, as sha256sum prints it. No other file is accepted.
                        pattern: ^[0-9a-f]{64}$
                        type: string
                    required:
                    - sha256
                    type: object
                type: object
                x-kubernetes-validations:
                - message: "a cluster starts either from a backup or from a running etcd: remove restore or migrate"
                  rule: "!has(self.restore) || !has(self.migrate)"
                - message: "a cluster that starts from a snapshot has no other source: remove restore and migrate, or snapshot"
                  rule: "!has(self.snapshot) || (!has(self.restore) && !has(self.migrate))"
              clientLimits:
                description: >-
                  Limits for clients and prefixes. Adding or removing this field restarts the
                  members one by one. Changes within it need no restart.
                nullable: true
                properties:
                  clients:
                    description: >-
                      Limits for clients. The first rule whose name matches applies, to each client
                      for itself.
                    items:
                      description: The limits of each client with a name.
                      properties:
                        burst:
                          description: Number of calls that pass at once. If unset, those of one second do.
                          format: int32
                          maximum: 1000000.0
                          minimum: 1.0
                          nullable: true
                          type: integer
                        bytesPerSecond:
                          description: Maximum rate of bytes in requests and responses, for example 10Mi.
                          nullable: true
                          x-kubernetes-int-or-string: true
                        concurrentRequests:
                          description: Maximum number of calls that run at once.
                          format: int32
                          maximum: 1000000.0
                          minimum: 1.0
                          nullable: true
                          type: integer
                        keyPrefix:
                          description: The keys that count for storedBytes. {user} stands for the client's name.
                          maxLength: 1024
                          nullable: true
                          type: string
                        leases:
                          description: Maximum number of leases.
                          format: int64
                          minimum: 0.0
                          nullable: true
                          type: integer
                        name:
                          description: >-
                            An etcd user; without authentication the common name of a certificate, or an
                            address. A * at the end matches any rest, but never the user root.
                          maxLength: 600
                          minLength: 1
                          pattern: ^[^*]*[*]?$
                          type: string
                        requestsPerSecond:
                          description: Maximum rate of calls and new watchers.
                          format: int32
                          maximum: 1000000000.0
                          minimum: 1.0
                          nullable: true
                          type: integer
                        storedBytes:
                          description: Maximum size of the current keys and values, for example 1Gi.
                          nullable: true
                          x-kubernetes-int-or-string: true
                        watches:
                          description: Maximum number of watchers.
                          format: int64
                          minimum: 0.0
                          nullable: true
                          type: integer
                        weight:
                          description: The client's fair share compared with others. If unset, it is 1.
                          format: int32
                          maximum: 1000000.0
                          minimum: 1.0
                          nullable: true
                          type: integer
                      required:
                      - name
                      type: object
                      x-kubernetes-validations:
                      - message: burst needs requestsPerSecond
                        rule: "!has(self.burst) || has(self.requestsPerSecond)"
                      - message: "storedBytes and keyPrefix belong together: set both, as in keyPrefix: '/home/{user}/'"
                        rule: has(self.storedBytes) == has(self.keyPrefix)
                    maxItems: 128
                    type: array
                  fairShare:
                    description: Shares a busy member fairly among clients. Write {} for the defaults.
                    nullable: true
                    properties:
                      seats:
                        description: >-
                          Number of small calls that run at once. Large calls and fast writes count as
                          several. If unset, it is 32.
                        format: int32
                        maximum: 1000000.0
                        minimum: 1.0
                        nullable: true
                        type: integer
                    type: object
                  maxWaitSeconds:
                    description: How long a call above a limit waits before it is refused. If unset, it is 3.
                    format: int32
                    maximum: 60.0
                    minimum: 0.0
                    nullable: true
                    type: integer
                  prefixes:
                    description: Limits for prefixes, for all clients together.
                    items:
                      description: The limits of a prefix.
                      properties:
                        burst:
                          description: Number of calls that pass at once. If unset, those of one second do.
                          format: int32
                          maximum: 1000000.0
                          minimum: 1.0
                          nullable: true
                          type: integer
                        bytesPerSecond:
                          description: Maximum rate of bytes in requests and responses, for example 10Mi.
                          nullable: true
                          x-kubernetes-int-or-string: true
                        concurrentRequests:
                          description: Maximum number of calls that run at once.
                          format: int32
                          maximum: 1000000.0
                          minimum: 1.0
                          nullable: true
                          type: integer
                        prefix:
                          description: The prefix. The empty one means all keys.
                          maxLength: 1024
                          type: string
                        requestsPerSecond:
                          description: Maximum rate of calls and new watchers.
                          format: int32
                          maximum: 1000000000.0
                          minimum: 1.0
                          nullable: true
                          type: integer
                        storedBytes:
                          description: Maximum size of the current keys and values, for example 1Gi.
                          nullable: true
                          x-kubernetes-int-or-string: true
                        watches:
                          description: Maximum number of watchers.
                          format: int64
                          minimum: 0.0
                          nullable: true
                          type: integer
                      required:
                      - prefix
                      type: object
                      x-kubernetes-validations:
                      - message: burst needs requestsPerSecond
                        rule: "!has(self.burst) || has(self.requestsPerSecond)"
                    maxItems: 128
                    type: array
                type: object
              commonAnnotations:
                additionalProperties:
                  type: string
                description: Annotations for all objects of the cluster, by the same rules as commonLabels.
                maxProperties: 64
                type: object
                x-kubernetes-validations:
                - message: >-
                    a key is a name of up to 63 letters, digits, '-', '_' and '.', with an optional
                    prefix such as example.com/
                  rule: >-
                    self.all(key,
                    key.matches('^([a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?$'))
              commonLabels:
                additionalProperties:
                  maxLength: 63
                  pattern: ^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$
                  type: string
                description: >-
                  Labels for all objects of the cluster. The operator's own labels, and those of
                  spec.pod and spec.services, take precedence. A change restarts the members one by
                  one.
                maxProperties: 64
                type: object
                x-kubernetes-validations:
                - message: >-
                    a key is a name of up to 63 letters, digits, '-', '_' and '.', with an optional
                    prefix such as example.com/
                  rule: >-
                    self.all(key,
                    key.matches('^([a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?$'))
              defrag:
                description: >-
                  When members are defragmented, which reclaims the space of deleted and
                  compacted keys. If unset, this happens only with the annotation cairn.dev/defragment.
                nullable: true
                properties:
                  rule:
                    description: Defragments members without a schedule if they match, at most once an hour.
                    nullable: true
                    properties:
                      freeSpaceAbove:
                        description: Defragments a member if more than this can be reclaimed, for example 200Mi.
                        nullable: true
                        x-kubernetes-int-or-string: true
                        x-kubernetes-validations:
                        - message: "freeSpaceAbove is at least 1Mi. Write 8Gi, not 8: a number without a unit counts bytes"
                          rule: >-
                            isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('1Mi'))
                            >= 0
                      minReclaim:
                        default: 32Mi
                        description: Minimum that must be reclaimable for quotaUsageAbove.
                        nullable: false
                        x-kubernetes-int-or-string: true
                        x-kubernetes-validations:
                        - message: "minReclaim is at least 1Mi. Write 8Gi, not 8: a number without a unit counts bytes"
                          rule: >-
                            isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('1Mi'))
                            >= 0
                      quotaUsageAbove:
                        description: >-
                          Defragments a member if its database uses more than this percentage of the
                          quota, and at least minReclaim can be reclaimed.
                        format: int32
                        maximum: 99.0
                        minimum: 1.0
                        nullable: true
                        type: integer
                    type: object
                    x-kubernetes-validations:
                    - message: rule needs freeSpaceAbove or quotaUsageAbove
                      rule: has(self.freeSpaceAbove) || has(self.quotaUsageAbove)
                  schedule:
                    description: "When all members are defragmented, as a cron expression: minute, hour, day of month, month, day of week. For example 0 3 * * 0, or @weekly."
                    maxLength: 100
                    nullable: true
                    type: string
                    x-kubernetes-validations:
                    - message: >-
                        schedule has five fields, such as 0 3 * * 0 for Sundays at 3:00, or is one of
                        @hourly, @daily, @weekly, @monthly and @yearly
                      rule: >-
                        self.matches('^([^ ]+( +[^
                        ]+){4}|@(hourly|daily|midnight|weekly|monthly|yearly|annually))$')
                    - message: >-
                        the first field of schedule is the minute, and * is every minute. Write 0 3 * *
                        * for once a day, at 3:00
                      rule: "!self.startsWith('* ')"
                  timeZone:
                    description: Time zone of the schedule, for example Europe/Berlin. The default is UTC.
                    maxLength: 64
                    minLength: 1
                    nullable: true
                    type: string
                type: object
                x-kubernetes-validations:
                - message: defrag needs a schedule or a rule
                  rule: has(self.schedule) || has(self.rule)
                - message: timeZone is of a schedule, and there is none
                  rule: has(self.schedule) || !has(self.timeZone)
              deletionProtection:
                default: false
                description: >-
                  Makes the API server refuse to delete this object and its namespace, by
                  admission policies that are installed with the CRDs.
                type: boolean
              etcd:
                default:
                  logLevel: info
                description: Settings of the server.
                properties:
                  autoCompaction:
                    description: >-
                      How much history members keep. If unset, they keep all of it until a client
                      compacts it, as kube-apiserver does.
                    nullable: true
                    properties:
                      retention:
                        description: Keeps the history of this time, for example 1h.
                        maxLength: 21
                        minLength: 2
                        nullable: true
                        pattern: ^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$
                        type: string
                        x-kubernetes-validations:
                        - message: "a retention of 0 turns auto-compaction off: remove autoCompaction instead"
                          rule: self.matches('[1-9]')
                      revisions:
                        description: Keeps this number of revisions. Older ones are compacted every five minutes.
                        format: int64
                        minimum: 1.0
                        nullable: true
                        type: integer
                    type: object
                    x-kubernetes-validations:
                    - message: autoCompaction needs either retention, such as 1h, or revisions, such as 10000
                      rule: has(self.retention) != has(self.revisions)
                  electionTimeout:
                    description: >-
                      Time without a heartbeat after which a member starts an election, in
                      milliseconds.
                    format: int64
                    maximum: 50000.0
                    minimum: 50.0
                    nullable: true
                    type: integer
                  extraArgs:
                    description: >-
                      Additional flags, without the leading dashes. Flags that the operator sets are
                      refused.
                    items:
                      description: One flag of the server.
                      properties:
                        name:
                          description: The flag's name without dashes.
                          maxLength: 64
                          pattern: ^[a-z][a-z0-9-]*$
                          type: string
                        value:
                          description: Its value.
                          maxLength: 1024
                          type: string
                      required:
                      - name
                      - value
                      type: object
                    maxItems: 32
                    type: array
                    x-kubernetes-validations:
                    - message: extraArgs may not name a flag that the operator sets itself
                      rule: >-
                        self.all(arg, !(arg.name in
                        ['advertise-client-urls','auto-tls','cert-file','client-cert-allowed-hostname','client-cert-auth','config-file','data-dir','discovery','discovery-endpoints','discovery-srv','discovery-srv-name','discovery-token','election-timeout','force-new-cluster','heartbeat-interval','initial-advertise-peer-urls','initial-cluster','initial-cluster-state','initial-cluster-token','key-file','listen-client-http-urls','listen-client-urls','listen-metrics-urls','listen-peer-urls','log-level','max-learners','max-request-bytes','max-txn-ops','name','peer-auto-tls','peer-cert-allowed-cn','peer-cert-allowed-hostname','peer-cert-file','peer-client-cert-auth','peer-key-file','peer-skip-client-san-verification','peer-trusted-ca-file','quota-backend-bytes','trusted-ca-file','unsafe-no-fsync','wal-dir']) && !arg.name.startsWith('cairn-'))
                    - message: extraArgs names a flag twice
                      rule: self.all(arg, self.exists_one(other, other.name == arg.name))
                  heartbeatInterval:
                    description: Time between heartbeats, in milliseconds.
                    format: int64
                    maximum: 10000.0
                    minimum: 10.0
                    nullable: true
                    type: integer
                  logLevel:
                    default: info
                    description: Log level of the server.
                    enum:
                    - debug
                    - info
                    - warn
                    - error
                    type: string
                  maxRequestBytes:
                    description: Maximum size of a request in bytes.
                    format: int64
                    maximum: 104857600.0
                    minimum: 1024.0
                    nullable: true
                    type: integer
                  maxTxnOps:
                    description: Maximum number of operations in a transaction.
                    format: int64
                    maximum: 100000.0
                    minimum: 1.0
                    nullable: true
                    type: integer
                  quotaBackendBytes:
                    description: >-
                      Maximum size of the database. Above it, writes are refused and the NOSPACE
                      alarm is raised.
                    nullable: true
                    x-kubernetes-int-or-string: true
                    x-kubernetes-validations:
                    - message: "quotaBackendBytes is at least 1Mi. Write 8Gi, not 8: a number without a unit counts bytes"
                      rule: >-
                        isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('1Mi'))
                        >= 0
                type: object
                x-kubernetes-validations:
                - message: "electionTimeout (1000 when unset) is at least five times heartbeatInterval (100 when unset): the server does not start otherwise"
                  rule: "(has(self.electionTimeout) ? self.electionTimeout : 1000) >= 5 * (has(self.heartbeatInterval) ? self.heartbeatInterval : 100)"
                - message: "autoCompaction replaces the flags auto-compaction-mode and auto-compaction-retention: remove them from extraArgs"
                  rule: "!has(self.autoCompaction) || !has(self.extraArgs) || !self.extraArgs.exists(arg, arg.name.startsWith('auto-compaction-'))"
              hibernated:
                default: false
                description: >-
                  Stops all members and deletes their pods. Their volumes are kept, and the
                  members continue with their data when this is false again.
                type: boolean
              image:
                description: Image of the server, if it is not the operator's default.
                nullable: true
                properties:
                  digest:
                    description: Digest, used in place of the version's tag.
                    nullable: true
                    pattern: ^sha256:[0-9a-f]{64}$
                    type: string
                  pullPolicy:
                    default: IfNotPresent
                    description: When the kubelet pulls the image.
                    enum:
                    - Always
                    - IfNotPresent
                    - Never
                    type: string
                  pullSecrets:
                    description: Secrets with credentials for the registry.
                    items:
                      description: >-
                        LocalObjectReference contains enough information to let you locate the
                        referenced object inside the same namespace.
                      properties:
                        name:
                          description: "Name of the referent. This field is effectively required, but due to backwards compatibility is allowed to be empty. Instances of this type with an empty value here are almost certainly wrong. More info: https://kubernetes.io/docs/concepts/overview/working-with-objects/names/#names"
                          type: string
                      required:
                      - name
                      type: object
                    maxItems: 8
                    type: array
                  repository:
                    description: Repository without tag; the version is the tag.
                    maxLength: 255
                    minLength: 1
                    nullable: true
                    type: string
                    x-kubernetes-validations:
                    - message: "repository is registry.example/cairn, without tag and digest: spec.version is the tag, spec.image.digest the digest"
                      rule: "!self.contains('@') && !self.matches(':[^/]*$')"
                type: object
              maintenanceWindows:
                description: "When the operator may do work that can wait: restarts needed only by a newer operator version, defragmentation by rule, and CA rotation by age. If unset, it does such restarts only together with other changes, and the other work at any time. Repairs, certificate renewals and requests by annotation never wait for a window."
                items:
                  description: A recurring time in which the operator may do disruptive work.
                  properties:
                    duration:
                      description: >-
                        Duration of the window, for example 4h. When it ends, work on the current
                        member is finished, and the others wait.
                      maxLength: 21
                      minLength: 2
                      pattern: ^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$
                      type: string
                      x-kubernetes-validations:
                      - message: a window with a duration of 0 never opens
                        rule: self.matches('[1-9]')
                    schedule:
                      description: "Start of the window as a cron expression: minute, hour, day of month, month, day of week. For example 0 2 * * 6, or @daily."
                      maxLength: 100
                      type: string
                      x-kubernetes-validations:
                      - message: >-
                          schedule has five fields, such as 0 3 * * 0 for Sundays at 3:00, or is one of
                          @hourly, @daily, @weekly, @monthly and @yearly
                        rule: >-
                          self.matches('^([^ ]+( +[^
                          ]+){4}|@(hourly|daily|midnight|weekly|monthly|yearly|annually))$')
                    timeZone:
                      description: Time zone of the schedule, for example Europe/Berlin. The default is UTC.
                      maxLength: 64
                      minLength: 1
                      nullable: true
                      type: string
                  required:
                  - duration
                  - schedule
                  type: object
                maxItems: 8
                type: array
              networkPolicy:
                default:
                  enabled: true
                description: Network access to the members, as a NetworkPolicy.
                properties:
                  clientFrom:
                    description: >-
                      Peers that may connect to the client port, besides members and the operator. If
                      empty, all may.
                    items:
                      description: >-
                        NetworkPolicyPeer describes a peer to allow traffic to/from. Only certain
                        combinations of fields are allowed
                      properties:
                        ipBlock:
                          description: >-
                            ipBlock defines policy on a particular IPBlock. If this field is set then
                            neither of the other fields can be.
                          properties:
                            cidr:
                              description: >-
                                cidr is a string representing the IPBlock Valid examples are "192.168.1.0/24"
                                or "2001:db8::/64"
                              pattern: >-
                                ^(((25[0-5]|2[0-4][0-9]|1?[0-9]?[0-9])\.){3}(25[0-5]|2[0-4][0-9]|1?[0-9]?[0-9])/(3[0-2]|[12]?[0-9])|[0-9A-Fa-f:.]*:[0-9A-Fa-f:.]*/(12[0-8]|1[01][0-9]|[1-9]?[0-9]))$
                              type: string
                            except:
                              description: >-
                                except is a slice of CIDRs that should not be included within an IPBlock Valid
                                examples are "192.168.1.0/24" or "2001:db8::/64" Except values will be rejected
                                if they are outside the cidr range
                              items:
                                pattern: >-
                                  ^(((25[0-5]|2[0-4][0-9]|1?[0-9]?[0-9])\.){3}(25[0-5]|2[0-4][0-9]|1?[0-9]?[0-9])/(3[0-2]|[12]?[0-9])|[0-9A-Fa-f:.]*:[0-9A-Fa-f:.]*/(12[0-8]|1[01][0-9]|[1-9]?[0-9]))$
                                type: string
                              type: array
                          required:
                          - cidr
                          type: object
                        namespaceSelector:
                          description: |-
                            namespaceSelector selects namespaces using cluster-scoped labels. This field follows standard label selector semantics; if present but empty, it selects all namespaces.

                            If podSelector is also set, then the NetworkPolicyPeer as a whole selects the pods matching podSelector in the namespaces selected by namespaceSelector. Otherwise it selects all pods in the namespaces selected by namespaceSelector.
                          properties:
                            matchExpressions:
                              description: >-
                                matchExpressions is a list of label selector requirements. The requirements are
                                ANDed.
                              items:
                                description: >-
                                  A label selector requirement is a selector that contains values, a key, and an
                                  operator that relates the key and values.
                                properties:
                                  key:
                                    description: key is the label key that the selector applies to.
                                    type: string
                                  operator:
                                    description: >-
                                      operator represents a key's relationship to a set of values. Valid operators
                                      are In, NotIn, Exists and DoesNotExist.
                                    type: string
                                  values:
                                    description: >-
                                      values is an array of string values. If the operator is In or NotIn, the values
                                      array must be non-empty. If the operator is Exists or DoesNotExist, the values
                                      array must be empty. This array is replaced during a strategic merge patch.
                                    items:
                                      type: string
                                    type: array
                                required:
                                - key
                                - operator
                                type: object
                              type: array
                            matchLabels:
                              additionalProperties:
                                type: string
                              description: >-
                                matchLabels is a map of {key,value} pairs. A single {key,value} in the
                                matchLabels map is equivalent to an element of matchExpressions, whose key field is
                                "key", the operator is "In", and the values array contains only "value". The
                                requirements are ANDed.
                              type: object
                          type: object
                        podSelector:
                          description: |-
                            podSelector is a label selector which selects pods. This field follows standard label selector semantics; if present but empty, it selects all pods.

                            If namespaceSelector is also set, then the NetworkPolicyPeer as a whole selects the pods matching podSelector in the Namespaces selected by NamespaceSelector. Otherwise it selects the pods matching podSelector in the policy's own namespace.
                          properties:
                            matchExpressions:
                              description: >-
                                matchExpressions is a list of label selector requirements. The requirements are
                                ANDed.
                              items:
                                description: >-
                                  A label selector requirement is a selector that contains values, a key, and an
                                  operator that relates the key and values.
                                properties:
                                  key:
                                    description: key is the label key that the selector applies to.
                                    type: string
                                  operator:
                                    description: >-
                                      operator represents a key's relationship to a set of values. Valid operators
                                      are In, NotIn, Exists and DoesNotExist.
                                    type: string
                                  values:
                                    description: >-
                                      values is an array of string values. If the operator is In or NotIn, the values
                                      array must be non-empty. If the operator is Exists or DoesNotExist, the values
                                      array must be empty. This array is replaced during a strategic merge patch.
                                    items:
                                      type: string
                                    type: array
                                required:
                                - key
                                - operator
                                type: object
                              type: array
                            matchLabels:
                              additionalProperties:
                                type: string
                              description: >-
                                matchLabels is a map of {key,value} pairs. A single {key,value} in the
                                matchLabels map is equivalent to an element of matchExpressions, whose key field is
                                "key", the operator is "In", and the values array contains only "value". The
                                requirements are ANDed.
                              type: object
                          type: object
                      type: object
                      x-kubernetes-validations:
                      - message: >-
                          a peer has either an ipBlock, or a podSelector, a namespaceSelector or both; {}
                          as a selector selects all
                        rule: has(self.ipBlock) != (has(self.podSelector) || has(self.namespaceSelector))
                    maxItems: 32
                    type: array
                  egressTo:
                    description: >-
                      Additional peers that members may connect to, for example those that flags in
                      extraArgs name.
                    items:
                      description: >-
                        NetworkPolicyPeer describes a peer to allow traffic to/from. Only certain
                        combinations of fields are allowed
                      properties:
                        ipBlock:
                          description: >-
                            ipBlock defines policy on a particular IPBlock. If this field is set then
                            neither of the other fields can be.
                          properties:
                            cidr:
                              description: >-
                                cidr is a string representing the IPBlock Valid examples are "192.168.1.0/24"
                                or "2001:db8::/64"
                              pattern: >-
                                ^(((25[0-5]|2[0-4][0-9]|1?[0-9]?[0-9])\.){3}(25[0-5]|2[0-4][0-9]|1?[0-9]?[0-9])/(3[0-2]|[12]?[0-9])|[0-9A-Fa-f:.]*:[0-9A-Fa-f:.]*/(12[0-8]|1[01][0-9]|[1-9]?[0-9]))$
                              type: string
                            except:
                              description: >-
                                except is a slice of CIDRs that should not be included within an IPBlock Valid
                                examples are "192.168.1.0/24" or "2001:db8::/64" Except values will be rejected
                                if they are outside the cidr range
                              items:
                                pattern: >-
                                  ^(((25[0-5]|2[0-4][0-9]|1?[0-9]?[0-9])\.){3}(25[0-5]|2[0-4][0-9]|1?[0-9]?[0-9])/(3[0-2]|[12]?[0-9])|[0-9A-Fa-f:.]*:[0-9A-Fa-f:.]*/(12[0-8]|1[01][0-9]|[1-9]?[0-9]))$
                                type: string
                              type: array
                          required:
                          - cidr
                          type: object
                        namespaceSelector:
                          description: |-
                            namespaceSelector selects namespaces using cluster-scoped labels. This field follows standard label selector semantics; if present but empty, it selects all namespaces.

                            If podSelector is also set, then the NetworkPolicyPeer as a whole selects the pods matching podSelector in the namespaces selected by namespaceSelector. Otherwise it selects all pods in the namespaces selected by namespaceSelector.
                          properties:
                            matchExpressions:
                              description: >-
                                matchExpressions is a list of label selector requirements. The requirements are
                                ANDed.
                              items:
                                description: >-
                                  A label selector requirement is a selector that contains values, a key, and an
                                  operator that relates the key and values.
                                properties:
                                  key:
                                    description: key is the label key that the selector applies to.
                                    type: string
                                  operator:
                                    description: >-
                                      operator represents a key's relationship to a set of values. Valid operators
                                      are In, NotIn, Exists and DoesNotExist.
                                    type: string
                                  values:
                                    description: >-
                                      values is an array of string values. If the operator is In or NotIn, the values
                                      array must be non-empty. If the operator is Exists or DoesNotExist, the values
                                      array must be empty. This array is replaced during a strategic merge patch.
                                    items:
                                      type: string
                                    type: array
                                required:
                                - key
                                - operator
                                type: object
                              type: array
                            matchLabels:
                              additionalProperties:
                                type: string
                              description: >-
                                matchLabels is a map of {key,value} pairs. A single {key,value} in the
                                matchLabels map is equivalent to an element of matchExpressions, whose key field is
                                "key", the operator is "In", and the values array contains only "value". The
                                requirements are ANDed.
                              type: object
                          type: object
                        podSelector:
                          description: |-
                            podSelector is a label selector which selects pods. This field follows standard label selector semantics; if present but empty, it selects all pods.

                            If namespaceSelector is also set, then the NetworkPolicyPeer as a whole selects the pods matching podSelector in the Namespaces selected by NamespaceSelector. Otherwise it selects the pods matching podSelector in the policy's own namespace.
                          properties:
                            matchExpressions:
                              description: >-
                                matchExpressions is a list of label selector requirements. The requirements are
                                ANDed.
                              items:
                                description: >-
                                  A label selector requirement is a selector that contains values, a key, and an
                                  operator that relates the key and values.
                                properties:
                                  key:
                                    description: key is the label key that the selector applies to.
                                    type: string
                                  operator:
                                    description: >-
                                      operator represents a key's relationship to a set of values. Valid operators
                                      are In, NotIn, Exists and DoesNotExist.
                                    type: string
                                  values:
                                    description: >-
                                      values is an array of string values. If the operator is In or NotIn, the values
                                      array must be non-empty. If the operator is Exists or DoesNotExist, the values
                                      array must be empty. This array is replaced during a strategic merge patch.
                                    items:
                                      type: string
                                    type: array
                                required:
                                - key
                                - operator
                                type: object
                              type: array
                            matchLabels:
                              additionalProperties:
                                type: string
                              description: >-
                                matchLabels is a map of {key,value} pairs. A single {key,value} in the
                                matchLabels map is equivalent to an element of matchExpressions, whose key field is
                                "key", the operator is "In", and the values array contains only "value". The
                                requirements are ANDed.
                              type: object
                          type: object
                      type: object
                      x-kubernetes-validations:
                      - message: >-
                          a peer has either an ipBlock, or a podSelector, a namespaceSelector or both; {}
                          as a selector selects all
                        rule: has(self.ipBlock) != (has(self.podSelector) || has(self.namespaceSelector))
                    maxItems: 32
                    type: array
                  enabled:
                    default: true
                    description: >-
                      Creates a NetworkPolicy. With it, members can connect only to each other, to
                      DNS, to the ports of spec.auth.issuers and spec.audit.otlpEndpoint, and to the
                      peers in egressTo.
                    type: boolean
                  metricsFrom:
                    description: >-
                      Peers that may read metrics, besides members and the operator. If empty, all
                      pods of the Kubernetes cluster may.
                    items:
                      description: >-
                        NetworkPolicyPeer describes a peer to allow traffic to/from. Only certain
                        combinations of fields are allowed
                      properties:
                        ipBlock:
                          description: >-
                            ipBlock defines policy on a particular IPBlock. If this field is set then
                            neither of the other fields can be.
                          properties:
                            cidr:
                              description: >-
                                cidr is a string representing the IPBlock Valid examples are "192.168.1.0/24"
                                or "2001:db8::/64"
                              pattern: >-
                                ^(((25[0-5]|2[0-4][0-9]|1?[0-9]?[0-9])\.){3}(25[0-5]|2[0-4][0-9]|1?[0-9]?[0-9])/(3[0-2]|[12]?[0-9])|[0-9A-Fa-f:.]*:[0-9A-Fa-f:.]*/(12[0-8]|1[01][0-9]|[1-9]?[0-9]))$
                              type: string
                            except:
                              description: >-
                                except is a slice of CIDRs that should not be included within an IPBlock Valid
                                examples are "192.168.1.0/24" or "2001:db8::/64" Except values will be rejected
                                if they are outside the cidr range
                              items:
                                pattern: >-
                                  ^(((25[0-5]|2[0-4][0-9]|1?[0-9]?[0-9])\.){3}(25[0-5]|2[0-4][0-9]|1?[0-9]?[0-9])/(3[0-2]|[12]?[0-9])|[0-9A-Fa-f:.]*:[0-9A-Fa-f:.]*/(12[0-8]|1[01][0-9]|[1-9]?[0-9]))$
                                type: string
                              type: array
                          required:
                          - cidr
                          type: object
                        namespaceSelector:
                          description: |-
                            namespaceSelector selects namespaces using cluster-scoped labels. This field follows standard label selector semantics; if present but empty, it selects all namespaces.

                            If podSelector is also set, then the NetworkPolicyPeer as a whole selects the pods matching podSelector in the namespaces selected by namespaceSelector. Otherwise it selects all pods in the namespaces selected by namespaceSelector.
                          properties:
                            matchExpressions:
                              description: >-
                                matchExpressions is a list of label selector requirements. The requirements are
                                ANDed.
                              items:
                                description: >-
                                  A label selector requirement is a selector that contains values, a key, and an
                                  operator that relates the key and values.
                                properties:
                                  key:
                                    description: key is the label key that the selector applies to.
                                    type: string
                                  operator:
                                    description: >-
                                      operator represents a key's relationship to a set of values. Valid operators
                                      are In, NotIn, Exists and DoesNotExist.
                                    type: string
                                  values:
                                    description: >-
                                      values is an array of string values. If the operator is In or NotIn, the values
                                      array must be non-empty. If the operator is Exists or DoesNotExist, the values
                                      array must be empty. This array is replaced during a strategic merge patch.
                                    items:
                                      type: string
                                    type: array
                                required:
                                - key
                                - operator
                                type: object
                              type: array
                            matchLabels:
                              additionalProperties:
                                type: string
                              description: >-
                                matchLabels is a map of {key,value} pairs. A single {key,value} in the
                                matchLabels map is equivalent to an element of matchExpressions, whose key field is
                                "key", the operator is "In", and the values array contains only "value". The
                                requirements are ANDed.
                              type: object
                          type: object
                        podSelector:
                          description: |-
                            podSelector is a label selector which selects pods. This field follows standard label selector semantics; if present but empty, it selects all pods.

                            If namespaceSelector is also set, then the NetworkPolicyPeer as a whole selects the pods matching podSelector in the Namespaces selected by NamespaceSelector. Otherwise it selects the pods matching podSelector in the policy's own namespace.
                          properties:
                            matchExpressions:
                              description: >-
                                matchExpressions is a list of label selector requirements. The requirements are
                                ANDed.
                              items:
                                description: >-
                                  A label selector requirement is a selector that contains values, a key, and an
                                  operator that relates the key and values.
                                properties:
                                  key:
                                    description: key is the label key that the selector applies to.
                                    type: string
                                  operator:
                                    description: >-
                                      operator represents a key's relationship to a set of values. Valid operators
                                      are In, NotIn, Exists and DoesNotExist.
                                    type: string
                                  values:
                                    description: >-
                                      values is an array of string values. If the operator is In or NotIn, the values
                                      array must be non-empty. If the operator is Exists or DoesNotExist, the values
                                      array must be empty. This array is replaced during a strategic merge patch.
                                    items:
                                      type: string
                                    type: array
                                required:
                                - key
                                - operator
                                type: object
                              type: array
                            matchLabels:
                              additionalProperties:
                                type: string
                              description: >-
                                matchLabels is a map of {key,value} pairs. A single {key,value} in the
                                matchLabels map is equivalent to an element of matchExpressions, whose key field is
                                "key", the operator is "In", and the values array contains only "value". The
                                requirements are ANDed.
                              type: object
                          type: object
                      type: object
                      x-kubernetes-validations:
                      - message: >-
                          a peer has either an ipBlock, or a podSelector, a namespaceSelector or both; {}
                          as a selector selects all
                        rule: has(self.ipBlock) != (has(self.podSelector) || has(self.namespaceSelector))
                    maxItems: 32
                    type: array
                type: object
              paused:
                default: false
                description: >-
                  Suspends reconciliation of this cluster. Its pods keep running, and their
                  certificates are renewed.
                type: boolean
              pod:
                default:
                  antiAffinity: Preferred
                  terminationGracePeriodSeconds: 30
                description: Pods of the members.
                properties:
                  affinity:
                    description: >-
                      Affinity of the members, as in a pod. Its podAntiAffinity is added to that of
                      antiAffinity. Pods for backups get only its nodeAffinity.
                    properties:
                      nodeAffinity:
                        properties:
                          preferredDuringSchedulingIgnoredDuringExecution:
                            items:
                              properties:
                                preference:
                                  properties:
                                    matchExpressions:
                                      items:
                                        properties:
                                          key:
                                            type: string
                                          operator:
                                            type: string
                                          values:
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                    matchFields:
                                      items:
                                        properties:
                                          key:
                                            type: string
                                          operator:
                                            type: string
                                          values:
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                  type: object
                                weight:
                                  format: int32
                                  type: integer
                              required:
                              - preference
                              - weight
                              type: object
                            type: array
                          requiredDuringSchedulingIgnoredDuringExecution:
                            properties:
                              nodeSelectorTerms:
                                items:
                                  properties:
                                    matchExpressions:
                                      items:
                                        properties:
                                          key:
                                            type: string
                                          operator:
                                            type: string
                                          values:
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                    matchFields:
                                      items:
                                        properties:
                                          key:
                                            type: string
                                          operator:
                                            type: string
                                          values:
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                  type: object
                                type: array
                            required:
                            - nodeSelectorTerms
                            type: object
                        type: object
                      podAffinity:
                        properties:
                          preferredDuringSchedulingIgnoredDuringExecution:
                            items:
                              properties:
                                podAffinityTerm:
                                  properties:
                                    labelSelector:
                                      properties:
                                        matchExpressions:
                                          items:
                                            properties:
                                              key:
                                                type: string
                                              operator:
                                                type: string
                                              values:
                                                items:
                                                  type: string
                                                type: array
                                            required:
                                            - key
                                            - operator
                                            type: object
                                          type: array
                                        matchLabels:
                                          additionalProperties:
                                            type: string
                                          type: object
                                      type: object
                                    matchLabelKeys:
                                      items:
                                        type: string
                                      type: array
                                    mismatchLabelKeys:
                                      items:
                                        type: string
                                      type: array
                                    namespaceSelector:
                                      properties:
                                        matchExpressions:
                                          items:
                                            properties:
                                              key:
                                                type: string
                                              operator:
                                                type: string
                                              values:
                                                items:
                                                  type: string
                                                type: array
                                            required:
                                            - key
                                            - operator
                                            type: object
                                          type: array
                                        matchLabels:
                                          additionalProperties:
                                            type: string
                                          type: object
                                      type: object
                                    namespaces:
                                      items:
                                        type: string
                                      type: array
                                    topologyKey:
                                      type: string
                                  required:
                                  - topologyKey
                                  type: object
                                weight:
                                  format: int32
                                  type: integer
                              required:
                              - podAffinityTerm
                              - weight
                              type: object
                            type: array
                          requiredDuringSchedulingIgnoredDuringExecution:
                            items:
                              properties:
                                labelSelector:
                                  properties:
                                    matchExpressions:
                                      items:
                                        properties:
                                          key:
                                            type: string
                                          operator:
                                            type: string
                                          values:
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                    matchLabels:
                                      additionalProperties:
                                        type: string
                                      type: object
                                  type: object
                                matchLabelKeys:
                                  items:
                                    type: string
                                  type: array
                                mismatchLabelKeys:
                                  items:
                                    type: string
                                  type: array
                                namespaceSelector:
                                  properties:
                                    matchExpressions:
                                      items:
                                        properties:
                                          key:
                                            type: string
                                          operator:
                                            type: string
                                          values:
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                    matchLabels:
                                      additionalProperties:
                                        type: string
                                      type: object
                                  type: object
                                namespaces:
                                  items:
                                    type: string
                                  type: array
                                topologyKey:
                                  type: string
                              required:
                              - topologyKey
                              type: object
                            type: array
                        type: object
                      podAntiAffinity:
                        properties:
                          preferredDuringSchedulingIgnoredDuringExecution:
                            items:
                              properties:
                                podAffinityTerm:
                                  properties:
                                    labelSelector:
                                      properties:
                                        matchExpressions:
                                          items:
                                            properties:
                                              key:
                                                type: string
                                              operator:
                                                type: string
                                              values:
                                                items:
                                                  type: string
                                                type: array
                                            required:
                                            - key
                                            - operator
                                            type: object
                                          type: array
                                        matchLabels:
                                          additionalProperties:
                                            type: string
                                          type: object
                                      type: object
                                    matchLabelKeys:
                                      items:
                                        type: string
                                      type: array
                                    mismatchLabelKeys:
                                      items:
                                        type: string
                                      type: array
                                    namespaceSelector:
                                      properties:
                                        matchExpressions:
                                          items:
                                            properties:
                                              key:
                                                type: string
                                              operator:
                                                type: string
                                              values:
                                                items:
                                                  type: string
                                                type: array
                                            required:
                                            - key
                                            - operator
                                            type: object
                                          type: array
                                        matchLabels:
                                          additionalProperties:
                                            type: string
                                          type: object
                                      type: object
                                    namespaces:
                                      items:
                                        type: string
                                      type: array
                                    topologyKey:
                                      type: string
                                  required:
                                  - topologyKey
                                  type: object
                                weight:
                                  format: int32
                                  type: integer
                              required:
                              - podAffinityTerm
                              - weight
                              type: object
                            type: array
                          requiredDuringSchedulingIgnoredDuringExecution:
                            items:
                              properties:
                                labelSelector:
                                  properties:
                                    matchExpressions:
                                      items:
                                        properties:
                                          key:
                                            type: string
                                          operator:
                                            type: string
                                          values:
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                    matchLabels:
                                      additionalProperties:
                                        type: string
                                      type: object
                                  type: object
                                matchLabelKeys:
                                  items:
                                    type: string
                                  type: array
                                mismatchLabelKeys:
                                  items:
                                    type: string
                                  type: array
                                namespaceSelector:
                                  properties:
                                    matchExpressions:
                                      items:
                                        properties:
                                          key:
                                            type: string
                                          operator:
                                            type: string
                                          values:
                                            items:
                                              type: string
                                            type: array
                                        required:
                                        - key
                                        - operator
                                        type: object
                                      type: array
                                    matchLabels:
                                      additionalProperties:
                                        type: string
                                      type: object
                                  type: object
                                namespaces:
                                  items:
                                    type: string
                                  type: array
                                topologyKey:
                                  type: string
                              required:
                              - topologyKey
                              type: object
                            type: array
                        type: object
                    type: object
                  annotations:
                    additionalProperties:
                      type: string
                    description: Additional annotations. The operator's own annotations take precedence.
                    type: object
                  antiAffinity:
                    default: Preferred
                    description: Whether members may run on the same node.
                    enum:
                    - Preferred
                    - Required
                    - None
                    type: string
                  containerSecurityContext:
                    description: "Security context of all containers, in place of the default: a read-only root file system, no capabilities and no privilege escalation."
                    properties:
                      allowPrivilegeEscalation:
                        type: boolean
                      appArmorProfile:
                        properties:
                          localhostProfile:
                            type: string
                          type:
                            type: string
                        required:
                        - type
                        type: object
                      capabilities:
                        properties:
                          add:
                            items:
                              type: string
                            type: array
                          drop:
                            items:
                              type: string
                            type: array
                        type: object
                      privileged:
                        type: boolean
                      procMount:
                        type: string
                      readOnlyRootFilesystem:
                        type: boolean
                      runAsGroup:
                        format: int64
                        type: integer
                      runAsNonRoot:
                        type: boolean
                      runAsUser:
                        format: int64
                        type: integer
                      seLinuxOptions:
                        properties:
                          level:
                            type: string
                          role:
                            type: string
                          type:
                            type: string
                          user:
                            type: string
                        type: object
                      seccompProfile:
                        properties:
                          localhostProfile:
                            type: string
                          type:
                            type: string
                        required:
                        - type
                        type: object
                      windowsOptions:
                        properties:
                          gmsaCredentialSpec:
                            type: string
                          gmsaCredentialSpecName:
                            type: string
                          hostProcess:
                            type: boolean
                          runAsUserName:
                            type: string
                        type: object
                    type: object
                  env:
                    description: >-
                      Additional environment variables of the members, as in a container. For the
                      server's own settings use spec.etcd.
                    items:
                      properties:
                        name:
                          type: string
                        value:
                          type: string
                        valueFrom:
                          properties:
                            configMapKeyRef:
                              properties:
                                key:
                                  type: string
                                name:
                                  type: string
                                optional:
                                  type: boolean
                              required:
                              - key
                              - name
                              type: object
                            fieldRef:
                              properties:
                                apiVersion:
                                  type: string
                                fieldPath:
                                  type: string
                              required:
                              - fieldPath
                              type: object
                            resourceFieldRef:
                              properties:
                                containerName:
                                  type: string
                                divisor:
                                  nullable: true
                                  x-kubernetes-int-or-string: true
                                resource:
                                  type: string
                              required:
                              - resource
                              type: object
                            secretKeyRef:
                              properties:
                                key:
                                  type: string
                                name:
                                  type: string
                                optional:
                                  type: boolean
                              required:
                              - key
                              - name
                              type: object
                          type: object
                      required:
                      - name
                      type: object
                    maxItems: 64
                    type: array
                    x-kubernetes-validations:
                    - message: "variables that begin with ETCD_ or CAIRN_ are flags of the server: use spec.etcd.extraArgs"
                      rule: >-
                        self.all(variable, !variable.name.startsWith('ETCD_') &&
                        !variable.name.startsWith('CAIRN_'))
                  labels:
                    additionalProperties:
                      maxLength: 63
                      pattern: ^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$
                      type: string
                    description: Additional labels. The operator's own labels take precedence.
                    type: object
                  nodeSelector:
                    additionalProperties:
                      type: string
                    description: Labels that a node needs to run a member.
                    type: object
                  priorityClassName:
                    description: PriorityClass of the pods.
                    nullable: true
                    type: string
                  resources:
                    description: >-
                      Requests and limits of the server's container. If unset, the requests in
                      status.requests apply, which are set at creation.
                    nullable: true
                    properties:
                      claims:
                        description: |-
                          Claims lists the names of resources, defined in spec.resourceClaims, that are used by this container.

                          This is an alpha field and requires enabling the DynamicResourceAllocation feature gate.

                          This field is immutable. It can only be set for containers.
                        items:
                          description: ResourceClaim references one entry in PodSpec.ResourceClaims.
                          properties:
                            name:
                              description: >-
                                Name must match the name of one entry in pod.spec.resourceClaims of the Pod
                                where this field is used. It makes that resource available inside a container.
                              type: string
                            request:
                              description: >-
                                Request is the name chosen for a request in the referenced claim. If empty,
                                everything from the claim is made available, otherwise only the result of this
                                request.
                              type: string
                          required:
                          - name
                          type: object
                        type: array
                      limits:
                        additionalProperties:
                          description: |-
                            Quantity is a fixed-point representation of a number. It provides convenient marshaling/unmarshaling in JSON and YAML, in addition to String() and AsInt64() accessors.

                            The serialization format is:

                            ``` <quantity>        ::= <signedNumber><suffix>

                            	(Note that <suffix> may be empty, from the "" case in <decimalSI>.)

                            <digit>           ::= 0 | 1 | ... | 9 <digits>          ::= <digit> | <digit><digits> <number>          ::= <digits> | <digits>.<digits> | <digits>. | .<digits> <sign>            ::= "+" | "-" <signedNumber>    ::= <number> | <sign><number> <suffix>          ::= <binarySI> | <decimalExponent> | <decimalSI> <binarySI>        ::= Ki | Mi | Gi | Ti | Pi | Ei

                            	(International System of units; See: http://physics.nist.gov/cuu/Units/binary.html)

                            <decimalSI>       ::= m | "" | k | M | G | T | P | E

                            	(Note that 1024 = 1Ki but 1000 = 1k; I didn't choose the capitalization.)

                            <decimalExponent> ::= "e" <signedNumber> | "E" <signedNumber> ```

                            No matter which of the three exponent forms is used, no quantity may represent a number greater than 2^63-1 in magnitude, nor may it have more than 3 decimal places. Numbers larger or more precise will be capped or rounded up. (E.g.: 0.1m will rounded up to 1m.) This may be extended in the future if we require larger or smaller quantities.

                            When a Quantity is parsed from a string, it will remember the type of suffix it had, and will use the same type again when it is serialized.

                            Before serializing, Quantity will be put in "canonical form". This means that Exponent/suffix will be adjusted up or down (with a corresponding increase or decrease in Mantissa) such that:

                            - No precision is lost - No fractional digits will be emitted - The exponent (or suffix) is as large as possible.

                            The sign will be omitted unless the number is negative.

                            Examples:

                            - 1.5 will be serialized as "1500m" - 1.5Gi will be serialized as "1536Mi"

                            Note that the quantity will NEVER be internally represented by a floating point number. That is the whole point of this exercise.

                            Non-canonical values will still parse as long as they are well formed, but will be re-emitted in their canonical form. (So always use canonical form, or don't diff.)

                            This format is intended to make it difficult to use these numbers without writing some sort of special handling code in the hopes that that will cause implementors to also use a fixed point implementation.
                          x-kubernetes-int-or-string: true
                        description: "Limits describes the maximum amount of compute resources allowed. More info: https://kubernetes.io/docs/concepts/configuration/manage-resources-containers/"
                        type: object
                      requests:
                        additionalProperties:
                          description: |-
                            Quantity is a fixed-point representation of a number. It provides convenient marshaling/unmarshaling in JSON and YAML, in addition to String() and AsInt64() accessors.

                            The serialization format is:

                            ``` <quantity>        ::= <signedNumber><suffix>

                            	(Note that <suffix> may be empty, from the "" case in <decimalSI>.)

                            <digit>           ::= 0 | 1 | ... | 9 <digits>          ::= <digit> | <digit><digits> <number>          ::= <digits> | <digits>.<digits> | <digits>. | .<digits> <sign>            ::= "+" | "-" <signedNumber>    ::= <number> | <sign><number> <suffix>          ::= <binarySI> | <decimalExponent> | <decimalSI> <binarySI>        ::= Ki | Mi | Gi | Ti | Pi | Ei

                            	(International System of units; See: http://physics.nist.gov/cuu/Units/binary.html)

                            <decimalSI>       ::= m | "" | k | M | G | T | P | E

                            	(Note that 1024 = 1Ki but 1000 = 1k; I didn't choose the capitalization.)

                            <decimalExponent> ::= "e" <signedNumber> | "E" <signedNumber> ```

                            No matter which of the three exponent forms is used, no quantity may represent a number greater than 2^63-1 in magnitude, nor may it have more than 3 decimal places. Numbers larger or more precise will be capped or rounded up. (E.g.: 0.1m will rounded up to 1m.) This may be extended in the future if we require larger or smaller quantities.

                            When a Quantity is parsed from a string, it will remember the type of suffix it had, and will use the same type again when it is serialized.

                            Before serializing, Quantity will be put in "canonical form". This means that Exponent/suffix will be adjusted up or down (with a corresponding increase or decrease in Mantissa) such that:

                            - No precision is lost - No fractional digits will be emitted - The exponent (or suffix) is as large as possible.

                            The sign will be omitted unless the number is negative.

                            Examples:

                            - 1.5 will be serialized as "1500m" - 1.5Gi will be serialized as "1536Mi"

                            Note that the quantity will NEVER be internally represented by a floating point number. That is the whole point of this exercise.

                            Non-canonical values will still parse as long as they are well formed, but will be re-emitted in their canonical form. (So always use canonical form, or don't diff.)

                            This format is intended to make it difficult to use these numbers without writing some sort of special handling code in the hopes that that will cause implementors to also use a fixed point implementation.
                          x-kubernetes-int-or-string: true
                        description: "Requests describes the minimum amount of compute resources required. If Requests is omitted for a container, it defaults to Limits if that is explicitly specified, otherwise to an implementation-defined value. Requests cannot exceed Limits. More info: https://kubernetes.io/docs/concepts/configuration/manage-resources-containers/"
                        type: object
                    type: object
                    x-kubernetes-validations:
                    - message: >-
                        memory and ephemeral-storage in resources.requests are at least 1Mi. Write
                        512Mi, not 512, which is 512 bytes, and not 512m, which is half a byte
                      rule: "!has(self.requests) || ['memory', 'ephemeral-storage'].all(name, !(name in self.requests) || quantity(string(self.requests[name])).compareTo(quantity('1Mi')) >= 0)"
                    - message: >-
                        memory and ephemeral-storage in resources.limits are at least 1Mi. Write 512Mi,
                        not 512, which is 512 bytes, and not 512m, which is half a byte
                      rule: "!has(self.limits) || ['memory', 'ephemeral-storage'].all(name, !(name in self.limits) || quantity(string(self.limits[name])).compareTo(quantity('1Mi')) >= 0)"
                    - message: "cpu in resources.requests is less than 100. Write 500m for half a CPU: 500 is 500 CPUs"
                      rule: "!has(self.requests) || !('cpu' in self.requests) || quantity(string(self.requests['cpu'])).isLessThan(quantity('100'))"
                    - message: "cpu in resources.limits is less than 100. Write 500m for half a CPU: 500 is 500 CPUs"
                      rule: "!has(self.limits) || !('cpu' in self.limits) || quantity(string(self.limits['cpu'])).isLessThan(quantity('100'))"
                  securityContext:
                    description: "Security context of all pods, in place of the default: user, group and fsGroup 65532, and the runtime's seccomp profile. Set the user when you create the cluster: another user cannot read the data."
                    properties:
                      appArmorProfile:
                        properties:
                          localhostProfile:
                            type: string
                          type:
                            type: string
                        required:
                        - type
                        type: object
                      fsGroup:
                        format: int64
                        type: integer
                      fsGroupChangePolicy:
                        type: string
                      runAsGroup:
                        format: int64
                        type: integer
                      runAsNonRoot:
                        type: boolean
                      runAsUser:
                        format: int64
                        type: integer
                      seLinuxChangePolicy:
                        type: string
                      seLinuxOptions:
                        properties:
                          level:
                            type: string
                          role:
                            type: string
                          type:
                            type: string
                          user:
                            type: string
                        type: object
                      seccompProfile:
                        properties:
                          localhostProfile:
                            type: string
                          type:
                            type: string
                        required:
                        - type
                        type: object
                      supplementalGroups:
                        items:
                          format: int64
                          type: integer
                        type: array
                      supplementalGroupsPolicy:
                        type: string
                      sysctls:
                        items:
                          properties:
                            name:
                              type: string
                            value:
                              type: string
                          required:
                          - name
                          - value
                          type: object
                        type: array
                      windowsOptions:
                        properties:
                          gmsaCredentialSpec:
                            type: string
                          gmsaCredentialSpecName:
                            type: string
                          hostProcess:
                            type: boolean
                          runAsUserName:
                            type: string
                        type: object
                    type: object
                  serviceAccountName:
                    description: Service account of the pods. Its token is never mounted.
                    nullable: true
                    type: string
                  terminationGracePeriodSeconds:
                    default: 30
                    description: Seconds that a member has to transfer its leadership and stop.
                    format: int64
                    maximum: 600.0
                    minimum: 5.0
                    type: integer
                  tolerations:
                    description: Taints that the members tolerate.
                    items:
                      description: >-
                        The pod this Toleration is attached to tolerates any taint that matches the
                        triple <key,value,effect> using the matching operator <operator>.
                      properties:
                        effect:
                          description: >-
                            Effect indicates the taint effect to match. Empty means match all taint
                            effects. When specified, allowed values are NoSchedule, PreferNoSchedule and NoExecute.
                          type: string
                        key:
                          description: >-
                            Key is the taint key that the toleration applies to. Empty means match all
                            taint keys. If the key is empty, operator must be Exists; this combination means to
                            match all values and all keys.
                          type: string
                        operator:
                          description: >-
                            Operator represents a key's relationship to the value. Valid operators are
                            Exists and Equal. Defaults to Equal. Exists is equivalent to wildcard for value, so
                            that a pod can tolerate all taints of a particular category.
                          type: string
                        tolerationSeconds:
                          description: >-
                            TolerationSeconds represents the period of time the toleration (which must be
                            of effect NoExecute, otherwise this field is ignored) tolerates the taint. By
                            default, it is not set, which means tolerate the taint forever (do not evict). Zero
                            and negative values will be treated as 0 (evict immediately) by the system.
                          format: int64
                          type: integer
                        value:
                          description: >-
                            Value is the taint value the toleration matches to. If the operator is Exists,
                            the value should be empty, otherwise just a regular string.
                          type: string
                      type: object
                    maxItems: 32
                    type: array
                  topologySpreadConstraints:
                    description: >-
                      How members are spread, as in a pod. A constraint without a labelSelector
                      selects the members of this cluster. If unset, members are spread over zones where
                      possible.
                    items:
                      properties:
                        labelSelector:
                          properties:
                            matchExpressions:
                              items:
                                properties:
                                  key:
                                    type: string
                                  operator:
                                    type: string
                                  values:
                                    items:
                                      type: string
                                    type: array
                                required:
                                - key
                                - operator
                                type: object
                              type: array
                            matchLabels:
                              additionalProperties:
                                type: string
                              type: object
                          type: object
                        matchLabelKeys:
                          items:
                            type: string
                          type: array
                        maxSkew:
                          format: int32
                          type: integer
                        minDomains:
                          format: int32
                          type: integer
                        nodeAffinityPolicy:
                          type: string
                        nodeTaintsPolicy:
                          type: string
                        topologyKey:
                          type: string
                        whenUnsatisfiable:
                          type: string
                      required:
                      - maxSkew
                      - topologyKey
                      - whenUnsatisfiable
                      type: object
                    type: array
                  volumes:
                    description: Additional volumes of the members. Each is mounted read-only at /extra/NAME.
                    items:
                      description: Files that flags in spec.etcd.extraArgs can name.
                      properties:
                        configMap:
                          description: A ConfigMap, as in a pod.
                          properties:
                            defaultMode:
                              format: int32
                              type: integer
                            items:
                              items:
                                properties:
                                  key:
                                    type: string
                                  mode:
                                    format: int32
                                    type: integer
                                  path:
                                    type: string
                                required:
                                - key
                                - path
                                type: object
                              type: array
                            name:
                              type: string
                            optional:
                              type: boolean
                          required:
                          - name
                          type: object
                        csi:
                          description: An inline volume of a CSI driver, as in a pod.
                          properties:
                            driver:
                              type: string
                            fsType:
                              type: string
                            nodePublishSecretRef:
                              properties:
                                name:
                                  type: string
                              required:
                              - name
                              type: object
                            readOnly:
                              type: boolean
                            volumeAttributes:
                              additionalProperties:
                                type: string
                              type: object
                          required:
                          - driver
                          type: object
                        name:
                          description: The name of its folder below /extra.
                          maxLength: 50
                          pattern: ^[a-z0-9]([a-z0-9-]*[a-z0-9])?$
                          type: string
                        secret:
                          description: A Secret, as in a pod.
                          properties:
                            defaultMode:
                              format: int32
                              type: integer
                            items:
                              items:
                                properties:
                                  key:
                                    type: string
                                  mode:
                                    format: int32
                                    type: integer
                                  path:
                                    type: string
                                required:
                                - key
                                - path
                                type: object
                              type: array
                            optional:
                              type: boolean
                            secretName:
                              type: string
                          type: object
                      required:
                      - name
                      type: object
                      x-kubernetes-validations:
                      - message: set one of secret, configMap and csi
                        rule: "[has(self.secret), has(self.configMap), has(self.csi)].exists_one(set, set)"
                    maxItems: 16
                    type: array
                    x-kubernetes-list-map-keys:
                    - name
                    x-kubernetes-list-type: map
                type: object
              repair:
                default:
                  diskGrace: 1m
                  learnerTimeout: 15m
                  maxPerHour: 3
                  mode: Auto
                  unreachableTimeout: 10m
                description: When failed members are replaced.
                properties:
                  diskGrace:
                    default: 1m
                    description: >-
                      How long the operator waits before it replaces a member whose volume is lost,
                      damaged or belongs to another member, so that you can restore the volume. For
                      example 5m.
                    maxLength: 21
                    minLength: 2
                    pattern: ^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$
                    type: string
                  earlyCompaction:
                    description: >-
                      Whether the operator compacts the oldest history before it fills the quota. If
                      unset, it does in the mode Auto.
                    nullable: true
                    type: boolean
                  learnerTimeout:
                    default: 15m
                    description: >-
                      How long a new member may take to receive all data before the operator tries
                      another one. Large databases and slow disks need more time.
                    maxLength: 21
                    minLength: 2
                    pattern: ^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$
                    type: string
                  maxPerHour:
                    default: 3
                    description: >-
                      Maximum number of replacements that the operator starts within an hour. If
                      volumes keep failing, the cause must be found first.
                    format: uint32
                    maximum: 20.0
                    minimum: 1.0
                    type: integer
                  mode:
                    default: Auto
                    description: "Auto: the operator replaces failed members. Manual: it reports them and waits for the annotation cairn.dev/replace."
                    enum:
                    - Auto
                    - Manual
                    type: string
                  unreachableTimeout:
                    default: 10m
                    description: "How long a member may be unreachable before it is replaced: its node is not ready or missing, its pod does not terminate, or its volume cannot be attached."
                    maxLength: 21
                    minLength: 2
                    pattern: ^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$
                    type: string
                type: object
              replicas:
                default: 3
                description: "Number of voting members: odd, 1 to 9."
                format: int32
                maximum: 9.0
                minimum: 1.0
                type: integer
                x-kubernetes-validations:
                - message: "replicas is odd: an even member adds cost and no tolerance of failures"
                  rule: self % 2 == 1
              replication:
                description: "Makes this cluster one of two sites: the primary, or its standby."
                nullable: true
                properties:
                  delay:
                    description: As a standby, apply each write only this long after the primary did.
                    maxLength: 21
                    minLength: 2
                    nullable: true
                    pattern: ^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$
                    type: string
                  promotion:
                    description: >-
                      How this standby becomes the primary when it gets the role Primary. It names
                      one cluster, so it has no effect in a later change of roles.
                    nullable: true
                    properties:
                      abandonCluster:
                        description: >-
                          Forces the promotion, and gives up the last writes of the cluster with this ID,
                          which is in status.replication.followedClusterID. That cluster must be stopped,
                          or cut off from its clients.
                        maxLength: 16
                        nullable: true
                        pattern: ^[0-9a-f]+$
                        type: string
                      token:
                        description: The status.replication.token of the demoted primary. No write is lost.
                        maxLength: 128
                        minLength: 1
                        nullable: true
                        type: string
                      withoutClaim:
                        description: >-
                          Promotes without claiming the succession in source.archive. Set it if that is
                          out of reach.
                        nullable: true
                        type: boolean
                    type: object
                    x-kubernetes-validations:
                    - message: set either token or abandonCluster
                      rule: has(self.token) != has(self.abandonCluster)
                  reads:
                    description: The reads that a standby answers.
                    enum:
                    - Serializable
                    - Stale
                    nullable: true
                    type: string
                  role:
                    description: >-
                      The desired role. A new cluster with Standby copies the source. A primary
                      becomes a standby only with successor, and a standby the primary only with promotion.
                    enum:
                    - Primary
                    - Standby
                    type: string
                  site:
                    description: The name of this site, such as east. The other site needs another one.
                    maxLength: 63
                    pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                    type: string
                  source:
                    description: The other site.
                    properties:
                      archive:
                        description: >-
                          The archive that its spec.backup writes. A promotion writes one small object
                          there.
                        nullable: true
                        properties:
                          azure:
                            description: The container of Azure Blob Storage with the archive.
                            nullable: true
                            properties:
                              account:
                                description: Name of the storage account.
                                maxLength: 24
                                type: string
                                x-kubernetes-validations:
                                - message: "account is only the name of the storage account: lower-case letters and digits"
                                  rule: self.matches('^[a-z0-9]+$')
                              ambientCredentials:
                                description: Uses the managed identity of the node, in place of a workload identity.
                                nullable: true
                                type: boolean
                              caSecretRef:
                                description: Secret whose ca.crt verifies the store, if it has a private CA.
                                nullable: true
                                properties:
                                  name:
                                    description: Name of the Secret.
                                    maxLength: 253
                                    pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                    type: string
                                required:
                                - name
                                type: object
                              clientID:
                                description: >-
                                  Client ID of the managed identity for ambientCredentials, if the node has
                                  several.
                                nullable: true
                                pattern: ^[-0-9A-Fa-f]{36}$
                                type: string
                              container:
                                description: Name of the container. It must exist.
                                maxLength: 63
                                type: string
                                x-kubernetes-validations:
                                - message: "container is only the name, without a URL and without a path: put the path into prefix"
                                  rule: self.matches('^[a-z0-9][-a-z0-9]*$')
                              credentialsSecretRef:
                                description: Secret with AZURE_STORAGE_KEY or AZURE_STORAGE_SAS_TOKEN.
                                nullable: true
                                properties:
                                  name:
                                    description: Name of the Secret.
                                    maxLength: 253
                                    pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                    type: string
                                required:
                                - name
                                type: object
                              endpoint:
                                description: >-
                                  URL of the account, such as that in another Azure cloud.
                                  https://ACCOUNT.blob.core.windows.net if unset.
                                maxLength: 512
                                nullable: true
                                type: string
                                x-kubernetes-validations:
                                - message: endpoint is a URL without a query, such as https://storage.example.com
                                  rule: self.matches('^https?://[^/?][^?]*$')
                              prefix:
                                description: >-
                                  Path of the archive in it. NAMESPACE/CLUSTER if unset. Each cluster needs its
                                  own.
                                maxLength: 512
                                minLength: 1
                                nullable: true
                                type: string
                              proxy:
                                description: An HTTP proxy through which the store is reached.
                                nullable: true
                                properties:
                                  noProxy:
                                    description: >-
                                      Hosts, domains and networks that are reached without the proxy, for example
                                      .example.com or 10.0.0.0/8. Services of this Kubernetes always are.
                                    items:
                                      maxLength: 253
                                      pattern: ^[-A-Za-z0-9.:/*_]+$
                                      type: string
                                    maxItems: 64
                                    type: array
                                  url:
                                    description: URL of the proxy, for example http://proxy.example.com:3128.
                                    maxLength: 512
                                    type: string
                                    x-kubernetes-validations:
                                    - message: url has a scheme, a host and no path, such as http://proxy.example.com:3128
                                      rule: self.matches('^https?://[^/$ ]+/?$')
                                required:
                                - url
                                type: object
                              serviceAccountName:
                                description: >-
                                  Service account of the pods that use the container, for Microsoft Entra
                                  Workload ID.
                                maxLength: 253
                                nullable: true
                                pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                type: string
                            required:
                            - account
                            - container
                            type: object
                            x-kubernetes-validations:
                            - message: >-
                                set credentialsSecretRef, or serviceAccountName for the identity of the pod, or
                                ambientCredentials for that of the node
                              rule: >-
                                has(self.credentialsSecretRef) || has(self.serviceAccountName) ||
                                (has(self.ambientCredentials) && self.ambientCredentials)
                          encryptionKeySecretRefs:
                            description: >-
                              Secrets whose entry "key" decrypts the archive. List both keys while the other
                              site changes its key.
                            items:
                              description: A Secret in the namespace of the cluster.
                              properties:
                                name:
                                  description: Name of the Secret.
                                  maxLength: 253
                                  pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                  type: string
                              required:
                              - name
                              type: object
                            maxItems: 16
                            type: array
                          gcs:
                            description: The bucket of Google Cloud Storage with the archive.
                            nullable: true
                            properties:
                              ambientCredentials:
                                description: Uses the Google service account of the node if there are no other credentials.
                                nullable: true
                                type: boolean
                              bucket:
                                description: Name of the bucket. It must exist.
                                maxLength: 222
                                type: string
                                x-kubernetes-validations:
                                - message: "bucket is only the name, without gs:// and without a path: put the path into prefix"
                                  rule: self.matches('^[a-z0-9][-a-z0-9._]*$')
                              caSecretRef:
                                description: Secret whose ca.crt verifies the store, if it has a private CA.
                                nullable: true
                                properties:
                                  name:
                                    description: Name of the Secret.
                                    maxLength: 253
                                    pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                    type: string
                                required:
                                - name
                                type: object
                              credentialsSecretRef:
                                description: Secret whose entry "key.json" is the key of a Google service account.
                                nullable: true
                                properties:
                                  name:
                                    description: Name of the Secret.
                                    maxLength: 253
                                    pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                    type: string
                                required:
                                - name
                                type: object
                              endpoint:
                                description: >-
                                  URL of the store, such as that of a private endpoint.
                                  https://storage.googleapis.com if unset.
                                maxLength: 512
                                nullable: true
                                type: string
                                x-kubernetes-validations:
                                - message: endpoint is a URL without a query, such as https://storage.example.com
                                  rule: self.matches('^https?://[^/?][^?]*$')
                              prefix:
                                description: >-
                                  Path of the archive in it. NAMESPACE/CLUSTER if unset. Each cluster needs its
                                  own.
                                maxLength: 512
                                minLength: 1
                                nullable: true
                                type: string
                              proxy:
                                description: An HTTP proxy through which the store is reached.
                                nullable: true
                                properties:
                                  noProxy:
                                    description: >-
                                      Hosts, domains and networks that are reached without the proxy, for example
                                      .example.com or 10.0.0.0/8. Services of this Kubernetes always are.
                                    items:
                                      maxLength: 253
                                      pattern: ^[-A-Za-z0-9.:/*_]+$
                                      type: string
                                    maxItems: 64
                                    type: array
                                  url:
                                    description: URL of the proxy, for example http://proxy.example.com:3128.
                                    maxLength: 512
                                    type: string
                                    x-kubernetes-validations:
                                    - message: url has a scheme, a host and no path, such as http://proxy.example.com:3128
                                      rule: self.matches('^https?://[^/$ ]+/?$')
                                required:
                                - url
                                type: object
                              serviceAccountName:
                                description: >-
                                  Service account of the pods that use the bucket, for Workload Identity
                                  Federation for GKE.
                                maxLength: 253
                                nullable: true
                                pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                type: string
                            required:
                            - bucket
                            type: object
                            x-kubernetes-validations:
                            - message: >-
                                set credentialsSecretRef, or serviceAccountName for the identity of the pod, or
                                ambientCredentials for that of the node
                              rule: >-
                                has(self.credentialsSecretRef) || has(self.serviceAccountName) ||
                                (has(self.ambientCredentials) && self.ambientCredentials)
                          s3:
                            description: The S3 bucket with the archive.
                            nullable: true
                            properties:
                              ambientCredentials:
                                description: Uses the instance role of the node if there are no other credentials.
                                nullable: true
                                type: boolean
                              bucket:
                                description: Name of the bucket. It must exist.
                                maxLength: 255
                                type: string
                                x-kubernetes-validations:
                                - message: "bucket is only the name, without s3:// and without a path: put the path into prefix"
                                  rule: self.matches('^[A-Za-z0-9][-A-Za-z0-9._]*$')
                              caSecretRef:
                                description: Secret whose ca.crt verifies the store, if it has a private CA.
                                nullable: true
                                properties:
                                  name:
                                    description: Name of the Secret.
                                    maxLength: 253
                                    pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                    type: string
                                required:
                                - name
                                type: object
                              credentialsSecretRef:
                                description: >-
                                  Secret with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and optionally
                                  AWS_SESSION_TOKEN.
                                nullable: true
                                properties:
                                  name:
                                    description: Name of the Secret.
                                    maxLength: 253
                                    pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                    type: string
                                required:
                                - name
                                type: object
                              endpoint:
                                description: URL of a store that is not Amazon's, without the bucket.
                                maxLength: 512
                                nullable: true
                                type: string
                                x-kubernetes-validations:
                                - message: endpoint is a URL, such as https://s3.example.com
                                  rule: self.matches('^https?://[^/]')
                              kmsKeyID:
                                description: KMS key with which the store encrypts new objects (SSE-KMS).
                                maxLength: 2048
                                minLength: 1
                                nullable: true
                                type: string
                              prefix:
                                description: >-
                                  Path of the archive in the bucket. NAMESPACE/CLUSTER if unset. Each cluster
                                  needs its own.
                                maxLength: 512
                                minLength: 1
                                nullable: true
                                type: string
                              proxy:
                                description: An HTTP proxy through which the store is reached.
                                nullable: true
                                properties:
                                  noProxy:
                                    description: >-
                                      Hosts, domains and networks that are reached without the proxy, for example
                                      .example.com or 10.0.0.0/8. Services of this Kubernetes always are.
                                    items:
                                      maxLength: 253
                                      pattern: ^[-A-Za-z0-9.:/*_]+$
                                      type: string
                                    maxItems: 64
                                    type: array
                                  url:
                                    description: URL of the proxy, for example http://proxy.example.com:3128.
                                    maxLength: 512
                                    type: string
                                    x-kubernetes-validations:
                                    - message: url has a scheme, a host and no path, such as http://proxy.example.com:3128
                                      rule: self.matches('^https?://[^/$ ]+/?$')
                                required:
                                - url
                                type: object
                              region:
                                description: >-
                                  Region of the bucket. If unset, us-east-1 is asked first, and names the right
                                  one.
                                maxLength: 64
                                minLength: 1
                                nullable: true
                                type: string
                              serviceAccountName:
                                description: >-
                                  Service account of the pods that use the bucket, for EKS Pod Identity or IAM
                                  roles for service accounts.
                                maxLength: 253
                                nullable: true
                                pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                                type: string
                              virtualHosted:
                                default: false
                                description: Puts the bucket into the host name of requests, and not into their path.
                                type: boolean
                            required:
                            - bucket
                            type: object
                            x-kubernetes-validations:
                            - message: >-
                                set credentialsSecretRef, or serviceAccountName for the identity of the pod, or
                                ambientCredentials for that of the node
                              rule: >-
                                has(self.credentialsSecretRef) || has(self.serviceAccountName) ||
                                (has(self.ambientCredentials) && self.ambientCredentials)
                        type: object
                        x-kubernetes-validations:
                        - message: set exactly one of s3, gcs and azure
                          rule: "[has(self.s3), has(self.gcs), has(self.azure)].exists_one(isSet, isSet)"
                      endpoints:
                        description: >-
                          Its client URLs, such as https://db.east.example.com:2379. With
                          auth.rootPasswordSecretRef the members log in as root.
                        items:
                          maxLength: 512
                          pattern: ^https?://[-A-Za-z0-9.:\[\]]+:[0-9]{1,5}$
                          type: string
                        maxItems: 16
                        type: array
                      tlsSecretRef:
                        description: >-
                          Secret with ca.crt, tls.crt and tls.key for these endpoints, such as a copy of
                          the other site's client Secret. With authentication, its user needs the role root.
                        nullable: true
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                    type: object
                    x-kubernetes-validations:
                    - message: set endpoints, archive or both
                      rule: (has(self.endpoints) && size(self.endpoints) > 0) || has(self.archive)
                  successor:
                    description: The only site that may take over when this primary gets the role Standby.
                    maxLength: 63
                    nullable: true
                    pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                    type: string
                required:
                - role
                - site
                - source
                type: object
                x-kubernetes-validations:
                - message: successor is the name of the other site
                  rule: "!has(self.successor) || self.successor != self.site"
              services:
                default:
                  client:
                    type: ClusterIP
                description: Services of the cluster.
                properties:
                  client:
                    default:
                      type: ClusterIP
                    description: The Service for clients.
                    properties:
                      annotations:
                        additionalProperties:
                          type: string
                        description: Annotations.
                        type: object
                      externalTrafficPolicy:
                        description: >-
                          Which nodes route external traffic. With Local only nodes with a member do, and
                          members see the addresses of clients. The default is Cluster.
                        enum:
                        - Cluster
                        - Local
                        nullable: true
                        type: string
                      labels:
                        additionalProperties:
                          maxLength: 63
                          pattern: ^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$
                          type: string
                        description: Additional labels. The operator's own labels take precedence.
                        type: object
                      loadBalancerClass:
                        description: >-
                          Implementation of the load balancer. A change replaces the Service and its load
                          balancer.
                        maxLength: 317
                        minLength: 1
                        nullable: true
                        type: string
                      loadBalancerSourceRanges:
                        description: >-
                          Networks from which the load balancer accepts connections, for example
                          10.0.0.0/8. If empty, all.
                        items:
                          pattern: >-
                            ^(((25[0-5]|2[0-4][0-9]|1?[0-9]?[0-9])\.){3}(25[0-5]|2[0-4][0-9]|1?[0-9]?[0-9])/(3[0-2]|[12]?[0-9])|[0-9A-Fa-f:.]*:[0-9A-Fa-f:.]*/(12[0-8]|1[01][0-9]|[1-9]?[0-9]))$
                          type: string
                        maxItems: 128
                        type: array
                      type:
                        default: ClusterIP
                        description: Type of the Service.
                        enum:
                        - ClusterIP
                        - NodePort
                        - LoadBalancer
                        type: string
                    type: object
                    x-kubernetes-validations:
                    - message: "loadBalancerClass and loadBalancerSourceRanges need type: LoadBalancer"
                      rule: "!(has(self.loadBalancerClass) || has(self.loadBalancerSourceRanges)) || self.type == 'LoadBalancer'"
                    - message: "externalTrafficPolicy needs type: LoadBalancer or NodePort"
                      rule: "!has(self.externalTrafficPolicy) || self.type != 'ClusterIP'"
                type: object
              storage:
                default:
                  retain:
                    onDelete: Retain
                    onReplace: 24h
                    onScaleDown: Delete
                  size: 8704Mi
                description: Volumes of the members.
                properties:
                  retain:
                    default:
                      onDelete: Retain
                      onReplace: 24h
                      onScaleDown: Delete
                    description: What happens to volumes that are no longer used.
                    properties:
                      onDelete:
                        default: Retain
                        description: After the EtcdCluster is deleted.
                        enum:
                        - Retain
                        - Delete
                        type: string
                      onReplace:
                        default: 24h
                        description: >-
                          How long the volume of a replaced member is kept, for example 24h or 30m. You
                          may need it to find the cause of the failure. Retain keeps it for ever, and Delete
                          or 0s deletes it at once.
                        maxLength: 21
                        minLength: 2
                        pattern: ^(Retain|Delete|([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?)$
                        type: string
                      onScaleDown:
                        default: Delete
                        description: After a scale-in.
                        enum:
                        - Retain
                        - Delete
                        type: string
                    type: object
                  size:
                    default: 8704Mi
                    description: >-
                      Size of each member's volume. If the StorageClass allows expansion, volumes are
                      expanded while members run. Otherwise, and for a smaller size, members are
                      replaced one by one. With the default, existing volumes of 8Gi stay as they are.
                    nullable: false
                    x-kubernetes-int-or-string: true
                    x-kubernetes-validations:
                    - message: "size is at least 1Mi. Write 8Gi, not 8: a number without a unit counts bytes"
                      rule: >-
                        isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('1Mi'))
                        >= 0
                  storageClassName:
                    description: >-
                      StorageClass of the volumes. If unset, the default class is used when a volume
                      is created. After a change, members are replaced one by one.
                    maxLength: 253
                    minLength: 1
                    nullable: true
                    type: string
                  wal:
                    description: >-
                      A second volume for each member, for its write-ahead log (WAL). Each write
                      waits for the WAL, so this small volume is the one that needs low latency. If you add
                      or remove this field, members are replaced one by one.
                    nullable: true
                    properties:
                      size:
                        default: 2Gi
                        description: >-
                          Size of the volume, at least 1Gi. It is expanded or replaced like the data
                          volume.
                        nullable: false
                        x-kubernetes-int-or-string: true
                        x-kubernetes-validations:
                        - message: the size of the WAL volume is at least 1Gi, written with its unit
                          rule: >-
                            isQuantity(string(self)) && quantity(string(self)).compareTo(quantity('1Gi'))
                            >= 0
                      storageClassName:
                        description: >-
                          StorageClass of the volume. If unset, the default class of Kubernetes is used,
                          not that of the data volume. After a change, members are replaced one by one.
                        maxLength: 253
                        minLength: 1
                        nullable: true
                        type: string
                    type: object
                type: object
              tls:
                default:
                  client:
                    bundleGrace: 168h
                  peer: {}
                description: TLS between clients and members, and among members.
                properties:
                  client:
                    default:
                      bundleGrace: 168h
                    description: TLS between clients and members.
                    properties:
                      bundleGrace:
                        default: 168h
                        description: >-
                          How long clients have to load a new CA, for example 168h. For this time after
                          ca.crt has the new CA, members use certificates that the old ca.crt verifies. For
                          the same time after that, they accept client certificates of the old CA. 0s gives
                          clients no time.
                        maxLength: 21
                        minLength: 2
                        pattern: ^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$
                        type: string
                      certificatesOptional:
                        description: "With true, members also accept clients without a certificate. Enable authentication then: otherwise everyone that reaches a member may do everything. A change restarts the members one by one."
                        nullable: true
                        type: boolean
                      extraSANs:
                        description: >-
                          Additional host names and addresses that clients use, for example those of a
                          load balancer.
                        items:
                          maxLength: 253
                          minLength: 1
                          pattern: ^(\*\.)?[A-Za-z0-9:]([A-Za-z0-9:.-]*[A-Za-z0-9])?$
                          type: string
                        maxItems: 32
                        type: array
                        x-kubernetes-validations:
                        - message: "extraSANs are host names and addresses without a port: write etcd.example.com, not etcd.example.com:2379"
                          rule: "!self.exists(host, host.matches('^[^:]*:[^:]*$'))"
                      operatorClientSecretRef:
                        description: "Secret with the operator's client certificate: tls.crt and tls.key, with the common name root."
                        nullable: true
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                      secretRef:
                        description: The same three Secrets in another form.
                        nullable: true
                        properties:
                          operatorClient:
                            description: "Name of the Secret with the operator's client certificate: tls.crt and tls.key, with the common name root."
                            maxLength: 253
                            minLength: 1
                            type: string
                          server:
                            description: "Name of the Secret with the server certificate: tls.crt and tls.key, valid for every member and for the client Service."
                            maxLength: 253
                            minLength: 1
                            type: string
                          trustedCA:
                            description: "Name of the Secret with the CAs that sign the certificates of members and clients: ca.crt."
                            maxLength: 253
                            minLength: 1
                            type: string
                        required:
                        - operatorClient
                        - server
                        - trustedCA
                        type: object
                      serverSecretRef:
                        description: "Secret with your own server certificate, used instead of the cluster's own CA: tls.crt and tls.key, valid for every member and for the client Service."
                        nullable: true
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                      trustedCASecretRef:
                        description: "Secret with the CAs that sign the certificates of members and clients: ca.crt."
                        nullable: true
                        properties:
                          name:
                            description: Name of the Secret.
                            maxLength: 253
                            pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                    type: object
                    x-kubernetes-validations:
                    - message: >-
                        set all of serverSecretRef, trustedCASecretRef and operatorClientSecretRef;
                        they may name the same Secret
                      rule: >-
                        has(self.serverSecretRef) == has(self.trustedCASecretRef) &&
                        has(self.serverSecretRef) == has(self.operatorClientSecretRef)
                    - message: "serverSecretRef, trustedCASecretRef and operatorClientSecretRef replace secretRef: remove secretRef"
                      rule: "!has(self.serverSecretRef) || !has(self.secretRef)"
                  enabled:
                    description: >-
                      Requires TLS, and a certificate of the cluster's CAs from each client and
                      member. If unset, new clusters have TLS, and clusters created without it stay without.
                      A change on a running cluster goes through phases, which status.tls.change
                      shows, and waits until clients have switched.
                    nullable: true
                    type: boolean
                  peer:
                    default: {}
                    description: TLS among members.
                    properties:
                      secretRef:
                        description: "A Secret with your own certificates, used instead of the cluster's own CA: tls.crt and tls.key, valid for every member, and ca.crt. Everyone with a certificate of that CA can join the cluster, so use the CA for nothing else."
                        nullable: true
                        properties:
                          name:
                            description: "Name of the referent. This field is effectively required, but due to backwards compatibility is allowed to be empty. Instances of this type with an empty value here are almost certainly wrong. More info: https://kubernetes.io/docs/concepts/overview/working-with-objects/names/#names"
                            type: string
                        required:
                        - name
                        type: object
                    type: object
                type: object
              update:
                default:
                  canary:
                    pauseAfterCanary: false
                    soakSeconds: 0
                  onlyInWindows: false
                  paused: false
                description: How changes are rolled out to running members.
                properties:
                  canary:
                    default:
                      pauseAfterCanary: false
                      soakSeconds: 0
                    description: The first member that is updated, if there are several.
                    properties:
                      pauseAfterCanary:
                        default: false
                        description: Updates the other members only after this is set to false.
                        type: boolean
                      soak:
                        description: >-
                          How long the first member must be ready before the next one is updated, for
                          example 10m.
                        maxLength: 21
                        minLength: 2
                        nullable: true
                        pattern: ^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$
                        type: string
                      soakSeconds:
                        default: 0
                        description: The same as soak, in seconds.
                        format: int64
                        maximum: 604800.0
                        minimum: 0.0
                        type: integer
                    type: object
                    x-kubernetes-validations:
                    - message: "soak replaces soakSeconds: remove soakSeconds"
                      rule: "!has(self.soak) || !has(self.soakSeconds) || self.soakSeconds == 0"
                  onlyInWindows:
                    default: false
                    description: >-
                      Rolls changes out only in a window of maintenanceWindows, or with the
                      annotation cairn.dev/restart.
                    type: boolean
                  paused:
                    default: false
                    description: "Pauses the rollout of changes: no member is restarted for them until this is false."
                    type: boolean
                type: object
              version:
                description: >-
                  Version of Cairn that members run, for example 0.3.0. This is not an etcd
                  version. If unset, the operator's version at creation is used and kept.
                nullable: true
                pattern: ^[0-9]+\.[0-9]+\.[0-9]+([-+.][0-9A-Za-z.+-]*)?$
                type: string
            type: object
            x-kubernetes-validations:
            - message: "authentication needs TLS: the operator is identified by its certificate. Set tls.enabled to true, auth.enabled to false, or auth.rootPasswordSecretRef"
              rule: "!has(self.auth) || !self.auth.enabled || has(self.auth.rootPasswordSecretRef) || !has(self.tls) || !has(self.tls.enabled) || self.tls.enabled"
            - message: "auth.jwt replaces the flag auth-token: remove it from etcd.extraArgs"
              rule: "!has(self.auth) || !has(self.auth.jwt) || !has(self.etcd) || !has(self.etcd.extraArgs) || !self.etcd.extraArgs.exists(arg, arg.name == 'auth-token')"
            - message: "bootstrap.onExistingBackup: Restore reads the archive in spec.backup: set backup, or remove onExistingBackup"
              rule: >-
                has(self.backup) || !has(self.bootstrap) ||
                !has(self.bootstrap.onExistingBackup) || self.bootstrap.onExistingBackup != 'Restore'
          status:
            default:
              observedGeneration: -1
            description: Observed state of the cluster. Only the operator writes it.
            nullable: true
            properties:
              abandoned:
                description: Learners that were discarded since the last promotion.
                nullable: true
                properties:
                  count:
                    description: Number of them.
                    format: uint32
                    minimum: 0.0
                    type: integer
                  last:
                    description: >-
                      Time of the last one. The next attempt follows after a delay that grows with
                      each failure.
                    format: date-time
                    type: string
                required:
                - count
                - last
                type: object
              access:
                description: >-
                  What is needed to apply EtcdUsers, EtcdRoles and spec.auth after a restore.
                  Only clusters that have or had one of these have it.
                nullable: true
                properties:
                  clusterID:
                    description: >-
                      ID of the etcd cluster to which users, roles and spec.auth were last applied.
                      After a restore it differs from clusterID until they are applied again.
                    nullable: true
                    type: string
                  deletedRoles:
                    description: The same for roles.
                    items:
                      type: string
                    type: array
                  deletedUsers:
                    description: >-
                      The last users that were deleted with their EtcdUsers, oldest first. If a
                      restore brings one back, it is deleted again.
                    items:
                      type: string
                    type: array
                  undeclaredUsers:
                    description: >-
                      Users that came with the last restore and have no EtcdUser. They have the
                      passwords and roles of the restored moment.
                    items:
                      type: string
                    type: array
                type: object
              appliedSettings:
                description: >-
                  The version, spec.image, spec.etcd and spec.pod with which all members were
                  last ready, as JSON. New pods get them while an update is held back.
                nullable: true
                type: string
              backup:
                description: State of the backups.
                nullable: true
                properties:
                  archive:
                    default: ""
                    description: Where the archive is.
                    type: string
                  dailyGrowth:
                    description: >-
                      What a day adds to the archive, before old backups are deleted. Absent in the
                      first hour of a history.
                    nullable: true
                    type: string
                  gaps:
                    description: The periods of the history that cannot be restored, the newest first.
                    items:
                      description: A period that cannot be restored.
                      properties:
                        cause:
                          description: What happened.
                          type: string
                        from:
                          description: Its start.
                          format: date-time
                          type: string
                        to:
                          description: Its end.
                          format: date-time
                          type: string
                      required:
                      - cause
                      - from
                      - to
                      type: object
                    type: array
                  history:
                    description: ID of the history that is being written.
                    nullable: true
                    type: string
                  lagSeconds:
                    description: For how many seconds writes may be missing in the archive.
                    format: int64
                    nullable: true
                    type: integer
                  lastBase:
                    description: When the newest base was taken.
                    format: date-time
                    nullable: true
                    type: string
                  lastVerified:
                    description: When a test restore passed last.
                    format: date-time
                    nullable: true
                    type: string
                  nextBase:
                    description: When the next base is due. Absent while the cluster is hibernated.
                    format: date-time
                    nullable: true
                    type: string
                  recoverableFrom:
                    description: >-
                      From when on every moment can be restored. Moments before a gap or an earlier
                      restore may be restorable too. Absent while the archiver does not confirm it.
                    format: date-time
                    nullable: true
                    type: string
                  recoverableTo:
                    description: >-
                      The last moment that can be restored. It does not advance while nothing is
                      written.
                    format: date-time
                    nullable: true
                    type: string
                  restoreSeconds:
                    description: >-
                      How many seconds a restore of the newest moment would take to read the archive,
                      at the speed of the last test restores.
                    format: int64
                    nullable: true
                    type: integer
                  size:
                    description: The size of the archive.
                    nullable: true
                    type: string
                  updatedAt:
                    description: When one of these values last changed.
                    format: date-time
                    nullable: true
                    type: string
                type: object
              clusterID:
                description: >-
                  etcd's cluster ID in hexadecimal. Only a restore and the promotion of a standby
                  change it. A member that reports another ID does not belong to this cluster.
                nullable: true
                type: string
              completedRestores:
                description: >-
                  The last value of the annotation cairn.dev/completed-restores, which is lost
                  when the object is replaced.
                nullable: true
                type: string
              conditions:
                description: Conditions of the cluster.
                items:
                  description: >-
                    Condition contains details for one aspect of the current state of this API
                    Resource.
                  properties:
                    lastTransitionTime:
                      description: >-
                        lastTransitionTime is the last time the condition transitioned from one status
                        to another. This should be when the underlying condition changed.  If that is not
                        known, then using the time when the API field changed is acceptable.
                      format: date-time
                      type: string
                    message:
                      description: >-
                        message is a human readable message indicating details about the transition.
                        This may be an empty string.
                      type: string
                    observedGeneration:
                      description: >-
                        observedGeneration represents the .metadata.generation that the condition was
                        set based upon. For instance, if .metadata.generation is currently 12, but the
                        .status.conditions[x].observedGeneration is 9, the condition is out of date with
                        respect to the current state of the instance.
                      format: int64
                      type: integer
                    reason:
                      description: >-
                        reason contains a programmatic identifier indicating the reason for the
                        condition's last transition. Producers of specific condition types may define expected
                        values and meanings for this field, and whether the values are considered a
                        guaranteed API. The value should be a CamelCase string. This field may not be empty.
                      type: string
                    status:
                      description: status of the condition, one of True, False, Unknown.
                      type: string
                    type:
                      description: type of condition in CamelCase or in foo.example.com/CamelCase.
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              createdFromBackupAt:
                description: >-
                  When the cluster was created from a backup. EtcdUsers and EtcdRoles that are
                  created until an hour later take over the users and roles with their names.
                format: date-time
                nullable: true
                type: string
              dbSize:
                description: Size of the largest database of a member, rounded up.
                nullable: true
                type: string
              defrag:
                description: "Defragmentations: the next one, the current one, and the last ones."
                nullable: true
                properties:
                  history:
                    description: The last ones, newest first; at most ten.
                    items:
                      description: A defragmentation of the cluster.
                      properties:
                        cause:
                          description: Trigger of the defragmentation.
                          enum:
                          - Schedule
                          - Rule
                          - Annotation
                          type: string
                        endedAt:
                          description: End time.
                          format: date-time
                          nullable: true
                          type: string
                        message:
                          description: Why some members were not defragmented.
                          nullable: true
                          type: string
                        sizeAfter:
                          description: Size of the largest database after, rounded up.
                          nullable: true
                          type: string
                        sizeBefore:
                          description: Size of the largest database before, rounded up.
                          nullable: true
                          type: string
                        startedAt:
                          description: Start time. For a scheduled one that was skipped, the time of the schedule.
                          format: date-time
                          type: string
                      required:
                      - cause
                      - startedAt
                      type: object
                    maxItems: 10
                    type: array
                  nextRunTime:
                    description: Next time by the schedule.
                    format: date-time
                    nullable: true
                    type: string
                  request:
                    description: Last value of the annotation that was handled.
                    nullable: true
                    type: string
                  run:
                    description: The current one.
                    nullable: true
                    properties:
                      cause:
                        description: Trigger of the defragmentation.
                        enum:
                        - Schedule
                        - Rule
                        - Annotation
                        type: string
                      endedAt:
                        description: End time.
                        format: date-time
                        nullable: true
                        type: string
                      message:
                        description: Why some members were not defragmented.
                        nullable: true
                        type: string
                      sizeAfter:
                        description: Size of the largest database after, rounded up.
                        nullable: true
                        type: string
                      sizeBefore:
                        description: Size of the largest database before, rounded up.
                        nullable: true
                        type: string
                      startedAt:
                        description: Start time. For a scheduled one that was skipped, the time of the schedule.
                        format: date-time
                        type: string
                    required:
                    - cause
                    - startedAt
                    type: object
                  schedule:
                    description: Schedule and time zone that nextRunTime was computed from.
                    nullable: true
                    type: string
                type: object
              endpoints:
                description: "Client URLs: the Service first, then each member."
                items:
                  type: string
                type: array
              halted:
                description: >-
                  A change of the spec after which a member did not run. It is not rolled out to
                  other members.
                nullable: true
                properties:
                  member:
                    description: The member. It may have been removed since.
                    type: string
                  restart:
                    description: Value of the annotation cairn.dev/restart. Another value retries the change.
                    nullable: true
                    type: string
                  specHash:
                    description: Hash of the spec's pod settings.
                    type: string
                required:
                - member
                - specHash
                type: object
              leader:
                description: Name of the leader.
                nullable: true
                type: string
              leaseCheckpoints:
                description: "Always true: the operator starts members with the feature gate LeaseCheckpoint, unless spec.etcd.extraArgs replaces its gates."
                type: boolean
              members:
                description: The members, ordered by number.
                items:
                  description: One member.
                  properties:
                    dbSize:
                      description: Size of its database, rounded up.
                      nullable: true
                      type: string
                    downSince:
                      description: Since when it is not ready. Absent while it is ready, or a learner.
                      format: date-time
                      nullable: true
                      type: string
                    drainReason:
                      description: Why it drained its clients, such as SlowDisk. Kept while it does not answer.
                      nullable: true
                      type: string
                    memberID:
                      description: etcd's member ID in hexadecimal.
                      nullable: true
                      type: string
                    message:
                      description: Why it is not ready.
                      nullable: true
                      type: string
                    name:
                      description: Name of the member and of its StatefulSet.
                      type: string
                    node:
                      description: Node of its pod, or of its last pod.
                      nullable: true
                      type: string
                    outOfMemory:
                      description: >-
                        Whether its server was killed for exceeding its memory limit, and has not been
                        ready since.
                      type: boolean
                    phase:
                      description: State of the member.
                      enum:
                      - Provisioning
                      - Learner
                      - Ready
                      - Unhealthy
                      - Leaving
                      - Stopped
                      type: string
                    podName:
                      description: Name of its pod.
                      type: string
                    role:
                      description: Role of the member.
                      enum:
                      - Leader
                      - Voter
                      - Learner
                      - None
                      type: string
                    version:
                      description: Version of Cairn that it runs.
                      nullable: true
                      type: string
                    zone:
                      description: >-
                        Zone of that node; empty if it has none. Absent if the operator may not read
                        nodes.
                      nullable: true
                      type: string
                  required:
                  - name
                  - phase
                  - podName
                  - role
                  type: object
                type: array
              migration:
                description: State of the migration from a running etcd.
                nullable: true
                properties:
                  cutover:
                    description: The last cut-over.
                    nullable: true
                    properties:
                      attempt:
                        description: Its number.
                        format: int32
                        type: integer
                      failure:
                        description: Why it was aborted.
                        nullable: true
                        type: string
                      finalRevision:
                        description: The last revision of the source.
                        format: int64
                        nullable: true
                        type: integer
                      pauseMilliseconds:
                        description: The time from pausedAt until a member answered and the Services were changed.
                        format: int64
                        nullable: true
                        type: integer
                      pausedAt:
                        description: When writes were paused.
                        format: date-time
                        nullable: true
                        type: string
                      request:
                        description: The value of the annotation cairn.dev/cutover that asked for it.
                        type: string
                    required:
                    - attempt
                    - request
                    type: object
                  phase:
                    description: How far the migration is.
                    enum:
                    - Copying
                    - Following
                    - Preparing
                    - CuttingOver
                    - Completed
                    type: string
                  podNames:
                    description: The names of the source's pods. Its headless Services keep them.
                    items:
                      type: string
                    type: array
                  progress:
                    description: The progress of the copy. It is updated every ten seconds.
                    nullable: true
                    properties:
                      comparedRevision:
                        description: The revision at which the hashes of the copy and the source were last equal.
                        format: int64
                        nullable: true
                        type: integer
                      lag:
                        description: The number of the source's revisions that the copy lacks.
                        format: int64
                        type: integer
                      message:
                        description: What the first member does, and how far it is.
                        type: string
                      observedAt:
                        description: When this was observed.
                        format: date-time
                        type: string
                      revision:
                        description: The revision of the copy.
                        format: int64
                        type: integer
                    required:
                    - lag
                    - message
                    - observedAt
                    - revision
                    type: object
                  services:
                    description: >-
                      The source's Services. After the cut-over, one that is deleted is created again
                      from this.
                    items:
                      description: A Service of the source.
                      properties:
                        clusterIP:
                          description: Its cluster IP.
                          nullable: true
                          type: string
                        external:
                          description: Whether it has a load balancer or external IPs.
                          nullable: true
                          type: boolean
                        headless:
                          description: Whether it has no cluster IP.
                          type: boolean
                        name:
                          description: Its name.
                          type: string
                        nodePort:
                          description: The port of the nodes that leads there.
                          format: int32
                          nullable: true
                          type: integer
                        port:
                          description: Its port for clients.
                          format: int32
                          type: integer
                      required:
                      - headless
                      - name
                      - port
                      type: object
                    type: array
                  sourceClusterID:
                    description: etcd's cluster ID of the source, in hexadecimal.
                    nullable: true
                    type: string
                required:
                - phase
                type: object
              nextCompaction:
                description: The history that the operator compacts if the database keeps growing.
                nullable: true
                properties:
                  atBytes:
                    description: It is due when the database uses this many bytes. 0 means that it is due.
                    format: int64
                    type: integer
                  atTime:
                    description: >-
                      In a nearly full database with storedBytes limits, it happens at this time at
                      the latest.
                    format: date-time
                    nullable: true
                    type: string
                  revision:
                    description: It deletes the history before this revision.
                    format: int64
                    type: integer
                required:
                - atBytes
                - revision
                type: object
              nextMember:
                default: 0
                description: Number of the next new member. It only increases, so names are never reused.
                format: int64
                type: integer
              observedGeneration:
                description: Generation of the spec that this status describes.
                format: int64
                nullable: true
                type: integer
              operation:
                description: The operation in progress. It is written before the first change.
                nullable: true
                properties:
                  attempt:
                    description: Number of attempts of this step.
                    format: int64
                    type: integer
                  deadline:
                    description: When the operation is overdue. It then continues, and a condition reports it.
                    format: date-time
                    type: string
                  id:
                    description: ID of the operation, unique in this cluster.
                    type: string
                  learnerSince:
                    description: >-
                      Since when its learner is in etcd's member list without having caught up. The
                      learner timeout starts here.
                    format: date-time
                    nullable: true
                    type: string
                  member:
                    description: Number of the member that it changes.
                    format: int64
                    type: integer
                  memberName:
                    description: Name of that member.
                    nullable: true
                    type: string
                  partner:
                    description: "Number of a second member: one that joins together with the first, or replaces it."
                    format: int64
                    nullable: true
                    type: integer
                  specHash:
                    description: Hash of the spec at the start.
                    type: string
                  startedAt:
                    description: Start time.
                    format: date-time
                    type: string
                  step:
                    description: The next step.
                    type: string
                  type:
                    description: Type of the operation.
                    enum:
                    - Bootstrap
                    - Grow
                    - Shrink
                    - Replace
                    - Abandon
                    - Defragment
                    - Roll
                    - Recover
                    type: string
                required:
                - attempt
                - deadline
                - id
                - member
                - specHash
                - startedAt
                - step
                - type
                type: object
              phase:
                description: Phase of the cluster.
                enum:
                - Creating
                - Restoring
                - Migrating
                - Standby
                - Growing
                - Shrinking
                - Repairing
                - Updating
                - Running
                - Degraded
                - Unavailable
                - QuorumLost
                - Stalled
                - Paused
                - Hibernated
                - Deleting
                nullable: true
                type: string
              ready:
                description: Healthy members and desired members, for example 3/3.
                nullable: true
                type: string
              readyReplicas:
                default: 0
                description: Number of healthy voting members.
                format: int32
                type: integer
              reclaimed:
                description: How space was last reclaimed after a NOSPACE alarm.
                nullable: true
                properties:
                  disarmedAt:
                    description: When the alarm was first disarmed.
                    format: date-time
                    nullable: true
                    type: string
                  revision:
                    description: History before this revision was compacted.
                    format: int64
                    type: integer
                  since:
                    description: Start time of the compaction. It is retried after some time.
                    format: date-time
                    type: string
                required:
                - revision
                - since
                type: object
              recovery:
                description: A lost quorum, and how the cluster continued.
                nullable: true
                properties:
                  lastSeen:
                    description: "While there is no quorum: the last log entry that was seen on a member before."
                    nullable: true
                    properties:
                      index:
                        description: Index of the entry; 0 when the member did not answer.
                        format: int64
                        type: integer
                      member:
                        description: The member.
                        type: string
                      seenAt:
                        description: When.
                        format: date-time
                        type: string
                      term:
                        description: Term of the entry; 0 when the member did not answer.
                        format: int64
                        type: integer
                    required:
                    - index
                    - member
                    - seenAt
                    - term
                    type: object
                  request:
                    description: >-
                      Hash of the annotation cairn.dev/recover-quorum that existed while there was a
                      quorum. It is ignored.
                    nullable: true
                    type: string
                  survivor:
                    description: The member that last continued alone, with its last known log entry.
                    nullable: true
                    properties:
                      index:
                        description: Index of the entry; 0 when the member did not answer.
                        format: int64
                        type: integer
                      member:
                        description: The member.
                        type: string
                      seenAt:
                        description: When.
                        format: date-time
                        type: string
                      term:
                        description: Term of the entry; 0 when the member did not answer.
                        format: int64
                        type: integer
                    required:
                    - index
                    - member
                    - seenAt
                    - term
                    type: object
                type: object
              replacements:
                description: When the operator started replacements within the last hour.
                items:
                  description: >-
                    Time is a wrapper around time.Time which supports correct marshaling to YAML
                    and JSON.  Wrappers are provided for many of the factory methods that the time
                    package offers.
                  format: date-time
                  type: string
                type: array
              replicas:
                default: 0
                description: Number of voting members.
                format: int32
                type: integer
              replication:
                description: The role of this site, and the lag of a standby.
                nullable: true
                properties:
                  awaitsConfirmation:
                    description: >-
                      Whether the demotion in the spec may be outdated, and waits for the annotation
                      cairn.dev/demote.
                    type: boolean
                  demotedFor:
                    description: >-
                      The successor for which the operator has fenced it. The operator lifts only
                      such a fence.
                    nullable: true
                    type: string
                  followedClusterID:
                    description: "In hexadecimal: the ID of the cluster that it follows, or is superseded by."
                    nullable: true
                    type: string
                  lastPromotion:
                    description: The last promotion of either site that this one knows.
                    nullable: true
                    properties:
                      completeUntil:
                        description: It had all writes that were acknowledged before this time.
                        format: date-time
                        nullable: true
                        type: string
                      forced:
                        description: Whether it was forced. Later writes of the old primary are then lost.
                        type: boolean
                      revision:
                        description: The last revision of the old primary that it had.
                        format: int64
                        type: integer
                      site:
                        description: The site that was promoted.
                        type: string
                    required:
                    - forced
                    - revision
                    - site
                    type: object
                  progress:
                    description: "For a standby: its member with the newest copy. It is updated about twice a minute."
                    nullable: true
                    properties:
                      comparedRevision:
                        description: The last revision at which the hashes of the copy and the primary were equal.
                        format: int64
                        nullable: true
                        type: integer
                      feed:
                        description: "Where its entries come from: journal or archive. Empty without a feed."
                        type: string
                      lagEntries:
                        description: The primary's entries that are known and not applied.
                        format: int64
                        type: integer
                      lagSeconds:
                        description: >-
                          The age of the newest moment up to which the copy has all writes, rounded up.
                          It includes the delay.
                        format: int64
                        type: integer
                      observedAt:
                        description: When this was observed.
                        format: date-time
                        type: string
                      revision:
                        description: The revision of the copy.
                        format: int64
                        type: integer
                    required:
                    - feed
                    - lagEntries
                    - lagSeconds
                    - observedAt
                    - revision
                    type: object
                  role:
                    description: Its role.
                    enum:
                    - Primary
                    - Fenced
                    - Superseded
                    - Standby
                    type: string
                  token:
                    description: "While it is fenced: the value for spec.replication.promotion.token of the successor."
                    nullable: true
                    type: string
                required:
                - role
                type: object
              requests:
                additionalProperties:
                  description: |-
                    Quantity is a fixed-point representation of a number. It provides convenient marshaling/unmarshaling in JSON and YAML, in addition to String() and AsInt64() accessors.

                    The serialization format is:

                    ``` <quantity>        ::= <signedNumber><suffix>

                    	(Note that <suffix> may be empty, from the "" case in <decimalSI>.)

                    <digit>           ::= 0 | 1 | ... | 9 <digits>          ::= <digit> | <digit><digits> <number>          ::= <digits> | <digits>.<digits> | <digits>. | .<digits> <sign>            ::= "+" | "-" <signedNumber>    ::= <number> | <sign><number> <suffix>          ::= <binarySI> | <decimalExponent> | <decimalSI> <binarySI>        ::= Ki | Mi | Gi | Ti | Pi | Ei

                    	(International System of units; See: http://physics.nist.gov/cuu/Units/binary.html)

                    <decimalSI>       ::= m | "" | k | M | G | T | P | E

                    	(Note that 1024 = 1Ki but 1000 = 1k; I didn't choose the capitalization.)

                    <decimalExponent> ::= "e" <signedNumber> | "E" <signedNumber> ```

                    No matter which of the three exponent forms is used, no quantity may represent a number greater than 2^63-1 in magnitude, nor may it have more than 3 decimal places. Numbers larger or more precise will be capped or rounded up. (E.g.: 0.1m will rounded up to 1m.) This may be extended in the future if we require larger or smaller quantities.

                    When a Quantity is parsed from a string, it will remember the type of suffix it had, and will use the same type again when it is serialized.

                    Before serializing, Quantity will be put in "canonical form". This means that Exponent/suffix will be adjusted up or down (with a corresponding increase or decrease in Mantissa) such that:

                    - No precision is lost - No fractional digits will be emitted - The exponent (or suffix) is as large as possible.

                    The sign will be omitted unless the number is negative.

                    Examples:

                    - 1.5 will be serialized as "1500m" - 1.5Gi will be serialized as "1536Mi"

                    Note that the quantity will NEVER be internally represented by a floating point number. That is the whole point of this exercise.

                    Non-canonical values will still parse as long as they are well formed, but will be re-emitted in their canonical form. (So always use canonical form, or don't diff.)

                    This format is intended to make it difficult to use these numbers without writing some sort of special handling code in the hopes that that will cause implementors to also use a fixed point implementation.
                  x-kubernetes-int-or-string: true
                description: >-
                  Resource requests of the server's container if spec.pod.resources is unset. Set
                  at creation.
                nullable: true
                type: object
              runningVersion:
                description: Versions of Cairn that the members' pods run now, separated by commas.
                nullable: true
                type: string
              selector:
                description: Label selector of the members' pods.
                nullable: true
                type: string
              tls:
                description: State of TLS.
                nullable: true
                properties:
                  certificates:
                    additionalProperties:
                      description: >-
                        Time is a wrapper around time.Time which supports correct marshaling to YAML
                        and JSON.  Wrappers are provided for many of the factory methods that the time
                        package offers.
                      format: date-time
                      type: string
                    description: >-
                      When the certificates of the members, the clients and the archiver expire, by
                      the name of their Secret.
                    type: object
                  change:
                    description: Phase of a change to or from TLS.
                    enum:
                    - Preparing
                    - ChangingOver
                    - Finishing
                    nullable: true
                    type: string
                  clientCA:
                    description: The CA for clients.
                    nullable: true
                    properties:
                      name:
                        description: >-
                          Common name of the CA that signs certificates. If its key is lost, that of its
                          successor.
                        type: string
                      next:
                        description: Common name of the new CA. It is already trusted, but signs nothing yet.
                        nullable: true
                        type: string
                      notAfter:
                        description: When it expires.
                        format: date-time
                        type: string
                      outdatedClients:
                        description: "During a rotation of the client CA: the connected clients that its next step cuts off."
                        nullable: true
                        properties:
                          count:
                            description: Their number. Each member reports at most 200 for each CA.
                            format: int64
                            type: integer
                          names:
                            description: The first 20 of them, each as its common name and its address.
                            items:
                              type: string
                            type: array
                          uncheckedMembers:
                            description: "Running members whose clients are not known: they do not respond."
                            items:
                              type: string
                            type: array
                          updatedAt:
                            description: When one of these values last changed.
                            format: date-time
                            type: string
                        required:
                        - count
                        - updatedAt
                        type: object
                      rotation:
                        description: Phase of a CA rotation.
                        enum:
                        - Announcing
                        - Reissuing
                        - Retiring
                        nullable: true
                        type: string
                      waitsForClientsUntil:
                        description: "Until when members use certificates that the old ca.crt verifies: many clients read that file only once."
                        format: date-time
                        nullable: true
                        type: string
                    required:
                    - name
                    - notAfter
                    type: object
                  clientSecret:
                    description: The Secret for clients, with ca.crt, tls.crt and tls.key.
                    nullable: true
                    type: string
                  clientsSaid:
                    description: Value of cairn.dev/clients-moved from before the change. It is ignored.
                    nullable: true
                    type: string
                  enabled:
                    description: >-
                      Whether members use TLS among themselves, and the client endpoints are TLS
                      endpoints.
                    type: boolean
                  notAfter:
                    description: When the first of the certificates expires. They are renewed long before.
                    format: date-time
                    nullable: true
                    type: string
                  peerCA:
                    description: The CA for members.
                    nullable: true
                    properties:
                      name:
                        description: >-
                          Common name of the CA that signs certificates. If its key is lost, that of its
                          successor.
                        type: string
                      next:
                        description: Common name of the new CA. It is already trusted, but signs nothing yet.
                        nullable: true
                        type: string
                      notAfter:
                        description: When it expires.
                        format: date-time
                        type: string
                      outdatedClients:
                        description: "During a rotation of the client CA: the connected clients that its next step cuts off."
                        nullable: true
                        properties:
                          count:
                            description: Their number. Each member reports at most 200 for each CA.
                            format: int64
                            type: integer
                          names:
                            description: The first 20 of them, each as its common name and its address.
                            items:
                              type: string
                            type: array
                          uncheckedMembers:
                            description: "Running members whose clients are not known: they do not respond."
                            items:
                              type: string
                            type: array
                          updatedAt:
                            description: When one of these values last changed.
                            format: date-time
                            type: string
                        required:
                        - count
                        - updatedAt
                        type: object
                      rotation:
                        description: Phase of a CA rotation.
                        enum:
                        - Announcing
                        - Reissuing
                        - Retiring
                        nullable: true
                        type: string
                      waitsForClientsUntil:
                        description: "Until when members use certificates that the old ca.crt verifies: many clients read that file only once."
                        format: date-time
                        nullable: true
                        type: string
                    required:
                    - name
                    - notAfter
                    type: object
                required:
                - enabled
                type: object
              version:
                description: >-
                  Version of Cairn that members run or are updated to. If spec.version is unset,
                  it is set at creation.
                nullable: true
                type: string
            type: object
        required:
        - spec
        title: EtcdCluster
        type: object
        x-kubernetes-validations:
        - message: >-
            the name of an EtcdCluster has at most 42 characters, so that its pods' names
            fit into DNS
          rule: self.metadata.name.size() <= 42
        - message: >-
            the name of an EtcdCluster starts with a letter and holds only a-z, 0-9 and
            '-', as its services are named after it
          rule: self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')
    served: true
    storage: true
    subresources:
      scale:
        labelSelectorPath: .status.selector
        specReplicasPath: .spec.replicas
        statusReplicasPath: .status.replicas
      status: {}
