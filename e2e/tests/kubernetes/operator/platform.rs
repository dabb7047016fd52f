//! A Kubernetes unlike the usual one: only IPv6, another domain, users that the platform chooses, and clients outside.

use e2e::pages;

use super::{Fixture, NS, cluster_yaml, load::write_secret_files, text};

/// Of the first node.
const NODE_ADDRESS: &str = "fd99::11";
/// Imitates OpenShift's SCC `restricted-v2`: a pod gets its namespace's user, and may not ask for another.
const USER_POLICIES: &str = r#"
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata: {name: user}
spec:
  reinvocationPolicy: Never
  matchConstraints: {resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]}
  matchConditions: [{name: unset, expression: "!has(object.spec.securityContext.runAsUser)"}]
  mutations:
  - patchType: ApplyConfiguration
    applyConfiguration:
      expression: "Object{spec: Object.spec{securityContext: Object.spec.securityContext{runAsUser: 1000680000, fsGroup: 1000680000}}}"
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicyBinding
metadata: {name: user}
spec: {policyName: user}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: user}
spec:
  matchConstraints: {resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]}
  validations:
  - expression: "object.metadata.name == 'tools' || object.spec.securityContext.runAsUser == 1000680000"
  - expression: "object.spec.containers.all(container, !has(container.securityContext.runAsUser))"
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: user}
spec: {policyName: user, validationActions: [Deny]}
"#;

#[test]
#[ignore = "five minutes, with CAIRN_NETWORK=ipv6: make full SHARD=operator-platform"]
fn cluster_works_with_ipv6_another_domain_and_a_random_user() {
    let fixture = Fixture::start();
    fixture.try_apply(USER_POLICIES).unwrap();
    fixture.install_operator_with(
        &["--set=clusterDomain=k8s.example,runAsUser=null,runAsGroup=null"],
        "",
    );
    fixture.install_plugin();
    fixture
        .k8s
        .helm(&["test", "cairn-operator", "--namespace=cairn-system"])
        .unwrap();

    let context = "{runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}";
    assert!(pages::page("docs/start/kubernetes.md").contains(context));
    let spec = format!(
        "{{pod: {{securityContext: {context}}}, backup: {{volume: {{size: 1Gi}}}}, \
         services: {{client: {{type: NodePort}}}}, tls: {{client: {{extraSANs: ['{NODE_ADDRESS}']}}}}}}"
    );
    fixture.try_apply(&cluster_yaml("db", &spec)).unwrap();
    fixture.wait_ready_members("db", 3);
    for pod in fixture.pods("db").values() {
        assert!(!pod["status"]["podIPs"].to_string().contains('.'), "{pod}");
        assert_eq!(pod["spec"]["securityContext"]["runAsUser"], 1_000_680_000);
    }

    let load = fixture.start_load("db");
    let leader = text(&fixture.status("db")["leader"]);
    fixture.annotate("db", &format!("cairn.dev/replace={leader}"));
    fixture.wait_replaced("db", &leader);
    load.stop_and_verify("the leader is replaced");

    // This client runs on no node, and uses neither the DNS nor the addresses of Services.
    let files = fixture.work_dir.path();
    write_secret_files(&fixture.client_secret("db").unwrap(), files);
    let etcdctl = |endpoint: &str, command: &str| {
        let flags = "--cacert=ca.crt --cert=tls.crt --key=tls.key --command-timeout=30s";
        let output = fixture
            .k8s
            .script(&format!(
                "cd {}; etcdctl {flags} --endpoints='{endpoint}' {command}",
                files.display()
            ))
            .unwrap();
        assert!(output.success, "{endpoint}: {output:?}");
        output.stdout
    };
    let port = fixture.kubectl("get service db-client --output=jsonpath={.spec.ports[0].nodePort}");
    let outside = format!("https://[{NODE_ADDRESS}]:{port}");
    etcdctl(&outside, "put greeting hello");

    fixture.wait_condition("db", "BackupHealthy", "True");
    fixture.create_resource_expecting("EtcdBackup", "good", "{cluster: db}", "Completed", "");
    etcdctl(&outside, "del greeting");
    fixture.create_resource_expecting(
        "EtcdRestore",
        "back",
        "{cluster: db, backup: good}",
        "Completed",
        "",
    );
    fixture.wait_ready_members("db", 3);

    let read = "get greeting --print-value-only";
    let mut endpoints: Vec<String> = fixture.status("db")["endpoints"]
        .as_array()
        .unwrap()
        .iter()
        .map(text)
        .collect();
    endpoints.extend([
        outside,
        format!("https://db-client.{NS}.svc.k8s.example:2379"),
    ]);
    for endpoint in endpoints {
        assert_eq!(etcdctl(&endpoint, read), "hello\n");
    }
    assert_eq!(
        fixture.run_plugin(&format!("etcdctl db -- {read}")),
        "hello\n"
    );
    assert!(fixture.run_plugin("status db").contains("Members: leader"));
}
