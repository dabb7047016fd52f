//! Reports whether the members of a standby follow their primary.

use succession::text::find_problem;

use crate::{
    facts::Facts,
    message::{Reason, normalize_message},
    step::{Step, verdict::Verdict},
};

/// Says whether all members follow.
pub(crate) fn report_following(facts: &Facts<'_>) -> Verdict {
    let observed = facts.observed;
    if let Some((number, _)) = observed.sites.iter().find(|(_, site)| site.differs) {
        let message = format!(
            "the hashes of {} and the primary differ. Check the primary's members, and replace this one if they agree",
            observed.names.member(*number)
        );
        return Verdict::stalled(Reason::CopyDiffers, message);
    }
    if let Some((number, site)) = observed.sites.iter().find(|(_, site)| site.needs_rejoin()) {
        let message = format!(
            "{}: {}. In place of that rejoin, replace the members with 'kubectl cairn replace'",
            observed.names.member(*number),
            normalize_message(&site.problem)
        );
        return Verdict::stalled(Reason::NotFollowing, message);
    }
    let mut running = observed
        .members
        .keys()
        .filter(|number| facts.has_objects(**number) && !observed.should_stop(**number));
    let problem = running.find_map(|number| {
        let problem = observed
            .sites
            .get(number)
            .map_or(Some("it does not answer".to_owned()), find_problem)?;
        Some(format!(
            "{}: {}",
            observed.names.member(*number),
            normalize_message(&problem)
        ))
    });
    match problem {
        Some(problem) => Verdict::working(Step::Wait, Reason::NotFollowing, problem),
        None => Verdict::without_reason(Step::Rest),
    }
}
