# Written by `make generate`; a test compares.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    cairn.dev/schema: "21"
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: etcdbackups.cairn.dev
spec:
  group: cairn.dev
  names:
    kind: EtcdBackup
    plural: etcdbackups
    singular: etcdbackup
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.cluster
      name: Cluster
      type: string
    - jsonPath: .status.phase
      name: Status
      type: string
    - jsonPath: .status.revision
      name: Revision
      type: integer
    - jsonPath: .status.size
      name: Size
      type: string
    - jsonPath: .status.takenAt
      name: Taken
      type: date
    - jsonPath: .status.verifiedAt
      name: Verified
      type: date
    - jsonPath: .status.message
      name: Message
      priority: 1
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: "A base: a copy of the whole database in the archive of a cluster. Create one to take a base now."
        properties:
          spec:
            description: "A base: a copy of the whole database in the archive of a cluster. Create one to take a base now."
            properties:
              cluster:
                description: Name of an EtcdCluster in this namespace. It must have spec.backup.
                maxLength: 253
                pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                type: string
            required:
            - cluster
            type: object
          status:
            default:
              conditions:
              - message: ""
                reason: Pending
                status: "False"
                type: Ready
              - message: ""
                reason: Pending
                status: "False"
                type: Stalled
              phase: Pending
            description: State of a base.
            nullable: true
            properties:
              base:
                description: Name of its folder in the archive.
                nullable: true
                type: string
              completedAt:
                description: When the operator saw that it is in the archive.
                format: date-time
                nullable: true
                type: string
              conditions:
                description: Ready once it has completed, Stalled if it has failed.
                items:
                  properties:
                    message:
                      description: The message of the status.
                      type: string
                    reason:
                      description: The phase.
                      type: string
                    status:
                      description: True or False.
                      type: string
                    type:
                      description: Ready or Stalled.
                      type: string
                  type: object
                type: array
              history:
                description: ID of its history in the archive.
                nullable: true
                type: string
              index:
                description: Index of its last log entry.
                format: int64
                nullable: true
                type: integer
              message:
                description: What it waits for, or why it failed.
                nullable: true
                type: string
              phase:
                default: Pending
                description: Phase of the backup.
                enum:
                - Pending
                - Running
                - Completed
                - Failed
                - Expired
                type: string
              revision:
                description: Revision of its keys.
                format: int64
                nullable: true
                type: integer
              size:
                description: Its size in the archive, rounded up.
                nullable: true
                type: string
              takenAt:
                description: When it was taken.
                format: date-time
                nullable: true
                type: string
              verifiedAt:
                description: When it passed a test restore.
                format: date-time
                nullable: true
                type: string
            type: object
        required:
        - spec
        title: EtcdBackup
        type: object
        x-kubernetes-validations:
        - message: "the spec of an EtcdBackup cannot be changed: create another one"
          rule: self.spec == oldSelf.spec
    selectableFields:
    - jsonPath: .spec.cluster
    served: true
    storage: true
    subresources:
      status: {}
