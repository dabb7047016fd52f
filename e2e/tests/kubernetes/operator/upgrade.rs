//! Upgrades the chart from each released version, without any effect on clusters, and then their members.

use std::{fs, path::Path};

use e2e::{
    k8s,
    previous::{self, Release},
    programs,
};

use serde_json::{Value, json};

use crate::kubernetes::operator::{
    LIMIT, NS, OPERATOR_NS, OPERATOR_PODS, Story, cluster, text, uid,
};

#[test]
#[ignore = "about five minutes for each release: make full SHARD=operator-upgrade"]
fn released_operator_and_cluster_are_upgraded() {
    for release in previous::tried() {
        match ["cairn", "cairn-operator"].map(|name| release.program(name)) {
            [Some(server), Some(operator)] => take_over(release, [&server, &operator]),
            _ => println!("{} is not in this clone: not tried", release.commit()),
        }
    }
}

fn take_over(release: Release, programs: [&Path; 2]) {
    let story = Story::begin();
    let folder = tempfile::tempdir().unwrap();
    assert!(release.extract(folder.path()));
    let chart = folder.path().join("charts/cairn-operator");
    let metadata = fs::read_to_string(chart.join("Chart.yaml")).unwrap();
    let metadata: Value = serde_saphyr::from_str(&metadata).unwrap();
    let version = text(&metadata["appVersion"]);
    story.install_from(&chart.display().to_string(), &version, programs, &[], "");

    // The default would be the operator's own version, which `previous` changes.
    let spec = format!("{{replicas: 3, version: {version}, storage: {{size: 1Gi}}}}");
    story.try_apply(&cluster("db", &spec)).unwrap();
    story.wait_ready("db", 3);

    story.upgrade_the_chart(release, &version);
    story.watch_one_namespace();
}

impl Story {
    /// No member is restarted. The features of the new operator arrive with the new server, on request.
    fn upgrade_the_chart(&self, from: Release, old_version: &str) {
        let pods = self.pods("db");
        let has_tls = self.status("db")["tls"]["enabled"] == true;
        let load = self.load("db");
        let bin = programs();
        let operator = k8s::operator(&bin.join("cairn-operator")).unwrap();
        self.k8s.load_image(&operator).unwrap();

        // A release can have the version of this tree, and then both images have the same name.
        let flags = "--wait --timeout=4m --set=podAnnotations.image=new";
        self.typed(
            "docs/kubernetes/upgrade.md",
            "helm upgrade",
            &[("--wait", flags)],
        );
        self.wait_condition("db", "MembersUpdated", "True");
        self.wait_ready("db", 3);
        load.wait(100);
        self.assert_not_restarted(&pods);
        assert_eq!(self.status("db")["tls"]["enabled"], has_tls);
        assert_eq!(self.status("db")["version"], old_version);

        let server = k8s::cairn(&bin.join("cairn")).unwrap();
        self.k8s.load_image(&server).unwrap();
        let version = env!("CARGO_PKG_VERSION");
        if version == old_version {
            self.typed("docs/kubernetes/configuration.md", "cairn.dev/restart", &[]);
        } else {
            self.patch("db", &json!({"spec": {"version": version}}).to_string());
        }
        self.k8s
            .wait_for("all members to be restarted", 2 * LIMIT, || {
                let now = self.pods("db");
                let new = |(name, pod): (&String, &Value)| uid(pod) != uid(&pods[name]);
                Ok((now.len() == 3 && now.iter().all(new)).then_some(()))
            })
            .unwrap();
        self.wait_condition("db", "MembersUpdated", "True");
        self.wait_ready("db", 3);
        for pod in self.pods("db").values() {
            assert_eq!(pod["spec"]["containers"][0]["image"], server.reference());
        }

        if from == previous::oldest() {
            self.give_an_older_cluster_requests();
        }
        load.end("operator and members are upgraded");
    }

    /// An older cluster gets no resource requests until a user sets them.
    fn give_an_older_cluster_requests(&self) {
        let memory = |pod: &Value| {
            let resources = &pod["spec"]["containers"][0]["resources"];
            text(&resources["requests"]["memory"])
        };
        assert!(self.pods("db").values().all(|pod| memory(pod).is_empty()));
        self.typed("docs/kubernetes/configuration.md", "patch etcd db", &[]);
        self.k8s
            .wait_for("all members to have requests", 2 * LIMIT, || {
                let pods = self.pods("db");
                let all = pods.len() == 3 && pods.values().all(|pod| memory(pod) == "256Mi");
                Ok(all.then_some(()))
            })
            .unwrap();
        self.wait_ready("db", 3);
    }

    /// An operator that is limited to one namespace makes no forbidden request.
    fn watch_one_namespace(&self) {
        self.k8s
            .helm(&["uninstall", "cairn-operator", OPERATOR_NS, "--wait"])
            .unwrap();
        let watched =
            format!("--wait --timeout=4m '--set=crds.enabled=false,watchNamespaces={{{NS}}}'");
        let own: [(&str, &str); 2] = [("REGISTRY", "cairn.test"), ("--wait", &watched)];
        self.typed(
            "docs/start/kubernetes.md",
            "helm install cairn-operator",
            &own,
        );
        let one = [("replicas=5", "replicas=1")];
        self.typed("docs/kubernetes/configuration.md", "scale etcd/db", &one);
        self.wait_ready("db", 1);
        let log = self
            .k8s
            .kubectl_ok(&["logs", OPERATOR_NS, OPERATOR_PODS, "--tail=-1"])
            .unwrap();
        assert!(log.contains("db"), "{log}");
        assert!(!log.to_lowercase().contains("forbidden"), "{log}");
    }
}
