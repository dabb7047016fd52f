//! Runs the planner on generated certificate states. It must terminate, and must neither sign with a new CA nor drop an
//! old one too early. A `Side` is the client port or the peer port, each with its own CAs.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

use jiff::{SignedDuration, Timestamp};
use mtls::issue::{self, Use};
use planner::{
    facts::Facts,
    metadata::ObjectVersion,
    names::Side,
    observed::Observed,
    pki::{
        Authority, CaBundles, Certificate, ClientSecret, Issuer, LEAF_LIFETIME, MemberCertificates,
        Pki, Pod, Port, PresentedCertificates, subject_alt_names,
    },
    step::{Step, certificates::CertificateStep},
};
use proptest::prelude::*;

use crate::{
    generate::{
        RANDOM_BYTES_PER_STATE, RandomBytes, arbitrary_state, cluster_names, healthy_cluster,
        set_tls_mode_on_pvcs,
    },
    invariants::{has_bootstrapped, is_suspended},
    plan_until_stable,
};

/// The number of CAs for each side.
const CA_COUNT: usize = 3;
// The indexes of a side's CAs in `TEST_CAS`, by their usual role.
const CURRENT_CA: usize = 0;
const NEXT_CA: usize = 1;
const OLD_CA: usize = 2;
/// The number of random bytes from which a PKI state is generated.
const RANDOM_BYTES_PER_PKI: usize = 120;
/// The number of members that a state may have.
const MEMBER_COUNT: i64 = 4;

static NOW: LazyLock<Timestamp> = LazyLock::new(|| "2026-01-01T00:00:00Z".parse().unwrap());

/// The CAs of each side, created a day before `NOW`.
static TEST_CAS: LazyLock<BTreeMap<Side, Vec<Issuer>>> = LazyLock::new(|| {
    let issuer = |side| {
        let issued = issue::authority(side, *NOW - SignedDuration::from_hours(24)).unwrap();
        Issuer::read(&issued.certificate, &issued.key).unwrap()
    };
    let all = |side| (side, (0..CA_COUNT).map(|_| issuer(side)).collect());
    Side::ALL.map(all).into()
});

/// Certificates by side, member, CA and whether they are due for renewal.
static LEAVES: LazyLock<BTreeMap<(Side, i64, usize, bool), Certificate>> = LazyLock::new(|| {
    let mut leaves = BTreeMap::new();
    for side in Side::ALL {
        for number in 0..MEMBER_COUNT {
            for (ca, issuer) in TEST_CAS[&side].iter().enumerate() {
                for is_renewal_due in [false, true] {
                    // A certificate is valid for 90 days, and is due for renewal after 60.
                    let age_in_days = if is_renewal_due { 70 } else { 1 };
                    let issued_at = *NOW - SignedDuration::from_hours(24 * age_in_days);
                    let hosts =
                        subject_alt_names(&cluster_names(), number, side, "cluster.local", &[]);
                    let issued =
                        issue::sign(issuer, "db", &hosts, Use::Member, issued_at, LEAF_LIFETIME);
                    let leaf = Certificate::read(&issued.unwrap().certificate).remove(0);
                    leaves.insert((side, number, ca, is_renewal_due), leaf);
                }
            }
        }
    }
    leaves
});

/// A member's certificate that is not due for renewal. `ca` is the index of the CA that signed it.
fn fresh_leaf(side: Side, member: i64, ca: usize) -> Certificate {
    let is_renewal_due = false;
    LEAVES[&(side, member, ca, is_renewal_due)].clone()
}
fn random_authority(random: &mut RandomBytes, side: Side) -> Authority {
    let cas = &TEST_CAS[&side];
    Authority {
        preconditions: ObjectVersion::default(),
        current: random.usually().then(|| cas[CURRENT_CA].clone()),
        lacks_signing_bundle: false,
        next: random.maybe(|_| cas[NEXT_CA].clone()),
        old: random
            .maybe(|_| cas[OLD_CA].certificate.clone())
            .into_iter()
            .collect(),
        // Up to 240 hours ago: before or after the end of the default grace period of 168 hours.
        since: random
            .maybe(|random| *NOW - SignedDuration::from_hours(i64::from(random.below(4)) * 80)),
        handled_request: random.maybe(|_| "1".to_owned()),
    }
}

fn random_pki(random: &mut RandomBytes, observed: &Observed) -> Pki {
    let authority = |random: &mut RandomBytes, side| {
        Some(random_authority(random, side)).filter(|_| random.usually())
    };
    let mut pki = Pki {
        client: authority(random, Side::Client),
        peer: authority(random, Side::Peer),
        rotation_request: random.maybe(|random| random.below(2).to_string()),
        ..Pki::default()
    };

    let bundle_file = |random: &mut RandomBytes, authority: &Option<Authority>| {
        if random.rarely() {
            String::new()
        } else {
            authority
                .as_ref()
                .map(Authority::bundle)
                .unwrap_or_default()
        }
    };
    pki.ca_bundles = random.usually().then(|| CaBundles {
        client: bundle_file(random, &pki.client),
        peer: bundle_file(random, &pki.peer),
        ..CaBundles::default()
    });

    // Mostly use one CA for all members. Otherwise few random states would reach the later stages of a rotation.
    let ca = random.pick(&[CURRENT_CA, CURRENT_CA, CURRENT_CA, OLD_CA]);
    let has_one_ca = random.usually();
    for number in 0..MEMBER_COUNT {
        // Some members have no certificates. Rarely, those of a removed member are left.
        if random.one_in(8) || (!observed.members.contains_key(&number) && random.usually()) {
            continue;
        }
        let mut leaf = |side| {
            let ca = if has_one_ca {
                ca
            } else {
                random.pick(&[CURRENT_CA, OLD_CA])
            };
            let is_renewal_due = random.rarely();
            Some(LEAVES[&(side, number, ca, is_renewal_due)].clone()).filter(|_| random.usually())
        };
        let leaves = MemberCertificates {
            client: leaf(Side::Client),
            peer: leaf(Side::Peer),
            ..MemberCertificates::default()
        };
        pki.members.insert(number, leaves);
    }

    pki.client_secret = random.maybe(|random| ClientSecret {
        certificate: random.maybe(|_| fresh_leaf(Side::Client, 0, ca)),
        trusted: bundle_file(random, &pki.client),
        // A few minutes ago, while clients may still be reloading, or longer ago than the grace period.
        since: random
            .maybe(|random| *NOW - SignedDuration::from_mins(random.pick(&[0, 4, 8, 12_000]))),
        ..ClientSecret::default()
    });

    // Rarely, a user has marked a CA as leaked, or has confirmed that clients trust it.
    if random.rarely() {
        let name = TEST_CAS[&random.pick(&Side::ALL)][usize::from(random.below(3))]
            .certificate
            .name
            .clone();
        if random.coin_flip() {
            pki.leaked.insert(name)
        } else {
            pki.clients_trust.insert(name)
        };
    }

    // Each pod presents its expected certificates, outdated ones, or none.
    let have_all_reloaded = random.coin_flip();
    for number in observed.members.keys() {
        let expected = pki.expected_certificates(*number);
        let outdated = PresentedCertificates {
            client: Port {
                certificate: "a".into(),
                bundle: "b".into(),
            },
            peer: Port::default(),
        };
        let presented = if have_all_reloaded || random.coin_flip() {
            expected.clone()
        } else {
            random.maybe(|_| outdated)
        };
        let fingerprint = |random: &mut RandomBytes| {
            expected
                .as_ref()
                .map(PresentedCertificates::to_string)
                .filter(|_| have_all_reloaded || random.coin_flip())
        };
        let pod = Pod {
            announced: fingerprint(random),
            confirmed: fingerprint(random),
            presented,
        };
        pki.pods.insert(*number, pod);
    }
    pki
}

/// A PKI state in which no certificate needs an action.
pub fn settled_pki(observed: &Observed) -> Pki {
    let authority = |side| {
        Some(Authority {
            lacks_signing_bundle: false,
            preconditions: ObjectVersion::default(),
            current: Some(TEST_CAS[&side][CURRENT_CA].clone()),
            next: None,
            old: Vec::new(),
            since: None,
            handled_request: None,
        })
    };
    let leaf = |side, number| Some(fresh_leaf(side, number, CURRENT_CA));
    let bundle = |side| authority(side).as_ref().map(Authority::bundle).unwrap();
    let leaves = |number: &i64| {
        let leaves = MemberCertificates {
            client: leaf(Side::Client, *number),
            peer: leaf(Side::Peer, *number),
            ..MemberCertificates::default()
        };
        (*number, leaves)
    };

    let mut pki = Pki {
        client: authority(Side::Client),
        peer: authority(Side::Peer),
        ca_bundles: Some(CaBundles {
            client: bundle(Side::Client),
            peer: bundle(Side::Peer),
            ..CaBundles::default()
        }),
        members: observed.members.keys().map(leaves).collect(),
        client_secret: Some(ClientSecret {
            certificate: leaf(Side::Client, 0),
            trusted: bundle(Side::Client),
            ..ClientSecret::default()
        }),
        ..Pki::default()
    };

    mark_certificates_loaded(&mut pki, observed.members.keys());
    pki
}

/// Lets the pods of these members present the certificates that they should have.
pub fn mark_certificates_loaded<'a>(pki: &mut Pki, members: impl Iterator<Item = &'a i64>) {
    for number in members {
        let presented = pki.expected_certificates(*number);
        let fingerprint = presented.as_ref().map(PresentedCertificates::to_string);
        let pod = Pod {
            announced: fingerprint.clone(),
            confirmed: fingerprint,
            presented,
        };
        pki.pods.insert(*number, pod);
    }
}

/// Gives the cluster TLS, with all its pods, pod templates and PVCs.
pub fn use_tls(observed: &mut Observed) {
    observed.names.uses_tls = true;
    let tls_mode = observed.names.tls_mode();
    observed.template.tls_mode = tls_mode;
    for member in observed.members.values_mut() {
        let set = member.stateful_set.iter_mut().map(|set| &mut set.template);
        let pod = member.pod.iter_mut().map(|pod| &mut pod.template);
        set.chain(pod)
            .for_each(|template| template.tls_mode = tls_mode);
    }
    set_tls_mode_on_pvcs(observed);
}

pub fn arbitrary_tls_state(state_bytes: Vec<u8>, pki_bytes: Vec<u8>) -> Observed {
    let mut observed = arbitrary_state(state_bytes);
    use_tls(&mut observed);
    observed.pki = random_pki(&mut RandomBytes::new(pki_bytes), &observed);
    observed
}

/// Checks that a step for certificates is safe in this state.
fn check_certificate_step(observed: &Observed, step: &CertificateStep) {
    let pki = &observed.pki;
    let facts = Facts::of(observed);
    assert!(!observed.deleting && (observed.foreign.is_empty() || has_bootstrapped(observed)));
    let is_renewal = matches!(
        step,
        CertificateStep::WriteCaBundles { .. }
            | CertificateStep::IssueMemberCertificates { .. }
            | CertificateStep::AnnounceCertificates { .. }
            | CertificateStep::RecordLoadedCertificates { .. }
            | CertificateStep::WriteClientSecret { .. }
    );
    assert!(
        !is_suspended(observed) || is_renewal,
        "{step:?} while reconciliation is suspended"
    );

    let issuers = |side: Side| {
        pki.members
            .values()
            .filter_map(move |leaves| leaves.for_side(side))
            .map(|leaf| leaf.issuer.clone())
            .collect::<BTreeSet<String>>()
    };
    match step {
        CertificateStep::CreateCa { side, first, .. } => {
            let authority = pki.authority(*side);
            let is_ca_lost =
                |authority: &Authority| authority.current.is_none() && authority.next.is_none();
            assert!(
                authority.is_none_or(is_ca_lost),
                "an existing CA is recreated"
            );
            assert!(
                !first || pki.members.is_empty(),
                "a first CA although members have certificates"
            );
        }
        CertificateStep::CreateNextCa { side, .. } => {
            let authority = pki.authority(*side).unwrap();
            let is_leaked = |issuer: &Issuer| pki.leaked.contains(&issuer.certificate.name);
            // A leaked next CA is replaced at once.
            if authority.next.as_ref().is_some_and(is_leaked) {
                return;
            }
            let current = authority.current.as_ref().unwrap();
            assert!(authority.next.is_none());
            let is_requested =
                pki.rotation_request != authority.handled_request || is_leaked(current);
            let is_urgent = current.certificate.urgent_renewal_time() <= observed.now;
            assert!(
                is_requested || is_urgent || observed.maintenance.is_allowed(),
                "the rotation could wait for a maintenance window"
            );
        }
        CertificateStep::SwitchToNextCa { side, .. } => check_ca_switch(observed, &facts, *side),
        CertificateStep::RemoveOldCas { side, .. } => {
            let current = pki.authority(*side).unwrap().current.as_ref().unwrap();
            let only_current = BTreeSet::from([current.certificate.name.clone()]);
            assert!(
                issuers(*side).is_subset(&only_current),
                "an old CA is still in use"
            );
        }
        CertificateStep::IssueMemberCertificates { member, .. } => {
            let can_sign = |side: &Side| pki.can_certify(*side, *member);
            let has_certificate = |side: &Side| pki.members[member].for_side(*side).is_some();
            assert!(
                Side::ALL.iter().any(can_sign),
                "no CA can issue a certificate"
            );
            // If no CA can sign for one of the ports, the member must already have a certificate for that port.
            assert!(
                Side::ALL
                    .iter()
                    .all(|side| can_sign(side) || has_certificate(side))
            );
        }
        CertificateStep::DeleteSecret { name, .. }
            if *name == cluster_names().operator_secret() =>
        {
            assert!(!pki.external.contains_key(&Side::Client));
        }
        CertificateStep::DeleteSecret { name, .. } => {
            // A member's Secret is deleted only when nothing else is left of the member.
            let number = cluster_names().member_number_from_secret(name).unwrap();
            assert!(!facts.has_objects(number) && facts.member_list_entry(number).is_none());
        }
        _ => {}
    }
}

/// Checks that members and clients trust the next CA before it signs.
fn check_ca_switch(observed: &Observed, facts: &Facts<'_>, side: Side) {
    let pki = &observed.pki;
    let authority = pki.authority(side).unwrap();
    assert!(authority.next.is_some());
    let bundles = pki.ca_bundles.as_ref().unwrap();
    assert_eq!(bundles.for_side(side), authority.bundle());

    let trusts_next_ca = |number: i64| {
        let presented = pki.pods.get(&number).and_then(|pod| pod.presented.as_ref());
        presented.is_some_and(|presented| presented.for_side(side).bundle == bundles.sha256(side))
    };
    let mut listed = observed.member_list.iter().flatten();
    assert!(
        authority.current.is_none()
            || listed.all(|member| trusts_next_ca(facts.member_number(member).unwrap())),
        "a member does not trust the next CA yet"
    );

    // Clients must have loaded the bundle with the next CA, unless they refuse an expired certificate anyway, or no member
    // runs and one cannot start without the switch.
    let leaves = pki.members.values();
    let has_expired_leaf = leaves
        .filter_map(|leaves| leaves.client.as_ref())
        .any(|certificate| certificate.until <= observed.now);
    let mut pods = observed
        .members
        .values()
        .filter_map(|member| member.pod.as_ref());
    let is_down_without_switch = authority.current.is_none()
        && !pods.any(|pod| pod.running && !pod.deleting)
        && (observed.members.keys()).any(|number| !pki.members.contains_key(number));
    let client_secret = pki.client_secret.as_ref().filter(|_| side == Side::Client);
    assert!(
        has_expired_leaf
            || is_down_without_switch
            || client_secret
                .is_none_or(|client_secret| client_secret
                    .has_been_loaded(&authority.bundle(), observed.now)),
        "clients have not loaded the next CA yet"
    );

    let next = &authority.next.as_ref().unwrap().certificate.name;
    let is_grace_waived = !pki.leaked.is_empty() || pki.clients_trust.contains(next);
    let is_ca_lost = authority.current.is_none();
    let bundle_changed_at = client_secret.and_then(|client_secret| client_secret.since);
    // The default of `spec.tls.client.bundleGrace`.
    let grace = SignedDuration::from_hours(168);
    let has_grace_passed = bundle_changed_at
        .is_none_or(|bundle_changed_at| observed.now.duration_since(bundle_changed_at) >= grace);
    assert!(
        has_expired_leaf || is_grace_waived || is_ca_lost || has_grace_passed,
        "clients may have read ca.crt before it had the next CA"
    );
}

/// Peers and clients reject a certificate before its start time, so one from a clock that was ahead is reissued.
#[test]
fn future_dated_certificates_are_reissued() {
    let mut observed = healthy_cluster(3);
    use_tls(&mut observed);
    observed.pki = settled_pki(&observed);
    let keeps_certificates = |observed: &Observed| {
        let (_, step) = plan_until_stable(observed.clone());
        !matches!(
            step,
            Step::Certificates(CertificateStep::IssueMemberCertificates { .. })
        )
    };
    assert!(keeps_certificates(&observed));
    // Turn the clock back to a day before the certificates were issued.
    observed.now = *NOW - SignedDuration::from_hours(48);
    assert!(!keeps_certificates(&observed));
}

/// Members can have certificates of a CA that no longer signs: after the loss of its key, or after switching back from
/// external certificates. They keep them during the grace period, because clients may trust no other CA.
#[test]
fn certificates_of_old_ca_stay_during_grace() {
    let reissues_after_days = |days: i64, edit: fn(&mut Pki)| {
        let mut observed = healthy_cluster(3);
        use_tls(&mut observed);
        observed.pki = settled_pki(&observed);

        // The client CA was replaced `days` ago: the CA of the members' certificates became the old one, and the next
        // CA the current one. The client Secret has had the new bundle since then.
        let pki = &mut observed.pki;
        let authority = pki.client.as_mut().unwrap();
        authority.old = vec![TEST_CAS[&Side::Client][CURRENT_CA].certificate.clone()];
        authority.current = Some(TEST_CAS[&Side::Client][NEXT_CA].clone());
        let bundle = authority.bundle();
        pki.ca_bundles.as_mut().unwrap().client.clone_from(&bundle);
        let client_secret = pki.client_secret.as_mut().unwrap();
        client_secret.trusted = bundle;
        client_secret.since = Some(*NOW - SignedDuration::from_hours(24 * days));
        let renewed = fresh_leaf(Side::Client, 0, NEXT_CA);
        client_secret.certificate = Some(renewed);
        mark_certificates_loaded(pki, observed.members.keys());

        edit(pki);
        let (_, step) = plan_until_stable(observed);
        matches!(
            step,
            Step::Certificates(CertificateStep::IssueMemberCertificates { .. })
        )
    };

    // The default grace period is seven days. A leaked CA has none.
    assert!(!reissues_after_days(6, |_| {}));
    assert!(reissues_after_days(7, |_| {}));
    assert!(reissues_after_days(1, |pki| {
        let authority = pki.client.as_ref().unwrap();
        pki.leaked.insert(authority.old[0].name.clone());
    }));
}

#[test]
fn generated_states_reach_every_certificate_step() {
    use rand::{RngCore, SeedableRng};
    let mut rng = rand::rngs::StdRng::seed_from_u64(1);
    let mut reached = BTreeSet::new();
    for _ in 0..40_000 {
        let mut bytes = vec![0; RANDOM_BYTES_PER_STATE];
        let mut pki_bytes = vec![0; RANDOM_BYTES_PER_PKI];
        rng.fill_bytes(&mut bytes);
        rng.fill_bytes(&mut pki_bytes);
        let (_, step) = plan_until_stable(arbitrary_tls_state(bytes, pki_bytes));
        if let Step::Certificates(step) = step {
            reached.insert(step.name());
        }
    }

    let expected = [
        "CertifyMember",
        "DiscardSecret",
        "EquipClients",
        "ForgetAuthority",
        "FoundAuthority",
        "NoteCertificates",
        "PrepareAuthority",
        "PublishTrust",
        "SwitchAuthority",
        "TellCertificates",
    ];
    assert_eq!(reached, expected.into());
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 20_000,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn certificate_steps_keep_invariants_in_any_state(
        bytes in prop::collection::vec(any::<u8>(), 0..RANDOM_BYTES_PER_STATE),
        pki_bytes in prop::collection::vec(any::<u8>(), 0..RANDOM_BYTES_PER_PKI),
    ) {
        let (observed, step) = plan_until_stable(arbitrary_tls_state(bytes, pki_bytes));
        if let Step::Certificates(step) = step {
            check_certificate_step(&observed, &step);
        }
    }
}
