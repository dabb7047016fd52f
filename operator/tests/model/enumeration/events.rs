//! What can happen during an operation. The lists come from the store, the schema and the operator's own requests.

use std::{collections::BTreeSet, fmt};

use planner::names::{REPLACE, RESTART, SERVING_LABEL};
use serde_json::{Value, json};

use crate::model::{
    CLUSTER_NAME,
    api::{Key, Permission},
    enumeration::fields::{CHANGES, inverse, patch_for, patched},
    world::{MISSING_IMAGE, NAMESPACE, World, string_of, writes::SILENT_COLLECTOR},
};

type MakePatch = fn() -> Value;

/// Changes of the spec that the schema cannot suggest, or that are a kind of their own.
const PATCHES: [(&str, MakePatch); 6] = [
    ("remove-backup", || json!({ "backup": null })),
    ("pause", || json!({ "paused": true })),
    ("hibernate", || json!({ "hibernated": true })),
    ("raise-size", || json!({ "storage": { "size": "32Gi" } })),
    (
        "silence-audit",
        || json!({ "audit": { "otlpEndpoint": SILENT_COLLECTOR, "required": true } }),
    ),
    (
        "mistype-archive-class",
        || json!({ "backup": { "volume": { "size": "8Gi", "storageClassName": "mistyped" } } }),
    ),
];

pub const FOREIGN_BUDGET: &str = "foreign";

/// A little more than the default quota, in MiB.
const OVERSIZED_MIB: u64 = 1100;

#[derive(Clone, Debug)]
pub enum Event {
    Delete(Key),
    DeleteAll(String),
    /// Overwrites the value at this JSON pointer.
    Edit(Key, String, Value),
    /// One of [`CHANGES`].
    Set(&'static str),
    Patch(&'static str, MakePatch),
    Replace(String),
    Restart,
    Upgrade {
        can_pull: bool,
    },
    /// Fills the volume of this member, or of all.
    Fill(Option<String>),
    FailStore,
    /// Another tool adds a PodDisruptionBudget that allows no eviction.
    BlockEvictions,
    /// The database that is being restored exceeds the quota. No client writes, because its user still waits.
    Oversize,
    Refuse(Permission),
}

/// An event that has happened.
#[derive(Clone, Debug)]
pub struct Applied {
    pub event: Event,
    /// The merge patch that reverts its change of the spec.
    pub revert: Option<Value>,
    /// The object that it has deleted or edited, as it was before.
    pub object: Option<Value>,
}

/// The name of the event in `CAIRN_CASE`.
impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.kind())?;
        match self {
            Self::Delete((.., name)) | Self::Replace(name) | Self::Fill(Some(name)) => {
                write!(f, ":{name}")
            }
            Self::Edit((.., name), pointer, _) => {
                write!(f, ":{name}:{}", pointer.rsplit('/').next().unwrap())
            }
            Self::Set(change) => write!(f, ":{change}"),
            Self::Refuse((_, resource, verb)) => write!(f, ":{verb}:{resource}"),
            _ => Ok(()),
        }
    }
}

impl Event {
    /// What findings are grouped by.
    pub fn kind(&self) -> String {
        match self {
            Self::Delete((plural, ..)) => format!("delete-{plural}"),
            Self::DeleteAll(plural) => format!("delete-all-{plural}"),
            Self::Edit((plural, ..), ..) => format!("edit-{plural}"),
            Self::Set(_) => "set".into(),
            Self::Patch(name, _) => (*name).into(),
            Self::Replace(_) => "replace".into(),
            Self::Restart => "restart".into(),
            Self::Upgrade { can_pull: true } => "upgrade".into(),
            Self::Upgrade { can_pull: false } => "upgrade-to-missing-image".into(),
            Self::Fill(Some(_)) => "fill".into(),
            Self::Fill(None) => "fill-all".into(),
            Self::FailStore => "fail-store".into(),
            Self::BlockEvictions => "block-evictions".into(),
            Self::Oversize => "oversize".into(),
            Self::Refuse(_) => "refuse".into(),
        }
    }

    /// All events that can happen now. `requests` are those that the operation makes.
    pub fn list(world: &World, requests: &BTreeSet<Permission>) -> Vec<Self> {
        let mut events = vec![Self::Restart, Self::BlockEvictions, Self::Fill(None)];
        let pods = world.store.list_objects("pods");
        let mut plurals = BTreeSet::new();
        for (key, object) in &world.store.objects {
            let (plural, namespace, name) = key;
            let is_unused_node =
                plural == "nodes" && pods.iter().all(|pod| pod["spec"]["nodeName"] != **name);
            if is_unused_node || plural == "events" || plural == "etcdclusters" {
                continue;
            }
            events.push(Self::Delete(key.clone()));
            let edits = hand_edits(plural, object).into_iter();
            events.extend(edits.map(|(pointer, value)| Self::Edit(key.clone(), pointer, value)));
            if namespace == NAMESPACE {
                plurals.insert(plural.clone());
            }
        }
        events.extend(plurals.into_iter().map(Self::DeleteAll));

        for member in world
            .health()
            .names
            .into_iter()
            .filter(|name| !name.is_empty())
        {
            events.extend([Self::Replace(member.clone()), Self::Fill(Some(member))]);
        }
        let spec = spec_of(world);
        if spec["backup"].is_object() {
            events.push(Self::FailStore);
        }
        let awaits_import =
            spec["bootstrap"]["snapshot"].is_object() && world.archive.restores == 0;
        if awaits_import || world.store.list_objects("etcdrestores").len() > world.archive.restores
        {
            events.push(Self::Oversize);
        }
        events.extend([true, false].map(|can_pull| Self::Upgrade { can_pull }));
        events.extend(PATCHES.map(|(name, patch)| Self::Patch(name, patch)));
        events.extend(CHANGES.iter().map(|change| Self::Set(change)));
        events.extend(requests.iter().cloned().map(Self::Refuse));
        events
    }

    /// Returns `None` if the API server would refuse the event, or it would change nothing.
    pub fn apply(self, world: &mut World) -> Option<Applied> {
        let (mut revert, mut object) = (None, None);
        match &self {
            Self::Delete(key) => {
                object = Some(world.store.objects.get(key)?.as_ref().clone());
                delete(world, key);
            }
            Self::DeleteAll(plural) => delete_all(world, plural),
            Self::Edit(key, pointer, value) => {
                object = Some(world.store.objects.get(key)?.as_ref().clone());
                let mut edited = object.clone()?;
                *edited.pointer_mut(pointer)? = value.clone();
                world.store.put(key, edited);
            }
            Self::Set(change) => {
                revert = Some(patch_spec(world, &patch_for(change, &spec_of(world))?)?)
            }
            Self::Patch(_, patch) => revert = Some(patch_spec(world, &patch())?),
            Self::Replace(member) => annotate(world, REPLACE, member),
            Self::Restart => annotate(world, RESTART, "now"),
            Self::Upgrade { can_pull: true } => world.operator_upgrade = Some(("cairn", "0.2.0")),
            Self::Upgrade { can_pull: false } => {
                world.operator_upgrade = Some((MISSING_IMAGE, "0.1.0"))
            }
            Self::Fill(Some(member)) => world.fill_volume(member),
            Self::Fill(None) => {
                for member in world.health().names {
                    world.fill_volume(&member);
                }
            }
            Self::FailStore => world.archive.is_full = true,
            Self::BlockEvictions => {
                let budget = json!({ "metadata": { "name": FOREIGN_BUDGET }, "spec": { "maxUnavailable": 0 } });
                world
                    .store
                    .create("poddisruptionbudgets", NAMESPACE, budget);
            }
            Self::Oversize => {
                world.archive.restored_mib = Some(OVERSIZED_MIB);
                world.truth.as_mut()?.is_client_idle = true;
            }
            Self::Refuse(permission) => {
                world.refused_permissions.insert(permission.clone());
            }
        }
        world.log.push(format!("tick {}: EVENT {self}", world.tick));
        Some(Applied {
            event: self,
            revert,
            object,
        })
    }
}

impl Applied {
    /// Whether this is a hand edit that is still in its object.
    pub fn is_lasting_edit(&self, world: &World) -> bool {
        let (Event::Edit(key, pointer, value), Some(before)) = (&self.event, &self.object) else {
            return false;
        };
        world.store.objects.get(key).is_some_and(|object| {
            object["metadata"]["uid"] == before["metadata"]["uid"]
                && object.pointer(pointer) == Some(value)
        })
    }
}

/// Edits of what the operator has written into an object: JSON pointers, and their new values.
fn hand_edits(plural: &str, object: &Value) -> Vec<(String, Value)> {
    let image = (
        "/spec/template/spec/containers/0/image".to_owned(),
        json!("edited/cairn"),
    );
    let label = |name: &str| {
        (
            format!("/metadata/labels/{}", name.replace('/', "~1")),
            json!("edited"),
        )
    };
    let files = |content: &str| {
        let names = object["data"]
            .as_object()
            .into_iter()
            .flat_map(|files| files.keys());
        names
            .map(|name| (format!("/data/{name}"), json!(content)))
            .collect()
    };
    let mut edits = match plural {
        "statefulsets" => vec![("/spec/replicas".into(), json!(3)), image],
        "deployments" => vec![("/spec/replicas".into(), json!(2)), image],
        "services" => {
            let mut selector = object["spec"]["selector"].clone();
            selector["app"] = json!("edited");
            vec![("/spec/selector".into(), selector)]
        }
        "poddisruptionbudgets" => vec![("/spec/minAvailable".into(), json!(0))],
        "networkpolicies" => vec![(
            "/spec/podSelector".into(),
            json!({ "matchLabels": { "app": "edited" } }),
        )],
        "pods" => vec![label(SERVING_LABEL)],

        "configmaps" => files("edited"),
        // The same word, in base64.
        "secrets" => files("ZWRpdGVk"),
        _ => Vec::new(),
    };
    edits.retain(|(pointer, value)| object.pointer(pointer).is_some_and(|old| old != value));
    edits
}

/// Deletes an object as `kubectl delete` does.
fn delete(world: &mut World, key: &Key) {
    let (plural, namespace, name) = key;
    match plural.as_str() {
        "pods" | "persistentvolumeclaims" => {
            let now = json!(world.store.now);
            world.store.change(plural, namespace, name, |object| {
                object["metadata"]["deletionTimestamp"] = now
            });
        }
        "nodes" => {
            let pods = world.store.list_objects("pods");
            if let Some(pod) = pods.iter().find(|pod| pod["spec"]["nodeName"] == **name) {
                world.delete_node_of(&string_of(&pod["metadata"]["name"]));
            }
        }
        _ => {
            world.store.objects.remove(key);
        }
    }
}

pub fn delete_all(world: &mut World, plural: &str) {
    let keys = world
        .store
        .objects
        .keys()
        .filter(|(other, ..)| other == plural);
    for key in keys.cloned().collect::<Vec<_>>() {
        delete(world, &key);
    }
}

pub fn cluster_of(world: &World) -> &Value {
    let cluster = world.store.get("etcdclusters", NAMESPACE, CLUSTER_NAME);
    cluster.map_or(&Value::Null, |cluster| cluster)
}

pub fn spec_of(world: &World) -> Value {
    cluster_of(world)["spec"].clone()
}

pub fn annotate(world: &mut World, key: &str, value: &str) {
    world.edit_cluster(|cluster| cluster["metadata"]["annotations"][key] = json!(value));
}

/// Applies a merge patch to the spec, and returns the patch that reverts it. `None` if nothing changes.
pub fn patch_spec(world: &mut World, patch: &Value) -> Option<Value> {
    let before = patched(&spec_of(world), &json!({}))?;
    let after = patched(&before, patch).filter(|after| *after != before)?;
    world.edit_cluster(|cluster| cluster["spec"] = after);
    Some(inverse(&before, patch))
}
