//! Generated states at any stage of enabling or disabling TLS. No member may be called with a scheme that it does not
//! accept, and no scheme may be closed while it is in use.

use crds::status::{TlsChange, TlsStatus};
use planner::{
    names::{CLIENTS_MOVED, TlsMode},
    observed::Observed,
    plan::{Facts, Step, plan},
};
use proptest::prelude::*;

use crate::planner::{
    certificates,
    picture::{Dice, make_healthy_with_update},
};

fn picture(choices: Vec<u8>, more: Vec<u8>) -> Observed {
    let mut seen = certificates::picture(choices, more.clone());
    let dice = &mut Dice(more.into_iter().rev().collect::<Vec<_>>().into_iter());
    (seen.deleting, seen.spec.paused, seen.spec.hibernated) = (false, false, false);
    seen.foreign.clear();
    seen.fenced.clear();
    make_healthy_with_update(dice, &mut seen);
    seen.status.operation = None;
    (seen.names.secure, seen.names.accepts_tls_and_plaintext) = (dice.yes(), dice.yes());
    seen.spec.tls.enabled = dice.pick(&[Some(true), Some(false), None]);
    let stages = if seen.names.accepts_tls_and_plaintext {
        [Some(TlsChange::Preparing), Some(TlsChange::ChangingOver)]
    } else {
        [Some(TlsChange::Finishing), None]
    };
    seen.status.tls = dice.maybe(|dice| TlsStatus {
        enabled: seen.names.secure,
        change: dice.pick(&stages),
        ..TlsStatus::default()
    });
    let own = seen.names.tls_mode();
    seen.template.tls_mode = Some(own);
    // Mostly give all members the same mode: few random states would reach the later stages otherwise.
    let (most, covers) = (dice.pick(&[own, TlsMode::Both]), TlsMode::ALL);
    for member in seen.members.values_mut() {
        let set = member.set.iter_mut().map(|set| &mut set.template);
        let pod = member.pod.iter_mut().map(|pod| &mut pod.template);
        for made in set.chain(pod) {
            let cover = if dice.rarely() {
                dice.pick(&covers)
            } else {
                most
            };
            *made = seen.template.clone();
            made.tls_mode = Some(cover);
        }
    }
    let names = seen.names.clone();
    for line in seen.member_list.iter_mut().flatten() {
        let number = names.member_number(&line.name).unwrap();
        let urls = [names.desired_peer_url(number), names.peer_url(number)];
        line.peer_urls = vec![dice.pick(&urls)];
    }
    crate::planner::note_covers(&mut seen);
    if dice.yes() {
        seen.pki = certificates::in_order(&seen);
    }
    let word = dice.maybe(|dice| dice.pick(&["tls", "plain"]));
    let word = word.map(|word| (CLIENTS_MOVED.to_owned(), word.to_owned()));
    seen.annotations = word.into_iter().collect();
    if let Some(tls_status) = &mut seen.status.tls {
        let said = seen.annotations.get(CLIENTS_MOVED);
        tls_status.clients_said = said.filter(|_| dice.rarely()).cloned();
    }
    seen
}

/// Checks the plan. Returns what it reached if it leads to a new stage or a new peer URL.
fn check(seen: &Observed) -> Option<String> {
    let facts = Facts::of(seen);
    let planned = plan(seen);
    let (names, tls_status) = (&seen.names, planned.status.tls.clone().unwrap());
    let covers = || {
        let members = seen.members.values();
        members.flat_map(|member| {
            let set = member.set.iter().map(|set| &set.template);
            let made = set.chain(member.pod.iter().map(|pod| &pod.template));
            made.map(|made| made.effective_tls_mode(names))
        })
    };
    if tls_status.enabled != names.secure {
        assert!(
            covers().all(|cover| cover == TlsMode::Both),
            "not all take both"
        );
        assert_eq!(seen.spec.tls.enabled, Some(tls_status.enabled));
        let believed = |number: &i64| {
            let shown = seen
                .pki
                .pods
                .get(number)
                .and_then(|pod| pod.presented.as_ref());
            shown.is_some() && shown == seen.pki.expected_certificates(*number).as_ref()
        };
        assert!(!tls_status.enabled || seen.members.keys().all(believed));
        return Some(format!("to {}", tls_status.enabled));
    }
    let stage = seen.status.tls.as_ref().and_then(|tls| tls.change);
    if names.accepts_tls_and_plaintext && tls_status.change == Some(TlsChange::Finishing) {
        for line in seen.member_list.iter().flatten() {
            let number = facts.member_number(line).unwrap();
            assert_eq!(line.peer_urls, [names.desired_peer_url(number)]);
        }
        let word = if names.secure { "tls" } else { "plain" };
        let said = seen.annotations.get(CLIENTS_MOVED);
        let led = stage != Some(TlsChange::Preparing);
        assert!(
            !led || said.map(String::as_str) == Some(word) && tls_status.clients_said.is_none(),
            "clients are left outside"
        );
        return Some("finishing".into());
    }
    if planned.status != seen.status {
        return None;
    }
    match planned.step {
        Step::MoveMember { member, .. } => {
            assert!(names.accepts_tls_and_plaintext, "{member} may not take it");
            assert!(facts.all_voters_healthy());
            Some("moved".into())
        }
        _ => None,
    }
}

#[test]
fn pictures_lead_to_every_stage() {
    use rand::{RngCore, SeedableRng};
    let mut chance = rand::rngs::StdRng::seed_from_u64(1);
    let mut reached = std::collections::BTreeSet::new();
    let all = ["finishing", "moved", "to false", "to true"];
    for _ in 0..200_000 {
        let (mut choices, mut more) = (vec![0; 320], vec![0; 160]);
        chance.fill_bytes(&mut choices);
        chance.fill_bytes(&mut more);
        let (seen, _) = crate::planner::settled(picture(choices.clone(), more.clone()));
        reached.extend(check(&seen));
        reached.extend(check(&picture(choices, more)));
        if all.iter().all(|stage| reached.contains(*stage)) {
            return;
        }
    }
    panic!("only {reached:?}");
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 5_000,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn whatever_is_seen_of_a_change_of_tls_the_promises_hold(
        choices in prop::collection::vec(any::<u8>(), 0..320),
        more in prop::collection::vec(any::<u8>(), 0..160),
    ) {
        let seen = picture(choices, more);
        check(&seen);
        let (settled, _) = crate::planner::settled(seen);
        check(&settled);
    }
}
