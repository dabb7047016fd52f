//! Generated certificate states. The planner must terminate, and must not let a CA sign or drop a CA too early.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

use jiff::{SignedDuration, Timestamp};
use mtls::issue::{self, Use};
use planner::{
    metadata::ObjectVersion,
    names::Side,
    observed::Observed,
    pki::{
        Authority, CaBundles, Certificate, ClientSecret, Issuer, LEAF_LIFE, MemberCertificates,
        Pki, Pod, Port, PresentedCertificates, step::Step as Certify, subject_alt_names,
    },
    plan::{Facts, Step},
};
use proptest::prelude::*;

use crate::planner::{
    picture::{Dice, healthy_cluster, names},
    promises::{is_suspended, runs},
    settled,
};

/// The number of CAs for each side.
const ISSUERS: usize = 3;
/// The number of members that a state may have.
const NUMBERS: i64 = 4;

static NOW: LazyLock<Timestamp> = LazyLock::new(|| "2026-01-01T00:00:00Z".parse().unwrap());

static CAS: LazyLock<BTreeMap<Side, Vec<Issuer>>> = LazyLock::new(|| {
    let issuer = |side| {
        let minted = issue::authority(side, *NOW - SignedDuration::from_hours(24)).unwrap();
        Issuer::read(&minted.certificate, &minted.key).unwrap()
    };
    let all = |side| (side, (0..ISSUERS).map(|_| issuer(side)).collect());
    Side::ALL.map(all).into()
});

/// Certificates by side, member, CA and whether they are due for renewal.
static LEAVES: LazyLock<BTreeMap<(Side, i64, usize, bool), Certificate>> = LazyLock::new(|| {
    let mut all = BTreeMap::new();
    for side in Side::ALL {
        for (number, ca, old) in (0..NUMBERS).flat_map(|number| {
            (0..ISSUERS).flat_map(move |ca| [false, true].map(|old| (number, ca, old)))
        }) {
            let days = if old { 70 } else { 1 };
            let made = *NOW - SignedDuration::from_hours(24 * days);
            let hosts = subject_alt_names(&names(), number, side, "cluster.local", &[]);
            let issuer = &CAS[&side][ca];
            let minted = issue::sign(issuer, "db", &hosts, Use::Member, made, LEAF_LIFE);
            let leaf = Certificate::read(&minted.unwrap().certificate).remove(0);
            all.insert((side, number, ca, old), leaf);
        }
    }
    all
});

fn authority(dice: &mut Dice, side: Side) -> Authority {
    let cas = &CAS[&side];
    Authority {
        preconditions: ObjectVersion::default(),
        current: (!dice.rarely()).then(|| cas[0].clone()),
        next: dice.maybe(|_| cas[1].clone()),
        old: dice
            .maybe(|_| cas[2].certificate.clone())
            .into_iter()
            .collect(),
        since: dice.maybe(|dice| *NOW - SignedDuration::from_hours(i64::from(dice.roll(4)) * 80)),
        handled_request: dice.maybe(|_| "1".to_owned()),
    }
}

fn pki(dice: &mut Dice, seen: &Observed) -> Pki {
    let authority = |dice: &mut Dice, side| Some(authority(dice, side)).filter(|_| !dice.rarely());
    let mut pki = Pki {
        client: authority(dice, Side::Client),
        peer: authority(dice, Side::Peer),
        rotation_request: dice.maybe(|dice| dice.roll(2).to_string()),
        ..Pki::default()
    };
    let file = |dice: &mut Dice, authority: &Option<Authority>| {
        if dice.rarely() {
            String::new()
        } else {
            authority
                .as_ref()
                .map(Authority::bundle)
                .unwrap_or_default()
        }
    };
    pki.ca_bundles = (!dice.rarely()).then(|| CaBundles {
        client: file(dice, &pki.client),
        peer: file(dice, &pki.peer),
        ..CaBundles::default()
    });
    // Mostly use one CA for all members: few random states would reach the later stages otherwise.
    let (ca, whole) = (dice.pick(&[0, 0, 0, 2]), !dice.rarely());
    for number in 0..NUMBERS {
        if dice.roll(8) == 7 || !seen.members.contains_key(&number) && !dice.rarely() {
            continue;
        }
        let mut leaf = |side| {
            let ca = if whole { ca } else { dice.pick(&[0, 2]) };
            let old = dice.rarely();
            Some(LEAVES[&(side, number, ca, old)].clone()).filter(|_| !dice.rarely())
        };
        let leaves = MemberCertificates {
            client: leaf(Side::Client),
            peer: leaf(Side::Peer),
            ..MemberCertificates::default()
        };
        pki.members.insert(number, leaves);
    }
    pki.client_secret = dice.maybe(|dice| ClientSecret {
        certificate: dice.maybe(|_| LEAVES[&(Side::Client, 0, ca, false)].clone()),
        trusted: file(dice, &pki.client),
        since: dice.maybe(|dice| *NOW - SignedDuration::from_mins(dice.pick(&[0, 4, 8, 12_000]))),
        ..ClientSecret::default()
    });
    if dice.rarely() {
        let name = CAS[&dice.pick(&Side::ALL)][usize::from(dice.roll(3))]
            .certificate
            .name
            .clone();
        if dice.yes() {
            pki.leaked.insert(name)
        } else {
            pki.clients_trust.insert(name)
        };
    }
    let settled = dice.yes();
    for number in seen.members.keys() {
        let expected = pki.expected_certificates(*number);
        let other = PresentedCertificates {
            client: Port {
                certificate: "a".into(),
                bundle: "b".into(),
            },
            peer: Port::default(),
        };
        let shown = if settled || dice.yes() {
            expected.clone()
        } else {
            dice.maybe(|_| other)
        };
        let word = |dice: &mut Dice| {
            let word = expected.as_ref().map(PresentedCertificates::to_string);
            word.filter(|_| settled || dice.yes())
        };
        let pod = Pod {
            announced: word(dice),
            confirmed: word(dice),
            presented: shown,
        };
        pki.pods.insert(*number, pod);
    }
    pki
}

/// A PKI state in which no certificate needs an action.
pub fn in_order(seen: &Observed) -> Pki {
    let authority = |side| {
        Some(Authority {
            preconditions: ObjectVersion::default(),
            current: Some(CAS[&side][0].clone()),
            next: None,
            old: Vec::new(),
            since: None,
            handled_request: None,
        })
    };
    let leaf = |side, number| Some(LEAVES[&(side, number, 0, false)].clone());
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
        members: seen.members.keys().map(leaves).collect(),
        client_secret: Some(ClientSecret {
            certificate: leaf(Side::Client, 0),
            trusted: bundle(Side::Client),
            ..ClientSecret::default()
        }),
        ..Pki::default()
    };
    for number in seen.members.keys() {
        let shown = pki.expected_certificates(*number);
        let word = shown.as_ref().map(PresentedCertificates::to_string);
        let pod = Pod {
            announced: word.clone(),
            confirmed: word,
            presented: shown,
        };
        pki.pods.insert(*number, pod);
    }
    pki
}

pub fn picture(choices: Vec<u8>, more: Vec<u8>) -> Observed {
    let mut seen = crate::planner::picture(choices);
    seen.names.secure = true;
    crate::planner::note_covers(&mut seen);
    seen.pki = pki(&mut Dice(more.into_iter()), &seen);
    seen
}

fn check(seen: &Observed, step: &Certify) {
    let (pki, facts) = (&seen.pki, Facts::of(seen));
    assert!(!seen.deleting && (seen.foreign.is_empty() || runs(seen)));
    let renews = matches!(
        step,
        Certify::WriteCaBundles { .. }
            | Certify::IssueMemberCertificates { .. }
            | Certify::AnnounceCertificates { .. }
            | Certify::RecordLoadedCertificates { .. }
            | Certify::WriteClientSecret { .. }
    );
    assert!(
        !is_suspended(seen) || renews,
        "{step:?} while reconciliation is suspended"
    );
    let issuers = |side: Side| {
        let leaves = pki
            .members
            .values()
            .filter_map(move |leaves| leaves.for_side(side));
        leaves
            .map(|leaf| leaf.issuer.clone())
            .collect::<BTreeSet<String>>()
    };
    match step {
        Certify::CreateCa { side, first, .. } => {
            let authority = pki.authority(*side);
            let lost = |own: &Authority| own.current.is_none() && own.next.is_none();
            assert!(authority.is_none_or(lost), "an existing CA is recreated");
            assert!(!first || pki.members.is_empty(), "a silent new CA");
        }
        Certify::CreateNextCa { side, .. } => {
            let authority = pki.authority(*side).unwrap();
            let leaked = |issuer: &Issuer| pki.leaked.contains(&issuer.certificate.name);
            if authority.next.as_ref().is_some_and(leaked) {
                return;
            }
            let current = authority.current.as_ref().unwrap();
            assert!(authority.next.is_none());
            let asked = pki.rotation_request != authority.handled_request || leaked(current);
            let late = current.certificate.urgent_renewal() <= seen.now;
            assert!(
                asked || late || seen.maintenance.is_allowed(),
                "it could wait"
            );
        }
        Certify::SwitchToNextCa { side, .. } => {
            let authority = pki.authority(*side).unwrap();
            assert!(authority.next.is_some());
            let trust = pki.ca_bundles.as_ref().unwrap();
            assert_eq!(trust.for_side(*side), authority.bundle());
            let believes = |number: i64| {
                let shown = pki.pods.get(&number).and_then(|pod| pod.presented.as_ref());
                shown.is_some_and(|shown| shown.for_side(*side).bundle == trust.sha256(*side))
            };
            let mut listed = seen.member_list.iter().flatten();
            assert!(
                authority.current.is_none()
                    || listed.all(|member| believes(facts.member_number(member).unwrap())),
                "a member does not trust it yet"
            );
            let leaves = pki.members.values();
            let mut shown = leaves.filter_map(|leaves| leaves.client.as_ref());
            let expired = shown.any(|own| own.until <= seen.now);
            let clients = pki.client_secret.as_ref().filter(|_| *side == Side::Client);
            assert!(
                expired
                    || clients.is_none_or(
                        |clients| clients.has_been_loaded(&authority.bundle(), seen.now)
                    ),
                "clients do not know it yet"
            );
            let next = &authority.next.as_ref().unwrap().certificate.name;
            let hurried = !pki.leaked.is_empty() || pki.clients_trust.contains(next);
            let lost = authority.current.is_none();
            let since = clients.and_then(|clients| clients.since);
            let grace = SignedDuration::from_hours(168);
            let waited = since.is_none_or(|since| seen.now.duration_since(since) >= grace);
            assert!(
                expired || hurried || lost || waited,
                "clients may have read ca.crt before it was in there"
            );
        }
        Certify::RemoveOldCas { side, .. } => {
            let current = pki.authority(*side).unwrap().current.as_ref().unwrap();
            let own = BTreeSet::from([current.certificate.name.clone()]);
            assert!(issuers(*side).is_subset(&own), "some of it is in use");
        }
        Certify::IssueMemberCertificates { member, .. } => {
            let signs = |side: &Side| pki.can_certify(*side, *member);
            let kept = |side: &Side| pki.members[member].for_side(*side).is_some();
            assert!(Side::ALL.iter().any(signs), "for nothing");
            assert!(Side::ALL.iter().all(|side| signs(side) || kept(side)));
        }
        Certify::DeleteSecret { name, .. } if *name == names().operator_secret() => {
            assert!(!pki.external.contains_key(&Side::Client));
        }
        Certify::DeleteSecret { name, .. } => {
            let number = names().number_of_certificates(name).unwrap();
            assert!(!facts.has_objects(number) && facts.list_entry(number).is_none());
        }
        _ => {}
    }
}

/// Certificates are rejected before their start time.
#[test]
fn certificates_from_a_clock_that_was_ahead_are_reissued() {
    let mut seen = healthy_cluster(3);
    seen.names.secure = true;
    crate::planner::note_covers(&mut seen);
    seen.pki = in_order(&seen);
    let is_certified = |seen: &Observed| {
        let (_, step) = settled(seen.clone());
        !matches!(
            step,
            Step::Certificates(Certify::IssueMemberCertificates { .. })
        )
    };
    assert!(is_certified(&seen));
    seen.now = *NOW - SignedDuration::from_hours(48);
    assert!(!is_certified(&seen));
}

/// This happens after the loss of its key, or after switching back from external certificates. The old CA can issue
/// nothing, and clients may trust no other.
#[test]
fn members_keep_certificates_of_a_ca_that_signs_no_longer_while_clients_may_need_them() {
    let certified = |days: i64, edit: fn(&mut Pki)| {
        let mut seen = healthy_cluster(3);
        seen.names.secure = true;
        crate::planner::note_covers(&mut seen);
        seen.pki = in_order(&seen);
        let pki = &mut seen.pki;
        let own = pki.client.as_mut().unwrap();
        own.old = vec![CAS[&Side::Client][0].certificate.clone()];
        own.current = Some(CAS[&Side::Client][1].clone());
        let bundle = own.bundle();
        pki.ca_bundles.as_mut().unwrap().client.clone_from(&bundle);
        let clients = pki.client_secret.as_mut().unwrap();
        clients.trusted = bundle;
        clients.since = Some(*NOW - SignedDuration::from_hours(24 * days));
        let renewed = LEAVES[&(Side::Client, 0, 1, false)].clone();
        clients.certificate = Some(renewed);
        for number in seen.members.keys() {
            let shown = pki.expected_certificates(*number);
            let word = shown.as_ref().map(PresentedCertificates::to_string);
            let (announced, noted) = (word.clone(), word);
            pki.pods.insert(
                *number,
                Pod {
                    announced,
                    confirmed: noted,
                    presented: shown,
                },
            );
        }
        edit(pki);
        let (_, step) = settled(seen);
        matches!(
            step,
            Step::Certificates(Certify::IssueMemberCertificates { .. })
        )
    };
    assert!(!certified(6, |_| {}));
    assert!(certified(7, |_| {}));
    assert!(certified(1, |pki| {
        let own = pki.client.as_ref().unwrap();
        pki.leaked.insert(own.old[0].name.clone());
    }));
}

#[test]
fn pictures_lead_to_every_step_of_certificates() {
    use rand::{RngCore, SeedableRng};
    let mut chance = rand::rngs::StdRng::seed_from_u64(1);
    let mut found = BTreeSet::new();
    for _ in 0..40_000 {
        let (mut choices, mut more) = (vec![0; 320], vec![0; 120]);
        chance.fill_bytes(&mut choices);
        chance.fill_bytes(&mut more);
        let (_, step) = settled(picture(choices, more));
        if let Step::Certificates(step) = step {
            found.insert(step.name());
        }
    }
    let all = [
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
    assert_eq!(found, all.into());
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 20_000,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn whatever_is_seen_of_certificates_the_promises_hold(
        choices in prop::collection::vec(any::<u8>(), 0..320),
        more in prop::collection::vec(any::<u8>(), 0..120),
    ) {
        let (seen, step) = settled(picture(choices, more));
        if let Step::Certificates(step) = step {
            check(&seen, &step);
        }
    }
}
