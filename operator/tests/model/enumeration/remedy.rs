//! What a user does once the operator has had its time: the first remedy of the condition Stalled that is possible.

use std::cell::RefCell;

use crds::status::condition::{BACKUP_HEALTHY, STALLED};
use planner::{
    message::{remedy::Remedy, stall::Stall},
    names::RECOVER,
    observed::Observed,
    plan::{Plan, plan},
};
use serde_json::{Value, json};

use crate::model::{
    CLUSTER_NAME,
    enumeration::{
        events::{Applied, Event, FOREIGN_BUDGET, annotate, delete_all, patch_spec},
        judge::{condition, is_true, reason},
    },
    scenario::Action,
    world::{NAMESPACE, World, backups::is_backup_pod, string_of},
};

thread_local! {
    /// The last stall that was planned with its remedies. One thread plays one case at a time.
    static LAST_STALL: RefCell<Option<Stall>> = const { RefCell::new(None) };
}

/// The real planner. The status has only the sentences of the remedies, so this keeps their data.
pub fn plan_and_keep_remedies(observed: &Observed) -> Plan {
    let plan = plan(observed);
    if let Some(stall) = plan
        .stall
        .as_ref()
        .filter(|stall| stall.remedies().next().is_some())
    {
        LAST_STALL.set(Some(stall.clone()));
    }
    plan
}

/// Acts once, and returns whether it has. Events that it undoes are taken off the list.
pub fn follow_remedy(events: &mut Vec<Applied>, world: &mut World) -> bool {
    // Without a stall, the user takes the events back, which must work too.
    if !is_true(world, STALLED) {
        return undo_where(events, world, |_| true) || release_archive(world);
    }
    let stall = LAST_STALL
        .take()
        .filter(|stall| reason(world, STALLED) == stall.reason);
    let remedies: Vec<Remedy> = match stall {
        Some(stall) => stall.remedies().cloned().collect(),
        // An operator that cannot read its objects makes no plan.
        None => vec![Remedy::Permit],
    };
    // An operator that cannot write the status shows an old stall.
    remedies.iter().any(|remedy| follow(remedy, events, world))
        || follow(&Remedy::Permit, events, world)
}

/// Returns false if the remedy is not possible, or changes nothing.
fn follow(remedy: &Remedy, events: &mut Vec<Applied>, world: &mut World) -> bool {
    world
        .log
        .push(format!("tick {}: trying {remedy:?}", world.tick));
    let annotations = world
        .cluster(CLUSTER_NAME)
        .unwrap()
        .metadata
        .annotations
        .unwrap_or_default();
    match remedy {
        Remedy::Correct(part) => undo_where(events, world, |applied| {
            let mut fields = applied
                .revert
                .iter()
                .flat_map(|revert| revert.as_object().unwrap().keys());
            fields.any(|field| part == "the spec" || part.contains(&format!("spec.{field}")))
        }),
        Remedy::Set(field, value) => set(world, field, value.clone()),
        Remedy::Increase(field @ "spec.storage.size") => {
            set(world, field, json!("32Gi")) || set(world, field, json!("64Gi"))
        }
        Remedy::Increase(field) => {
            world.truth.as_mut().unwrap().is_client_idle = false;
            set(world, field, json!("2Gi"))
        }
        Remedy::Annotate(key, value) => {
            annotate(world, key, value);
            annotations.get(*key) != Some(value)
        }
        Remedy::RemoveAnnotation(key) if annotations.contains_key(*key) => {
            Action::RemoveAnnotation(key).apply_to(world);
            true
        }
        Remedy::Permit => undo_where(events, world, |applied| {
            matches!(applied.event, Event::Refuse(_))
        }),
        Remedy::BringBack(_) | Remedy::ProvideNode | Remedy::Inspect(..) | Remedy::Elsewhere(_) => {
            undo_where(events, world, |applied| {
                applied.revert.is_none() && !matches!(applied.event, Event::Refuse(_))
            })
        }
        Remedy::Recover => recover(world),
        Remedy::Restore
            if string_of(&condition(world, STALLED)["message"]).contains("newest backup") =>
        {
            let request = json!({ "metadata": { "name": "remedy" }, "spec": { "cluster": CLUSTER_NAME, "to": {} } });
            let is_new = world
                .store
                .get("etcdrestores", NAMESPACE, "remedy")
                .is_none();
            if is_new {
                world.store.create("etcdrestores", NAMESPACE, request);
            }
            is_new
        }
        // A snapshot of the user goes into a new cluster.
        Remedy::Restore | Remedy::StartOver => {
            let spec = world.cluster(CLUSTER_NAME).unwrap().spec;
            delete_all(world, "persistentvolumeclaims");
            delete_all(world, "etcdrestores");
            Action::RecreateCluster(Box::new(spec)).apply_to(world);
            true
        }
        // The model's user has no copies of volumes, and no keys to spare.
        Remedy::RemoveAnnotation(_)
        | Remedy::CorrectAnnotation(_)
        | Remedy::Delete(_)
        | Remedy::Rename
        | Remedy::DeleteKeys
        | Remedy::RestoreVolumes => false,
    }
}

fn set(world: &mut World, field: &str, value: Value) -> bool {
    let path = field.strip_prefix("spec.").unwrap().rsplit('.');
    patch_spec(world, &path.fold(value, |value, key| json!({ key: value }))).is_some()
}

/// What `kubectl cairn recover` does.
fn recover(world: &mut World) -> bool {
    let mut names = world.health().names;
    let Some(survivor) = names.iter().position(|name| world.has_data_on(name)) else {
        return false;
    };
    let request = json!({ "from": names.remove(survivor), "discard": names });
    annotate(world, RECOVER, &request.to_string());
    true
}

fn undo_where(
    events: &mut Vec<Applied>,
    world: &mut World,
    is_chosen: impl Fn(&Applied) -> bool,
) -> bool {
    let chosen: Vec<Applied> = events
        .extract_if(.., |applied| is_chosen(applied))
        .collect();
    let undone = chosen.into_iter().rev().map(|applied| undo(applied, world));
    undone.filter(|is_undone| *is_undone).count() > 0
}

fn undo(applied: Applied, world: &mut World) -> bool {
    let is_lasting_edit = applied.is_lasting_edit(world);
    match (applied.event, applied.object) {
        // A volume cannot shrink, and the larger one is a remedy itself.
        (Event::Patch("raise-size", _), _) => return false,
        (Event::Set(_) | Event::Patch(..), _) => {
            return patch_spec(world, &applied.revert.unwrap()).is_some();
        }
        (Event::Edit(key, pointer, _), Some(before)) if is_lasting_edit => {
            world.store.change(&key.0, &key.1, &key.2, |object| {
                *object.pointer_mut(&pointer).unwrap() = before.pointer(&pointer).unwrap().clone();
            });
        }
        (Event::Delete((plural, namespace, _)), Some(class)) if plural == "storageclasses" => {
            world.store.create(&plural, &namespace, class);
            world.bind_pending_pvcs();
        }
        (Event::Upgrade { can_pull: false }, _) => world.operator_upgrade = None,
        (Event::BlockEvictions, _) => world.store.remove("poddisruptionbudgets", FOREIGN_BUDGET),
        (Event::FailStore, _) => world.archive.is_full = false,
        (Event::Refuse(permission), _) => return world.refused_permissions.remove(&permission),
        _ => return false,
    }
    true
}

/// Follows the condition BackupHealthy for an archive that is being deleted.
fn release_archive(world: &mut World) -> bool {
    if reason(world, BACKUP_HEALTHY) != "ArchiveTerminating" {
        return false;
    }
    for pod in world
        .store
        .list_objects("pods")
        .iter()
        .filter(|pod| is_backup_pod(pod))
    {
        world.delete_pod(&string_of(&pod["metadata"]["name"]));
    }
    world.tick();
    true
}
