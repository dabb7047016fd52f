//! The version that members are brought to.
//!
//! A server that stands for an older release of etcd is let in only by a cluster that was told before to go down
//! to that, and once the databases of the others are of its form. So that comes first, and members keep their version until then.

use crate::versions::{self, Number};

use super::{
    Because, Facts, Outlook, Step, Verdict, backup::awaited_base, later::is_put_off, roll::held,
};

/// The spec's, when members can go there, and otherwise the one that they have.
pub(super) fn version(facts: &Facts<'_>) -> String {
    let wanted = wanted(facts);
    match descent(facts, &wanted) {
        Some(release) if !is_down(facts, release) => {
            let own = versions::highest(facts.seen.versions());
            own.map_or(wanted, str::to_owned)
        }
        _ => wanted,
    }
}

/// A version that members cannot go to: they stay at the one that they have.
pub(super) fn refuse_version(facts: &Facts<'_>) -> Option<Verdict> {
    let why = obstacle(facts, facts.seen.spec.version.as_deref()?)?;
    let message = format!("{why}. Nothing is changed until you correct spec.version");
    Some(Verdict::stalled("VersionRefused", message))
}

/// Whether the spec raises the version of existing members.
pub(super) fn is_upgrade(facts: &Facts<'_>) -> bool {
    let current = facts.seen.version();
    facts.cluster_id.is_some()
        && facts.seen.spec.version.as_deref().is_some_and(|wanted| {
            versions::highest([wanted, &current].into_iter()) != Some(&current)
                && obstacle(facts, wanted).is_none()
        })
}

fn obstacle(facts: &Facts<'_>, wanted: &str) -> Option<String> {
    let from: Vec<&str> = facts.seen.versions().collect();
    versions::check(facts.seen.settings.releases, &from, wanted).err()
}

/// The version that is asked for, whether or not members can take it on already.
fn wanted(facts: &Facts<'_>) -> String {
    match &facts.seen.spec.version {
        Some(wanted) if obstacle(facts, wanted).is_none() && awaited_base(facts).is_none() => {
            wanted.clone()
        }
        _ => facts.seen.version(),
    }
}

/// The release of etcd that a version stands for, when all members are of newer ones.
fn descent(facts: &Facts<'_>, wanted: &str) -> Option<Number> {
    let of = |version: &str| versions::etcd(facts.seen.settings.releases, version);
    let oldest = facts.seen.versions().filter_map(of).min()?;
    of(wanted).filter(|release| *release < oldest)
}

/// The leader's word on the release that the cluster was told to go down to, if there is a leader.
fn told(facts: &Facts<'_>) -> Option<Option<Number>> {
    let leader = facts.voting().find(|number| facts.leads(*number))?;
    Some(facts.answer(leader)?.descends_to)
}

/// Whether servers of an older release can start beside the others.
fn is_down(facts: &Facts<'_>, release: Number) -> bool {
    let answers = facts.enlisted().filter_map(|number| facts.answer(number));
    let mut forms = answers.filter_map(|answer| answer.storage);
    told(facts) == Some(Some(release)) && forms.all(|form| form <= release)
}

/// Why members are not updated to another version yet.
pub(super) fn outlook(facts: &Facts<'_>) -> Option<Outlook> {
    if let Some(because) = awaited_base(facts) {
        return Some(Outlook::Waits(because));
    }
    let wanted = wanted(facts);
    let release = descent(facts, &wanted).filter(|release| !is_down(facts, *release))?;
    let voters: Vec<i64> = facts.voting().collect();
    if let Some(because) = held(facts, &voters) {
        return Some(Outlook::Held(because));
    }
    let silent = facts.enlisted().find(|number| !facts.answers(*number));
    let missing = silent.map(|number| {
        let member = facts.seen.names.member(number);
        format!("; that needs all members, and {member} does not answer")
    });
    let message = format!(
        "members are updated to version {wanted} once the cluster is downgraded to etcd {}{}",
        versions::text(release),
        missing.unwrap_or_default()
    );
    Some(Outlook::Waits(Because::new("Updating", message)))
}

/// Tells the cluster to go down to the release that is asked for, or no longer to go down.
pub(super) fn prepare_downgrade(facts: &Facts<'_>) -> Option<Verdict> {
    facts.seen.list.as_ref()?;
    let (wanted, told) = (wanted(facts), told(facts)?);
    let releases = facts.seen.settings.releases;
    let own = versions::etcd(releases, &wanted)?;
    let voters: Vec<i64> = facts.voting().collect();
    let (step, message) = match (descent(facts, &wanted), told) {
        // Down to what no version of ours stands for only people take a cluster, to go on with etcd.
        (_, Some(to)) if to < own && releases.iter().any(|release| release.etcd == to) => {
            let message = format!("the cluster stays at etcd {}", versions::text(own));
            (Step::Downgrade(None), message)
        }
        (Some(to), None) if held(facts, &voters).is_none() => {
            let to = versions::text(to);
            let message = format!("downgrading the cluster to etcd {to}");
            (Step::Downgrade(Some(to)), message)
        }
        _ => return None,
    };
    (!is_put_off(facts, step.name())).then(|| Verdict::working(step, "Updating", message))
}
