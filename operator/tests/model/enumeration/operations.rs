//! The operations, and the steps at which an event can hit them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use parking_lot::Mutex;
use planner::names::{DEFRAGMENT, RECOVER, REPLACE, ROTATE_CA};
use serde_json::{Value, json};

use crate::model::{
    CLUSTER_NAME,
    api::Permission,
    enumeration::{
        events::{annotate, patch_spec},
        fields::patched,
        run::{Run, Step},
    },
    scenario::{Action, annotate_to_adopt_pvcs, spec_with_replicas},
    simulation::paused_clock_runtime,
    world::{NAMESPACE, World, sites::OWN_SITE},
};

/// What a user does. The operator settles after each.
type Act = fn(&mut World);

#[derive(Clone, Copy)]
pub struct Operation {
    pub name: &'static str,
    pub replicas: i32,
    /// How its spec differs from the plainest one. TLS and backups cost many passes, so few operations have them.
    spec: fn() -> Value,
    /// What follows the creation. Events hit the last act, or the creation if there is none.
    acts: &'static [Act],
}

/// An operation that was played without events.
pub struct Recording {
    pub operation: Operation,
    pub steps: Vec<Step>,
    pub requests: BTreeSet<Permission>,
}

fn plain() -> Value {
    json!({})
}

fn backups() -> Value {
    json!({ "backup": { "volume": { "size": "8Gi", "storageClassName": "expandable" } } })
}

fn tls_and_backups() -> Value {
    json!({ "tls": { "enabled": true, "client": { "bundleGrace": "0s" } }, "backup": backups()["backup"] })
}

fn expandable() -> Value {
    json!({ "storage": { "storageClassName": "expandable" } })
}

fn snapshot() -> Value {
    json!({ "bootstrap": { "snapshot": { "sha256": "0".repeat(64) } } })
}

fn standby() -> Value {
    json!({ "replication": { "site": OWN_SITE, "role": "Standby", "source": { "endpoints": ["http://west:2379"] } } })
}

fn patch(world: &mut World, patch: &Value) {
    patch_spec(world, patch).unwrap();
}

fn scale_by(world: &mut World, change: i32) {
    let replicas = world.cluster(CLUSTER_NAME).unwrap().spec.replicas + change;
    patch(world, &json!({ "replicas": replicas }));
}

const HIBERNATE: Act = |world| patch(world, &json!({ "hibernated": true }));
const WAKE: Act = |world| patch(world, &json!({ "hibernated": false }));
const UPDATE: Act = |world| patch(world, &json!({ "etcd": { "logLevel": "warn" } }));
const RESIZE: Act = |world| patch(world, &json!({ "storage": { "size": "12Gi" } }));
const REPLACE_FIRST: Act = |world| annotate(world, REPLACE, "db-0");
const FRAGMENT: Act = |world| {
    for member in world.health().names {
        let (databases, id) = world.databases_and_member_id(&member);
        databases.set_free(id, 100);
    }
    annotate(world, DEFRAGMENT, "now");
};
const RESTORE: Act = |world| {
    let spec = json!({ "cluster": CLUSTER_NAME, "to": {}, "maxDowntime": "5m" });
    let request = json!({ "metadata": { "name": "back" }, "spec": spec });
    world.store.create("etcdrestores", NAMESPACE, request);
};
const LOSE_TWO_DISKS: Act = |world| {
    world.wipe_disk("db-1");
    world.wipe_disk("db-2");
    world.delete_all_pods();
};
const RECOVER_FIRST: Act = |world| {
    annotate(
        world,
        RECOVER,
        r#"{"from":"db-0","discard":["db-1","db-2"]}"#,
    )
};
const RECREATE: Act = |world| {
    let spec = world.cluster(CLUSTER_NAME).unwrap().spec;
    Action::RecreateCluster(Box::new(spec)).apply_to(world);
};

/// The name of an operation, its numbers of members, its spec and its acts.
type Row = (&'static str, &'static [i32], fn() -> Value, &'static [Act]);

const ROWS: &[Row] = &[
    ("create", &[1, 3], tls_and_backups, &[]),
    ("rest", &[1, 3], tls_and_backups, &[|_| {}]),
    ("rest-backups", &[1], backups, &[|_| {}]),
    ("rest-plain", &[1, 3], plain, &[|_| {}]),
    ("scale-out", &[1, 3], plain, &[|world| scale_by(world, 2)]),
    ("scale-in", &[3], plain, &[|world| scale_by(world, -2)]),
    ("update", &[1, 3], plain, &[UPDATE]),
    ("replace", &[1, 3], plain, &[REPLACE_FIRST]),
    ("expand", &[1, 3], expandable, &[RESIZE]),
    ("resize", &[1], plain, &[RESIZE]),
    (
        "change-class",
        &[1, 3],
        plain,
        &[|world| patch(world, &expandable())],
    ),
    (
        "rotate-ca",
        &[1, 3],
        tls_and_backups,
        &[|world| annotate(world, ROTATE_CA, "now")],
    ),
    ("defragment", &[1, 3], plain, &[FRAGMENT]),
    ("hibernate", &[1, 3], backups, &[HIBERNATE]),
    ("wake", &[1, 3], backups, &[HIBERNATE, WAKE]),
    ("restore", &[1, 3], backups, &[RESTORE]),
    ("import", &[1, 3], snapshot, &[]),
    ("recover", &[3], plain, &[LOSE_TWO_DISKS, RECOVER_FIRST]),
    (
        "adopt",
        &[1, 3],
        plain,
        &[REPLACE_FIRST, RECREATE, annotate_to_adopt_pvcs],
    ),
    ("standby", &[1], standby, &[|_| {}]),
];

impl Operation {
    pub fn all() -> impl Iterator<Item = Self> {
        ROWS.iter().flat_map(|&(name, sizes, spec, acts)| {
            sizes.iter().map(move |&replicas| Self {
                name,
                replicas,
                spec,
                acts,
            })
        })
    }

    /// Its name in `CAIRN_CASE`.
    pub fn id(&self) -> String {
        format!("{}-{}", self.name, self.replicas)
    }

    pub fn with_id(id: &str) -> Self {
        let operation = Self::all().find(|operation| operation.id() == id);
        operation.unwrap_or_else(|| panic!("there is no operation {id}"))
    }

    /// The world before the first pass. If acts follow, the world with the created cluster, which operations share.
    fn start(&self) -> Step {
        static CREATED: Mutex<BTreeMap<String, Arc<OnceLock<Step>>>> = Mutex::new(BTreeMap::new());

        let spec = patched(&json!(spec_with_replicas(self.replicas)), &(self.spec)()).unwrap();
        let created = CREATED.lock().entry(spec.to_string()).or_default().clone();
        let mut world = World::new().lock().clone();
        world.truth = Some(Default::default());
        if spec["replication"].is_object() {
            world.promote_other_site();
        }
        Action::CreateCluster(serde_json::from_value(spec).unwrap()).apply_to(&mut world);
        let first = Step::first(world);
        if self.acts.is_empty() {
            return first;
        }
        let create = || {
            paused_clock_runtime().block_on(async {
                let mut run = Run::new(&first, None);
                run.settle().await;
                run.step()
            })
        };
        created.get_or_init(create).clone()
    }

    pub fn record(self) -> Recording {
        let start = self.start();
        paused_clock_runtime().block_on(async {
            let mut run = Run::new(&start, None);
            for (index, act) in self.acts.iter().enumerate() {
                if index > 0 {
                    run.settle().await;
                }
                let mut world = run.sim.world.lock();
                world.used_permissions.clear();
                act(&mut world);
            }
            let steps = run.record().await;
            let requests = run.sim.world.lock().used_permissions.clone();
            Recording {
                operation: self,
                steps,
                requests,
            }
        })
    }
}
