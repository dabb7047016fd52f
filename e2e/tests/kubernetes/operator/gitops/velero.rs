//! Velero's server and commands. Its bucket and its snapshots are folders.

use std::{fs, os::unix::fs::symlink};

use e2e::{Process, tool};

use super::UNPROTECT;
use crate::kubernetes::operator::{Fixture, NS, TIMEOUT, TOOLS_POD};

impl Fixture {
    pub(super) fn start_velero(&self) -> Process {
        let [bucket, plugins] = ["bucket", "plugins"].map(|name| self.work_dir.path().join(name));
        fs::create_dir(bucket)
            .and(fs::create_dir(&plugins))
            .unwrap();
        fs::copy(tool("velero-folders"), plugins.join("velero-folders")).unwrap();
        symlink(tool("velero"), self.k8s.folder().join("bin/velero")).unwrap();
        let installed = self.k8s.script("velero install --crds-only").unwrap();
        assert!(installed.success, "{installed:?}");

        self.kubectl("create namespace velero");
        // A restore reads the name of its image.
        self.kubectl("create deployment velero --namespace=velero --image=velero --replicas=0");
        let root = self.work_dir.path().display();
        for (kind, more) in [
            (
                "BackupStorageLocation",
                "default: true, objectStorage: {bucket: bucket}",
            ),
            ("VolumeSnapshotLocation", ""),
        ] {
            let location = format!(
                "apiVersion: velero.io/v1\nkind: {kind}\nmetadata: {{name: default, namespace: velero}}\n\
                 spec: {{provider: cairn.test/folders, config: {{root: '{root}'}}, {more}}}"
            );
            self.try_apply(&location).unwrap();
        }
        self.start_controller(
            "velero",
            &["server", "--plugin-dir", plugins.to_str().unwrap()],
        )
    }

    pub(super) fn lose_and_restore_namespace(&self) {
        self.kubectl("wait --namespace=velero bsl/default --for=jsonpath={.status.phase}=Available --timeout=2m");
        assert_completed(&self.run_doc_command("docs/kubernetes/gitops.md", "velero backup", &[]));

        let volumes = self.kubectl("get pvc --output=jsonpath={.items[*].spec.volumeName}");
        self.patch("db", UNPROTECT);
        self.kubectl(&format!("delete namespace {NS} --timeout=4m"));
        self.kubectl(&format!("delete pv {volumes}"));

        assert_completed(&self.run_doc_command(
            "docs/kubernetes/gitops.md",
            "from-backup monday --wait",
            &[],
        ));
        self.k8s.wait_for_ready_pod(NS, TOOLS_POD, TIMEOUT).unwrap();
    }

    pub(super) fn restore_in_other_namespace(&self) {
        assert_completed(&self.run_doc_command(
            "docs/kubernetes/gitops.md",
            "namespace-mappings",
            &[],
        ));
        assert_eq!(self.kubectl("get pods --namespace=copy --output=name"), "");
    }
}

/// Velero also exits with 0 after a partial failure.
fn assert_completed(output: &str) {
    assert!(output.contains("with status: Completed"), "{output}");
}
