//! What other tools do to the objects of a cluster: Argo CD, Velero, and a deletion that leaves orphans.

use planner::names::{ADOPT, CLUSTER_UID};
use serde_json::{Value, json};

use crate::model::{
    CLUSTER_NAME,
    world::{NAMESPACE, World, string_of},
};

impl World {
    /// Fails the test if Argo CD, tracking by label, would delete something that members need now.
    pub fn prune(&mut self) {
        for plural in [
            "configmaps",
            "networkpolicies",
            "persistentvolumeclaims",
            "secrets",
            "services",
            "statefulsets",
        ] {
            for object in self.store.list_objects(plural) {
                let metadata = &object["metadata"];
                let options =
                    string_of(&metadata["annotations"]["argocd.argoproj.io/sync-options"]);
                if metadata["labels"]["app.kubernetes.io/instance"] == CLUSTER_NAME
                    && metadata["ownerReferences"][0].is_null()
                    && !options.contains("Prune=false")
                {
                    self.record_violation(format!("{plural} {} would be pruned", metadata["name"]));
                }
            }
        }
    }

    /// Deletes the EtcdCluster with `--cascade=orphan`, and creates it from its manifest.
    pub fn orphan_and_recreate(&mut self) {
        let cluster = json!(self.cluster(CLUSTER_NAME).unwrap());
        self.store.remove("etcdclusters", CLUSTER_NAME);
        for ((plural, namespace, name), object) in self.store.objects.clone() {
            if object["metadata"]["ownerReferences"][0]["uid"] == cluster["metadata"]["uid"] {
                self.store.change(&plural, &namespace, &name, |object| {
                    object["metadata"]["ownerReferences"]
                        .as_array_mut()
                        .unwrap()
                        .remove(0);
                });
            }
        }
        let manifest = json!({ "metadata": { "name": CLUSTER_NAME }, "spec": cluster["spec"] });
        self.store.create("etcdclusters", NAMESPACE, manifest);
    }

    /// Replaces each object with a copy that has a new UID, and neither owner nor status. Volumes keep their data.
    pub fn export_and_import(&mut self) {
        for object in self.export() {
            self.import(object);
        }
    }

    /// Removes the objects of the namespace, and returns each with the plural of its kind.
    pub fn export(&mut self) -> Vec<(String, Value)> {
        self.delete_all_pods();
        let mut exported = Vec::new();
        for ((plural, namespace, name), object) in self.store.objects.clone() {
            if namespace == NAMESPACE && !["events", "pods"].contains(&plural.as_str()) {
                self.store.remove(&plural, &name);
                exported.push((plural, object.as_ref().clone()));
            }
        }
        exported
    }

    /// Like Velero, this skips an object whose name is taken.
    pub fn import(&mut self, (plural, mut object): (String, Value)) {
        let old = string_of(&object["metadata"]["uid"]);
        remove(&mut object, "status");
        remove(&mut object["metadata"], "ownerReferences");
        let (201, created) = self.store.create(&plural, NAMESPACE, object) else {
            return;
        };
        let new = string_of(&created["metadata"]["uid"]);
        let wals = self.disks.values_mut().filter_map(|disk| disk.wal.as_mut());
        wals.filter(|wal| **wal == old)
            .for_each(|wal| wal.clone_from(&new));
        if let Some(disk) = self.disks.remove(&old) {
            self.disks.insert(new, disk);
        }
    }

    /// The first part of a deletion in the foreground: what has no other owner goes, and the EtcdCluster stays.
    pub fn delete_dependents(&mut self) {
        let (now, uid) = (
            json!(self.store.now),
            json!(self.cluster(CLUSTER_NAME).unwrap().metadata.uid),
        );
        self.edit_cluster(|cluster| {
            cluster["metadata"]["deletionTimestamp"] = now;
            cluster["metadata"]["finalizers"] = json!(["foregroundDeletion"]);
        });
        self.store.objects.retain(|_, object| {
            let owners = &object["metadata"]["ownerReferences"];
            owners[0]["uid"] != uid || !owners[1].is_null()
        });
    }

    /// Adopts the objects of the earlier cluster. No new CA is allowed for that.
    pub fn adopt_objects(&mut self) {
        let service = self.store.get("services", NAMESPACE, "db-peer").unwrap();
        let uid = service["metadata"]["labels"][CLUSTER_UID].clone();
        self.edit_cluster(|cluster| cluster["metadata"]["annotations"][ADOPT] = uid);
    }
}

fn remove(object: &mut Value, field: &str) {
    object.as_object_mut().unwrap().remove(field);
}
