# Written by `make generate`; a test compares.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    cairn.dev/schema: "21"
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: etcdroles.cairn.dev
spec:
  group: cairn.dev
  names:
    kind: EtcdRole
    plural: etcdroles
    singular: etcdrole
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.cluster
      name: Cluster
      type: string
    - jsonPath: .status.name
      name: Role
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
        description: "A role of a cluster: permissions on keys."
        properties:
          spec:
            description: "A role of a cluster: permissions on keys."
            properties:
              adopt:
                default: false
                description: >-
                  Takes over a role with this name that already exists in etcd. Otherwise such a
                  role is not changed, unless the cluster was just created from a backup.
                type: boolean
              cluster:
                description: Name of an EtcdCluster in this namespace.
                maxLength: 253
                pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                type: string
              deletionPolicy:
                default: Delete
                description: >-
                  What happens to the role in etcd when this object is deleted, or names another
                  role.
                enum:
                - Delete
                - Retain
                type: string
              permissions:
                description: All permissions of the role. Others are revoked.
                items:
                  description: Access to one key, to all keys with a prefix, or to a range of keys.
                  properties:
                    access:
                      description: What is permitted.
                      enum:
                      - Read
                      - Write
                      - ReadWrite
                      type: string
                    key:
                      description: One key.
                      maxLength: 1024
                      minLength: 1
                      nullable: true
                      type: string
                    prefix:
                      description: All keys that begin with this. The empty prefix means all keys.
                      maxLength: 1024
                      nullable: true
                      type: string
                    range:
                      description: A range of keys, in the order of their bytes.
                      nullable: true
                      properties:
                        end:
                          description: The first key after the range. If unset, the range has no end.
                          maxLength: 1024
                          minLength: 1
                          nullable: true
                          type: string
                        start:
                          description: The first key.
                          maxLength: 1024
                          minLength: 1
                          type: string
                      required:
                      - start
                      type: object
                      x-kubernetes-validations:
                      - message: the end of a range is after its start, and is not included
                        rule: "!has(self.end) || self.start < self.end"
                  required:
                  - access
                  type: object
                  x-kubernetes-validations:
                  - message: "a permission has exactly one of key, prefix and range. For all keys write prefix: ''"
                    rule: "(has(self.key) ? 1 : 0) + (has(self.prefix) ? 1 : 0) + (has(self.range) ? 1 : 0) == 1"
                maxItems: 128
                type: array
              roleName:
                description: Name of the role in etcd. If unset, it is the name of this object.
                maxLength: 253
                nullable: true
                pattern: ^[^\x00-\x20\x7f]+$
                type: string
            required:
            - cluster
            type: object
          status:
            default:
              observedGeneration: -1
            description: State of a role.
            nullable: true
            properties:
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
              name:
                description: >-
                  The name in etcd that this object manages. It is written before the first
                  change.
                nullable: true
                type: string
              observedGeneration:
                description: Generation of the spec that this status describes.
                format: int64
                nullable: true
                type: integer
            type: object
        required:
        - spec
        title: EtcdRole
        type: object
        x-kubernetes-validations:
        - message: "the cluster of an EtcdRole cannot be changed: create another one"
          rule: self.spec.cluster == oldSelf.spec.cluster
        - message: "the role root is built in and permits everything: give this role another name"
          rule: "(has(self.spec.roleName) ? self.spec.roleName : self.metadata.name) != 'root'"
    selectableFields:
    - jsonPath: .spec.cluster
    served: true
    storage: true
    subresources:
      status: {}
