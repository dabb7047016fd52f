//! The disaster scenarios of `docs/kubernetes/backups.md`, with the commands of that page.

use std::{fs, thread::sleep, time::Duration};

use e2e::{Process, k8s::CONTROL, pages, tool};
use serde_json::{Value, json};

use crate::{
    backups::{now, s3_arguments},
    kubernetes::operator::{LIMIT, NS, Story, cluster, text},
};

const PAGE: &str = "docs/kubernetes/backups.md";

#[test]
#[ignore = "fifteen minutes: make full SHARD=operator-backups"]
fn deleted_keys_and_a_deleted_cluster_come_back() {
    let story = Story::begin();
    story.install(&[], "");
    // The restore in place then fills two volumes. The new cluster at the end has one for each member.
    let spec = "{replicas: 3, storage: {wal: {}}}";
    story.try_apply(&cluster("db", spec)).unwrap();
    story.wait_ready("db", 3);
    story.request(
        "EtcdBackup",
        "early",
        "{cluster: db}",
        "Failed",
        "no spec.backup",
    );
    story.request(
        "EtcdRestore",
        "typo",
        "{cluster: bd, to: {}}",
        "Failed",
        "no EtcdCluster bd",
    );
    story.back_up_to_a_volume();
    story.restore_deleted_keys_under_load();
    let address = format!("{CONTROL}:7070");
    let folder = story.desk.path();
    let _s3 = Process::of(
        story.k8s.command(tool("versitygw")),
        &folder.join("s3.log"),
        &s3_arguments(folder, &address),
        // The S3 server links temporary files through /proc/self, which it lacks in the mount namespace of the
        // Kubernetes.
        &[("VGW_DISABLE_OTMP", "true")],
    );
    story.back_up_to_a_bucket(&address);
    story.recreate_the_cluster(&address);
    story.restore_with_a_former_key_and_a_revoked_user();
    story.apply_the_first_manifests_again();
    // The finalizer for the last base does not block the deletion of a namespace.
    story
        .k8s
        .must(&["delete", "namespace", NS, "--timeout=3m"])
        .unwrap();
}

impl Story {
    /// Creates an EtcdBackup or EtcdRestore, and waits until it finishes.
    fn request(&self, kind: &str, name: &str, spec: &str, phase: &str, words: &str) {
        self.try_apply(&cluster(name, spec).replace("EtcdCluster", kind))
            .unwrap();
        let status = self.wait_request(kind, name);
        assert!(
            status["phase"] == phase && text(&status["message"]).contains(words),
            "{status}"
        );
    }

    fn wait_request(&self, kind: &str, name: &str) -> Value {
        let mut status = Value::Null;
        let ended = self.k8s.wait_for(name, LIMIT, || {
            status = self.k8s.get(&[kind, name, "--namespace", NS])?["status"].clone();
            Ok((status["phase"] == "Completed" || status["phase"] == "Failed").then_some(()))
        });
        ended.unwrap_or_else(|error| {
            panic!(
                "{error:#}: {status}\n{}\n{}",
                self.status("db"),
                self.operator_log()
            )
        });
        status
    }

    fn back_up_to_a_volume(&self) {
        let members = self.pods("db");
        self.etcdctl("db", &["put", "orders/1", "in the base"]);
        self.patch("db", &pages::yaml(PAGE, "size: 10Gi"));
        self.wait_condition("db", "BackupHealthy", "True");
        self.typed("docs/kubernetes/backups.md", "condition=BackupHealthy", &[]);
        self.wait_status("db", "a test restore", LIMIT, |status| {
            status["backup"]["lastVerified"].is_string()
        });
        let status = self.typed("docs/kubernetes/backups.md", ".status.backup", &[]);
        assert!(status.contains("recoverableFrom"), "{status}");
        self.try_apply(&pages::yaml(PAGE, "kind: EtcdBackup"))
            .unwrap();
        self.wait_request("EtcdBackup", "before-migration");
        let listed = self.typed("docs/kubernetes/backups.md", "get etcdbackups", &[]);
        assert_eq!(listed.matches("Completed").count(), 2, "{listed}");
        let wrong = "{cluster: db, to: {time: 2001-01-01T00:00:00Z}, skipSafetyBackup: true}";
        self.request(
            "EtcdRestore",
            "wrong",
            wrong,
            "Failed",
            "the first moment that can be restored",
        );
        self.assert_not_restarted(&members);
    }

    fn restore_deleted_keys_under_load(&self) {
        self.etcdctl("db", &["put", "orders/17", "paid"]);
        let orders = || self.etcdctl("db", &["get", "--prefix", "orders/"]);
        let (before, id) = (orders(), self.status("db")["clusterID"].clone());
        let writer = self.write_on("db");
        sleep(Duration::from_secs(2));
        let moment = now();
        sleep(Duration::from_secs(1));
        self.typed("docs/kubernetes/backups.md", "etcdctl del", &[]);
        assert_eq!(orders(), "");
        self.k8s
            .wait_for("the deletion in the archive", LIMIT, || {
                let log = self.typed("docs/kubernetes/backups.md", "backup log", &[]);
                Ok(log.contains("delete").then_some(()))
            })
            .unwrap();
        let request =
            pages::yaml(PAGE, "kind: EtcdRestore").replace("2026-12-24T18:00:00Z", &moment);
        fs::write(self.desk.path().join("undo.yaml"), request).unwrap();
        self.typed("docs/kubernetes/backups.md", "apply -f undo.yaml", &[]);
        let status = self.wait_request("EtcdRestore", "undo");
        assert_eq!(status["phase"], "Completed", "{status}");
        self.typed("docs/kubernetes/backups.md", "wait etcdrestore/undo", &[]);
        // Writes after the restored point are undone. The writer continues, and must lose no write from here on.
        self.shell("cd /tmp; : > answered; until [ -s answered ]; do sleep 1; done");
        assert_eq!(orders(), before);
        self.wait_ready("db", 3);
        writer.end();
        assert_ne!(self.status("db")["clusterID"], id);
        self.wait_status("db", "a new history", LIMIT, |now| {
            now["backup"]["history"] != status["previousHistory"]
        });
        self.wait_condition("db", "BackupHealthy", "True");
        let events = [
            "get",
            "events",
            "--namespace",
            NS,
            "--field-selector=involvedObject.kind=EtcdCluster",
        ];
        println!("{}", self.k8s.must(&events).unwrap());
    }

    fn back_up_to_a_bucket(&self, address: &str) {
        self.typed(
            "docs/kubernetes/backups.md",
            "generic s3",
            &[("=ID", "=key"), ("=SECRET", "=wrong")],
        );
        self.typed("docs/kubernetes/backups.md", "generic backup-key", &[]);
        let more = "    volume: null\n    beforeDeletion: true\n";
        self.patch(
            "db",
            &(with_endpoint(&pages::yaml(PAGE, "# the Secrets above"), address) + more),
        );
        self.wait_status("db", "the wrong credentials", LIMIT, |status| {
            status["conditions"]
                .to_string()
                .contains("SignatureDoesNotMatch")
        });
        let correct = r#"{"stringData":{"AWS_SECRET_ACCESS_KEY":"secret\n"}}"#;
        self.k8s
            .must(&[
                "patch",
                "secret",
                "s3",
                "--namespace",
                NS,
                "--patch",
                correct,
            ])
            .unwrap();
        self.wait_condition("db", "BackupHealthy", "True");
    }

    fn recreate_the_cluster(&self, address: &str) {
        self.etcdctl("db", &["put", "orders/18", "last"]);
        self.typed("docs/start/kubernetes.md", "delete etcd db", &[]);
        self.wait_no_pods("db");
        self.typed("docs/troubleshooting/lost-quorum.md", "delete pvc", &[]);
        self.k8s
            .get(&["pvc", "db-backup", "--namespace", NS])
            .unwrap();
        self.try_apply(&with_endpoint(
            &pages::yaml(PAGE, "kind: EtcdCluster"),
            address,
        ))
        .unwrap();
        self.patch("db", r#"{"spec":{"backup":{"beforeDeletion":true}}}"#);
        self.wait_ready("db", 3);
        let values = self.etcdctl("db", &["get", "--prefix", "orders/", "--print-value-only"]);
        assert_eq!(values, "in the base\npaid\nlast\n");
        self.wait_condition("db", "BackupHealthy", "True");
        let listed = self.k8s.must(&["get", "etcd", "--namespace", NS]).unwrap();
        assert!(listed.contains("Archiving"), "{listed}");
    }

    fn declare_user(&self, name: &str) {
        let user = cluster(name, "{cluster: db, certificate: {}}");
        self.try_apply(&user.replace("EtcdCluster", "EtcdUser"))
            .unwrap();
        self.wait_user(name, "AuthenticationOff");
    }

    fn restore_with_a_former_key_and_a_revoked_user(&self) {
        self.declare_user("stays");
        self.declare_user("leaves");
        self.request("EtcdBackup", "old-key", "{cluster: db}", "Completed", "");
        self.k8s
            .must(&["delete", "etcduser", "leaves", "--namespace", NS])
            .unwrap();

        let history = self.status("db")["backup"]["history"].clone();
        self.typed("docs/kubernetes/backups.md", "generic new-key", &[]);
        self.patch("db", &pages::yaml(PAGE, "# the key before"));
        self.wait_status("db", "a history with the new key", LIMIT, |status| {
            status["backup"]["history"] != history && status["backup"]["lastVerified"].is_string()
        });

        let request = "{cluster: db, backup: old-key}";
        self.request("EtcdRestore", "old-key", request, "Completed", "");
        self.wait_ready("db", 3);
        assert_eq!(self.etcdctl("db", &["user", "list"]), "stays\n");
        self.wait_condition("db", "BackupHealthy", "True");
    }

    /// As a GitOps tool does after the loss of a namespace.
    fn apply_the_first_manifests_again(&self) {
        let backup = self.object("db")["spec"]["backup"].clone();
        self.typed("docs/start/kubernetes.md", "delete etcd db", &[]);
        self.wait_no_pods("db");
        self.typed("docs/troubleshooting/lost-quorum.md", "delete pvc", &[]);
        self.k8s
            .must(&["delete", "etcduser", "stays", "--namespace", NS])
            .unwrap();

        let spec = json!({ "replicas": 3, "backup": backup });
        self.try_apply(&cluster("db", &spec.to_string())).unwrap();
        let message = self.wait_condition("db", "Stalled", "True");
        assert!(
            message.contains("has the backup of an earlier cluster"),
            "{message}"
        );
        self.patch(
            "db",
            r#"{"spec":{"bootstrap":{"onExistingBackup":"Restore"}}}"#,
        );
        self.wait_ready("db", 3);
        let value = self.etcdctl("db", &["get", "orders/18", "--print-value-only"]);
        assert_eq!(value, "last\n");
        self.declare_user("stays");
    }
}

/// The test's S3 server in place of Amazon's.
fn with_endpoint(yaml: &str, address: &str) -> String {
    assert!(yaml.contains("region: eu-central-1"));
    yaml.replace(
        "region: eu-central-1",
        &format!("endpoint: 'http://{address}'"),
    )
}
