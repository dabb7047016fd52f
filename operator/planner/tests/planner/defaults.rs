//! Safe defaults: the archiver's image and certificates, hand edits of StatefulSets, and settings without effect.

use jiff::SignedDuration;
use planner::{
    facts::{
        Facts,
        held::{PodKind, held_spec},
    },
    names::{EDITED_REVISION, Side, WRITTEN_GENERATION},
    observed::{
        Observed,
        member::{Drift, ObservedMember, parse_stateful_set},
    },
    pki::Issuer,
    plan::{plan, rules::RULES},
    status::no_effect::reported_settings,
};
use serde_json::{Value, from_value, json};

use crate::{
    certificates::{mark_certificates_loaded, settled_pki, use_tls},
    generate::healthy_cluster,
    stalled_reason, with_stable_status,
};

#[test]
fn archiver_gets_new_default_image_after_members() {
    let repository = |observed: &Observed| {
        held_spec(&Facts::of(observed), PodKind::Backup)?
            .image?
            .repository
    };
    let mut observed = healthy_cluster(3);
    observed.backups.archiver_repository = Some("own".into());
    assert_eq!(repository(&observed), None);

    let member = observed.members.get_mut(&1).unwrap();
    let set = member.stateful_set.as_mut().unwrap();
    set.template.full_hash = "older operator".into();
    set.repository = Some("members".into());
    assert_eq!(repository(&observed).unwrap(), "own");

    observed.backups.archiver_repository = None;
    assert_eq!(repository(&observed).unwrap(), "members");

    observed.backups.lacks_image = true;
    assert_eq!(repository(&observed), None);
}

/// A cluster whose leaked client CA signs and has a successor, or has just been replaced.
fn cluster_with_leaked_ca(is_replaced: bool, minutes_since: i64) -> Observed {
    let mut observed = healthy_cluster(3);
    observed.now = "2026-01-01T00:00:00Z".parse().unwrap();
    // Without a cluster ID, no client Secret is due.
    observed.status.cluster_id = None;
    use_tls(&mut observed);
    let mut pki = settled_pki(&observed);
    pki.client_secret = None;

    let other = mtls::issue::authority(Side::Client, observed.now).unwrap();
    let other = Issuer::read(&other.certificate, &other.key).unwrap();
    let authority = pki.client.as_mut().unwrap();
    authority.since = Some(observed.now - SignedDuration::from_mins(minutes_since));
    if is_replaced {
        authority.old = vec![other.certificate];
    } else {
        authority.next = Some(other);
    }
    pki.leaked.insert(authority.trusted_cas()[0].name.clone());
    pki.ca_bundles.as_mut().unwrap().client = authority.bundle();
    mark_certificates_loaded(&mut pki, observed.members.keys());
    observed.pki = pki;
    observed
}

#[test]
fn rotation_waits_briefly_for_outdated_archiver() {
    let rule = RULES
        .iter()
        .find(|rule| rule.name == "MaintainCertificates")
        .unwrap();
    for (is_replaced, step) in [(false, "SwitchToNextCa"), (true, "RemoveOldCas")] {
        // (whether an archiver runs with old files, minutes since the last step, whether the rotation goes on)
        for (is_outdated, minutes, goes_on) in [(false, 6, true), (true, 6, false), (true, 9, true)]
        {
            let mut observed = cluster_with_leaked_ca(is_replaced, minutes);
            observed.backups.runs_outdated_archiver = is_outdated;
            let verdict = rule.decide(&Facts::of(&observed));
            let actual = verdict.map(|verdict| format!("{:?}", verdict.step));
            assert_eq!(
                actual.is_some(),
                goes_on,
                "{step} after {minutes}: {actual:?}"
            );
            assert!(actual.is_none_or(|actual| actual.contains(step)));
        }
    }
}

fn member_with_set(annotations: &Value, replicas: i32) -> ObservedMember {
    let container = json!({ "name": "cairn", "image": "registry:5000/cairn:0.3.0" });
    let set = json!({
        "metadata": { "generation": 5, "annotations": annotations },
        "spec": {
            "replicas": replicas,
            "selector": {},
            "updateStrategy": { "type": "OnDelete" },
            "template": { "spec": { "containers": [container] } },
        },
        "status": { "replicas": 1, "observedGeneration": 5, "updateRevision": "current" },
    });
    ObservedMember {
        stateful_set: Some(parse_stateful_set(&from_value(set).unwrap())),
        ..ObservedMember::default()
    }
}

#[test]
fn only_a_later_generation_is_an_edit() {
    let template_edit = Drift::Edited(Some("current".into()));
    // (the generation that the operator has written, replicas, the drift at generation 5)
    for (written, replicas, drift) in [
        (Some("5"), 1, Drift::None),
        // An admission webhook has changed the operator's own write.
        (Some("5"), 3, Drift::None),
        (Some("4"), 1, template_edit.clone()),
        (Some("4"), 3, Drift::Edited(None)),
        (Some("3"), 3, template_edit),
        (Some("9"), 1, Drift::Unrecorded),
        (None, 1, Drift::Unrecorded),
        (None, 3, Drift::Edited(None)),
    ] {
        let annotations =
            written.map_or(json!({}), |written| json!({ WRITTEN_GENERATION: written }));
        let set = member_with_set(&annotations, replicas)
            .stateful_set
            .unwrap();
        assert_eq!(set.drift, drift, "{written:?} with {replicas} replicas");
        assert_eq!(set.repository.unwrap(), "registry:5000/cairn");
    }
}

#[test]
fn pod_of_edited_template_is_outdated() {
    // (the revision before the revert, that of the pod, whether the pod is outdated)
    for (edited, of_pod, is_outdated) in [
        ("edit", "edit", true),
        ("edit", "older", false),
        ("current", "current", false),
    ] {
        let mut member = member_with_set(&json!({ EDITED_REVISION: edited }), 1);
        let metadata = json!({
            "labels": { "controller-revision-hash": of_pod },
            "annotations": { "cairn.dev/spec-hash": "spec" },
        });
        member.record_pod(&from_value(json!({ "metadata": metadata })).unwrap());
        assert_eq!(
            member.pod.unwrap().template.spec_hash != "spec",
            is_outdated
        );
    }
}

#[test]
fn annotations_without_effect_are_reported() {
    // (key, value, whether the cluster has TLS, whether the annotation is reported)
    for (key, value, has_tls, is_reported) in [
        ("cairn.dev/restart", "1", false, false),
        ("example.com/restrat", "1", false, false),
        ("cairn.dev/restrat", "1", false, true),
        ("cairn.dev/rotate-ca", "1", false, true),
        ("cairn.dev/rotate-ca", "1", true, false),
        ("cairn.dev/leaked-ca", "client", true, true),
        (
            "cairn.dev/leaked-ca",
            "peer CA 0123456789abcdef",
            true,
            false,
        ),
        (
            "cairn.dev/clients-trust",
            "peer CA 0123456789abcdef",
            true,
            true,
        ),
        ("cairn.dev/clients-moved", "true", true, true),
        ("cairn.dev/clients-moved", "tls", true, false),
        ("cairn.dev/cutover", "1", false, true),
        ("cairn.dev/demote", "1", false, true),
        ("cairn.dev/take-archive", "1", false, true),
    ] {
        let mut observed = healthy_cluster(3);
        observed.names.uses_tls = has_tls;
        observed.annotations.insert(key.into(), value.into());
        let status = plan(&observed).status;
        let is_named = reported_settings(&status).map(|text| text.contains(key));
        assert_eq!(is_named, is_reported.then_some(true), "{key}={value}");
    }
}

#[test]
fn fields_without_effect_leave_cluster_ready() {
    let mut observed = healthy_cluster(3);
    observed.spec.tls.client.extra_sans = vec!["etcd.example.com".into()];
    observed.spec.update.only_in_windows = true;
    observed.spec.network_policy =
        from_value(json!({ "enabled": false, "clientFrom": [{ "podSelector": {} }] })).unwrap();
    observed.network_policy = None;

    let observed = with_stable_status(observed);
    let text = reported_settings(&observed.status).unwrap();
    for field in [
        "spec.tls.client",
        "spec.networkPolicy.clientFrom",
        "spec.update.onlyInWindows",
    ] {
        assert!(text.contains(field), "{text}");
    }
    assert_eq!(stalled_reason(&observed), None);
    assert_eq!(observed.status.condition("Ready").unwrap().status, "True");
}
