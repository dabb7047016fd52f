//! Node crashes, and network partitions during which the node's members keep running.

use crate::kubernetes::operator::{LIMIT, NS, Story, cluster, text, uid};

#[test]
#[ignore = "about ten minutes: make full SHARD=operator-nodes"]
fn members_outlive_their_nodes() {
    let story = Story::begin();
    // The operator and the tools stay on a node that never fails.
    let first = r#"--set=nodeSelector.kubernetes\.io/hostname=node-1"#;
    story.install(&[first], "nodeName: node-1");
    let spec = "{replicas: 3, storage: {size: 1Gi, retain: {onReplace: 0s}}}";
    story.try_apply(&cluster("db", spec)).unwrap();
    story.wait_ready("db", 3);
    story.lose_a_node_for_a_moment();
    story.rotate_cas_with_a_member_down();
    story.replace_a_leaked_ca();
    story.cut_a_node_off();
}

impl Story {
    /// The member that runs on a node.
    fn member_on(&self, node: &str) -> String {
        let pods = self.pods("db");
        let mut pods = pods.iter();
        let there = pods.find(|(_, pod)| pod["spec"]["nodeName"] == node);
        let (pod, _) = there.unwrap_or_else(|| panic!("no member is on {node}"));
        pod.strip_suffix("-0").unwrap().to_owned()
    }

    fn wait_members(&self, ready: i64) {
        let what = format!("{ready} members to be ready");
        self.wait_status("db", &what, LIMIT, |status| {
            status["readyReplicas"] == ready
        });
    }

    /// The node returns before its member is replaced.
    fn lose_a_node_for_a_moment(&self) {
        let ids = self.member_ids("db");
        let load = self.load("db");
        load.wait(50);
        self.k8s.crash_node(2).unwrap();
        self.wait_members(2);
        load.wait(50);
        self.k8s.return_node(2).unwrap();
        self.wait_ready("db", 3);
        load.end("a node crashes and comes back");
        assert_eq!(self.member_ids("db"), ids, "the members changed");
    }

    /// No member presents a certificate that another one does not trust. The member that is down lacks the new CA, so
    /// no certificate of that CA is used until it returns.
    fn rotate_cas_with_a_member_down(&self) {
        self.k8s.crash_node(2).unwrap();
        self.wait_members(2);
        let load = self.load("db");
        self.typed("docs/kubernetes/tls.md", "cairn.dev/rotate-ca", &[]);
        let stage = |side: &str| text(&self.status("db")["tls"][side]["rotation"]);
        self.k8s
            .wait_for("the new CAs", LIMIT, || {
                Ok((stage("peerCA") == "Announcing").then_some(()))
            })
            .unwrap();
        load.wait(500);
        assert_eq!(stage("peerCA"), "Announcing");
        assert_eq!(stage("clientCA"), "Announcing");
        load.renew("db");
        self.typed("docs/kubernetes/tls.md", "cairn.dev/clients-trust", &[]);
        self.k8s.return_node(2).unwrap();
        let what = "the new CAs to sign all that is shown";
        self.wait_status("db", what, 4 * LIMIT, |status| {
            let stage = |side: &str| text(&status["tls"][side]["rotation"]);
            stage("peerCA").is_empty() && stage("clientCA") == "Retiring"
        });
        self.wait_ready("db", 3);
        load.end("CAs are replaced, with a member down at first");
    }

    /// A few minutes later, all certificates of the leaked CA are rejected, including client certificates.
    fn replace_a_leaked_ca(&self) {
        let old = self
            .copy_client_files("db")
            .join(" ")
            .replace("/tmp/db/", "/tmp/old/");
        self.shell("cp -r /tmp/db /tmp/old");
        let leaked = self.status("db")["tls"]["clientCA"]["name"].clone();
        self.typed("docs/kubernetes/tls.md", "cairn.dev/leaked-ca", &[]);
        let what = "the leaked CA to be trusted no longer";
        self.wait_status("db", what, 4 * LIMIT, |status| {
            let ca = &status["tls"]["clientCA"];
            ca["name"] != leaked && ca["rotation"].is_null()
        });
        self.wait_ready("db", 3);
        self.etcdctl("db", &["put", "leaked", "no more"]);
        let try_old = format!("etcdctl {old} --command-timeout=5s get leaked || echo refused");
        assert!(self.shell(&try_old).contains("refused"));
    }

    /// The partitioned member keeps running, and is replaced on another node. When its node returns, it learns that it
    /// was removed.
    fn cut_a_node_off(&self) {
        self.patch("db", r#"{"spec":{"repair":{"unreachableTimeout":"20s"}}}"#);
        let old = self.member_on("node-3");
        let load = self.load("db");
        load.wait(50);
        self.k8s.cut_node(3).unwrap();
        let pod = format!("{old}-0");
        let what = "another member to take its place";
        self.wait_status("db", what, 3 * LIMIT, |status| {
            // Its pod cannot terminate while its node is unreachable.
            let members = status["members"].as_array().into_iter().flatten();
            let mut voters = members.filter(|member| member["role"] != "None");
            status["readyReplicas"] == 3 && !voters.any(|member| member["name"] == old.as_str())
        });
        load.wait(50);
        self.k8s.join_node(3).unwrap();
        self.k8s
            .wait_for("the old member's pod to end", LIMIT, || {
                let found = self.k8s.kubectl(&["get", "pod", &pod, "--namespace", NS])?;
                Ok(found.stderr.contains("NotFound").then_some(()))
            })
            .unwrap();
        self.wait_ready("db", 3);
        load.end("a node is cut off, and its member replaced");
        let own = uid(&self.object("db"));
        self.k8s
            .wait_for("the old disk to go", LIMIT, || {
                Ok((self.claims(&own) == 3).then_some(()))
            })
            .unwrap();
    }
}
