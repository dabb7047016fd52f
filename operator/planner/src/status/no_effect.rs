//! Finds the annotations and the fields of the spec that have no effect. They are reported, and block nothing.

use contract::backup::TAKE_ARCHIVE;
use crds::{
    EtcdClusterStatus,
    cluster::{Canary, ClientTls, DefragRule},
    replication::SiteRole,
    status::condition,
};

use crate::{
    names::{
        ADOPT, CLIENTS_MOVED, CLIENTS_TRUST, COMPLETED_RESTORES, CUTOVER, DEFRAGMENT, DEMOTE,
        FENCE, HAS_DATA, LEAKED_CA, RECOVER, REJOIN, REPLACE, RESTART, ROTATE_CA, Side,
    },
    observed::Observed,
};

/// The findings follow this text, in the message of the false condition Stalled.
const HEADING: &str = "these settings have no effect: ";

/// The number of hexadecimal digits that end the name of a CA of the operator.
const CA_NAME_DIGITS: usize = 16;

/// The part of a status that reports settings without effect, if it has one.
pub fn reported_settings(status: &EtcdClusterStatus) -> Option<&str> {
    let message = &status.condition(condition::STALLED)?.message;
    message.get(message.find(HEADING)?..)
}

/// Names each annotation and field that has no effect, with the cause.
pub(super) fn describe_settings(observed: &Observed) -> Option<String> {
    let annotations = observed.annotations.iter().filter_map(|(key, value)| {
        let cause = annotation_problem(observed, key, value)?;
        Some(format!("the annotation {key} ({cause})"))
    });
    let fields = unused_fields(observed).map(|(field, cause)| format!("spec.{field} ({cause})"));
    let findings: Vec<String> = annotations.chain(fields).collect();
    (!findings.is_empty()).then(|| format!("{HEADING}{}", findings.join(", ")))
}

/// Whether TLS is off, and stays so.
fn is_plain(observed: &Observed) -> bool {
    !observed.names.tls_mode().has_certificates() && observed.spec.tls.enabled != Some(true)
}

fn annotation_problem(observed: &Observed, key: &str, value: &str) -> Option<String> {
    let spec = &observed.spec;
    let has_own_ca = |side| {
        let is_external = match side {
            Side::Client => spec.tls.client.secrets().is_some(),
            Side::Peer => spec.tls.peer.secret_ref.is_some(),
        };
        !is_plain(observed) && !is_external
    };
    let (has_no_effect, cause) = match key {
        // Any value counts, or the condition Stalled reports a wrong one.
        RESTART | DEFRAGMENT | REPLACE | FENCE | RECOVER | HAS_DATA | COMPLETED_RESTORES => {
            return None;
        }
        LEAKED_CA if Side::ALL.into_iter().any(has_own_ca) => {
            return unknown_ca(observed, value, &Side::ALL);
        }
        CLIENTS_TRUST if has_own_ca(Side::Client) => {
            return unknown_ca(observed, value, &[Side::Client]);
        }
        CLIENTS_TRUST => (true, "the operator manages no client CA of this cluster"),
        ROTATE_CA | LEAKED_CA => (
            !Side::ALL.into_iter().any(has_own_ca),
            "the operator manages no CA of this cluster",
        ),
        CLIENTS_MOVED => (
            !matches!(value, "tls" | "plain"),
            "its value must be tls or plain",
        ),
        CUTOVER => (
            spec.migrate().is_none() && observed.status.migration.is_none(),
            "the cluster has no migration",
        ),
        DEMOTE | REJOIN => (
            spec.replication.is_none() && observed.status.replication.is_none(),
            "spec.replication is not set",
        ),
        TAKE_ARCHIVE => (spec.backup.is_none(), "spec.backup is not set"),
        ADOPT => (
            observed.status.cluster_id.is_some() && !observed.names.is_adopted(),
            "the cluster has data of its own",
        ),
        _ => (
            key.starts_with("cairn.dev/"),
            "the operator does not know it",
        ),
    };
    has_no_effect.then(|| cause.to_owned())
}

/// Describes the first name in a list that cannot be that of a CA. A CA that has left the bundle is not recorded, so
/// any name of the right form may be one.
fn unknown_ca(observed: &Observed, list: &str, sides: &[Side]) -> Option<String> {
    let may_name_ca = |name: &str, side: Side| {
        let digits = name
            .strip_prefix(side.name())
            .and_then(|rest| rest.strip_prefix(" CA "));
        let is_digit = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        let authority = observed.pki.authority(side);
        digits.is_some_and(|digits| digits.len() == CA_NAME_DIGITS && digits.bytes().all(is_digit))
            || authority
                .is_some_and(|authority| authority.trusted_cas().iter().any(|ca| ca.name == name))
    };
    let mut names = list
        .split(',')
        .map(str::trim)
        .filter(|name| !name.is_empty());
    let name = names.find(|name| !sides.iter().any(|side| may_name_ca(name, *side)))?;
    Some(format!(
        "{name:?} is not the name of such a CA: see status.tls"
    ))
}

/// The fields that another part of the spec makes useless, each with the cause.
fn unused_fields(observed: &Observed) -> impl Iterator<Item = (&'static str, &'static str)> {
    let spec = &observed.spec;
    let (tls, policy, update) = (&spec.tls, &spec.network_policy, &spec.update);
    let is_plain = is_plain(observed);
    let no_policy = "spec.networkPolicy.enabled is false";
    let rule = spec.defrag.as_ref().and_then(|defrag| defrag.rule.as_ref());
    let fields = [
        (
            is_plain && tls.client != ClientTls::default(),
            "tls.client",
            "TLS is off",
        ),
        (
            is_plain && tls.peer.secret_ref.is_some(),
            "tls.peer",
            "TLS is off",
        ),
        (
            !policy.enabled && !policy.client_from.is_empty(),
            "networkPolicy.clientFrom",
            no_policy,
        ),
        (
            !policy.enabled && !policy.metrics_from.is_empty(),
            "networkPolicy.metricsFrom",
            no_policy,
        ),
        (
            !policy.enabled && !policy.egress_to.is_empty(),
            "networkPolicy.egressTo",
            no_policy,
        ),
        (
            spec.migrate().is_some()
                && observed.status.migration.is_none()
                && observed.site_role() == SiteRole::Standby,
            "bootstrap.migrate",
            "the cluster is a standby",
        ),
        (
            update.only_in_windows && spec.maintenance_windows.is_empty(),
            "update.onlyInWindows",
            "spec.maintenanceWindows is empty",
        ),
        (
            spec.replicas == 1 && update.canary != Canary::default(),
            "update.canary",
            "the cluster has one member",
        ),
        (
            rule.is_some_and(|rule| {
                rule.quota_usage_above.is_none()
                    && rule.min_reclaim != DefragRule::default().min_reclaim
            }),
            "defrag.rule.minReclaim",
            "quotaUsageAbove is not set",
        ),
    ];
    fields
        .into_iter()
        .filter_map(|(is_unused, field, cause)| is_unused.then_some((field, cause)))
}
