//! The PVC for a member's write-ahead log, and its place in pods.

use k8s_openapi::{
    api::core::v1::{
        PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, PodSpec, Volume, VolumeMount,
    },
    apimachinery::pkg::apis::meta::v1::OwnerReference,
};
use serde_json::json;

use super::{Desired, SpecError, member_pvc, parse_object};

/// The volume's name in pods.
const WAL_VOLUME_NAME: &str = "wal";
/// Mount path of the PVC. The WAL is in a subdirectory: the server creates it by a rename, which a mount point forbids.
const WAL_MOUNT_PATH: &str = "/var/lib/cairn-wal";

impl Desired<'_> {
    /// The owner reference of a WAL PVC: the member's data PVC.
    pub fn wal_owner(&self, number: i64, data_pvc_uid: &str) -> OwnerReference {
        OwnerReference {
            api_version: "v1".to_owned(),
            kind: "PersistentVolumeClaim".to_owned(),
            name: self.names.member(number),
            uid: data_pvc_uid.to_owned(),
            ..OwnerReference::default()
        }
    }

    /// A member's WAL PVC. If `spec.storage.wal` was removed after the data PVC was created, the member still needs
    /// one. It then gets the default size and StorageClass, and the member is replaced later.
    pub fn wal_volume(
        &self,
        number: i64,
        data_pvc_uid: &str,
    ) -> Result<PersistentVolumeClaim, SpecError> {
        let wal = self.spec.storage.wal.clone().unwrap_or_default();
        let labels = self.names.member_labels(number);
        let mut metadata = self.metadata(self.names.wal_volume(number), &labels);
        metadata["ownerReferences"] = json!([self.wal_owner(number, data_pvc_uid)]);
        let class = wal.storage_class_name.as_deref();
        parse_object("the WAL PVC", member_pvc(metadata, &wal.size, class))
    }

    /// Mounts the WAL PVC in a member's pod or restore pod. The hashes of the pod template leave this out,
    /// because it never changes for a member.
    pub fn mount_wal(&self, number: i64, pod: &mut PodSpec) {
        pod.volumes.get_or_insert_default().push(Volume {
            name: WAL_VOLUME_NAME.to_owned(),
            persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
                claim_name: self.names.wal_volume(number),
                read_only: None,
            }),
            ..Volume::default()
        });
        if let Some(container) = pod.containers.first_mut() {
            let flag = format!("--wal-dir={WAL_MOUNT_PATH}/wal");
            container.args.get_or_insert_default().push(flag);
            let mounts = container.volume_mounts.get_or_insert_default();
            mounts.push(VolumeMount {
                name: WAL_VOLUME_NAME.to_owned(),
                mount_path: WAL_MOUNT_PATH.to_owned(),
                ..VolumeMount::default()
            });
        }
    }
}
