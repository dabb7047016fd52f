//! `docs/kubernetes/gitops.md` on a real Kubernetes. Velero, Flux's libraries and cert-manager are real, and Argo CD's
//! scripts run in its Lua interpreter.

mod cert_manager;
mod velero;

use std::{fs, process::Command};

use e2e::{Process, etcdctl::assert_success, k8s, pages, programs_folder, tool};
use serde_json::{Value, json};

use super::{Fixture, NS, TIMEOUT, cluster_yaml, text, uid};

const UNPROTECT: &str = r#"{"spec":{"deletionProtection":false}}"#;

#[test]
#[ignore = "ten minutes: make full SHARD=operator-gitops"]
fn other_tools_lose_no_data() {
    let fixture = Fixture::start_for_gitops(3);
    let _velero = fixture.start_velero();
    let manifests = pages::yaml("docs/kubernetes/gitops.md", "EtcdRole");
    let cluster = manifests.split("---").next().unwrap();
    let sync = || fixture.flux("apply", &manifests).unwrap();
    sync();
    fixture.wait_health("etcd/db", "Progressing");
    fixture.wait_until_all_is_healthy();
    assert_eq!(sync().matches(" unchanged").count(), 3);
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
    fixture.patch("db", r#"{"spec":{"paused":true}}"#);
    fixture
        .try_apply(&cluster_yaml("manual", "{cluster: db}").replace("EtcdCluster", "EtcdBackup"))
        .unwrap();
    fixture.wait_health("etcdbackup/manual", "Progressing");
    // Flux ends the pause, which is not in Git.
    sync();
    fixture.create_resource_expecting("EtcdBackup", "manual", "{cluster: db}", "Completed", "");
    let undo = "{cluster: db, undo: {prefix: orders/, to: {revision: 2}}}";
    fixture.create_resource_expecting("EtcdRestore", "last-week", undo, "Completed", "");
    fixture.wait_health("etcdbackup/manual", "Healthy");
    fixture.wait_health("etcdrestore/last-week", "Healthy");
    fixture.etcdctl("db", &["put", "orders/new", "2"]);
    let client_files = fixture.client_secret("db").unwrap()["data"].clone();

    fixture.lose_and_restore_namespace();
    fixture.wait_health("etcd/db", "Degraded");
    adopt();
    fixture.wait_until_all_is_healthy();
    fixture.wait_health("etcdrestore/last-week", "Degraded");
    assert_eq!(fixture.client_secret("db").unwrap()["data"], client_files);

    // Under a writer: a deletion that leaves orphans, and then one of all volumes.
    let (writer, pods) = (fixture.start_writer("db"), fixture.pods("db"));
    assert!(
        fixture
            .flux("prune", cluster)
            .unwrap_err()
            .contains("deletionProtection")
    );
    fixture.patch("db", UNPROTECT);
    fixture.kubectl("delete etcd db --cascade=orphan");
    sync();
    fixture.wait_health("etcd/db", "Degraded");
    adopt();
    fixture.wait_until_all_is_healthy();
    sync();
    fixture.restore_in_other_namespace();
    fixture.continue_in_other_namespace(&first_uid);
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

    // The cluster leaves Git, and comes back. Its clients keep their certificates.
    fixture.patch("db", UNPROTECT);
    fixture.flux("prune", cluster).unwrap();
    fixture.wait_no_pods("db");
    sync();
    fixture.wait_health("etcd/db", "Degraded");
    adopt();
    fixture.wait_until_all_is_healthy();
    assert_eq!(fixture.orders_in(NS), "2\n1\n");
    writer.stop_and_verify();
}

#[test]
#[ignore = "four minutes: make full SHARD=operator-gitops"]
fn fleet_is_upgraded_and_replaced_primary_is_rebuilt() {
    let fixture = Fixture::start_for_gitops(1);
    fixture.upgrade_in_turn();
    fixture.rebuild_replaced_primary();
}

impl Fixture {
    fn start_for_gitops(nodes: usize) -> Self {
        let fixture = Self::start_with_nodes(nodes);
        fixture.install_operator();
        fixture.install_plugin();
        fixture.kubectl("create namespace argocd");
        fixture.kubectl("create configmap argocd-cm --namespace=argocd");
        fixture.run_doc_command("docs/kubernetes/gitops.md", "patch configmap", &[]);
        fixture
    }

    /// Runs a tool beside the API server. Its children end with it.
    fn start_controller(&self, name: &str, arguments: &[&str]) -> Process {
        let mut command = self.k8s.command("unshare");
        command
            .args([
                "--pid",
                "--mount-proc",
                "--propagation=slave",
                "--kill-child",
            ])
            .arg(tool(name));
        let folder = self.k8s.folder();
        let kubeconfig = folder.join("kubeconfig");
        let env = [
            ("KUBECONFIG", kubeconfig.to_str().unwrap()),
            ("TMPDIR", folder.to_str().unwrap()),
            ("PATH", "/usr/bin:/bin"),
        ];
        Process::spawn(
            command,
            &folder.join(format!("logs/{name}.log")),
            arguments,
            &env,
        )
    }

    fn flux(&self, action: &str, manifests: &str) -> Result<String, String> {
        let file = self.work_dir.path().join("flux.yaml");
        fs::write(&file, manifests).unwrap();
        let output = self
            .k8s
            .script(&format!(
                "'{}' {action} < '{}'",
                tool("flux").display(),
                file.display()
            ))
            .unwrap();
        if output.success {
            Ok(output.stdout)
        } else {
            Err(output.stderr)
        }
    }

    pub(super) fn kubectl(&self, arguments: &str) -> String {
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

    /// Waits until Argo CD says this, and Flux agrees.
    fn wait_health(&self, name: &str, expected: &str) {
        let for_flux = match expected {
            "Healthy" => "Current\n",
            "Degraded" => "Failed\n",
            _ => "InProgress\n",
        };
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
            Ok((assert_success(output.into()) == expected
                && self.flux("health", &object.to_string()).unwrap() == for_flux)
                .then_some(()))
        });
        found.unwrap_or_else(|error| panic!("{error:#}\n{}", self.object(name)));
    }

    fn wait_until_all_is_healthy(&self) {
        for name in ["etcd/db", "etcdrole/orders", "etcduser/orders"] {
            self.wait_health(name, "Healthy");
        }
    }

    /// Reads with the certificate from before the first restore.
    fn orders_in(&self, namespace: &str) -> String {
        let flags = format!(
            "--endpoints=https://db-client.{namespace}.svc:2379 --cacert=ca.crt --cert=tls.crt --key=tls.key"
        );
        self.shell(&format!(
            "cd /tmp/db; etcdctl {flags} get --prefix orders/ --print-value-only"
        ))
    }

    fn continue_in_other_namespace(&self, uid: &str) {
        self.kubectl(&format!(
            "annotate etcd db --namespace=copy --overwrite cairn.dev/adopt={uid}"
        ));
        let copy = "etcd/db --namespace=copy";
        let advice_after = |condition: &str, words: &str| {
            let path = format!(r#".status.conditions[?(@.type=="{condition}")].message"#);
            let advice = self.k8s.wait_for(words, TIMEOUT, || {
                let message = self.kubectl(&format!("get {copy} --output=jsonpath={{{path}}}"));
                Ok(message
                    .split_once(words)
                    .map(|(_, advice)| advice.replace('\'', "")))
            });
            advice.unwrap()
        };
        self.kubectl(&advice_after("Stalled", "run: kubectl "));
        self.kubectl(&format!("wait {copy} --for=condition=Ready --timeout=8m"));

        // The copied archive still names the original cluster as its owner.
        let token = advice_after("BackupHealthy", "cairn.dev/take-archive to ");
        self.run_doc_command(
            "docs/kubernetes/gitops.md",
            "cairn.dev/take-archive",
            &[("TOKEN", token.trim())],
        );
        self.wait_health(copy, "Healthy");

        assert_eq!(self.orders_in("copy"), "2\n1\n");
        self.kubectl(&format!("patch {copy} --type=merge --patch={UNPROTECT}"));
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
