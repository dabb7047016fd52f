//! What must last when another tool recreates the EtcdCluster. The PVCs own the CAs too, and have the list of completed
//! restores. An annotation tells a copy of the EtcdCluster to wait for them.

use crds::{EtcdCluster, cluster::DEFAULT_VOLUME_SIZE, quantity};
use k8s_openapi::{
    Resource,
    api::core::v1::{PersistentVolumeClaim, Secret},
    apimachinery::pkg::{api::resource::Quantity, apis::meta::v1::OwnerReference},
};
use kube::{Resource as _, ResourceExt};
use planner::{
    backups::copies::merge_completed_restores,
    common::{Kind, Relabel},
    desired::Desired,
    metadata::is_labelled,
    names::{CLUSTER_UID, COMPLETED_RESTORES, HAS_DATA, Names, Side},
    observed::{Observed, member::parse_pvc},
};
use serde_json::json;

use super::Objects;

/// The size of stored volumes whose manifests may name none, in GiB.
const FORMER_DEFAULT_GIB: u64 = 8;

impl Objects {
    /// A manifest without a size gets the default when it replaces its object. Volumes of a StorageClass without
    /// expansion would be replaced for that, so the cluster keeps their size.
    /// While a PVC has that default, though, the user reverts a change.
    pub fn keep_former_default_size(&self, cluster: &mut EtcdCluster, names: &Names) {
        let size = &mut cluster.spec.storage.size.0;
        let volumes = self
            .data_volumes(names)
            .map(|pvc| parse_pvc(pvc, &names.uid));
        let sizes: Vec<u64> = volumes
            .filter(|volume| volume.retired_by.is_none())
            .map(|volume| volume.size.unwrap_or(volume.requested_bytes))
            .collect();
        let default =
            quantity::bytes(&Quantity(DEFAULT_VOLUME_SIZE.to_owned())).unwrap_or_default();
        if size == DEFAULT_VOLUME_SIZE
            && sizes.contains(&(FORMER_DEFAULT_GIB << 30))
            && !sizes.contains(&default)
        {
            *size = format!("{FORMER_DEFAULT_GIB}Gi");
        }
    }

    pub(super) fn record_lasting_state(&self, desired: &Desired<'_>, observed: &mut Observed) {
        let on_volumes = self
            .data_volumes(desired.names)
            .filter_map(|pvc| pvc.annotations().get(COMPLETED_RESTORES));
        observed.status.completed_restores = merge_completed_restores(observed, on_volumes);
        if observed.relabel.is_none() {
            observed.relabel = self
                .list_restores(observed)
                .or_else(|| self.tie_cas(desired))
                .or_else(|| mark_cluster(observed));
        }
    }

    /// A CA belongs to the cluster that has its PVCs. Until they are adopted, they are the conflict to report.
    pub(super) fn owns_secret(&self, secret: &Secret, observed: &mut Observed) -> bool {
        if secret
            .owner_references()
            .iter()
            .any(|owner| owner.kind == PersistentVolumeClaim::KIND)
        {
            self.is_tied(secret, &observed.names)
        } else {
            observed.is_owned("Secret", &secret.metadata)
        }
    }

    fn is_tied(&self, secret: &Secret, names: &Names) -> bool {
        secret.owner_references().iter().any(|owner| {
            owner.uid == names.uid
                || self
                    .data_volumes(names)
                    .any(|pvc| pvc.metadata.uid.as_ref() == Some(&owner.uid))
        })
    }

    fn data_volumes<'a>(
        &'a self,
        names: &'a Names,
    ) -> impl Iterator<Item = &'a PersistentVolumeClaim> {
        self.volumes.iter().filter(|pvc| {
            is_labelled(&pvc.metadata, names) && names.member_number(&pvc.name_any()).is_some()
        })
    }

    fn list_restores(&self, observed: &Observed) -> Option<Relabel> {
        let list = observed.status.completed_restores.as_ref()?;
        let pvc = self
            .data_volumes(&observed.names)
            .find(|pvc| pvc.annotations().get(COMPLETED_RESTORES) != Some(list))?;
        Some(Relabel {
            kind: Kind::PersistentVolumeClaim,
            name: pvc.name_any(),
            patch: json!({ "metadata": { "uid": pvc.uid(), "annotations": { COMPLETED_RESTORES: list } } }),
        })
    }

    fn tie_cas(&self, desired: &Desired<'_>) -> Option<Relabel> {
        let names = desired.names;
        // The garbage collector removes references to an owner that is deleted in the foreground.
        let volumes = self
            .data_volumes(names)
            .filter(|pvc| pvc.metadata.deletion_timestamp.is_none());
        let mut owners: Vec<OwnerReference> = vec![desired.owner()];
        owners.extend(volumes.filter_map(|pvc| pvc.owner_ref(&())));

        let cas = Side::ALL.map(|side| names.authority(side));
        let ca = self.secrets.iter().find(|secret| {
            cas.contains(&secret.name_any())
                && self.is_tied(secret, names)
                && !owners
                    .iter()
                    .all(|owner| secret.owner_references().contains(owner))
        })?;
        Some(Relabel {
            kind: Kind::Secret,
            name: ca.name_any(),
            patch: json!({ "metadata": { "uid": ca.uid(), "labels": { CLUSTER_UID: names.label_uid }, "ownerReferences": owners } }),
        })
    }
}

fn mark_cluster(observed: &Observed) -> Option<Relabel> {
    let names = &observed.names;
    let followed = observed
        .status
        .replication
        .as_ref()
        .and_then(|site| site.followed_cluster_id.as_ref());
    let has_data = observed.status.cluster_id.is_some() || followed.is_some();
    (has_data && observed.annotations.get(HAS_DATA) != Some(&names.cluster)).then(|| Relabel {
        kind: Kind::EtcdCluster,
        name: names.cluster.clone(),
        patch: json!({ "metadata": { "uid": names.uid, "annotations": { HAS_DATA: names.cluster } } }),
    })
}
