//! Generated states at any stage of enabling or disabling TLS. No member may be called with a scheme that it does not
//! accept, and no scheme may be closed while it is in use.

use crds::status::{TlsChange, TlsStatus};
use planner::{
    facts::Facts,
    names::{CLIENTS_MOVED, TlsMode},
    observed::Observed,
    plan::plan,
    step::{EtcdStep, Step},
};
use proptest::prelude::*;

use crate::{
    certificates,
    generate::{RANDOM_BYTES_PER_STATE, RandomBytes, make_members_healthy, set_tls_mode_on_pvcs},
    plan_until_stable,
};

/// The number of random bytes from which the PKI state and the stage of the change are generated.
const RANDOM_BYTES_PER_PKI: usize = 160;

/// A healthy cluster at an arbitrary stage of enabling or disabling TLS.
fn arbitrary_tls_change(bytes: Vec<u8>, pki_bytes: Vec<u8>) -> Observed {
    let mut observed = certificates::arbitrary_tls_state(bytes, pki_bytes.clone());
    // The PKI state has used these bytes from the front, so the choices below read them from the back.
    let random = &mut RandomBytes::new(pki_bytes.into_iter().rev().collect());
    observed.deleting = false;
    observed.spec.paused = false;
    observed.spec.hibernated = false;
    observed.foreign.clear();
    observed.fenced.clear();
    make_members_healthy(random, &mut observed);
    observed.status.operation = None;

    observed.names.uses_tls = random.coin_flip();
    observed.names.accepts_tls_and_plaintext = random.coin_flip();
    observed.spec.tls.enabled = random.pick(&[Some(true), Some(false), None]);
    let stages = if observed.names.accepts_tls_and_plaintext {
        [Some(TlsChange::Preparing), Some(TlsChange::ChangingOver)]
    } else {
        [Some(TlsChange::Finishing), None]
    };
    observed.status.tls = random.maybe(|random| TlsStatus {
        enabled: observed.names.uses_tls,
        change: random.pick(&stages),
        ..TlsStatus::default()
    });

    let desired_mode = observed.names.tls_mode();
    observed.template.tls_mode = desired_mode;
    // Mostly give all members the same mode: few random states would reach the later stages otherwise.
    let common_mode = random.pick(&[desired_mode, TlsMode::Both]);
    let tls_modes = TlsMode::ALL;
    for member in observed.members.values_mut() {
        let set = member.stateful_set.iter_mut().map(|set| &mut set.template);
        let pod = member.pod.iter_mut().map(|pod| &mut pod.template);
        for template in set.chain(pod) {
            let tls_mode = if random.rarely() {
                random.pick(&tls_modes)
            } else {
                common_mode
            };
            *template = observed.template.clone();
            template.tls_mode = tls_mode;
        }
    }

    // Each peer URL in etcd's member list is either the current one or the desired one.
    let names = observed.names.clone();
    for entry in observed.member_list.iter_mut().flatten() {
        let number = names.member_number(&entry.name).unwrap();
        let urls = [names.desired_peer_url(number), names.peer_url(number)];
        entry.peer_urls = vec![random.pick(&urls)];
    }

    set_tls_mode_on_pvcs(&mut observed);
    if random.coin_flip() {
        observed.pki = certificates::settled_pki(&observed);
    }

    // A user may have confirmed that clients have switched. Rarely, that confirmation is from before the change.
    let confirmation = random
        .maybe(|random| random.pick(&["tls", "plain"]))
        .map(|confirmation| (CLIENTS_MOVED.to_owned(), confirmation.to_owned()));
    observed.annotations = confirmation.into_iter().collect();
    if let Some(tls_status) = &mut observed.status.tls {
        let annotation = observed.annotations.get(CLIENTS_MOVED);
        tls_status.clients_said = annotation.filter(|_| random.rarely()).cloned();
    }
    observed
}

/// Checks that the planned progress of the TLS change is safe. Returns a label for that progress, if there is any.
fn check_tls_change(observed: &Observed) -> Option<String> {
    let facts = Facts::of(observed);
    let planned = plan(observed);
    let names = &observed.names;
    let tls_status = planned.status.tls.clone().unwrap();
    let tls_modes = || {
        observed.members.values().flat_map(|member| {
            let templates = member
                .stateful_set
                .iter()
                .map(|set| &set.template)
                .chain(member.pod.iter().map(|pod| &pod.template));
            templates.map(|template| template.tls_mode)
        })
    };

    // The scheme switches only when all members accept both and, for TLS, have loaded their certificates.
    if tls_status.enabled != names.uses_tls {
        assert!(
            tls_modes().all(|tls_mode| tls_mode == TlsMode::Both),
            "a member does not accept both schemes"
        );
        assert_eq!(observed.spec.tls.enabled, Some(tls_status.enabled));
        let has_loaded_certificates = |number: &i64| {
            let presented = observed
                .pki
                .pods
                .get(number)
                .and_then(|pod| pod.presented.as_ref());
            presented.is_some() && presented == observed.pki.expected_certificates(*number).as_ref()
        };
        assert!(!tls_status.enabled || observed.members.keys().all(has_loaded_certificates));
        return Some(format!("TLS enabled: {}", tls_status.enabled));
    }

    let stage = observed.status.tls.as_ref().and_then(|tls| tls.change);
    // The old scheme is closed only when all peer URLs have the new one, and clients have switched.
    if names.accepts_tls_and_plaintext && tls_status.change == Some(TlsChange::Finishing) {
        for entry in observed.member_list.iter().flatten() {
            let number = facts.member_number(entry).unwrap();
            assert_eq!(entry.peer_urls, [names.desired_peer_url(number)]);
        }
        let confirmation = if names.uses_tls { "tls" } else { "plain" };
        let annotation = observed.annotations.get(CLIENTS_MOVED);
        let were_clients_redirected = stage != Some(TlsChange::Preparing);
        assert!(
            !were_clients_redirected
                || (annotation.map(String::as_str) == Some(confirmation)
                    && tls_status.clients_said.is_none()),
            "clients have not confirmed the switch"
        );
        return Some("finishing".into());
    }

    // The step is executed only once the status is stable.
    if planned.status != observed.status {
        return None;
    }
    match planned.step {
        Step::Etcd(EtcdStep::MoveMember { member, .. }) => {
            assert!(
                names.accepts_tls_and_plaintext,
                "{member} may not accept the new scheme"
            );
            assert!(facts.all_voters_healthy());
            Some("moved".into())
        }
        _ => None,
    }
}

#[test]
fn generated_states_reach_every_tls_stage() {
    use rand::{RngCore, SeedableRng};
    let mut rng = rand::rngs::StdRng::seed_from_u64(1);
    let mut reached = std::collections::BTreeSet::new();
    let stages = [
        "finishing",
        "moved",
        "TLS enabled: false",
        "TLS enabled: true",
    ];
    for _ in 0..200_000 {
        let mut bytes = vec![0; RANDOM_BYTES_PER_STATE];
        let mut pki_bytes = vec![0; RANDOM_BYTES_PER_PKI];
        rng.fill_bytes(&mut bytes);
        rng.fill_bytes(&mut pki_bytes);
        let (observed, _) =
            plan_until_stable(arbitrary_tls_change(bytes.clone(), pki_bytes.clone()));
        reached.extend(check_tls_change(&observed));
        reached.extend(check_tls_change(&arbitrary_tls_change(bytes, pki_bytes)));
        if stages.iter().all(|stage| reached.contains(*stage)) {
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
    fn tls_change_keeps_invariants_in_any_state(
        bytes in prop::collection::vec(any::<u8>(), 0..RANDOM_BYTES_PER_STATE),
        pki_bytes in prop::collection::vec(any::<u8>(), 0..RANDOM_BYTES_PER_PKI),
    ) {
        let observed = arbitrary_tls_change(bytes, pki_bytes);
        check_tls_change(&observed);
        let (stable, _) = plan_until_stable(observed);
        check_tls_change(&stable);
    }
}
