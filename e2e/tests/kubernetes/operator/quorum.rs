//! Volume replacement in a running cluster, and node failures that cost the quorum.

use std::fs;

use e2e::{pages, tool};
use serde_json::Value;

use crate::kubernetes::operator::{LIMIT, NS, Story, TOOLS, cluster, text};

#[test]
#[ignore = "about ten minutes: make full SHARD=operator-quorum"]
fn a_cluster_outlives_its_disks_and_its_quorum() {
    let story = Story::begin();
    // Everything that must survive the other nodes runs on the first node.
    let first = r#"--set=nodeSelector.kubernetes\.io/hostname=node-1"#;
    story.install(&[first], "nodeName: node-1");
    let spec = "{replicas: 3, storage: {size: 1Gi, storageClassName: local}}";
    story.try_apply(&cluster("disks", spec)).unwrap();
    story.wait_ready("disks", 3);
    story.move_to_larger_disks();
    // Use a new cluster: the members of the first one may be on any node by now.
    story.try_apply(&cluster("db", spec)).unwrap();
    story.wait_ready("db", 3);
    story.lose_the_quorum();
    story.restore_from_a_snapshot();
}

impl Story {
    /// Local volumes cannot be expanded, so each member is replaced by one on a larger volume, while clients write. The
    /// current volumes hold 10Gi, whatever was requested.
    fn move_to_larger_disks(&self) {
        let before = self.pods("disks");
        let load = self.load("disks");
        load.wait(20);
        self.patch("disks", r#"{"spec":{"storage":{"size":"20Gi"}}}"#);
        self.k8s
            .wait_for("other members", LIMIT * 3, || {
                let now = self.pods("disks");
                let moved = now.len() == 3 && now.keys().all(|name| !before.contains_key(name));
                Ok(moved.then_some(()))
            })
            .unwrap();
        self.wait_ready("disks", 3);
        load.end("members move to larger disks");
        self.k8s
            .must(&["delete", "etcd", "disks", "--namespace", NS])
            .unwrap();
    }

    /// Two of three nodes lose power permanently. No member is removed until that is certain.
    fn lose_the_quorum(&self) {
        self.etcdctl("db", &["put", "known", "yes"]);
        let (mut survivor, mut others) = (String::new(), Vec::new());
        for (pod, seen) in self.pods("db") {
            let member = pod.strip_suffix("-0").unwrap().to_owned();
            match text(&seen["spec"]["nodeName"]).as_str() {
                "node-1" => survivor = member,
                _ => others.push(member),
            }
        }
        assert_eq!(others.len(), 2, "the members do not stand on three nodes");
        for node in [2, 3] {
            self.k8s.crash_node(node).unwrap();
        }
        let is_lost = |status: &Value| status["phase"] == "QuorumLost";
        self.wait_status("db", "the quorum loss to be reported", LIMIT, is_lost);
        let shown = self.typed("docs/start/kubernetes.md", "get etcd db", &[]);
        assert!(shown.contains("QuorumLost"), "{shown}");
        let message = self.typed("docs/troubleshooting/lost-quorum.md", "Stalled", &[]);
        assert!(message.contains(" entry "), "{message}");
        let own: [(&str, &str); 3] = [
            ("db-0", &survivor),
            ("db-1", &others[0]),
            ("db-2", &others[1]),
        ];
        self.typed(
            "docs/troubleshooting/lost-quorum.md",
            "annotate etcd db cairn.dev/recover-quorum",
            &own,
        );
        self.k8s
            .wait_for("the refusal", LIMIT, || {
                let message = self.wait_condition("db", "Stalled", "True");
                Ok(message.contains("may still run").then_some(()))
            })
            .unwrap();
        for node in ["node-2", "node-3"] {
            let own = [("worker-2", node)];
            self.typed("docs/troubleshooting/lost-quorum.md", "out-of-service=", &own);
        }
        self.k8s
            .wait_for("the survivor", LIMIT * 2, || {
                let ready = self.status("db")["readyReplicas"].as_i64();
                Ok((ready > Some(0)).then_some(()))
            })
            .unwrap();
        self.etcdctl("db", &["put", "alone", "yes"]);
        for (number, node) in [(2, "node-2"), (3, "node-3")] {
            self.k8s.return_node(number).unwrap();
            let own = [("worker-2", node)];
            self.typed("docs/troubleshooting/lost-quorum.md", "out-of-service-", &own);
        }
        self.wait_ready("db", 3);
        let now = self.pods("db");
        assert!(now.contains_key(&format!("{survivor}-0")));
        for member in &others {
            assert!(
                !now.contains_key(&format!("{member}-0")),
                "{member} is back"
            );
            let claim = self.k8s.get(&["pvc", member, "--namespace", NS]).unwrap();
            let notes = &claim["metadata"]["annotations"];
            assert_eq!(notes["cairn.dev/retired-by"], "Recover");
        }
        for key in ["known", "alone"] {
            assert!(self.etcdctl("db", &["get", key]).contains("yes"), "{key}");
        }
    }

    /// Only a snapshot of the cluster is left. Watchers of old revisions get a compaction error.
    fn restore_from_a_snapshot(&self) {
        self.typed("docs/start/kubernetes.md", "etcdctl snapshot save", &[]);
        self.etcdctl("db", &["put", "late", "yes"]);
        self.typed("docs/start/kubernetes.md", "delete etcd db", &[]);
        self.wait_no_pods("db");
        self.typed("docs/troubleshooting/lost-quorum.md", "delete pvc", &[]);
        let spec = "{replicas: 1, storage: {size: 1Gi, storageClassName: local}}";
        self.try_apply(&cluster("db", spec)).unwrap();
        self.wait_ready("db", 1);
        let id = text(&self.status("db")["clusterID"]);
        self.typed("docs/troubleshooting/lost-quorum.md", ":true}}", &[]);
        self.typed("docs/troubleshooting/lost-quorum.md", "wait pod/db-0-0", &[]);
        let etcdutl = tool("etcdutl").display().to_string();
        let own: [(&str, &str); 1] = [("etcdutl", &etcdutl)];
        self.typed("docs/troubleshooting/lost-quorum.md", "snapshot restore", &own);
        let pod = pages::yaml("docs/troubleshooting/lost-quorum.md", "kind: Pod");
        let tools = self.k8s.get(&["pod", TOOLS, "--namespace", NS]).unwrap();
        let image = text(&tools["spec"]["containers"][0]["image"]);
        let pod = pod.replace("busybox", &image);
        fs::write(self.desk.path().join("restore.yaml"), pod).unwrap();
        self.typed("docs/troubleshooting/lost-quorum.md", "kubectl apply", &[]);
        self.typed("docs/troubleshooting/lost-quorum.md", "wait pod/restore", &[]);
        self.typed("docs/troubleshooting/lost-quorum.md", "rm -rf", &[]);
        self.typed("docs/troubleshooting/lost-quorum.md", "kubectl cp", &[]);
        self.typed("docs/troubleshooting/lost-quorum.md", "delete pod restore", &[]);
        self.typed("docs/troubleshooting/lost-quorum.md", "replicas", &[]);
        self.wait_ready("db", 3);
        assert_eq!(text(&self.status("db")["clusterID"]), id);
        assert!(self.etcdctl("db", &["get", "alone"]).contains("yes"));
        assert_eq!(self.etcdctl("db", &["get", "late"]), "");
        let flags = self.copy_client_files("db").join(" ");
        let message = self.shell(&format!("etcdctl {flags} watch --rev 2 late 2>&1; true"));
        assert!(message.contains("has been compacted"), "{message}");
    }
}
