//! What the clouds and OpenShift enforce, as far as kube-apiserver can. Each instance has these rules.

use serde_json::{Value, json};

use crate::k8s::network::network;

/// The priority classes that GKE admits only with a ResourceQuota for them.
const CRITICAL_CLASSES: [&str; 2] = ["system-node-critical", "system-cluster-critical"];

fn critical_scope() -> Value {
    json!([{ "scopeName": "PriorityClass", "operator": "In", "values": CRITICAL_CLASSES }])
}

/// The content of the file for kube-apiserver's `--admission-control-config-file`.
pub fn admission_config() -> Value {
    json!({
        "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AdmissionConfiguration",
        "plugins": [{ "name": "ResourceQuota", "configuration": {
            "apiVersion": "apiserver.config.k8s.io/v1", "kind": "ResourceQuotaConfiguration",
            "limitedResources": [{ "resource": "pods", "matchScopes": critical_scope() }],
        } }],
    })
}

/// The ResourceQuota that admits pods of the critical priority classes to a namespace.
pub fn critical_pods_quota(namespace: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "ResourceQuota",
        "metadata": { "name": "critical-pods", "namespace": namespace },
        "spec": { "hard": { "pods": "100" }, "scopeSelector": { "matchExpressions": critical_scope() } },
    })
}

/// The ValidatingAdmissionPolicies, each followed by its binding.
pub fn policies() -> Vec<Value> {
    // `10.96.` or `fd96::`. The oldest Kubernetes has no functions for networks.
    let service_prefix = network()
        .api_service
        .trim_end_matches('1')
        .trim_end_matches("0.");
    let restricted_addresses = format!(
        "!has(object.endpoints) || object.endpoints == null || \
         object.endpoints.all(endpoint, endpoint.addresses.all(address, !address.startsWith('{service_prefix}'))) || \
         authorizer.group('discovery.k8s.io').resource('endpointslices').subresource('restricted')\
         .namespace(request.namespace).name(request.name).check('create').allowed()"
    );
    [
        policy(
            "aws-load-balancer",
            ("", "services", &["UPDATE"]),
            "object.spec.type != 'LoadBalancer' || oldObject.spec.type == 'LoadBalancer'",
            "on AWS, an edit of the type makes a public load balancer",
        ),
        policy(
            "openshift-restricted-endpoints",
            ("discovery.k8s.io", "endpointslices", &["CREATE", "UPDATE"]),
            &restricted_addresses,
            "on OpenShift, an address of the service network needs create for endpointslices/restricted",
        ),
        policy(
            "autopilot-ephemeral-storage",
            ("", "pods", &["CREATE"]),
            "!has(object.spec.volumes) || !object.spec.volumes.exists(volume, volume.name == 'scratch' && has(volume.emptyDir)) || \
             object.spec.containers.exists(container, has(container.resources.requests) && 'ephemeral-storage' in container.resources.requests)",
            "on GKE Autopilot, a pod without a request of ephemeral-storage is evicted at 1Gi",
        ),
    ]
    .concat()
}

fn policy(
    name: &str,
    (group, resource, operations): (&str, &str, &[&str]),
    expression: &str,
    message: &str,
) -> [Value; 2] {
    let object = |kind: &str, spec: Value| json!({ "apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": { "name": name }, "spec": spec });
    let rule = json!({ "apiGroups": [group], "apiVersions": ["v1"], "operations": operations, "resources": [resource] });
    let validation = json!({ "expression": expression, "message": message, "reason": "Forbidden" });
    [
        object(
            "ValidatingAdmissionPolicy",
            json!({ "matchConstraints": { "resourceRules": [rule] }, "validations": [validation] }),
        ),
        object(
            "ValidatingAdmissionPolicyBinding",
            json!({ "policyName": name, "validationActions": ["Deny"] }),
        ),
    ]
}
