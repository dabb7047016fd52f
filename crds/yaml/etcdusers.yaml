# Written by `make generate`; a test compares.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    cairn.dev/schema: "21"
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: etcdusers.cairn.dev
spec:
  group: cairn.dev
  names:
    kind: EtcdUser
    plural: etcdusers
    singular: etcduser
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.cluster
      name: Cluster
      type: string
    - jsonPath: .status.name
      name: User
      type: string
    - jsonPath: .status.login
      name: Login
      type: string
    - jsonPath: .status.conditions[?(@.type=='Ready')].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=='Ready')].reason
      name: Reason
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
        description: "A user of a cluster: how it logs in, and its roles."
        properties:
          spec:
            description: "A user of a cluster: how it logs in, and its roles."
            properties:
              adopt:
                default: false
                description: >-
                  Takes over a user with this name that already exists in etcd, and replaces its
                  password and roles. Otherwise such a user is not changed, unless the cluster was
                  just created from a backup.
                type: boolean
              certificate:
                description: The user logs in with a client certificate whose common name is the username.
                nullable: true
                properties:
                  extraKeys:
                    description: >-
                      Further keys of that Secret with the same contents, for applications that read
                      other names.
                    nullable: true
                    properties:
                      ca:
                        description: The key for a copy of ca.crt.
                        maxLength: 253
                        pattern: ^[A-Za-z0-9][-._A-Za-z0-9]*$
                        type: string
                      cert:
                        description: The key for a copy of tls.crt.
                        maxLength: 253
                        pattern: ^[A-Za-z0-9][-._A-Za-z0-9]*$
                        type: string
                      key:
                        description: The key for a copy of tls.key.
                        maxLength: 253
                        pattern: ^[A-Za-z0-9][-._A-Za-z0-9]*$
                        type: string
                    required:
                    - ca
                    - cert
                    - key
                    type: object
                    x-kubernetes-validations:
                    - message: "a key of the Secret cannot have two contents: choose three different names"
                      rule: "!(self.ca in [self.cert, self.key, 'tls.crt', 'tls.key'] || self.cert in [self.key, 'ca.crt', 'tls.key'] || self.key in ['ca.crt', 'tls.crt'])"
                  secretName:
                    description: >-
                      The operator creates a Secret with this name, with ca.crt, tls.crt and tls.key,
                      and renews the certificate. If unset, you provide the certificate.
                    maxLength: 253
                    nullable: true
                    pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                    type: string
                type: object
                x-kubernetes-validations:
                - message: extraKeys needs secretName
                  rule: "!has(self.extraKeys) || has(self.secretName)"
              cluster:
                description: Name of an EtcdCluster in this namespace.
                maxLength: 253
                pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                type: string
              deletionPolicy:
                default: Delete
                description: >-
                  What happens to the user in etcd when this object is deleted, or names another
                  user.
                enum:
                - Delete
                - Retain
                type: string
              password:
                description: The user logs in with a password.
                nullable: true
                properties:
                  secretRef:
                    description: >-
                      The Secret with the password, in this namespace. When it changes, so does the
                      password in etcd.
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
                required:
                - secretRef
                type: object
              roles:
                description: >-
                  All roles of the user, by their names in etcd. Others are revoked. The role
                  root permits everything.
                items:
                  maxLength: 253
                  pattern: ^[^\x00-\x20\x7f]+$
                  type: string
                maxItems: 64
                type: array
              serviceAccount:
                description: >-
                  The user logs in with a token of this ServiceAccount. The cluster needs
                  spec.auth.serviceAccounts.
                nullable: true
                properties:
                  name:
                    description: Its name.
                    maxLength: 253
                    pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                    type: string
                  namespace:
                    description: Its namespace. If unset, it is that of this object.
                    maxLength: 63
                    nullable: true
                    pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                    type: string
                required:
                - name
                type: object
              token:
                description: The user logs in with a token of an issuer in the cluster's spec.auth.issuers.
                nullable: true
                properties:
                  claim:
                    description: Value of the claim that the issuer's userClaim names.
                    maxLength: 512
                    minLength: 1
                    type: string
                  issuer:
                    description: Name of the issuer.
                    maxLength: 63
                    pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                    type: string
                required:
                - claim
                - issuer
                type: object
              username:
                description: >-
                  Name of the user in etcd, with a password or a certificate. If unset, it is the
                  name of this object.
                maxLength: 253
                nullable: true
                pattern: ^[^\x00-\x20\x7f]+$
                type: string
            required:
            - cluster
            type: object
            x-kubernetes-validations:
            - message: set exactly one of password, certificate, serviceAccount and token
              rule: "(has(self.password) ? 1 : 0) + (has(self.certificate) ? 1 : 0) + (has(self.serviceAccount) ? 1 : 0) + (has(self.token) ? 1 : 0) == 1"
            - message: "the token determines the name of this user: remove username"
              rule: "!has(self.username) || !(has(self.serviceAccount) || has(self.token))"
          status:
            default:
              observedGeneration: -1
            description: State of a user.
            nullable: true
            properties:
              certificateSecret:
                description: The Secret in which the operator keeps a certificate of the user.
                nullable: true
                type: string
              clusterID:
                description: >-
                  ID of the etcd cluster that login and passwordVersion describe. A restore
                  changes it.
                nullable: true
                type: string
              conditions:
                description: "The condition Ready: etcd matches the spec."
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
              login:
                description: How a user logs in.
                enum:
                - Password
                - Certificate
                - Token
                nullable: true
                type: string
              name:
                description: >-
                  The name in etcd that this object manages. It is written before the first
                  change.
                nullable: true
                type: string
              notAfter:
                description: When that certificate expires. It is renewed long before.
                format: date-time
                nullable: true
                type: string
              observedGeneration:
                description: Generation of the spec that this status describes.
                format: int64
                nullable: true
                type: integer
              passwordVersion:
                description: "The Secret whose password etcd has: its UID, its resourceVersion and the key."
                nullable: true
                type: string
            type: object
        required:
        - spec
        title: EtcdUser
        type: object
        x-kubernetes-validations:
        - message: "the cluster of an EtcdUser cannot be changed: create another one"
          rule: self.spec.cluster == oldSelf.spec.cluster
        - message: "the user root belongs to the operator: give this user another name, and the role root"
          rule: "has(self.spec.token) || has(self.spec.serviceAccount) || (has(self.spec.username) ? self.spec.username : self.metadata.name) != 'root'"
        - message: "the common name of a certificate has at most 64 characters: set a shorter username"
          rule: "!has(self.spec.certificate) || (has(self.spec.username) ? self.spec.username : self.metadata.name).size() <= 64"
    selectableFields:
    - jsonPath: .spec.cluster
    served: true
    storage: true
    subresources:
      status: {}
