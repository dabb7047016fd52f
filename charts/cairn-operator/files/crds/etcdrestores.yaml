# Written by `make generate`; a test compares.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    cairn.dev/schema: "21"
    kustomize.toolkit.fluxcd.io/prune: disabled
  name: etcdrestores.cairn.dev
spec:
  group: cairn.dev
  names:
    kind: EtcdRestore
    plural: etcdrestores
    singular: etcdrestore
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
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    - jsonPath: .status.message
      name: Message
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          Returns a cluster, or one prefix of its keys, to an earlier moment. All later
          writes there are undone.
        properties:
          spec:
            description: >-
              Returns a cluster, or one prefix of its keys, to an earlier moment. All later
              writes there are undone.
            properties:
              backup:
                description: Name of an EtcdBackup to restore, in place of a moment.
                maxLength: 253
                nullable: true
                pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                type: string
              cluster:
                description: >-
                  Name of an EtcdCluster in this namespace. It is restored from the archive in
                  its spec.backup.
                maxLength: 253
                pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                type: string
              keepUsers:
                default: false
                description: >-
                  Keeps the current users, roles and passwords. Otherwise they are those of the
                  moment, except for those that EtcdUsers and EtcdRoles manage or have deleted.
                type: boolean
              maxDowntime:
                description: >-
                  Maximum time for which the cluster is stopped. After it the restore fails, and
                  the old members start again. 15m if unset.
                maxLength: 21
                minLength: 2
                nullable: true
                pattern: ^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$
                type: string
                x-kubernetes-validations:
                - message: maxDowntime is at least 1m
                  rule: duration(self) >= duration('1m')
              restoreUsers:
                description: >-
                  Returns to the users, roles and passwords of the moment, although access was
                  withdrawn since. Without this field or keepUsers, such a restore fails and changes
                  nothing.
                type: boolean
              skipSafetyBackup:
                default: false
                description: >-
                  Takes no base of the current data first. Use it when that fails, for example
                  because the archive is full.
                type: boolean
              to:
                description: The moment to restore.
                nullable: true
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
              undo:
                description: >-
                  Returns only one prefix to an earlier moment, in place of to or backup. The
                  cluster keeps serving, and the other fields have no effect.
                nullable: true
                properties:
                  leases:
                    default: Skip
                    description: What happens to keys that had a lease, or have one now.
                    enum:
                    - Skip
                    - Attach
                    - Detach
                    type: string
                  onlyMissing:
                    default: false
                    description: Only recreates deleted keys, and changes no key that exists.
                    type: boolean
                  prefix:
                    description: The prefix of the keys.
                    maxLength: 4096
                    minLength: 1
                    type: string
                  resume:
                    description: >-
                      Name of an EtcdRestore whose undo of this prefix has stopped, in place of to.
                      The rest of its plan is carried out.
                    maxLength: 253
                    nullable: true
                    pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                    type: string
                  revert:
                    description: >-
                      Name of an EtcdRestore with an undo of this prefix, in place of to. Exactly the
                      writes of its plan are reverted.
                    maxLength: 253
                    nullable: true
                    pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                    type: string
                  to:
                    default: {}
                    description: "The moment to return to: a time or a revision."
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
                required:
                - prefix
                type: object
                x-kubernetes-validations:
                - message: set to.time or to.revision
                  rule: >-
                    has(self.resume) || has(self.revert) || has(self.to.time) ||
                    has(self.to.revision)
                - message: set either resume or revert
                  rule: "!(has(self.resume) && has(self.revert))"
                - message: "a saved plan cannot be changed: beside resume or revert, set only prefix"
                  rule: "!(has(self.resume) || has(self.revert)) || !(has(self.to.time) || has(self.to.revision) || has(self.to.index) || has(self.to.history) || self.onlyMissing || self.leases != 'Skip')"
            required:
            - cluster
            type: object
            x-kubernetes-validations:
            - message: "set either to or backup. For the newest moment write to: {}"
              rule: has(self.undo) || has(self.to) != has(self.backup)
            - message: with undo, write the moment in undo.to
              rule: "!has(self.undo) || !(has(self.to) || has(self.backup))"
            - message: set either keepUsers or restoreUsers
              rule: "!(has(self.keepUsers) && self.keepUsers && has(self.restoreUsers) && self.restoreUsers)"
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
            description: State of a restore.
            nullable: true
            properties:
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
              member:
                description: The first member of the restored cluster.
                nullable: true
                type: string
              message:
                default: ""
                description: What is in progress, or why it failed.
                type: string
              phase:
                default: Pending
                description: Phase of the restore.
                enum:
                - Pending
                - BackingUp
                - Restoring
                - Stopping
                - Starting
                - CuttingOver
                - Completed
                - Failed
                type: string
              planVolume:
                description: >-
                  The PVC with the plan of an undo. It is deleted with the EtcdRestore that made
                  the plan.
                nullable: true
                type: string
              previousHistory:
                description: ID of the history before the restore. Restore that history to undo this restore.
                nullable: true
                type: string
              previousRevision:
                description: >-
                  After an undo, the revision before it. An undo to that revision reverts this
                  one, and all later changes of the prefix.
                format: int64
                nullable: true
                type: integer
              revision:
                description: >-
                  Revision of the keys at the restored moment. The restored cluster continues
                  with a much higher one.
                format: int64
                nullable: true
                type: integer
            type: object
        required:
        - spec
        title: EtcdRestore
        type: object
        x-kubernetes-validations:
        - message: "the spec of an EtcdRestore cannot be changed: create another one"
          rule: self.spec == oldSelf.spec
    selectableFields:
    - jsonPath: .spec.cluster
    served: true
    storage: true
    subresources:
      status: {}
