# The API server itself refuses to delete a protected EtcdCluster and its namespace, also while no operator runs.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: cairn-deletion
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [cairn.dev]
        apiVersions: ["*"]
        operations: [DELETE]
        resources: [etcdclusters]
  validations:
    # In a namespace that ends the members are gone in any case: refused, it would only never end. Which user the namespace
    # controller is depends on the flags of the controller manager, so it is the namespace that counts.
    - expression: >-
        !has(oldObject.spec.deletionProtection) || !oldObject.spec.deletionProtection ||
        has(namespaceObject.metadata.deletionTimestamp)
      message: spec.deletionProtection is set; set it to false before deleting this EtcdCluster
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: cairn-deletion
spec:
  policyName: cairn-deletion
  validationActions: [Deny]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: cairn-deletion-namespace
spec:
  # Otherwise no namespace could be deleted while the CRD is missing.
  failurePolicy: Ignore
  paramKind:
    apiVersion: cairn.dev/v1alpha1
    kind: EtcdCluster
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [DELETE]
        resources: [namespaces]
  validations:
    - expression: >-
        !has(params.spec.deletionProtection) || !params.spec.deletionProtection ||
        has(oldObject.metadata.deletionTimestamp)
      messageExpression: >-
        'spec.deletionProtection is set in the EtcdCluster ' + params.metadata.name +
        '; set it to false before deleting this namespace'
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: cairn-deletion-namespace
spec:
  policyName: cairn-deletion-namespace
  # Each EtcdCluster in the namespace that is to be deleted.
  paramRef:
    selector: {}
    parameterNotFoundAction: Allow
  validationActions: [Deny]
