//! `cairn standby`: shows and changes the roles of two sites. The members do the work, so an interrupted command leaves
//! no change halfway.

pub(crate) mod grammar;

use std::{collections::BTreeSet, process::ExitCode, time::Duration};

use anyhow::{Context, anyhow, bail, ensure};
use client::{Member, Members, SiteStatuses, describe_status, is_unanswered};
use futures::future::join_all;
use process::{
    command::{self, BAD_CONNECTION, CommandError, FAILED},
    format_error,
};
use proto::cairnpb::{
    FirstMember, Fork, Promote, Rejoin, SiteChanged, SiteRole, SiteStatus, Unfence, promote::Way,
    site_change::Change,
};
use serde_json::json;
use succession::{
    agreement::{check_one_cluster, majority, roll_of},
    fork::{find_abandoned, first_revision, has_copy_of},
    handover::{Handover, JOURNAL},
    text::{describe_lag, find_problem, role_name},
};
use tokio::time::{Instant, sleep};

use self::grammar::{PromotionWay, Standby, StandbyTask};
use crate::{
    migrate::{print, printable},
    table,
};

/// The timeout of a change. A promotion waits twice for up to a minute for the last entries.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(180);
/// The timeout of a rejoin, which loads a whole copy. The member gives up a download that stalls.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// How long the command waits for the new role, and how often it looks.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The timeout of each look. A member accepts connections before it serves.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs the command, and returns its exit code.
pub fn start(command: &Standby) -> ExitCode {
    command::run_to_end(async {
        let members = Members::new(&command.client)?;
        let answers = members.site_statuses().await;
        if answers.statuses.is_empty() {
            let problem = format!("no member answers: {}", answers.errors.join("; "));
            return Err(CommandError::new(BAD_CONNECTION, printable(&problem)));
        }
        let result = run(&members, &answers, &command.task).await;
        result.map_err(|error| CommandError::new(FAILED, printable(&format_error(&error))))
    })
}

async fn run(members: &Members, answers: &SiteStatuses, task: &StandbyTask) -> anyhow::Result<()> {
    if let StandbyTask::Status { json } = task {
        return show(answers, *json);
    }
    // The members have the advice for one of them that lacks the name.
    let names = answers.statuses.iter().map(|(_, status)| &status.site);
    let names: BTreeSet<_> = names.filter(|name| !name.is_empty()).collect();
    ensure!(
        names.len() <= 1,
        "the endpoints are of more than one site: give only those of the site that is to change"
    );

    match task {
        StandbyTask::Status { .. } => {}
        StandbyTask::Demote(successor) => {
            let changed = change(members, answers, Change::Fence(successor.clone())).await?;
            print_warnings(&changed);
            eprintln!(
                "Writes have stopped. Give this token to 'cairn standby promote' at site {successor}, or run 'cairn standby cancel' here."
            );
            print(&changed.status.unwrap_or_default().token);
        }
        StandbyTask::Cancel { force } => {
            let changed =
                change(members, answers, Change::Unfence(Unfence { force: *force })).await?;
            ensure!(
                changed.warnings.is_empty(),
                "the cluster is not fenced, but accepts no writes: {}",
                changed.warnings.join("; ")
            );
            print("The cluster accepts writes.");
        }
        StandbyTask::Promote {
            way,
            members: listed,
            without_claim,
        } => {
            let listed = listed.iter().map(|(name, urls)| FirstMember {
                name: name.clone(),
                peer_urls: urls.iter().cloned().collect(),
            });
            let request = Promote {
                way: Some(match way.clone() {
                    PromotionWay::Switchover => Way::Switchover(true),
                    PromotionWay::Token(token) => Way::Token(token),
                    PromotionWay::Abandon(cluster_id) => Way::Abandon(cluster_id),
                }),
                members: listed.collect(),
                without_claim: *without_claim,
            };
            promote(members, answers, request).await?;
        }
        StandbyTask::Rejoin { keep_data } => rejoin(members, answers, *keep_data).await?,
    }
    Ok(())
}

/// Sends a change to the member that is most likely to make it.
async fn change(
    members: &Members,
    answers: &SiteStatuses,
    change: Change,
) -> anyhow::Result<SiteChanged> {
    let is_listed = |status: &SiteStatus| match &change {
        Change::Promote(request) => request
            .members
            .iter()
            .any(|member| member.name == status.member),
        _ => false,
    };
    let best = answers.statuses.iter().max_by_key(|(_, status)| {
        (
            !status.site.is_empty(),
            is_listed(status),
            // A member that reads only the archive cannot fence the primary.
            status.feed == JOURNAL,
            status.index,
            status.has_leader,
        )
    });
    let (member, _) = best.context("no member answers")?;
    let changed = members
        .with_call_timeout(CHANGE_TIMEOUT)
        .change_site(member, change)
        .await;
    changed.map_err(|error| match describe_status(member, &error) {
        text if is_unanswered(&error) => {
            anyhow!("{text}. The change may have been made: run 'cairn standby status'")
        }
        text => anyhow!(text),
    })
}

fn print_warnings(changed: &SiteChanged) {
    for warning in &changed.warnings {
        eprintln!("Warning: {}", printable(warning));
    }
}

/// Succeeds only when the new primary serves.
async fn promote(
    members: &Members,
    answers: &SiteStatuses,
    request: Promote,
) -> anyhow::Result<()> {
    if request.members.is_empty()
        && let Some(split) = find_split(answers)
    {
        bail!("nothing was changed: {split}, or name the members with --members");
    }

    let (member, first) = &answers.statuses[0];
    let is_empty = |(_, status): &(Member, SiteStatus)| {
        status.role() == SiteRole::Standby && status.index == 0
    };
    ensure!(
        !answers.statuses.iter().all(is_empty),
        "no member has a copy yet. {}: {}",
        member.endpoint,
        find_problem(first).unwrap_or_default()
    );

    let restarted = restart_superseded(members, answers, &request).await?;
    let changed = change(
        members,
        restarted.as_ref().unwrap_or(answers),
        Change::Promote(request),
    )
    .await?;
    print_warnings(&changed);
    let fork = changed.fork.context("the member names no new cluster")?;

    let deadline = Instant::now() + START_TIMEOUT;
    let impatient = members.with_call_timeout(POLL_TIMEOUT);
    let serves = |(_, status): &(Member, SiteStatus)| {
        status.cluster_id == fork.cluster_id && status.has_leader
    };
    // A login can take longer than a look, so every second look gets the whole timeout.
    for client in [&impatient, members].into_iter().cycle() {
        let answers = client.site_statuses().await;
        if answers.statuses.iter().any(serves) {
            break;
        }
        ensure!(
            Instant::now() < deadline,
            "the standby is promoted, and is not seen to serve. Run 'cairn standby status' with the endpoints of all \
             its members. It needs a majority of them: look at their logs. {}",
            answers.errors.join("; ")
        );
        sleep(POLL_INTERVAL).await;
    }
    print(&describe_promotion(&fork));
    Ok(())
}

/// Why the members of a standby would not form one cluster. Each alone can only check those on its own list.
fn find_split(answers: &SiteStatuses) -> Option<String> {
    let statuses = answers.statuses.iter().map(|(_, status)| status);
    let standbys = statuses.filter(|status| status.role() == SiteRole::Standby);
    let sites: BTreeSet<&String> = standbys.clone().map(|status| &status.site).collect();
    sites.into_iter().find_map(|site| {
        let members = standbys.clone().filter(|status| status.site == *site);
        let rolls = members.map(|status| (status.member.as_str(), roll_of(&status.members)));
        check_one_cluster(&rolls.collect::<Vec<_>>()).err()
    })
}

/// Makes each superseded or fenced member a standby with its own data. Returns the statuses afterwards, if there was one.
async fn restart_superseded(
    members: &Members,
    answers: &SiteStatuses,
    request: &Promote,
) -> anyhow::Result<Option<SiteStatuses>> {
    let is_returning = |status: &SiteStatus| find_abandoned(status, request).is_some();

    // A member leaves its cluster for good, and the others may have more of its data.
    let mut statuses = answers.statuses.iter().map(|(_, status)| status);
    if let Some(status) = statuses.find(|status| is_returning(status)) {
        let listed = if request.members.is_empty() {
            &status.members
        } else {
            &request.members
        };
        let answers_as = |listed: &&FirstMember| {
            answers
                .statuses
                .iter()
                .any(|(_, status)| status.member == listed.name)
        };
        ensure!(
            listed.is_empty() || listed.iter().filter(answers_as).count() >= majority(listed.len()),
            "a promotion needs most of the {} members, and nothing was changed. Give all their endpoints. If some are \
             gone for good, name the others with --members",
            listed.len()
        );
    }

    let waiting: Vec<_> = answers
        .statuses
        .iter()
        .filter(|(_, status)| is_returning(status))
        .collect();
    if waiting.is_empty() {
        return Ok(None);
    }
    for (member, _) in waiting {
        let changed = members
            .with_call_timeout(CHANGE_TIMEOUT)
            .change_site(member, Change::Promote(request.clone()))
            .await;
        changed.map_err(|error| anyhow!(describe_status(member, &error)))?;
    }

    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        let current = members.site_statuses().await;
        let ready = current
            .statuses
            .iter()
            .filter(|(_, status)| !is_returning(status));
        if ready.count() >= answers.statuses.len() {
            return Ok(Some(current));
        }
        ensure!(
            Instant::now() < deadline,
            "not all members have restarted. Look at their logs, and repeat the command. {}",
            current.errors.join("; ")
        );
        sleep(POLL_INTERVAL).await;
    }
}

fn describe_promotion(fork: &Fork) -> String {
    let Fork {
        site,
        cluster_id,
        revision,
        ..
    } = fork;
    let outcome = if fork.is_forced {
        let advice = if fork.used_revision == 0 {
            format!(
                "When the old primary is back, list its lost writes there: cairn history --prefix '' --from {revision}"
            )
        } else {
            "The other site has a later history. If it comes back, save what you need of it before it rejoins.".to_owned()
        };
        format!(
            "It has all writes up to revision {revision}, and all that were acknowledged before {}. Later ones are lost.\n\
             Its revisions begin at {}, so clients read everything again.\n\
             {advice}",
            units::format_millis(fork.current_at).unwrap_or_else(|| "an unknown time".to_owned()),
            first_revision(fork)
        )
    } else {
        format!("It continues at revision {revision}. No write was lost.")
    };
    format!(
        "Site {site} is the primary, as cluster {cluster_id}. Send the clients there.\n{outcome}"
    )
}

async fn rejoin(members: &Members, answers: &SiteStatuses, keep_data: bool) -> anyhow::Result<()> {
    ensure!(
        answers.errors.is_empty(),
        "{}. Leave that endpoint out, and repeat the command for it later",
        answers.errors.join("; ")
    );
    for (member, status) in &answers.statuses {
        ensure!(
            matches!(status.role(), SiteRole::Superseded | SiteRole::Standby),
            "{} belongs to a primary that no site has replaced, so it keeps its data",
            member.endpoint
        );
    }
    let statuses = answers.statuses.iter().map(|(_, status)| status);
    let awaited: Vec<&String> = statuses
        .filter_map(|status| match &status.successor {
            Some(successor) => Some(&successor.cluster_id),
            None => status.has_returned.then_some(&status.cluster_id),
        })
        .collect();
    let mut loading = Vec::new();
    for (member, status) in &answers.statuses {
        if awaited.iter().any(|id| has_copy_of(status, id)) {
            print(&format!(
                "{} has rejoined already, and keeps its copy.",
                member.endpoint
            ));
            continue;
        }
        if status.index == 0 {
            print(&format!(
                "{} has no copy yet, and keeps trying to load one.",
                member.endpoint
            ));
            continue;
        }
        eprintln!("{} loads a new copy beside its data.", member.endpoint);
        loading.push(member);
    }

    let swap = async |member: &Member| {
        let patient = members.with_call_timeout(REJOIN_TIMEOUT);
        let changed = patient
            .change_site(member, Change::Rejoin(Rejoin { keep_data }))
            .await;
        changed.map_err(|error| describe_status(member, &error))?;
        print(&format!(
            "{} {}.",
            member.endpoint,
            wait_for_standby(members, member).await?
        ));
        Ok(())
    };
    let results: Vec<Result<(), String>> = join_all(loading.into_iter().map(swap)).await;
    let failures: Vec<String> = results.into_iter().filter_map(Result::err).collect();
    ensure!(failures.is_empty(), failures.join("\n"));
    Ok(())
}

/// Waits until a member has restarted after its rejoin, and says what it has.
async fn wait_for_standby(members: &Members, member: &Member) -> Result<String, String> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        let answers = members.site_statuses().await;
        let mut statuses = answers.statuses.iter();
        let own = statuses.find(|(own, status)| {
            own.endpoint == member.endpoint && status.role() == SiteRole::Standby
        });
        match own.map(|(_, status)| status) {
            Some(own) if own.index == 0 => {
                return Ok("is a standby, and has no copy yet".to_owned());
            }
            Some(own) if !own.is_loading => {
                return Ok(format!(
                    "is a standby, with a copy at revision {}",
                    own.revision
                ));
            }
            None if answers.is_login_refused => {
                return Ok(
                    "is a standby. Its copy has the primary's users, so log in as one of them"
                        .to_owned(),
                );
            }
            _ if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            _ => {
                return Err(format!(
                    "{} has not restarted with its new copy yet. Look at its log",
                    member.endpoint
                ));
            }
        }
    }
}

/// Fails if an endpoint does not answer, or has a problem.
fn show(answers: &SiteStatuses, as_json: bool) -> anyhow::Result<()> {
    if as_json {
        let to_json = |(member, status): &(Member, SiteStatus)| {
            let mut object = json!(status);
            object["endpoint"] = json!(member.endpoint);
            object["role"] = json!(role_name(status));
            object
        };
        print(
            &answers
                .statuses
                .iter()
                .map(to_json)
                .collect::<serde_json::Value>()
                .to_string(),
        );
    } else {
        let or_dash = |text: &str| {
            if text.is_empty() {
                "-".to_owned()
            } else {
                text.to_owned()
            }
        };
        let rows = answers.statuses.iter().map(|(member, status)| {
            let compared = Some(status.compared_revision).filter(|revision| *revision > 0);
            [
                member.endpoint.clone(),
                or_dash(&status.site),
                role_name(status),
                or_dash(&status.cluster_id),
                status.revision.to_string(),
                or_dash(&status.feed),
                or_dash(&describe_lag(status)),
                or_dash(
                    &compared
                        .map(|revision| revision.to_string())
                        .unwrap_or_default(),
                ),
            ]
        });
        print(&table::format(
            [
                "ENDPOINT",
                "SITE",
                "ROLE",
                "CLUSTER",
                "REVISION",
                "FEED",
                "LAG",
                "HASH EQUAL AT",
            ],
            rows,
        ));
    }

    let problems = answers.statuses.iter().filter_map(|(member, status)| {
        Some(format!("{}: {}", member.endpoint, find_problem(status)?))
    });
    let mut problems: Vec<String> = answers.errors.iter().cloned().chain(problems).collect();
    let primaries = answers
        .statuses
        .iter()
        .filter(|(_, status)| status.role() == SiteRole::Primary);
    let clusters: BTreeSet<&String> = primaries.map(|(_, status)| &status.cluster_id).collect();
    if clusters.len() > 1 {
        problems.push("more than one cluster accepts writes: stop the old primary".to_owned());
    }
    problems.extend(find_split(answers).filter(|_| problems.is_empty()));
    let has_other_source = |(_, status): &&(Member, SiteStatus)| {
        status.role() == SiteRole::Standby
            && status.index > 0
            && !clusters.is_empty()
            && !clusters.contains(&status.cluster_id)
    };
    // A member's own problem has the better advice.
    if problems.is_empty()
        && let Some((member, status)) = answers.statuses.iter().find(has_other_source)
    {
        problems.push(format!(
            "{}: it follows cluster {}, which is not the primary above. Correct its --cairn-remote and \
             --cairn-remote-archive",
            member.endpoint, status.cluster_id
        ));
    }
    if problems.is_empty() {
        problems = check_handovers(answers);
    }
    if !problems.is_empty() {
        bail!(problems.join("\n"));
    }
    Ok(())
}

/// The obstacles on which the planned change to each standby would refuse. It notes those that need the two steps.
fn check_handovers(answers: &SiteStatuses) -> Vec<String> {
    let statuses = answers.statuses.iter().map(|(_, status)| status);
    let (standbys, primary): (Vec<_>, Vec<_>) =
        statuses.partition(|status| status.role() == SiteRole::Standby);
    let sites: BTreeSet<&String> = standbys.iter().map(|status| &status.site).collect();
    if sites.is_empty() && primary.iter().any(|own| own.knows_other_site == Some(true)) {
        eprintln!(
            "No endpoint is a member of the standby, so this status does not say whether the standby can take over."
        );
    }
    let check = |site: &String| {
        let mut members = standbys.clone();
        members.retain(|status| status.site == *site);
        let way = Handover::of(&members);
        if way == Handover::TwoSteps {
            eprintln!(
                "Site {} is delayed, or reads only the archive. So it takes over by 'cairn standby demote' and 'promote', \
                 and not by a switchover.",
                printable(site)
            );
        }
        // An endpoint that does not answer is a problem already.
        let absent = 0;
        way.find_obstacles(&primary, site, &members, absent)
    };
    sites.into_iter().flat_map(check).collect()
}
