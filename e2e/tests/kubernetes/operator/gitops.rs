//! `docs/kubernetes/gitops.md` on a real Kubernetes. Velero is imitated, and Argo CD's scripts run in its Lua interpreter.

use std::process::Command;

use e2e::{etcdctl::assert_success, k8s, pages, programs_folder, tool};
use serde_json::{Value, json};

use super::{Fixture, NS, TIMEOUT, cluster_yaml, text, uid};

/// Velero's order: its priorities, and then the alphabet.
const RESTORED_KINDS: [&str; 3] = [
    "secret,configmap,service",
    "deployment,etcdbackup,etcdcluster",
    "etcdrestore,etcdrole,etcduser,networkpolicy,poddisruptionbudget,statefulset",
];

#[test]
#[ignore = "ten minutes: make full SHARD=operator-gitops"]
fn other_tools_lose_no_data() {
    let fixture = Fixture::start();
    fixture.install_operator();
    fixture.install_plugin();
    fixture.kubectl("create namespace argocd");
    fixture.kubectl("create configmap argocd-cm --namespace=argocd");
    fixture.run_doc_command("docs/kubernetes/gitops.md", "patch configmap", &[]);
    fixture
        .try_apply(&pages::yaml("docs/kubernetes/gitops.md", "EtcdRole"))
        .unwrap();
    fixture.wait_health("etcd/db", "Progressing");
    fixture.wait_until_all_is_healthy();
    let first_uid = uid(&fixture.cluster_object("db"));
    let adopt = || {
        fixture.run_doc_command(
            "docs/kubernetes/gitops.md",
            "cairn.dev/adopt",
            &[("UID", &first_uid)],
        )
    };

    // A finished undo would delete the later key.
    fixture.etcdctl("db", &["put", "orders/old", "1"]);
    fixture.create_resource_expecting("EtcdBackup", "manual", "{cluster: db}", "Completed", "");
    let undo = "{cluster: db, undo: {prefix: orders/, to: {revision: 2}}}";
    fixture.create_resource_expecting("EtcdRestore", "last-week", undo, "Completed", "");
    fixture.wait_health("etcdbackup/manual", "Healthy");
    fixture.wait_health("etcdrestore/last-week", "Healthy");
    fixture.etcdctl("db", &["put", "orders/new", "2"]);
    let client_files = fixture.client_secret("db").unwrap()["data"].clone();

    fixture.export_and_import(NS);
    fixture.wait_health("etcd/db", "Degraded");
    adopt();
    fixture.wait_until_all_is_healthy();
    fixture.wait_health("etcdrestore/last-week", "Degraded");
    assert_eq!(fixture.client_secret("db").unwrap()["data"], client_files);

    // Under a writer: a deletion that leaves orphans, and then one of all volumes.
    let (writer, pods) = (fixture.start_writer("db"), fixture.pods("db"));
    fixture.kubectl("delete etcd db --cascade=orphan");
    fixture
        .try_apply(&pages::yaml("docs/kubernetes/gitops.md", "EtcdRole"))
        .unwrap();
    fixture.wait_health("etcd/db", "Degraded");
    adopt();
    fixture.wait_until_all_is_healthy();
    fixture.assert_not_restarted(&pods);

    fixture.patch("db", r#"{"spec":{"repair":{"maxPerHour":3}}}"#);
    fixture.kubectl("delete pvc db-0 db-1 db-2 --wait=false");
    assert!(
        fixture
            .wait_condition("db", "Stalled", "True")
            .contains("are being deleted")
    );
    fixture.kubectl("wait pvc/db-0 pvc/db-1 pvc/db-2 --for=delete --timeout=8m");
    fixture.wait_ready_members("db", 3);
    writer.stop_and_verify();

    fixture.export_and_import("copy");
    fixture.continue_in_other_namespace();
    fixture.upgrade_in_turn();
    fixture.rebuild_replaced_primary();
}

impl Fixture {
    fn kubectl(&self, arguments: &str) -> String {
        let words: Vec<&str> = ["--namespace", NS]
            .into_iter()
            .chain(arguments.split(' '))
            .collect();
        self.k8s
            .kubectl_ok(&words)
            .unwrap_or_else(|error| panic!("{error:#}\n{}", self.operator_log()))
    }

    fn object(&self, arguments: &str) -> Value {
        serde_json::from_str(&self.kubectl(&format!("get --output=json {arguments}"))).unwrap()
    }

    fn wait_health(&self, name: &str, expected: &str) {
        let scripts = self.object("configmap/argocd-cm --namespace=argocd");
        let found = self.k8s.wait_for(expected, TIMEOUT, || {
            let object = self.object(name);
            let key = format!(
                "resource.customizations.health.cairn.dev_{}",
                text(&object["kind"])
            );
            let output = Command::new(tool("luatool"))
                .args([text(&scripts["data"][key]), object.to_string()])
                .output()?;
            Ok((assert_success(output.into()) == expected).then_some(()))
        });
        found.unwrap_or_else(|error| panic!("{error:#}\n{}", self.object(name)));
    }

    fn wait_until_all_is_healthy(&self) {
        for name in ["etcd/db", "etcdrole/orders", "etcduser/orders"] {
            self.wait_health(name, "Healthy");
        }
    }

    /// Deletes all objects, and creates them in `namespace` without UIDs, owners and status, on the same volumes.
    fn export_and_import(&self, namespace: &str) {
        self.patch("db", r#"{"spec":{"deletionProtection":false}}"#);
        let export = |kinds| self.object(kinds)["items"].as_array().unwrap().clone();
        let (pvcs, others) = (export("pvc"), RESTORED_KINDS.map(export));
        self.kubectl("delete etcd db --cascade=foreground");
        self.kubectl("delete etcdbackup,etcdrestore,etcdrole,etcduser --all --cascade=foreground");
        self.wait_no_pods("db");
        for pvc in &pvcs {
            let (name, volume) = (
                text(&pvc["metadata"]["name"]),
                text(&pvc["spec"]["volumeName"]),
            );
            let patch = |spec: Value| {
                self.kubectl(&format!(
                    "patch pv {volume} --type=merge --patch={}",
                    json!({ "spec": spec })
                ))
            };
            // A volume that is released would be emptied.
            patch(
                json!({ "claimRef": { "name": "parked", "uid": null, "resourceVersion": null } }),
            );
            self.kubectl(&format!("delete pvc {name}"));
            patch(json!({ "claimRef": { "namespace": namespace, "name": name } }));
        }

        if namespace != NS {
            self.kubectl(&format!("create namespace {namespace}"));
        }
        for mut object in pvcs.into_iter().chain(others.concat()) {
            let old = object["metadata"].take();
            for field in ["name", "labels", "annotations", "finalizers"] {
                object["metadata"][field] = old[field].clone();
            }
            object["metadata"]["namespace"] = json!(namespace);
            object.as_object_mut().unwrap().remove("status");
            if let Some(annotations) = object["metadata"]["annotations"].as_object_mut() {
                annotations.retain(|key, _| !key.starts_with("pv.kubernetes.io/"));
            }
            self.try_apply(&object.to_string()).unwrap();
        }
    }

    /// The copy has the annotation of the last adoption.
    fn continue_in_other_namespace(&self) {
        let stalled = r#".status.conditions[?(@.type=="Stalled")]"#;
        let copy = "etcd/db --namespace=copy";
        let advice = self.k8s.wait_for("the advice", TIMEOUT, || {
            let message = self.kubectl(&format!(
                "get {copy} --output=jsonpath={{{stalled}.message}}"
            ));
            Ok(message
                .split_once("run: kubectl ")
                .map(|(_, advice)| advice.replace('\'', "")))
        });
        self.kubectl(&advice.unwrap());
        self.kubectl(&format!("wait {copy} --for=condition=Ready --timeout=8m"));
        self.wait_health(copy, "Healthy");

        // The certificate is still that from before the first export.
        let flags = "--endpoints=https://db-client.copy.svc:2379 --cacert=ca.crt --cert=tls.crt --key=tls.key";
        let values = self.shell(&format!(
            "cd /tmp/db; etcdctl {flags} get --prefix orders/ --print-value-only"
        ));
        assert_eq!(values.trim(), "2\n1");
        self.kubectl(&format!("delete {copy}"));
    }

    fn rebuild_replaced_primary(&self) {
        let site = |name: &str, role: &str, other: &str| {
            let source = json!({ "endpoints": [format!("http://{other}-client.{NS}.svc:2379")] });
            json!({ "replicas": 1, "tls": { "enabled": false }, "replication": { "site": name, "role": role, "source": source } })
        };
        let mut east = site("east", "Primary", "west");
        east["backup"]["volume"]["size"] = json!("1Gi");
        east["bootstrap"]["onExistingBackup"] = json!("Restore");
        east["storage"]["retain"]["onDelete"] = json!("Delete");
        let apply = |name, spec: &Value| {
            self.try_apply(&cluster_yaml(name, &spec.to_string()))
                .unwrap()
        };
        apply("east", &east);
        apply("west", &site("west", "Standby", "east"));
        self.wait_health("etcd/east", "Healthy");
        self.wait_health("etcd/west", "Healthy");

        let promotion = json!({ "abandonCluster": self.status("east")["clusterID"] });
        self.kubectl("delete etcd east --cascade=foreground");
        self.patch(
            "west",
            &json!({ "spec": { "replication": { "role": "Primary", "promotion": promotion } } })
                .to_string(),
        );
        self.wait_condition("west", "Available", "True");
        apply("east", &east);
        let message = self.wait_condition("east", "Stalled", "True");
        assert!(message.contains("site west has replaced"), "{message}");
        self.etcdctl("west", &["put", "key", "value"]);
        self.run_plugin("rejoin east --wait --timeout=4m");
        self.wait_health("etcd/east", "Healthy");
    }

    fn upgrade_in_turn(&self) {
        self.kubectl("create configmap files --from-literal=empty=");
        let spec = "{replicas: 1, pod: {volumes: [{name: files, configMap: {name: files}}], env: [{name: TZ, value: UTC}]}}";
        let names = ["first", "second"];
        for name in names {
            self.try_apply(&cluster_yaml(name, spec)).unwrap();
            self.kubectl(&format!("label etcd {name} stage=early"));
        }
        names
            .iter()
            .for_each(|name| self.wait_ready_members(name, 1));
        let container = self.pods("first")["first-0-0"]["spec"]["containers"][0].to_string();
        assert!(
            container.contains("/extra/files") && container.contains("UTC"),
            "{container}"
        );
        let refusal = self
            .try_apply(&cluster_yaml("third", &spec.replace("TZ", "ETCD_WAL_DIR")))
            .unwrap_err();
        assert!(refusal.contains("use spec.etcd.extraArgs"), "{refusal}");

        let upgrade = |version: &str| {
            self.try_doc_command(
                "docs/kubernetes/upgrade.md",
                "cairn upgrade",
                &[("VERSION", version)],
            )
        };
        let refused = upgrade("0.99.0");
        assert!(
            !refused.success && refused.stderr.contains("stopped after 0 of 2"),
            "{}",
            refused.stderr
        );
        assert!(self.cluster_object("second")["spec"]["version"].is_null());

        let version = format!("0.{}.99", env!("CARGO_PKG_VERSION_MINOR"));
        let image = k8s::cairn_image(&programs_folder().join("cairn")).unwrap();
        self.k8s.load_image(&image.with_tag(&version)).unwrap();
        let upgraded = upgrade(&version);
        assert!(upgraded.success, "{}", upgraded.stderr);
        for name in names {
            let pod = &self.pods(name)[&format!("{name}-0-0")];
            assert!(text(&pod["spec"]["containers"][0]["image"]).ends_with(&version));
        }
    }
}
