//! Specs that members cannot run with, full databases, damaged data, and external certificates.

use std::{fs, path::Path};

use e2e::{Authority, Issue};
use serde_json::{Value, json};

use crate::kubernetes::operator::{LIMIT, NS, Story, cluster, uid};

#[test]
#[ignore = "about ten minutes: make full SHARD=operator-settings"]
fn user_mistakes_are_reported_and_recoverable() {
    let story = Story::begin();
    story.install(&[], "");
    let spec = "{replicas: 3, tls: {enabled: false}, storage: {size: 1Gi}, \
                repair: {diskGrace: 5s}, etcd: {quotaBackendBytes: 16Mi}}";
    story.try_apply(&cluster("db", spec)).unwrap();
    story.wait_ready("db", 3);
    story.halt_a_failing_update();
    story.fill_the_database();
    story.raise_a_false_alarm();
    story.damage_a_disk();
    story.move_the_wal();
    story.change_to_tls();
    story.use_the_types_of_kubernetes();
    story.bring_own_certificates();
}

impl Story {
    /// The first updated member does not start, and the others are not updated. An image with a known digest is pulled
    /// by that digest.
    fn halt_a_failing_update(&self) {
        let before = self.pods("db");
        let load = self.load("db");
        let digest = format!("sha256:{}", "0".repeat(64));
        let image = format!(r#"{{"repository":"cairn.test/none","digest":"{digest}"}}"#);
        self.patch("db", &format!(r#"{{"spec":{{"image":{image}}}}}"#));
        let message = self.wait_condition("db", "Stalled", "True");
        let image = format!("cairn.test/none@{digest}");
        assert!(message.contains(&image), "{message}");
        load.wait(100);
        self.patch("db", r#"{"spec":{"image":null}}"#);
        self.wait_ready("db", 3);
        let now = self.pods("db");
        let same = before
            .iter()
            .filter(|(name, pod)| now.get(*name).map(uid) == Some(uid(pod)));
        assert_eq!(same.count(), 2, "the others were not left alone");
        load.end("a change is halted and undone");
    }

    /// Overwrites one key until its history fills the database. The space is reclaimed automatically.
    fn fill_the_database(&self) {
        let flags = self.copy_client_files("db").join(" ");
        let output = self.shell(&format!(
            "for i in $(seq 60); do head -c 1000000 /dev/urandom | base64 -w 0 | head -c 1000000 | \
             etcdctl {flags} put big 2>&1 | grep -m 1 exceeded && exit; done; true"
        ));
        assert!(output.contains("database space exceeded"), "{output}");
        self.wait_condition("db", "AlarmsClear", "True");
        self.etcdctl("db", &["del", "big"]);
        self.etcdctl("db", &["put", "room", "yes"]);
        self.wait_ready("db", 3);
    }

    /// The alarm means that a member's keys differ from the others'. Here all are equal, so the alarm is disarmed.
    fn raise_a_false_alarm(&self) {
        let member = self.member_ids("db").into_iter().next().unwrap();
        let member = u64::from_str_radix(&member, 16).unwrap();
        let body = format!(r#"{{"action":"ACTIVATE","memberID":"{member}","alarm":"CORRUPT"}}"#);
        let url = format!("http://db-client.{NS}.svc:2379/v3/maintenance/alarm");
        self.shell(&format!("wget -q -O - --post-data '{body}' {url}"));
        self.etcdctl("db", &["put", "sound", "yes"]);
        self.wait_ready("db", 3);
        assert_eq!(self.etcdctl("db", &["alarm", "list"]), "");
    }

    /// The server reports the damage when it starts. In manual repair mode, the condition names the annotation that
    /// replaces the member.
    fn damage_a_disk(&self) {
        self.patch("db", r#"{"spec":{"repair":{"mode":"Manual"}}}"#);
        let damaged_member = self.a_follower("db");
        let path = self.disk_of(&damaged_member);
        let load = self.load("db");
        let spoil =
            format!("for f in $(find {path} -name 'MANIFEST-*'); do echo spoilt > $f; done");
        let done = self.k8s.exec(&["sh", "-c", &spoil]).unwrap();
        assert!(done.ok, "{}", done.stderr);
        self.restart(&damaged_member);
        let message = self.wait_condition("db", "Stalled", "True");
        let asked = format!("cairn.dev/replace={damaged_member}");
        assert!(message.contains(&asked), "{message}");
        self.typed(
            "docs/kubernetes/configuration.md",
            "cairn.dev/replace",
            &[("db-1", &damaged_member)],
        );
        self.wait_replaced("db", &damaged_member);
        load.end("a member's data are damaged");
    }

    /// Each member gets a second PVC. Then one of these is emptied, and Kubernetes deletes it with its data PVC.
    fn move_the_wal(&self) {
        let refused = self.try_apply(&cluster("small", "{storage: {wal: {size: 100Mi}}}"));
        assert!(refused.unwrap_err().contains("at least 1Gi"));
        let before: Vec<String> = self.pods("db").into_keys().collect();
        let load = self.load("db");
        let spec = json!({ "spec": {
            // Otherwise the load fills the small database, and writes pause.
            "etcd": { "quotaBackendBytes": "128Mi" },
            "repair": { "mode": "Auto", "maxPerHour": 10 },
            "storage": { "wal": { "size": "1Gi" }, "retain": { "onReplace": "Delete" } },
        } });
        self.patch("db", &spec.to_string());
        let replaced = || {
            let pods = self.pods("db");
            Ok(before
                .iter()
                .all(|pod| !pods.contains_key(pod))
                .then_some(()))
        };
        self.k8s
            .wait_for("new members", 3 * LIMIT, replaced)
            .unwrap();
        self.wait_ready("db", 3);
        let member = self.a_follower("db");
        let claim = format!("{member}-wal");
        let (data, wal) = (self.disk_of(&member), self.disk_of(&claim));
        let empty =
            format!("ls {wal}/wal/*.wal && test ! -e {data}/data/member/wal && rm -r {wal}/wal");
        let done = self.k8s.exec(&["sh", "-c", &empty]).unwrap();
        assert!(done.ok, "{}", done.stderr);
        self.restart(&member);
        let deleted = || {
            Ok(self
                .k8s
                .get(&["pvc", &claim, "-n", NS])
                .is_err()
                .then_some(()))
        };
        self.k8s.wait_for("its deletion", LIMIT, deleted).unwrap();
        self.wait_ready("db", 3);
        load.end("the WAL moves to volumes of its own, and one is lost");
    }

    fn change_to_tls(&self) {
        let load = self.load("db");
        self.patch("db", r#"{"spec":{"tls":{"enabled":true}}}"#);
        self.wait_tls("db", true, "ChangingOver");
        load.end("a cluster changes to TLS");
        let load = self.load("db");
        self.typed("docs/kubernetes/tls.md", "cairn.dev/clients-moved", &[]);
        self.wait_tls("db", true, "");
        self.wait_ready("db", 3);
        load.end("clients that speak TLS only");
    }

    /// Fields that the operator passes on to Kubernetes, which has rules of its own for them.
    fn use_the_types_of_kubernetes(&self) {
        let labelled = |selector: &str| {
            let kinds = "statefulset,service,configmap,secret,pdb,networkpolicy,pod";
            let selector = format!("cairn.dev/cluster=db,{selector}");
            let words = ["get", kinds, "-n", NS, "-l", &selector, "-o", "name"];
            self.k8s.must(&words).unwrap()
        };
        let wait_for_none = |selector: &str| {
            let none = || Ok(labelled(selector).is_empty().then_some(()));
            self.k8s.wait_for(selector, LIMIT, none).unwrap();
            self.wait_ready("db", 3);
        };
        let service = || self.k8s.get(&["service", "db-client", "-n", NS]).unwrap();
        let spec = json!({ "spec": {
            "commonLabels": { "team": "shop" },
            "etcd": { "autoCompaction": { "retention": "1h" } },
            "pod": {
                "topologySpreadConstraints": [
                    { "maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "ScheduleAnyway" },
                ],
                "affinity": { "nodeAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": [
                    { "matchExpressions": [{ "key": "kubernetes.io/os", "operator": "In", "values": ["linux"] }] },
                ] } } },
                "securityContext": {
                    "runAsNonRoot": true, "runAsUser": 65532, "fsGroup": 65532, "seccompProfile": { "type": "RuntimeDefault" },
                },
            },
            "services": { "client": {
                "type": "LoadBalancer",
                "loadBalancerClass": "example.com/none",
                "loadBalancerSourceRanges": ["10.0.0.0/8"],
                "externalTrafficPolicy": "Local",
            } },
        } });
        self.patch("db", &spec.to_string());
        wait_for_none("team!=shop");
        assert_eq!(service()["spec"]["loadBalancerClass"], "example.com/none");
        assert_eq!(service()["spec"]["externalTrafficPolicy"], "Local");
        self.patch("db", r#"{"spec":{"commonLabels":null,"services":null}}"#);
        wait_for_none("team");
        assert_eq!(service()["spec"]["type"], "ClusterIP");
    }

    /// The certificates are validated before any member gets them.
    fn bring_own_certificates(&self) {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        let authority = Authority::new("external");
        fs::write(folder.join("ca.crt"), authority.pem()).unwrap();
        let issue = |file: &str, name: &'static str, hosts: Vec<&'static str>| {
            let issue = Issue {
                name,
                hosts,
                ..Issue::default()
            };
            authority.issue(folder, file, &issue);
        };
        issue("root", "root", vec!["root"]);
        issue("wrong", "own", vec!["own.example.com"]);
        issue(
            "right",
            "own",
            vec!["*.own-peer.prod.svc", "own-client.prod.svc"],
        );
        self.secret("own-ca", folder, &[("ca.crt", "ca.crt")]);
        self.secret(
            "own-root",
            folder,
            &[("tls.crt", "root.crt"), ("tls.key", "root.key")],
        );
        self.secret(
            "own-server",
            folder,
            &[("tls.crt", "wrong.crt"), ("tls.key", "wrong.key")],
        );
        let spec = "{replicas: 1, storage: {size: 1Gi}, tls: {client: {secretRef: \
                    {server: own-server, trustedCA: own-ca, operatorClient: own-root}}}}";
        self.try_apply(&cluster("own", spec)).unwrap();
        let message = self.wait_condition("own", "TLSReady", "False");
        assert!(message.contains("own-client.prod.svc"), "{message}");
        assert!(self.pods("own").is_empty());
        self.secret(
            "own-server",
            folder,
            &[("tls.crt", "right.crt"), ("tls.key", "right.key")],
        );
        self.wait_ready("own", 1);
        let mut etcdctl = self.k8s.program("etcdctl");
        etcdctl.arg("--endpoints=https://own-client.prod.svc:2379");
        for (flag, file) in [
            ("cacert", "ca.crt"),
            ("cert", "root.crt"),
            ("key", "root.key"),
        ] {
            etcdctl.arg(format!("--{flag}={}", folder.join(file).display()));
        }
        let output = etcdctl.args(["put", "own", "yes"]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    /// Creates or updates a Secret from files.
    fn secret(&self, name: &str, folder: &Path, files: &[(&str, &str)]) {
        let files = files.iter().map(|(key, file)| {
            let content = fs::read_to_string(folder.join(file)).unwrap();
            ((*key).to_owned(), Value::String(content))
        });
        let secret = serde_json::json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": { "name": name, "namespace": NS },
            "stringData": Value::Object(files.collect()),
        });
        self.k8s.apply(&secret.to_string()).unwrap();
    }
}
