//! Faults that were seen on a real Kubernetes, each as one case of the enumeration.

use crate::model::{
    enumeration::{Case, events::cluster_of, operations::Operation},
    world::{NAMESPACE, World},
};

const AT_START: fn(&World) -> bool = |_| true;

/// Lets the events happen at the first step of the operation at which `is_due` holds, `gap` ticks apart.
fn assert_lawful(operation: &str, is_due: fn(&World) -> bool, events: &[&str], gap: u64) {
    let recording = Operation::with_id(operation).record();
    let step = recording
        .steps
        .iter()
        .position(|step| is_due(&step.world))
        .unwrap();
    let events = events.iter().map(|name| (*name).to_owned()).collect();
    Case {
        recording: &recording,
        step,
        events,
        gap,
    }
    .assert_lawful();
}

#[test]
fn adoption_of_only_a_retired_pvc_keeps_it() {
    assert_lawful(
        "adopt-1",
        AT_START,
        &["delete-persistentvolumeclaims:db-1"],
        0,
    );
}

#[test]
fn scale_in_keeps_the_only_intact_pvc() {
    let has_two_voters = |world: &World| world.health().voters == 2;
    assert_lawful(
        "scale-in-3",
        has_two_voters,
        &["delete-persistentvolumeclaims:db-0"],
        0,
    );
}

#[test]
fn edit_keeps_a_terminating_archive() {
    let events = ["delete-persistentvolumeclaims:db-backup", "remove-backup"];
    assert_lawful("rest-backups-1", AT_START, &events, 1);
}

#[test]
fn hibernation_does_not_hide_a_failing_backup() {
    assert_lawful("rest-backups-1", AT_START, &["fail-store", "hibernate"], 4);
}

#[test]
fn silent_audit_collector_is_reported_and_reverted() {
    assert_lawful("rest-plain-3", AT_START, &["silence-audit"], 0);
}

#[test]
fn import_above_the_quota_is_not_ready() {
    assert_lawful("import-1", AT_START, &["oversize"], 0);
}

#[test]
fn deleted_secrets_are_no_outage() {
    assert_lawful("rest-1", AT_START, &["delete-all-secrets"], 0);
}

#[test]
fn full_volume_without_expansion_is_replaced() {
    assert_lawful("rest-plain-3", AT_START, &["fill:db-1", "raise-size"], 4);
}

#[test]
fn mistyped_class_of_the_archive_is_corrected() {
    assert_lawful("create-1", AT_START, &["mistype-archive-class"], 0);
}

#[test]
fn pause_during_a_restore_is_stalled() {
    let is_stopped = |world: &World| {
        let set = world.store.get("statefulsets", NAMESPACE, "db-0");
        set.is_some_and(|set| set["spec"]["replicas"] == 0)
    };
    assert_lawful("restore-1", is_stopped, &["pause"], 0);
}

#[test]
fn requested_replacement_behind_an_update_is_done_or_stalled() {
    assert_lawful(
        "update-3",
        AT_START,
        &["block-evictions", "replace:db-0"],
        4,
    );
}

#[test]
fn upgrade_to_a_missing_image_keeps_the_archiver() {
    assert_lawful("rest-backups-1", AT_START, &["upgrade-to-missing-image"], 0);
}

#[test]
fn scaled_statefulset_is_reverted() {
    assert_lawful(
        "rest-plain-1",
        AT_START,
        &["edit-statefulsets:db-0:replicas"],
        0,
    );
}

#[test]
fn label_that_is_added_to_a_selector_is_removed() {
    assert_lawful(
        "rest-plain-1",
        AT_START,
        &["edit-services:db-client:selector"],
        0,
    );
}

#[test]
fn successor_that_loses_its_pvc_leaves_again() {
    let has_two_voters = |world: &World| world.health().voters == 2;
    assert_lawful(
        "replace-1",
        has_two_voters,
        &["delete-persistentvolumeclaims:db-1"],
        0,
    );
}

#[test]
fn member_stays_while_its_successor_refuses_writes() {
    assert_lawful("replace-1", AT_START, &["silence-audit"], 0);
}

#[test]
fn corrected_spec_reaches_a_first_member_that_refuses_writes() {
    assert_lawful("create-3", AT_START, &["silence-audit"], 0);
}

#[test]
fn unseen_voter_with_two_learners_is_no_outage() {
    let have_learners_run = |world: &World| {
        let record = world.store.get("configmaps", NAMESPACE, "db-2");
        record.is_some_and(|record| record["data"].to_string().contains("run-db-2"))
    };
    assert_lawful("create-3", have_learners_run, &["delete-all-secrets"], 0);
}

#[test]
fn standby_begins_no_migration() {
    let event = "set:bootstrap.migrate.clientSecretRef.name";
    assert_lawful("standby-1", AT_START, &[event], 0);
}

#[test]
fn first_member_gets_its_statefulset_again_before_its_record_says_run() {
    let has_id = |world: &World| cluster_of(world)["status"]["clusterID"].is_string();
    assert_lawful("create-1", has_id, &["delete-all-statefulsets"], 0);
}

#[test]
fn member_that_restarts_stays_until_its_successor_has_joined() {
    let has_successor = |world: &World| world.store.pod("db-3-0").is_some();
    assert_lawful("change-class-3", has_successor, &["delete-pods:db-1-0"], 0);
}

#[test]
fn archiver_that_began_after_the_last_write_proves_nothing() {
    let event = "edit-deployments:db-backup:image";
    assert_lawful("hibernate-1", AT_START, &[event], 0);
}

#[test]
fn restore_that_may_not_read_its_objects_is_stalled() {
    let has_begun = |world: &World| world.store.pod("db-backup-safety3").is_some();
    assert_lawful("restore-3", has_begun, &["refuse:list:deployments"], 0);
}

#[test]
fn update_that_meets_a_missing_image_names_the_operator() {
    assert_lawful("update-3", AT_START, &["upgrade-to-missing-image"], 0);
}

#[test]
fn old_member_that_is_started_during_a_restore_never_serves_beside_the_new_one() {
    let recording = Operation::with_id("restore-1").record();
    let is_switching = |world: &World| {
        let has_set = |name| world.store.get("statefulsets", NAMESPACE, name).is_some();
        has_set("db-0") && has_set("db-1")
    };
    let steps = recording.steps.iter().enumerate();
    let steps: Vec<_> = steps
        .filter(|(_, step)| is_switching(&step.world))
        .collect();
    assert!(steps.len() > 1);
    for (step, _) in steps {
        let case = Case {
            recording: &recording,
            step,
            events: vec!["edit-statefulsets:db-0:replicas".to_owned()],
            gap: 0,
        };
        case.assert_lawful();
    }
}

#[test]
fn import_goes_on_when_the_operator_is_rolled_back() {
    assert_lawful("import-1", AT_START, &["upgrade-to-missing-image"], 0);
}

#[test]
fn refused_compaction_holds_back_no_update() {
    assert_lawful("rest-plain-1", AT_START, &["silence-audit", "fill-all"], 1);
}

#[test]
fn members_without_certificates_wake_without_a_wait_for_clients() {
    assert_lawful("rest-1", AT_START, &["delete-all-secrets", "hibernate"], 3);
}

#[test]
fn member_removes_itself_if_its_successor_refuses_changes() {
    let events = ["delete-all-persistentvolumeclaims", "silence-audit"];
    assert_lawful("rest-plain-1", AT_START, &events, 5);
}

#[test]
fn full_volumes_are_replaced_before_an_update() {
    assert_lawful("update-3", AT_START, &["fill-all"], 0);
}
