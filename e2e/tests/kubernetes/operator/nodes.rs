//! Node crashes, and network partitions during which the node's members keep running.

use crate::kubernetes::operator::{Fixture, NS, TIMEOUT, cluster_yaml, text, uid};

#[test]
#[ignore = "about ten minutes: make full SHARD=operator-nodes"]
fn cluster_survives_node_crashes_and_partitions() {
    let fixture = Fixture::start();
    // The operator and the tools stay on a node that never fails.
    let operator_on_node_1 = r#"--set=nodeSelector.kubernetes\.io/hostname=node-1"#;
    let tools_on_node_1 = "nodeName: node-1";
    fixture.install_operator_with(&[operator_on_node_1], tools_on_node_1);
    let spec = "{replicas: 3, storage: {size: 1Gi, retain: {onReplace: 0s}}}";
    fixture.try_apply(&cluster_yaml("db", spec)).unwrap();
    fixture.wait_ready_members("db", 3);
    fixture.crash_node_briefly();
    fixture.rotate_cas_with_member_down();
    fixture.replace_leaked_ca();
    fixture.partition_node();
}

#[test]
#[ignore = "three minutes: make full SHARD=operator-unhealthy"]
fn member_with_slow_disk_leaves_the_service_and_is_replaced() {
    let fixture = Fixture::start();
    fixture.install_operator();
    fixture
        .try_apply(&cluster_yaml("db", "{replicas: 3, storage: {size: 1Gi}}"))
        .unwrap();
    fixture.wait_ready_members("db", 3);
    let load = fixture.start_load("db");
    load.wait_for_requests(50);

    let pod_uid = uid(&fixture.pods("db")["db-0-0"]);
    let server = std::fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .find(|process| {
            let read =
                |name| std::fs::read_to_string(process.path().join(name)).unwrap_or_default();
            read("comm") == "cairn\n" && read("mountinfo").contains(&pod_uid)
        });
    let pid = server
        .unwrap()
        .file_name()
        .to_str()
        .unwrap()
        .parse()
        .unwrap();
    let folder = tempfile::tempdir().unwrap();
    let _slow = e2e::availability::delay_syncs(pid, 600, folder.path());
    fixture.wait_status("db", "the verdict", TIMEOUT, |status| {
        status["members"][0]["drainReason"] == "SlowDisk"
    });
    let is_unready =
        || fixture.pods("db")["db-0-0"]["status"]["containerStatuses"][0]["ready"] == false;
    fixture
        .k8s
        .wait_for("an unready pod", TIMEOUT, || Ok(is_unready().then_some(())))
        .unwrap();

    fixture.patch("db", r#"{"spec":{"repair":{"unreachableTimeout":"20s"}}}"#);
    fixture.wait_replaced("db", "db-0");
    load.stop_and_verify("a member's disk is slow");
}

impl Fixture {
    /// The member that runs on a node.
    fn member_on(&self, node: &str) -> String {
        let pods = self.pods("db");
        let found = pods.iter().find(|(_, pod)| pod["spec"]["nodeName"] == node);
        let (pod, _) = found.unwrap_or_else(|| panic!("no member is on {node}"));
        pod.strip_suffix("-0").unwrap().to_owned()
    }

    fn wait_status_ready_replicas(&self, ready: i64) {
        let what = format!("{ready} members to be ready");
        self.wait_status("db", &what, TIMEOUT, |status| {
            status["readyReplicas"] == ready
        });
    }

    /// Node 2 crashes, and returns before its member is replaced. The other two members keep serving.
    fn crash_node_briefly(&self) {
        let ids = self.member_ids("db");
        let load = self.start_load("db");
        load.wait_for_requests(50);
        self.k8s.crash_node(2).unwrap();
        self.wait_status_ready_replicas(2);
        load.wait_for_requests(50);
        self.k8s.restart_node(2).unwrap();
        self.wait_ready_members("db", 3);
        load.stop_and_verify("a node crashes and comes back");
        assert_eq!(self.member_ids("db"), ids, "the members changed");
    }

    /// No member presents a certificate that another one does not trust. The member that is down lacks the new CA, so
    /// no certificate of that CA is used until it returns.
    fn rotate_cas_with_member_down(&self) {
        self.k8s.crash_node(2).unwrap();
        self.wait_status_ready_replicas(2);
        let load = self.start_load("db");
        self.run_doc_command("docs/kubernetes/tls.md", "cairn.dev/rotate-ca", &[]);
        let stage = |side: &str| text(&self.status("db")["tls"][side]["rotation"]);
        self.k8s
            .wait_for("the new CAs", TIMEOUT, || {
                Ok((stage("peerCA") == "Announcing").then_some(()))
            })
            .unwrap();
        // While the member is down, neither rotation gets beyond announcing its new CA.
        load.wait_for_requests(500);
        assert_eq!(stage("peerCA"), "Announcing");
        assert_eq!(stage("clientCA"), "Announcing");

        // The clients get the new CA bundle, and the member returns. Then both rotations advance.
        load.update_certificates("db");
        self.run_doc_command("docs/kubernetes/tls.md", "cairn.dev/clients-trust", &[]);
        self.k8s.restart_node(2).unwrap();
        let what = "the new CAs to sign all that is shown";
        self.wait_status("db", what, 4 * TIMEOUT, |status| {
            let stage = |side: &str| text(&status["tls"][side]["rotation"]);
            stage("peerCA").is_empty() && stage("clientCA") == "Retiring"
        });
        self.wait_ready_members("db", 3);
        load.stop_and_verify("CAs are replaced, with a member down at first");
    }

    /// A user reports the CA as leaked. A few minutes later all its certificates are rejected, also those of clients.
    fn replace_leaked_ca(&self) {
        // Keep a copy of the client files, which the leaked CA has signed.
        let old_flags = self
            .prepare_etcdctl_flags("db")
            .join(" ")
            .replace("/tmp/db/", "/tmp/old/");
        self.shell("cp -r /tmp/db /tmp/old");
        let leaked = self.status("db")["tls"]["clientCA"]["name"].clone();
        self.run_doc_command("docs/kubernetes/tls.md", "cairn.dev/leaked-ca", &[]);
        let what = "the leaked CA to be trusted no longer";
        self.wait_status("db", what, 4 * TIMEOUT, |status| {
            let ca = &status["tls"]["clientCA"];
            ca["name"] != leaked && ca["rotation"].is_null()
        });
        self.wait_ready_members("db", 3);
        self.etcdctl("db", &["put", "leaked", "no more"]);
        let get_with_old_files =
            format!("etcdctl {old_flags} --command-timeout=5s get leaked || echo refused");
        assert!(self.shell(&get_with_old_files).contains("refused"));
    }

    /// The partitioned member keeps running, and is replaced on another node. When its node returns, it learns that it
    /// was removed.
    fn partition_node(&self) {
        self.patch("db", r#"{"spec":{"repair":{"unreachableTimeout":"20s"}}}"#);
        let old_member = self.member_on("node-3");
        let load = self.start_load("db");
        load.wait_for_requests(50);
        self.k8s.partition_node(3).unwrap();
        let pod = format!("{old_member}-0");
        let what = "another member to take its place";
        self.wait_status("db", what, 3 * TIMEOUT, |status| {
            // Check the status, not the pods: the old member's pod cannot terminate while its node is unreachable.
            let members = status["members"].as_array().into_iter().flatten();
            let mut voters = members.filter(|member| member["role"] != "None");
            status["readyReplicas"] == 3
                && !voters.any(|member| member["name"] == old_member.as_str())
        });

        load.wait_for_requests(50);
        self.k8s.heal_partition(3).unwrap();
        self.k8s
            .wait_for("the old member's pod to end", TIMEOUT, || {
                let found = self.k8s.kubectl(&["get", "pod", &pod, "--namespace", NS])?;
                Ok(found.stderr.contains("NotFound").then_some(()))
            })
            .unwrap();
        self.wait_ready_members("db", 3);
        load.stop_and_verify("a node is cut off, and its member replaced");

        let cluster_uid = uid(&self.cluster_object("db"));
        self.k8s
            .wait_for("the old disk to go", TIMEOUT, || {
                Ok((self.count_pvcs(&cluster_uid) == 3).then_some(()))
            })
            .unwrap();
    }
}
