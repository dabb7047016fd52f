//! The disaster scenarios of `docs/kubernetes/backups.md`, with the commands of that page.

use std::{fs, thread::sleep, time::Duration};

use e2e::{Process, k8s::CONTROL_PLANE_IP, pages, tool};
use serde_json::{Value, json};

use crate::{
    backups::{now, s3_arguments},
    kubernetes::operator::{Fixture, NS, TIMEOUT, cluster_yaml, text},
};

const PAGE: &str = "docs/kubernetes/backups.md";

#[test]
#[ignore = "fifteen minutes: make full SHARD=operator-backups"]
fn deleted_keys_and_cluster_are_restored() {
    let fixture = Fixture::start();
    fixture.install_operator();
    // With a separate WAL volume, the restore in place has two volumes to fill. The cluster that is recreated later has
    // one volume for each member.
    let spec = "{replicas: 3, storage: {wal: {}}}";
    fixture.try_apply(&cluster_yaml("db", spec)).unwrap();
    fixture.wait_ready_members("db", 3);

    // A backup of a cluster without `spec.backup` fails, and so does a restore of an unknown cluster.
    fixture.create_resource_expecting(
        "EtcdBackup",
        "early",
        "{cluster: db}",
        "Failed",
        "no spec.backup",
    );
    fixture.create_resource_expecting(
        "EtcdRestore",
        "typo",
        "{cluster: bd, to: {}}",
        "Failed",
        "no EtcdCluster bd",
    );

    fixture.back_up_to_volume();
    fixture.restore_deleted_keys_under_load();

    let s3_address = format!("{CONTROL_PLANE_IP}:7070");
    let folder = fixture.work_dir.path();
    let _s3 = Process::spawn(
        fixture.k8s.command(tool("versitygw")),
        &folder.join("s3.log"),
        &s3_arguments(folder, &s3_address),
        // The S3 server links temporary files through /proc/self, which it lacks in the mount namespace of the
        // Kubernetes.
        &[("VGW_DISABLE_OTMP", "true")],
    );

    fixture.back_up_to_bucket(&s3_address);
    fixture.recreate_cluster_from_bucket(&s3_address);
    fixture.restore_with_former_key_and_revoked_user();
    let google_address = format!("{CONTROL_PLANE_IP}:7071");
    let _google = Process::spawn(
        fixture.k8s.command(tool("gcs")),
        &folder.join("gcs.log"),
        &[google_address.clone(), s3_address],
        &[],
    );
    fixture.move_backups_to_google(&google_address);
    fixture.reapply_original_manifests();
    // The finalizer that waits for a last base backup does not block the deletion of a namespace.
    fixture
        .k8s
        .kubectl_ok(&["delete", "namespace", NS, "--timeout=3m"])
        .unwrap();
}

impl Fixture {
    /// Creates an EtcdBackup or EtcdRestore, and asserts that it ends in `phase` with a message containing `message`.
    pub(super) fn create_resource_expecting(
        &self,
        kind: &str,
        name: &str,
        spec: &str,
        phase: &str,
        message: &str,
    ) {
        self.try_apply(&cluster_yaml(name, spec).replace("EtcdCluster", kind))
            .unwrap();
        let status = self.wait_backup_or_restore(kind, name);
        assert!(
            status["phase"] == phase && text(&status["message"]).contains(message),
            "{status}"
        );
    }

    /// Waits until an EtcdBackup or EtcdRestore has completed or failed, and returns its status.
    pub(super) fn wait_backup_or_restore(&self, kind: &str, name: &str) -> Value {
        let mut status = Value::Null;
        let ended = self.k8s.wait_for(name, TIMEOUT, || {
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

    /// Enables backups to a volume, which restarts no member.
    fn back_up_to_volume(&self) {
        let pods_before = self.pods("db");
        self.etcdctl("db", &["put", "orders/1", "in the base"]);
        self.patch("db", &pages::yaml(PAGE, "size: 10Gi"));
        self.wait_condition("db", "BackupHealthy", "True");
        self.run_doc_command("docs/kubernetes/backups.md", "condition=BackupHealthy", &[]);
        self.wait_status("db", "a test restore", TIMEOUT, |status| {
            status["backup"]["lastVerified"].is_string()
        });
        let status = self.run_doc_command("docs/kubernetes/backups.md", ".status.backup", &[]);
        assert!(status.contains("recoverableFrom"), "{status}");

        self.try_apply(&pages::yaml(PAGE, "kind: EtcdBackup"))
            .unwrap();
        self.wait_backup_or_restore("EtcdBackup", "before-migration");
        let listed = self.run_doc_command("docs/kubernetes/backups.md", "get etcdbackups", &[]);
        // The two are the first base backup and the requested one.
        assert_eq!(listed.matches("Completed").count(), 2, "{listed}");

        // A restore to a time before the first backup fails.
        let too_early_spec =
            "{cluster: db, to: {time: 2001-01-01T00:00:00Z}, skipSafetyBackup: true}";
        self.create_resource_expecting(
            "EtcdRestore",
            "wrong",
            too_early_spec,
            "Failed",
            "the first moment that can be restored",
        );
        self.assert_not_restarted(&pods_before);
    }

    /// Undoes an accidental deletion by a restore to the time just before it.
    fn restore_deleted_keys_under_load(&self) {
        self.etcdctl("db", &["put", "orders/17", "paid"]);
        let orders = || self.etcdctl("db", &["get", "--prefix", "orders/"]);
        let before = orders();
        let old_cluster_id = self.status("db")["clusterID"].clone();
        let writer = self.start_writer("db");
        sleep(Duration::from_secs(2));
        let before_deletion = now();
        sleep(Duration::from_secs(1));

        self.run_doc_command("docs/kubernetes/backups.md", "cairn del", &[]);
        assert_eq!(orders(), "");
        self.k8s
            .wait_for("the deletion in the archive", TIMEOUT, || {
                let log = self.run_doc_command("docs/kubernetes/backups.md", "backup log", &[]);
                Ok(log.contains("delete").then_some(()))
            })
            .unwrap();

        let request =
            pages::yaml(PAGE, "name: undo,").replace("2026-12-24T18:00:00Z", &before_deletion);
        fs::write(self.work_dir.path().join("undo.yaml"), request).unwrap();
        self.run_doc_command("docs/kubernetes/backups.md", "apply -f undo.yaml", &[]);
        let restore_status = self.wait_backup_or_restore("EtcdRestore", "undo");
        assert_eq!(restore_status["phase"], "Completed", "{restore_status}");
        self.run_doc_command("docs/kubernetes/backups.md", "wait etcdrestore/undo", &[]);

        // The restore undid the writes after the restored time, so empty the writer's list of acknowledged keys. The
        // writer continues, and must lose no write from here on.
        self.shell("cd /tmp; : > answered; until [ -s answered ]; do sleep 1; done");
        assert_eq!(orders(), before);
        self.wait_ready_members("db", 3);
        writer.stop_and_verify();
        assert_ne!(self.status("db")["clusterID"], old_cluster_id);
        self.wait_status("db", "a new history", TIMEOUT, |status| {
            status["backup"]["history"] != restore_status["previousHistory"]
        });
        self.wait_condition("db", "BackupHealthy", "True");

        let events = [
            "get",
            "events",
            "--namespace",
            NS,
            "--field-selector=involvedObject.kind=EtcdCluster",
        ];
        println!("{}", self.k8s.kubectl_ok(&events).unwrap());
    }

    /// Moves the backups to an S3 bucket. A wrong secret key is reported in a condition, until it is corrected.
    fn back_up_to_bucket(&self, address: &str) {
        self.run_doc_command(
            "docs/kubernetes/backups.md",
            "generic s3",
            &[("=ID", "=key"), ("=SECRET", "=wrong")],
        );
        self.run_doc_command("docs/kubernetes/backups.md", "generic backup-key", &[]);
        let extra_fields = "    volume: null\n    beforeDeletion: true\n";
        self.patch(
            "db",
            &(with_endpoint(&pages::yaml(PAGE, "# the Secrets above"), address) + extra_fields),
        );
        self.wait_status("db", "the wrong credentials", TIMEOUT, |status| {
            status["conditions"]
                .to_string()
                .contains("SignatureDoesNotMatch")
        });

        let correct_key_patch = r#"{"stringData":{"AWS_SECRET_ACCESS_KEY":"secret\n"}}"#;
        self.k8s
            .kubectl_ok(&[
                "patch",
                "secret",
                "s3",
                "--namespace",
                NS,
                "--patch",
                correct_key_patch,
            ])
            .unwrap();
        self.wait_condition("db", "BackupHealthy", "True");
    }

    /// Deletes the cluster and its members' PVCs. A new cluster restores all keys from the bucket.
    fn recreate_cluster_from_bucket(&self, address: &str) {
        self.etcdctl("db", &["put", "orders/18", "last"]);
        self.run_doc_command("docs/start/kubernetes.md", "delete etcd db", &[]);
        self.wait_no_pods("db");
        self.run_doc_command("docs/troubleshooting/lost-quorum.md", "delete pvc", &[]);
        // The PVC with the earlier backups still exists.
        self.k8s
            .get(&["pvc", "db-backup", "--namespace", NS])
            .unwrap();
        self.try_apply(&with_endpoint(
            &pages::yaml(PAGE, "kind: EtcdCluster"),
            address,
        ))
        .unwrap();
        self.patch("db", r#"{"spec":{"backup":{"beforeDeletion":true}}}"#);
        self.wait_ready_members("db", 3);
        let values = self.etcdctl("db", &["get", "--prefix", "orders/", "--print-value-only"]);
        assert_eq!(values, "in the base\npaid\nlast\n");
        self.wait_condition("db", "BackupHealthy", "True");
        let listed = self
            .k8s
            .kubectl_ok(&["get", "etcd", "--namespace", NS])
            .unwrap();
        assert!(listed.contains("Archiving"), "{listed}");
    }

    fn declare_user(&self, name: &str) {
        let user = cluster_yaml(name, "{cluster: db, certificate: {}}");
        self.try_apply(&user.replace("EtcdCluster", "EtcdUser"))
            .unwrap();
        self.wait_user(name, "AuthenticationOff");
    }

    /// A backup can be restored after the encryption key has changed. A user that was deleted since stays deleted.
    fn restore_with_former_key_and_revoked_user(&self) {
        self.declare_user("stays");
        self.declare_user("leaves");
        self.create_resource_expecting("EtcdBackup", "old-key", "{cluster: db}", "Completed", "");
        self.k8s
            .kubectl_ok(&["delete", "etcduser", "leaves", "--namespace", NS])
            .unwrap();

        // A new encryption key starts a new backup history.
        let old_history = self.status("db")["backup"]["history"].clone();
        self.run_doc_command("docs/kubernetes/backups.md", "generic new-key", &[]);
        self.patch("db", &pages::yaml(PAGE, "# the key before"));
        self.wait_status("db", "a history with the new key", TIMEOUT, |status| {
            status["backup"]["history"] != old_history
                && status["backup"]["lastVerified"].is_string()
        });

        let spec = "{cluster: db, backup: old-key}";
        self.create_resource_expecting("EtcdRestore", "old-key", spec, "Completed", "");
        self.wait_ready_members("db", 3);
        assert_eq!(self.etcdctl("db", &["user", "list"]), "stays\n");
        self.wait_condition("db", "BackupHealthy", "True");
    }

    /// Continues the same archive through Google's API. The archiver's pod can check its location.
    fn move_backups_to_google(&self, address: &str) {
        let key_file = self.work_dir.path().join("key.json");
        std::fs::write(&key_file, crate::backups::clouds::google_key()).unwrap();
        let key_flag = format!("--from-file={}", key_file.display());
        self.k8s
            .kubectl_ok(&[
                "create",
                "secret",
                "generic",
                "google",
                &key_flag,
                "--namespace",
                NS,
            ])
            .unwrap();
        let gcs = json!({ "bucket": "backups", "endpoint": format!("http://{address}"), "credentialsSecretRef": { "name": "google" } });
        self.patch(
            "db",
            &json!({ "spec": { "backup": { "s3": null, "gcs": gcs } } }).to_string(),
        );
        self.k8s
            .kubectl_ok(&[
                "wait",
                "deploy/db-backup",
                "--namespace",
                NS,
                "--timeout=3m",
                "--for=jsonpath={.spec.template.spec.containers[0].env[0].name}=GOOGLE_BASE_URL",
            ])
            .unwrap();
        self.k8s
            .kubectl_ok(&[
                "rollout",
                "status",
                "deploy/db-backup",
                "--namespace",
                NS,
                "--timeout=3m",
            ])
            .unwrap();
        self.wait_condition("db", "BackupHealthy", "True");
        self.run_doc_command(
            "docs/kubernetes/backups.md",
            "backup check",
            &[("s3://", "gs://")],
        );
    }

    /// Applies the cluster's manifest again, as a GitOps tool does after the loss of a namespace. The cluster stalls on
    /// the existing backup, until the spec says to restore it.
    fn reapply_original_manifests(&self) {
        let backup = self.cluster_object("db")["spec"]["backup"].clone();
        self.run_doc_command("docs/start/kubernetes.md", "delete etcd db", &[]);
        self.wait_no_pods("db");
        self.run_doc_command("docs/troubleshooting/lost-quorum.md", "delete pvc", &[]);
        self.k8s
            .kubectl_ok(&["delete", "etcduser", "stays", "--namespace", NS])
            .unwrap();

        let spec = json!({ "replicas": 3, "backup": backup });
        self.try_apply(&cluster_yaml("db", &spec.to_string()))
            .unwrap();
        let message = self.wait_condition("db", "Stalled", "True");
        assert!(
            message.contains("has the backup of an earlier cluster"),
            "{message}"
        );
        self.patch(
            "db",
            r#"{"spec":{"bootstrap":{"onExistingBackup":"Restore"}}}"#,
        );
        self.wait_ready_members("db", 3);
        let value = self.etcdctl("db", &["get", "orders/18", "--print-value-only"]);
        assert_eq!(value, "last\n");
        self.declare_user("stays");
    }
}

/// Makes the page's YAML use the test's S3 server in place of Amazon's.
fn with_endpoint(yaml: &str, address: &str) -> String {
    assert!(yaml.contains("region: eu-central-1"));
    yaml.replace(
        "region: eu-central-1",
        &format!("endpoint: 'http://{address}'"),
    )
}
