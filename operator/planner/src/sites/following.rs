//! Reports whether the members of a standby follow their primary.

use succession::text::find_problem;

use crate::{
    facts::Facts,
    message::{Reason, normalize_message, remedy::Remedy, stall::Stall},
    names::REPLACE,
    step::{Step, verdict::Verdict, wait::Awaited},
};

/// Says whether all members follow.
pub(crate) fn report_following(facts: &Facts<'_>) -> Verdict {
    let observed = facts.observed;
    if let Some((number, _)) = observed.sites.iter().find(|(_, site)| site.differs) {
        let message = format!(
            "the hashes of {} and the primary differ",
            observed.names.member(*number)
        );
        let stall = Stall::new(
            Reason::CopyDiffers,
            message,
            Remedy::elsewhere("check the primary's members"),
        );
        return stall
            .in_case(
                "If they agree",
                Remedy::Annotate(REPLACE, observed.names.member(*number)),
            )
            .into();
    }
    if let Some((number, site)) = observed.sites.iter().find(|(_, site)| site.needs_rejoin()) {
        let message = format!(
            "{}: {}",
            observed.names.member(*number),
            normalize_message(&site.problem)
        );
        return Stall::choice(
            Reason::NotFollowing,
            message,
            "In place of that rejoin",
            Remedy::elsewhere("replace the members with 'kubectl cairn replace'"),
        )
        .into();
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
        Some(problem) => Verdict::wait(Awaited::OtherSite, Reason::NotFollowing, problem),
        None => Verdict::without_reason(Step::Rest),
    }
}
