//! Specs that members cannot run with, full databases, damaged data, and external certificates.

use std::{fs, path::Path};

use e2e::{Authority, CertificateSpec};
use serde_json::{Value, json};

use crate::kubernetes::operator::{Fixture, NS, TIMEOUT, cluster_yaml, uid};

#[test]
#[ignore = "about ten minutes: make full SHARD=operator-settings"]
fn user_mistakes_are_reported_and_recoverable() {
    let fixture = Fixture::start();
    fixture.install_operator();
    let spec = "{replicas: 3, tls: {enabled: false}, storage: {size: 1Gi}, \
                repair: {diskGrace: 5s}, etcd: {quotaBackendBytes: 16Mi}}";
    fixture.try_apply(&cluster_yaml("db", spec)).unwrap();
    fixture.wait_ready_members("db", 3);
    fixture.check_failing_update_halts();
    fixture.fill_database();
    fixture.raise_false_corruption_alarm();
    fixture.damage_disk();
    fixture.move_wal_to_own_volume();
    fixture.change_to_tls();
    fixture.set_kubernetes_fields();
    fixture.bring_own_certificates();
}

impl Fixture {
    /// A rolling update to an image that does not exist stops at the first member, and the other two keep their pods.
    /// The condition names the image by its digest.
    fn check_failing_update_halts(&self) {
        let before = self.pods("db");
        let load = self.start_load("db");
        let digest = format!("sha256:{}", "0".repeat(64));
        let image = format!(r#"{{"repository":"cairn.test/none","digest":"{digest}"}}"#);
        self.patch("db", &format!(r#"{{"spec":{{"image":{image}}}}}"#));
        let message = self.wait_condition("db", "Stalled", "True");
        let image = format!("cairn.test/none@{digest}");
        assert!(message.contains(&image), "{message}");
        load.wait_for_requests(100);
        self.patch("db", r#"{"spec":{"image":null}}"#);
        self.wait_ready_members("db", 3);
        let after = self.pods("db");
        let unchanged = before
            .iter()
            .filter(|(name, pod)| after.get(*name).map(uid) == Some(uid(pod)));
        assert_eq!(unchanged.count(), 2, "the others were not left alone");
        load.stop_and_verify("a change is halted and undone");
    }

    /// Overwrites one key until its history fills the database. The space is reclaimed automatically.
    fn fill_database(&self) {
        let flags = self.prepare_etcdctl_flags("db").join(" ");
        let output = self.shell(&format!(
            "for i in $(seq 60); do head -c 1000000 /dev/urandom | base64 -w 0 | head -c 1000000 | \
             etcdctl {flags} put big 2>&1 | grep -m 1 exceeded && exit; done; true"
        ));
        assert!(output.contains("database space exceeded"), "{output}");
        self.wait_condition("db", "AlarmsClear", "True");
        self.etcdctl("db", &["del", "big"]);
        self.etcdctl("db", &["put", "room", "yes"]);
        self.wait_ready_members("db", 3);
    }

    /// Raises the alarm CORRUPT, which means that a member's keys differ from the others'. Here all members have the
    /// same keys, so the operator disarms it, and writes succeed again.
    fn raise_false_corruption_alarm(&self) {
        let hex_id = self.member_ids("db").into_iter().next().unwrap();
        let member_id = u64::from_str_radix(&hex_id, 16).unwrap();
        let body = format!(r#"{{"action":"ACTIVATE","memberID":"{member_id}","alarm":"CORRUPT"}}"#);
        let url = format!("http://db-client.{NS}.svc:2379/v3/maintenance/alarm");
        self.shell(&format!("wget -q -O - --post-data '{body}' {url}"));
        self.etcdctl("db", &["put", "sound", "yes"]);
        self.wait_ready_members("db", 3);
        assert_eq!(self.etcdctl("db", &["alarm", "list"]), "");
    }

    /// Overwrites a member's RocksDB manifest. The server reports the damage when it starts. In manual repair mode, the
    /// condition names the annotation that replaces the member.
    fn damage_disk(&self) {
        self.patch("db", r#"{"spec":{"repair":{"mode":"Manual"}}}"#);
        let damaged_member = self.any_follower("db");
        let path = self.volume_path(&damaged_member);
        let load = self.start_load("db");
        let corrupt_script =
            format!("for f in $(find {path} -name 'MANIFEST-*'); do echo spoilt > $f; done");
        let output = self.k8s.exec(&["sh", "-c", &corrupt_script]).unwrap();
        assert!(output.success, "{}", output.stderr);
        self.restart_member(&damaged_member);
        let message = self.wait_condition("db", "Stalled", "True");
        let annotation = format!("cairn.dev/replace={damaged_member}");
        assert!(message.contains(&annotation), "{message}");
        self.run_doc_command(
            "docs/kubernetes/repair.md",
            "cairn.dev/replace",
            &[("db-1", &damaged_member)],
        );
        self.wait_replaced("db", &damaged_member);
        load.stop_and_verify("a member's data are damaged");
    }

    /// All members are replaced by members with a second PVC for the WAL. Then one member loses its WAL, and its WAL
    /// PVC is deleted together with its data PVC.
    fn move_wal_to_own_volume(&self) {
        let refused = self.try_apply(&cluster_yaml("small", "{storage: {wal: {size: 100Mi}}}"));
        assert!(refused.unwrap_err().contains("at least 1Gi"));

        let before: Vec<String> = self.pods("db").into_keys().collect();
        let load = self.start_load("db");
        let spec = json!({ "spec": {
            // Otherwise the load fills the small database, and writes pause.
            "etcd": { "quotaBackendBytes": "128Mi" },
            "repair": { "mode": "Auto", "maxPerHour": 10 },
            "storage": { "wal": { "size": "1Gi" }, "retain": { "onReplace": "Delete" } },
        } });
        self.patch("db", &spec.to_string());
        let replaced = || {
            let pods = self.pods("db");
            let all_replaced = before.iter().all(|pod| !pods.contains_key(pod));
            Ok(all_replaced.then_some(()))
        };
        self.k8s
            .wait_for("new members", 3 * TIMEOUT, replaced)
            .unwrap();
        self.wait_ready_members("db", 3);

        // Check that a follower's WAL is only on its WAL volume, and remove it there.
        let member = self.any_follower("db");
        let wal_pvc = format!("{member}-wal");
        let data = self.volume_path(&member);
        let wal = self.volume_path(&wal_pvc);
        let remove_wal_script =
            format!("ls {wal}/wal/*.wal && test ! -e {data}/data/member/wal && rm -r {wal}/wal");
        let output = self.k8s.exec(&["sh", "-c", &remove_wal_script]).unwrap();
        assert!(output.success, "{}", output.stderr);
        self.restart_member(&member);
        let deleted = || {
            let is_deleted = self.k8s.get(&["pvc", &wal_pvc, "-n", NS]).is_err();
            Ok(is_deleted.then_some(()))
        };
        self.k8s.wait_for("its deletion", TIMEOUT, deleted).unwrap();
        self.wait_ready_members("db", 3);
        load.stop_and_verify("the WAL moves to volumes of its own, and one is lost");
    }

    /// Members serve both plaintext and TLS until a user confirms that all clients use TLS.
    fn change_to_tls(&self) {
        let load = self.start_load("db");
        self.patch("db", r#"{"spec":{"tls":{"enabled":true}}}"#);
        self.wait_tls("db", /* enabled */ true, "ChangingOver");
        load.stop_and_verify("a cluster changes to TLS");
        let load = self.start_load("db");
        self.run_doc_command("docs/kubernetes/tls.md", "cairn.dev/clients-moved", &[]);
        self.wait_tls("db", /* enabled */ true, /* change complete */ "");
        self.wait_ready_members("db", 3);
        load.stop_and_verify("clients that speak TLS only");
    }

    /// Sets fields that the operator passes on to Kubernetes, which validates them by its own rules.
    fn set_kubernetes_fields(&self) {
        let objects_matching = |selector: &str| {
            let kinds = "statefulset,service,configmap,secret,pdb,networkpolicy,pod";
            let selector = format!("cairn.dev/cluster=db,{selector}");
            let arguments = ["get", kinds, "-n", NS, "-l", &selector, "-o", "name"];
            self.k8s.kubectl_ok(&arguments).unwrap()
        };
        let wait_until_none_match = |selector: &str| {
            let none_match = || Ok(objects_matching(selector).is_empty().then_some(()));
            self.k8s.wait_for(selector, TIMEOUT, none_match).unwrap();
            self.wait_ready_members("db", 3);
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

        // Every object gets the common label, and loses it again when the fields are unset.
        self.patch("db", &spec.to_string());
        wait_until_none_match("team!=shop");
        // The Service is replaced, and is missing for a moment.
        self.kubectl("wait service/db-client --for=create --timeout=1m");
        assert_eq!(service()["spec"]["loadBalancerClass"], "example.com/none");
        assert_eq!(service()["spec"]["externalTrafficPolicy"], "Local");
        self.patch("db", r#"{"spec":{"commonLabels":null,"services":null}}"#);
        wait_until_none_match("team");
        assert_eq!(service()["spec"]["type"], "ClusterIP");
    }

    /// The operator validates a user's own certificates before any member gets them.
    fn bring_own_certificates(&self) {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        let authority = Authority::new("external");
        fs::write(folder.join("ca.crt"), authority.pem()).unwrap();
        let issue = |file: &str, name: &'static str, hosts: Vec<&'static str>| {
            let spec = CertificateSpec {
                name,
                hosts,
                ..CertificateSpec::default()
            };
            authority.issue(folder, file, &spec);
        };
        // The arguments are the file name, the common name and the host names.
        issue("root", "root", vec!["root"]);
        issue("wrong", "own", vec!["own.example.com"]);
        issue(
            "right",
            "own",
            vec!["*.own-peer.prod.svc", "own-client.prod.svc"],
        );

        self.apply_secret("own-ca", folder, &[("ca.crt", "ca.crt")]);
        self.apply_secret(
            "own-root",
            folder,
            &[("tls.crt", "root.crt"), ("tls.key", "root.key")],
        );
        self.apply_secret(
            "own-server",
            folder,
            &[("tls.crt", "wrong.crt"), ("tls.key", "wrong.key")],
        );

        // The server certificate lacks the name of the client Service, so no member is started.
        let spec = "{replicas: 1, storage: {size: 1Gi}, tls: {client: {secretRef: \
                    {server: own-server, trustedCA: own-ca, operatorClient: own-root}}}}";
        self.try_apply(&cluster_yaml("own", spec)).unwrap();
        let message = self.wait_condition("own", "TLSReady", "False");
        assert!(message.contains("own-client.prod.svc"), "{message}");
        assert!(self.pods("own").is_empty());

        // With a certificate for the right names, the cluster starts and serves clients.
        self.apply_secret(
            "own-server",
            folder,
            &[("tls.crt", "right.crt"), ("tls.key", "right.key")],
        );
        self.wait_ready_members("own", 1);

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

    /// Creates or updates a Secret. Each item of `files` is a key of the Secret and the file in `folder` with its value.
    fn apply_secret(&self, name: &str, folder: &Path, files: &[(&str, &str)]) {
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
