//! Volume replacement in a running cluster, and node failures that cost the quorum.

use serde_json::Value;

use crate::kubernetes::operator::{Fixture, NS, TIMEOUT, cluster_yaml, text};

#[test]
#[ignore = "about ten minutes: make full SHARD=operator-quorum"]
fn cluster_survives_volume_moves_and_quorum_loss() {
    let fixture = Fixture::start();
    // Everything that must survive the other nodes runs on the first node.
    let operator_on_node_1 = r#"--set=nodeSelector.kubernetes\.io/hostname=node-1"#;
    let tools_on_node_1 = "nodeName: node-1";
    fixture.install_operator_with(&[operator_on_node_1], tools_on_node_1);
    let spec = "{replicas: 3, storage: {size: 1Gi, storageClassName: local}}";
    fixture.try_apply(&cluster_yaml("disks", spec)).unwrap();
    fixture.wait_ready_members("disks", 3);
    fixture.move_to_larger_disks();
    // Use a new cluster: the members of the first one may be on any node by now.
    fixture.try_apply(&cluster_yaml("db", spec)).unwrap();
    fixture.wait_ready_members("db", 3);
    fixture.lose_and_recover_quorum();
    fixture.restore_from_snapshot();
}

#[test]
#[ignore = "about four minutes: make full SHARD=operator-quorum"]
fn last_copy_on_a_deleted_pvc_is_kept_and_recovered() {
    let fixture = Fixture::start();
    fixture.install_operator();
    fixture.install_plugin();
    fixture
        .try_apply(&cluster_yaml("db", "{replicas: 3}"))
        .unwrap();
    fixture.wait_ready_members("db", 3);
    fixture.etcdctl("db", &["put", "known", "yes"]);

    // Only the pod of db-0 still holds the data.
    fixture.run_ok(
        "kubectl -n prod delete pvc db-0 db-1 db-2 --wait=false && kubectl -n prod delete pod db-1-0 db-2-0",
    );
    fixture.wait_status("db", "the remedy", TIMEOUT * 2, |status| {
        status["conditions"]
            .to_string()
            .contains("Keep a deleted PVC")
    });
    fixture.run_ok("kubectl label pv $(kubectl -n prod get pvc db-0 -o jsonpath={.spec.volumeName}) retained=true");
    fixture.run_doc_block("docs/troubleshooting/lost-quorum.md", "db-0.json");
    fixture.run_plugin("recover db --from db-0 --yes");
    fixture.wait_ready_members("db", 3);
    assert!(fixture.etcdctl("db", &["get", "known"]).contains("yes"));
}

impl Fixture {
    /// Local volumes cannot be expanded, so each member is replaced by one on a larger volume, while clients write. The
    /// current volumes hold 10Gi, whatever was requested.
    fn move_to_larger_disks(&self) {
        let before = self.pods("disks");
        let load = self.start_load("disks");
        load.wait_for_requests(20);
        self.patch("disks", r#"{"spec":{"storage":{"size":"20Gi"}}}"#);
        self.k8s
            .wait_for("other members", TIMEOUT * 3, || {
                let pods = self.pods("disks");
                let all_replaced =
                    pods.len() == 3 && pods.keys().all(|name| !before.contains_key(name));
                Ok(all_replaced.then_some(()))
            })
            .unwrap();
        self.wait_ready_members("disks", 3);
        load.stop_and_verify("members move to larger disks");
        self.k8s
            .kubectl_ok(&["delete", "etcd", "disks", "--namespace", NS])
            .unwrap();
    }

    /// Two of three nodes lose power. The operator removes their members only after a user confirms that the nodes
    /// are out of service.
    fn lose_and_recover_quorum(&self) {
        self.etcdctl("db", &["put", "known", "yes"]);
        let mut survivor = String::new();
        let mut lost_members = Vec::new();
        for (pod_name, pod) in self.pods("db") {
            let member = pod_name.strip_suffix("-0").unwrap().to_owned();
            match text(&pod["spec"]["nodeName"]).as_str() {
                "node-1" => survivor = member,
                _ => lost_members.push(member),
            }
        }
        assert_eq!(
            lost_members.len(),
            2,
            "the members are not spread over three nodes"
        );

        // Crash the nodes of both other members. The status reports the lost quorum.
        for node in [2, 3] {
            self.k8s.crash_node(node).unwrap();
        }
        let is_lost = |status: &Value| status["phase"] == "QuorumLost";
        self.wait_status("db", "the quorum loss to be reported", TIMEOUT, is_lost);
        let table = self.run_doc_command("docs/start/kubernetes.md", "get etcd db", &[]);
        assert!(table.contains("QuorumLost"), "{table}");
        let message = self.run_doc_command("docs/troubleshooting/lost-quorum.md", "Stalled", &[]);
        assert!(message.contains(" entry "), "{message}");

        // Request a recovery from the survivor. The operator refuses it while the other members may still run.
        let replacements: [(&str, &str); 3] = [
            ("db-0", &survivor),
            ("db-1", &lost_members[0]),
            ("db-2", &lost_members[1]),
        ];
        self.run_doc_command(
            "docs/troubleshooting/lost-quorum.md",
            "annotate etcd db cairn.dev/recover-quorum",
            &replacements,
        );
        self.k8s
            .wait_for("the refusal", TIMEOUT, || {
                let message = self.wait_condition("db", "Stalled", "True");
                Ok(message.contains("may still run").then_some(()))
            })
            .unwrap();

        // Mark both nodes as out of service. The survivor then serves alone.
        for node in ["node-2", "node-3"] {
            let replacements = [("worker-2", node)];
            self.run_doc_command(
                "docs/troubleshooting/lost-quorum.md",
                "out-of-service=",
                &replacements,
            );
        }
        self.k8s
            .wait_for("the survivor", TIMEOUT * 2, || {
                let ready = self.status("db")["readyReplicas"].as_i64();
                Ok((ready > Some(0)).then_some(()))
            })
            .unwrap();
        self.etcdctl("db", &["put", "alone", "yes"]);

        // The nodes return. New members join the survivor, and the PVCs of the lost members are retired.
        for (number, node) in [(2, "node-2"), (3, "node-3")] {
            self.k8s.restart_node(number).unwrap();
            let replacements = [("worker-2", node)];
            self.run_doc_command(
                "docs/troubleshooting/lost-quorum.md",
                "out-of-service-",
                &replacements,
            );
        }
        self.wait_ready_members("db", 3);
        let pods = self.pods("db");
        assert!(pods.contains_key(&format!("{survivor}-0")));
        for member in &lost_members {
            assert!(
                !pods.contains_key(&format!("{member}-0")),
                "{member} is back"
            );
            let pvc = self.k8s.get(&["pvc", member, "--namespace", NS]).unwrap();
            let annotations = &pvc["metadata"]["annotations"];
            assert_eq!(annotations["cairn.dev/retired-by"], "Recover");
        }
        for key in ["known", "alone"] {
            assert!(self.etcdctl("db", &["get", key]).contains("yes"), "{key}");
        }
    }

    /// Restores a deleted cluster from a snapshot, with the command of the troubleshooting page.
    fn restore_from_snapshot(&self) {
        self.run_doc_command("docs/start/kubernetes.md", "cairn snapshot save", &[]);
        self.etcdctl("db", &["put", "late", "yes"]);
        self.run_doc_command("docs/start/kubernetes.md", "delete etcd db", &[]);
        self.wait_no_pods("db");
        self.run_doc_command("docs/troubleshooting/lost-quorum.md", "delete pvc", &[]);

        self.install_plugin();
        self.run_doc_command("docs/troubleshooting/lost-quorum.md", "--dry-run", &[]);
        self.run_doc_command("docs/troubleshooting/lost-quorum.md", "-n prod --wait", &[]);
        let again =
            self.try_doc_command("docs/troubleshooting/lost-quorum.md", "-n prod --wait", &[]);
        assert!(
            !again.success && again.stderr.contains("has its data already"),
            "{}",
            again.stderr
        );

        // The cluster has the keys from before the snapshot, and not the later one.
        self.wait_ready_members("db", 3);
        assert!(self.etcdctl("db", &["get", "alone"]).contains("yes"));
        assert_eq!(self.etcdctl("db", &["get", "late"]), "");
        // A watcher of an old revision gets a compaction error.
        let flags = self.prepare_etcdctl_flags("db").join(" ");
        let message = self.shell(&format!("etcdctl {flags} watch --rev 2 late 2>&1; true"));
        assert!(message.contains("has been compacted"), "{message}");
    }
}
