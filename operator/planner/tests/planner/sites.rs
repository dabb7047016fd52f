//! Two sites: what the planner asks of members that report a role, and what it must never ask.

use contract::Action;
use crds::{
    replication::{DesiredRole, Promotion, Replication},
    status::Phase,
};
use planner::{
    names::REJOIN,
    observed::Observed,
    step::{EtcdStep, RecordStep, Step},
};
use proto::cairnpb::{Fork, SiteRole, SiteStatus, promote::Way, site_change::Change};
use serde_json::{from_value, json};
use succession::{Fence, Token};

use super::{
    generate::{OWN_CLUSTER_ID_HEX, healthy_cluster},
    plan_until_stable,
};

/// The cluster at the other site.
const OTHER_ID: &str = "e";

fn spec(observed: &mut Observed) -> &mut Replication {
    observed.spec.replication.as_mut().unwrap()
}

fn change_sites(observed: &mut Observed, change: impl Fn(&mut SiteStatus)) {
    observed.sites.values_mut().for_each(change);
}

fn token(cluster_id: &str, successor: &str) -> String {
    let token = Token {
        cluster_id: cluster_id.to_owned(),
        revision: 5,
        digest: 0,
        fence: Fence::for_site(successor),
    };
    token.to_string()
}

pub fn make_primary(observed: &mut Observed) {
    let replication = json!({ "site": "west", "role": "Primary", "source": { "endpoints": ["http://east:2379"] } });
    observed.spec.replication = from_value(replication).unwrap();
    for (number, member) in &mut observed.members {
        member.stateful_set.as_mut().unwrap().template = observed.template.clone();
        member.pod.as_mut().unwrap().template = observed.template.clone();
        let status = SiteStatus {
            site: "west".into(),
            cluster_id: OWN_CLUSTER_ID_HEX.into(),
            index: 9,
            has_leader: true,
            ..SiteStatus::default()
        };
        observed.sites.insert(*number, status);
    }
}

pub fn request_demotion(observed: &mut Observed) {
    make_primary(observed);
    spec(observed).role = DesiredRole::Standby;
    spec(observed).successor = Some("east".into());
}

fn fence(observed: &mut Observed) {
    change_sites(observed, |site| {
        site.set_role(SiteRole::Fenced);
        site.token = token(OWN_CLUSTER_ID_HEX, "east");
    });
}

pub fn make_standby(observed: &mut Observed) {
    make_primary(observed);
    spec(observed).role = DesiredRole::Standby;
    (observed.member_list, observed.status.cluster_id) = (None, None);
    change_sites(observed, |site| {
        site.set_role(SiteRole::Standby);
        (site.cluster_id, site.feed) = (OTHER_ID.into(), "journal".into());
    });
    for member in observed.members.values_mut() {
        member
            .record
            .as_mut()
            .unwrap()
            .record
            .as_mut()
            .unwrap()
            .action = Action::Standby;
        member.volume.as_mut().unwrap().cluster_id = None;
    }
}

pub fn request_promotion(observed: &mut Observed) {
    make_standby(observed);
    spec(observed).role = DesiredRole::Primary;
    spec(observed).promotion = Some(Promotion {
        token: Some(token(OTHER_ID, "west")),
        ..Promotion::default()
    });
}

fn fork(source: &str, cluster_id: &str) -> Fork {
    Fork {
        source: source.into(),
        cluster_id: cluster_id.into(),
        ..Fork::default()
    }
}

pub fn complete_promotion(observed: &mut Observed) {
    request_promotion(observed);
    change_sites(observed, |site| {
        site.set_role(SiteRole::Primary);
        site.cluster_id = OWN_CLUSTER_ID_HEX.into();
        site.forks = vec![fork(OTHER_ID, OWN_CLUSTER_ID_HEX)];
    });
}

pub fn make_superseded(observed: &mut Observed) {
    make_primary(observed);
    change_sites(observed, |site| {
        site.set_role(SiteRole::Superseded);
        site.successor = Some(fork(OWN_CLUSTER_ID_HEX, OTHER_ID));
    });
}

fn cluster(setup: fn(&mut Observed)) -> Observed {
    let mut observed = healthy_cluster(3);
    setup(&mut observed);
    observed
}

/// Plans, and returns the request to a member if that is the step.
fn next_change(observed: &mut Observed) -> Option<Change> {
    let (planned, step) = plan_until_stable(observed.clone());
    *observed = planned;
    match step {
        Step::Etcd(EtcdStep::Site(step)) => Some(step.change),
        _ => None,
    }
}

fn condition(observed: &Observed, name: &str) -> String {
    let found = observed
        .status
        .conditions
        .iter()
        .find(|condition| condition.type_ == name);
    found
        .map(|condition| format!("{} {}", condition.status, condition.reason))
        .unwrap()
}

#[test]
fn standby_is_ready_only_while_all_members_follow() {
    let mut observed = cluster(make_standby);
    assert_eq!(next_change(&mut observed), None);
    assert_eq!(observed.status.phase, Some(Phase::Standby));
    assert_eq!(condition(&observed, "Ready"), "True Following");
    assert_eq!(condition(&observed, "Available"), "False Standby");

    observed.sites.get_mut(&1).unwrap().lag_millis = 120_000;
    next_change(&mut observed);
    assert_eq!(condition(&observed, "Ready"), "False NotFollowing");
    observed.sites.get_mut(&1).unwrap().problem = "'cairn standby rejoin' replaces the copy".into();
    next_change(&mut observed);
    assert_eq!(condition(&observed, "Stalled"), "False NotStalled");
    observed.sites.get_mut(&1).unwrap().needs_rejoin = Some(true);
    next_change(&mut observed);
    assert_eq!(condition(&observed, "Stalled"), "True NotFollowing");
    observed.sites.get_mut(&1).unwrap().differs = true;
    next_change(&mut observed);
    assert_eq!(condition(&observed, "Stalled"), "True CopyDiffers");
}

/// GitOps applies `role: Primary` again, with the promotion of an earlier change of roles or without any.
#[test]
fn standby_is_promoted_only_for_the_cluster_that_it_follows() {
    let mut observed = cluster(request_promotion);
    let abandon = |id: &str| Promotion {
        abandon_cluster: Some(id.into()),
        ..Promotion::default()
    };
    let earlier_token = Promotion {
        token: Some(token("1f", "west")),
        ..Promotion::default()
    };
    for promotion in [None, Some(earlier_token), Some(abandon("1f"))] {
        spec(&mut observed).promotion = promotion;
        assert_eq!(next_change(&mut observed), None);
        assert_eq!(condition(&observed, "Stalled"), "True PromotionRequired");
    }

    // A member that does not answer still counts for the majority.
    spec(&mut observed).promotion = Some(abandon(OTHER_ID));
    observed.sites.remove(&2);
    let Some(Change::Promote(request)) = next_change(&mut observed) else {
        panic!("{:?}", observed.status);
    };
    assert_eq!(
        (request.way, request.members.len()),
        (Some(Way::Abandon(OTHER_ID.into())), 3)
    );
}

#[test]
fn late_failure_of_a_promotion_is_reported_until_the_request_changes() {
    let mut observed = cluster(request_promotion);
    let Some(Change::Promote(request)) = next_change(&mut observed) else {
        panic!("{:?}", observed.status);
    };
    let leading = observed.sites.get_mut(&0).unwrap();
    leading.failed_promotion = Some(request);
    leading.promotion_failure = "no majority has reached the state of the token".into();
    assert!(next_change(&mut observed).is_some());
    assert_eq!(condition(&observed, "Stalled"), "True PromotionRefused");

    change_sites(&mut observed, |site| site.is_promoting = true);
    assert_eq!(next_change(&mut observed), None);
    assert_eq!(condition(&observed, "Stalled"), "True PromotionRefused");

    spec(&mut observed)
        .promotion
        .as_mut()
        .unwrap()
        .without_claim = Some(true);
    next_change(&mut observed);
    assert!(condition(&observed, "Stalled").starts_with("False"));
}

#[test]
fn primary_is_fenced_only_for_a_named_successor() {
    let mut observed = cluster(request_demotion);
    spec(&mut observed).successor = None;
    assert_eq!(next_change(&mut observed), None);
    assert_eq!(condition(&observed, "Stalled"), "True SuccessorRequired");
}

#[test]
fn operator_lifts_only_its_own_fence() {
    let mut observed = cluster(make_primary);
    fence(&mut observed);
    assert_eq!(next_change(&mut observed), None);
    assert_eq!(condition(&observed, "Stalled"), "True Fenced");

    let mut observed = cluster(request_demotion);
    assert_eq!(
        next_change(&mut observed),
        Some(Change::Fence("east".into()))
    );
    fence(&mut observed);
    assert_eq!(next_change(&mut observed), None);
    let published = observed.status.replication.as_ref().unwrap().token.clone();
    assert_eq!(published, Some(token(OWN_CLUSTER_ID_HEX, "east")));
    spec(&mut observed).role = DesiredRole::Primary;
    assert!(matches!(next_change(&mut observed), Some(Change::Unfence(unfence)) if !unfence.force));
}

#[test]
fn superseded_data_is_set_aside_only_when_the_annotation_names_it() {
    let mut observed = cluster(make_superseded);
    spec(&mut observed).role = DesiredRole::Standby;
    for (named, is_set_aside) in [("", false), (OTHER_ID, false), (OWN_CLUSTER_ID_HEX, true)] {
        observed
            .annotations
            .insert(REJOIN.to_owned(), named.to_owned());
        assert_eq!(
            matches!(next_change(&mut observed), Some(Change::Rejoin(rejoin)) if rejoin.keep_data),
            is_set_aside,
            "{named}"
        );
    }
}

#[test]
fn member_that_loads_its_copy_is_not_asked_to_rejoin_again() {
    let mut observed = cluster(make_superseded);
    spec(&mut observed).role = DesiredRole::Standby;
    observed
        .annotations
        .insert(REJOIN.to_owned(), OWN_CLUSTER_ID_HEX.to_owned());
    for number in observed.sites.keys().copied().collect::<Vec<_>>() {
        assert!(matches!(
            next_change(&mut observed),
            Some(Change::Rejoin(_))
        ));
        observed.sites.get_mut(&number).unwrap().is_loading = true;
    }
    assert_eq!(next_change(&mut observed), None);
}

#[test]
fn superseded_site_returns_only_when_the_spec_abandons_its_successor() {
    let mut observed = cluster(make_superseded);
    for (named, returns) in [(OWN_CLUSTER_ID_HEX, false), (OTHER_ID, true)] {
        spec(&mut observed).promotion = from_value(json!({ "abandonCluster": named })).unwrap();
        assert_eq!(
            matches!(next_change(&mut observed), Some(Change::Promote(_))),
            returns,
            "{named}"
        );
    }

    // The same spec has promoted this site, and the abandoned cluster was restored since.
    let mut promoted = observed.clone();
    change_sites(&mut promoted, |site| {
        site.forks = vec![fork(OTHER_ID, OWN_CLUSTER_ID_HEX)]
    });
    assert_eq!(next_change(&mut promoted), None);

    change_sites(&mut observed, |site| {
        site.set_role(SiteRole::Standby);
        (site.cluster_id, site.successor) = (OTHER_ID.into(), None);
    });
    let (_, step) = plan_until_stable(observed);
    assert!(
        matches!(&step, Step::Record(RecordStep::WriteRecord { record, .. }) if record.action == Action::Standby),
        "{step:?}"
    );
}
