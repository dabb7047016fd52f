//! Which certificates and CA bundles the members were seen to use.

use crate::{
    certificates::trust::signer,
    facts::{Facts, sites::is_whole_standby},
    names::Side,
    pki::{Certificate, ExternalCertificates, PresentedCertificates},
    step::certificates::CertificateStep,
};

/// Whether every responding member reports the current CA bundle. Members that do not respond are not waited for.
pub(crate) fn is_bundle_loaded(facts: &Facts<'_>, side: Side) -> bool {
    let bundles = facts.observed.pki.ca_bundles.as_ref();
    let current_hash = bundles.map(|bundles| bundles.sha256(side));
    members_with_running_pod(facts).all(|number| {
        let reported_hash =
            loaded_files(facts, number).map(|presented| &presented.for_side(side).bundle);
        reported_hash.is_none_or(|reported_hash| Some(reported_hash) == current_hash.as_ref())
    })
}

/// Members whose pod runs and is not terminating.
pub(crate) fn members_with_running_pod(facts: &Facts<'_>) -> impl Iterator<Item = i64> {
    let members = facts.observed.members.iter();
    let running = members.filter(|(_, member)| {
        member
            .pod
            .as_ref()
            .is_some_and(|pod| pod.running && !pod.deleting)
    });
    running.map(|(number, _)| *number)
}

/// The certificates and CA bundles that a member's server was seen to use.
fn loaded_files<'a>(facts: &'a Facts<'_>, number: i64) -> Option<&'a PresentedCertificates> {
    facts.observed.pki.pods.get(&number)?.presented.as_ref()
}

/// A member that has not loaded its current certificates or CA bundle yet.
pub(crate) fn member_awaiting_reload(facts: &Facts<'_>) -> Option<i64> {
    let is_outdated = |number: &i64| {
        let presented = loaded_files(facts, *number);
        presented.is_some()
            && presented != facts.observed.pki.expected_certificates(*number).as_ref()
    };
    members_with_running_pod(facts).find(is_outdated)
}

/// Annotates a pod when its certificates change, so that the kubelet refreshes the mounted files at once. Annotates it
/// again when the server has loaded them.
pub(crate) fn track_reload(facts: &Facts<'_>) -> Option<CertificateStep> {
    members_with_running_pod(facts).find_map(|member| {
        let pki = &facts.observed.pki;
        let pod = pki.pods.get(&member)?;
        let expected = pki.expected_certificates(member)?;
        let is_loaded = pod.presented.as_ref()? == &expected;
        let presented = expected.to_string();
        let uid = facts
            .observed
            .members
            .get(&member)?
            .pod
            .as_ref()?
            .preconditions
            .uid
            .clone();

        if is_loaded {
            (pod.confirmed.as_ref() != Some(&presented)).then_some(
                CertificateStep::RecordLoadedCertificates {
                    member,
                    pod: uid,
                    presented,
                },
            )
        } else {
            (pod.announced.as_ref() != Some(&presented)).then_some(
                CertificateStep::AnnounceCertificates {
                    member,
                    pod: uid,
                    presented,
                },
            )
        }
    })
}

/// Whether `test` holds for all members in etcd's member list, and for all other running ones, which may join soon.
/// Members that are down are tested too, because nothing shows that they have the new files.
pub(crate) fn holds_for_all_members(facts: &Facts<'_>, test: impl Fn(i64) -> bool) -> bool {
    let mut numbers_in_member_list = facts
        .voters
        .iter()
        .chain(&facts.learners)
        .map(|member| facts.member_number(member));
    (facts.observed.has_quorum() || is_whole_standby(facts))
        && numbers_in_member_list.all(|number| number.is_some_and(&test))
        && members_with_running_pod(facts).all(&test)
}

/// Whether a member was seen to have the current CA bundle and to accept a certificate of the newest CA.
pub(crate) fn trusts_bundle(facts: &Facts<'_>, side: Side, number: i64) -> bool {
    let bundles = facts.observed.pki.ca_bundles.as_ref();
    let current_hash = bundles.map(|bundles| bundles.sha256(side));
    loaded_files(facts, number).is_some_and(|presented| {
        let port = presented.for_side(side);
        // The certificate hash is empty if the port rejected the operator's certificate of the newest CA.
        !port.certificate.is_empty() && Some(&port.bundle) == current_hash.as_ref()
    })
}

/// Whether all certificates in use are signed by the current CA, or are the current external ones.
pub(crate) fn are_certificates_reissued(facts: &Facts<'_>, side: Side) -> bool {
    let pki = &facts.observed.pki;
    let external = pki
        .external
        .get(&side)
        .map(ExternalCertificates::certificate);
    let signer = pki.authority(side).and_then(signer);
    let is_current = |certificate: Option<&Certificate>| match (certificate, &external, signer) {
        (Some(certificate), Some(external), _) => Some(certificate) == external.as_ref(),
        (Some(certificate), None, Some(signer)) => certificate.issuer == signer.name,
        _ => false,
    };
    let is_client_secret_current = pki
        .client_secret
        .as_ref()
        .filter(|_| external.is_none())
        .is_none_or(|secret| is_current(secret.certificate.as_ref()));
    let are_member_secrets_current = pki
        .members
        .values()
        .all(|certificates| is_current(certificates.for_side(side)));
    (side == Side::Peer || is_client_secret_current)
        && are_member_secrets_current
        && have_all_reloaded(facts)
}

/// Whether all members have loaded their current certificates and CA bundle, and so trust each other.
pub(crate) fn have_all_reloaded(facts: &Facts<'_>) -> bool {
    holds_for_all_members(facts, |number| {
        let expected = facts.observed.pki.expected_certificates(number);
        expected.is_some() && loaded_files(facts, number) == expected.as_ref()
    })
}

/// Whether a member has yet to load new files. No watch reports that, so the operator must poll.
pub(crate) fn is_reload_pending(facts: &Facts<'_>) -> bool {
    facts.observed.names.tls_mode().has_certificates() && member_awaiting_reload(facts).is_some()
}
