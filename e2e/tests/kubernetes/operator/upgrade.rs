//! Upgrades the chart from the newest release, without any effect on clusters, and then their members.

use std::fs;

use e2e::{k8s, previous, programs_folder};
use serde_json::{Value, json};

use crate::kubernetes::operator::{
    Fixture, NS, OPERATOR_NAMESPACE_FLAG, OPERATOR_SELECTOR_FLAG, TIMEOUT, cluster_yaml, text, uid,
};

#[test]
#[ignore = "about five minutes: make full SHARD=operator-upgrade"]
fn released_operator_and_cluster_are_upgraded() {
    let release = previous::newest();
    let [server, operator] = ["cairn", "cairn-operator"].map(|name| release.program(name));
    let fixture = Fixture::start();
    let folder = tempfile::tempdir().unwrap();
    release.extract_charts(folder.path());
    let chart = folder.path().join("charts/cairn-operator");
    let metadata = fs::read_to_string(chart.join("Chart.yaml")).unwrap();
    let metadata: Value = serde_saphyr::from_str(&metadata).unwrap();
    let version = text(&metadata["appVersion"]);
    let (extra_helm_flags, extra_pod_spec) = (&[], "");
    fixture.install_from(
        &chart.display().to_string(),
        &version,
        [&server, &operator],
        extra_helm_flags,
        extra_pod_spec,
    );

    // The default would be the operator's own version, which `previous` changes.
    let spec = format!("{{replicas: 3, version: {version}, storage: {{size: 1Gi}}}}");
    fixture.try_apply(&cluster_yaml("db", &spec)).unwrap();
    fixture.wait_ready_members("db", 3);

    fixture.upgrade_the_chart(&version);
    fixture.watch_one_namespace();
}

impl Fixture {
    /// Upgrading the chart restarts no member. The members get the new server only when a user requests it.
    fn upgrade_the_chart(&self, old_version: &str) {
        let pods = self.pods("db");
        let volumes = self.volume_uids();
        let has_tls = self.status("db")["tls"]["enabled"] == true;
        let load = self.start_load("db");
        let bin = programs_folder();
        let operator = k8s::operator_image(&bin.join("cairn-operator")).unwrap();
        self.k8s.load_image(&operator).unwrap();

        // A release can have the version of this tree, and then both images have the same name. The annotation makes
        // the Deployment replace its pods even then.
        let flags = "--wait --timeout=4m --set=podAnnotations.image=new";
        self.run_doc_command(
            "docs/kubernetes/upgrade.md",
            "helm upgrade",
            &[("--wait", flags)],
        );
        self.wait_condition("db", "MembersUpdated", "True");
        self.wait_ready_members("db", 3);
        load.wait_for_requests(100);
        self.assert_not_restarted(&pods);
        assert_eq!(self.status("db")["tls"]["enabled"], has_tls);
        assert_eq!(self.status("db")["version"], old_version);

        // Update the members. If the version is the same, a restart is enough to pick up the new image.
        let server = k8s::cairn_image(&bin.join("cairn")).unwrap();
        self.k8s.load_image(&server).unwrap();
        let version = env!("CARGO_PKG_VERSION");
        if version == old_version {
            self.run_doc_command("docs/kubernetes/updates.md", "cairn.dev/restart", &[]);
        } else {
            self.patch("db", &json!({"spec": {"version": version}}).to_string());
        }
        self.k8s
            .wait_for("all members to be restarted", 2 * TIMEOUT, || {
                let current_pods = self.pods("db");
                let is_recreated = |(name, pod): (&String, &Value)| uid(pod) != uid(&pods[name]);
                Ok(
                    (current_pods.len() == 3 && current_pods.iter().all(is_recreated))
                        .then_some(()),
                )
            })
            .unwrap();
        self.wait_condition("db", "MembersUpdated", "True");
        self.wait_ready_members("db", 3);
        for pod in self.pods("db").values() {
            assert_eq!(pod["spec"]["containers"][0]["image"], server.reference());
        }
        assert_eq!(self.volume_uids(), volumes, "a volume was replaced");
        load.stop_and_verify("operator and members are upgraded");
    }

    fn volume_uids(&self) -> Vec<String> {
        let pvcs = self.k8s.get(&["pvc", "--namespace", NS]).unwrap();
        pvcs["items"].as_array().unwrap().iter().map(uid).collect()
    }

    /// An operator that is limited to one namespace makes no forbidden request.
    fn watch_one_namespace(&self) {
        self.k8s
            .helm(&[
                "uninstall",
                "cairn-operator",
                OPERATOR_NAMESPACE_FLAG,
                "--wait",
            ])
            .unwrap();
        let helm_flags =
            format!("--wait --timeout=4m '--set=crds.enabled=false,watchNamespaces={{{NS}}}'");
        let replacements: [(&str, &str); 2] = [("REGISTRY", "cairn.test"), ("--wait", &helm_flags)];
        self.run_doc_command(
            "docs/start/kubernetes.md",
            "helm install cairn-operator",
            &replacements,
        );
        let to_one = [("replicas=5", "replicas=1")];
        self.run_doc_command("docs/kubernetes/scaling.md", "scale etcd/db", &to_one);
        self.wait_ready_members("db", 1);
        let log = self
            .k8s
            .kubectl_ok(&[
                "logs",
                OPERATOR_NAMESPACE_FLAG,
                OPERATOR_SELECTOR_FLAG,
                "--tail=-1",
            ])
            .unwrap();
        assert!(log.contains("db"), "{log}");
        assert!(!log.to_lowercase().contains("forbidden"), "{log}");
    }
}
