//! The overview: health, size, plots, members, and what the archive can restore.

use std::time::Duration;

use anyhow::Result;
use inspect::text::{count, escape, number, size};
use jiff::Timestamp;
use maud::{Markup, html};
use proto::{
    cairnpb::SiteRole,
    etcdserverpb::{Member, StatusResponse},
};
use succession::text::{describe_lag, find_problem, role_name};

use crate::{
    frame::Page,
    graphics::{plot::plot, timeline::timeline},
    monitor::{self, Endpoint, Health, Picture, Point},
    params::Link,
    respond::{Request, Updates, repeat},
    widgets,
};

/// Listing an archive costs requests to its bucket.
const ARCHIVE_INTERVAL: Duration = Duration::from_secs(30);
/// From this share of its quota on, the database counts as nearly full.
const NEARLY_FULL: f64 = 0.8;

pub(crate) async fn page(request: Request) -> Result<Page> {
    let archive = match request.app.options.archive {
        Some(_) => widgets::live(
            Link::to("/live/archive"),
            widgets::waiting("Listing the archive…"),
        ),
        None => html! {
            p.note { "To see which times can be restored, start the console with " code { "--archive LOCATION" } "." }
        },
    };
    let body = html! {
        (widgets::live(Link::to("/live/overview"), render(request).await?))
        (widgets::card("Recoverable window", archive))
    };
    Ok(Page::new("Overview", body))
}

pub(crate) fn live(request: Request) -> Updates {
    repeat(request, monitor::INTERVAL, render)
}

pub(crate) fn live_archive(request: Request) -> Updates {
    repeat(request, ARCHIVE_INTERVAL, |request| async move {
        let periods = match &request.app.options.archive {
            Some(archive) => archive.periods().await?,
            None => Vec::new(),
        };
        Ok(html! {
            @if periods.is_empty() { p.note { "The archive has no backup yet." } }
            @else { div { (timeline(&periods, Timestamp::now())) } }
        })
    })
}

async fn render(request: Request) -> Result<Markup> {
    let picture = request.app.monitor.picture().await;
    let series = |value: fn(&Point) -> Option<f64>| -> Vec<_> {
        let age = |point: &Point| {
            picture
                .points
                .back()
                .map_or(0.0, |last| (last.at - point.at).as_secs_f64())
        };
        picture
            .points
            .iter()
            .map(|point| (age(point), value(point)))
            .collect()
    };
    // A member lists its alarms among its errors.
    let mut alarms: Vec<_> = picture
        .statuses()
        .flat_map(|status| &status.errors)
        .filter(|error| contract::health::reason(error).is_none())
        // The notices of the site explain a fence, and a standby without its primary.
        .filter(|error| picture.passive_site().is_none() || error.contains("NOSPACE"))
        .collect();
    alarms.sort();
    alarms.dedup();

    Ok(html! {
        @if let Some(problem) = picture.read_problem.as_ref().filter(|_| picture.passive_site().is_none()) {
            p.notice.danger { strong { "Reads fail. " } (escape(problem.as_bytes())) }
        }
        @for alarm in &alarms { (alarm_notice(alarm)) }
        @for (name, problem) in unhealthy_members(&picture) {
            p.notice.warning { strong { (escape(name.as_bytes())) ": " } (escape(problem.as_bytes())) }
        }
        @for (endpoint, status) in &picture.sites {
            @if let Some(problem) = find_problem(status) {
                p.notice.warning { strong { (escape(endpoint.as_bytes())) ": " } (escape(problem.as_bytes())) }
            }
        }
        div.tiles {
            (health_tile(&picture, !alarms.is_empty()))
            (lag_tile(&picture).unwrap_or_else(|| leader_tile(&picture)))
            (size_tile(&picture))
            (tile("Revision", &picture.revision().map_or("–".to_owned(), |revision| number(revision.unsigned_abs())), html! {
                a href="/history" { "Recent changes" }
            }))
        }
        div.tiles {
            (plot("Writes", "revisions/s", &series(|point| point.revisions_per_second)))
            (plot("Requests", "reads and writes/s", &series(|point| point.requests_per_second)))
            (plot("Read latency", "ms, from here", &series(|point| point.read_millis)))
            (plot("Disk sync", "ms, mean", &series(|point| point.sync_millis)))
        }
        @if !picture.sites.is_empty() { (widgets::card("Site", widgets::scrolling(site_table(&picture)))) }
        (widgets::card("Members", widgets::scrolling(members_table(&picture))))
    })
}

fn tile(title: &str, figure: &str, detail: Markup) -> Markup {
    widgets::card(title, html! { p.figure { (figure) } p.note { (detail) } })
}

fn leader_tile(picture: &Picture) -> Markup {
    let term = picture.statuses().map(|status| status.raft_term).max();
    tile(
        "Leader",
        &leader_name(picture),
        html! { @if let Some(term) = term { "term " (term) } },
    )
}

/// A standby has no leader. Its lag is what a promotion would lose.
fn lag_tile(picture: &Picture) -> Option<Markup> {
    picture
        .passive_site()
        .filter(|status| status.role() == SiteRole::Standby)?;
    let known = picture
        .sites
        .iter()
        .filter(|(_, status)| status.current_at > 0);
    let seconds = known
        .map(|(_, status)| status.lag_millis)
        .min()
        .map(|millis| millis as f64 / 1000.0);
    let figure = seconds.map_or("–".to_owned(), |seconds| format!("{seconds:.1} s"));
    Some(tile("Lag", &figure, html! { "of the newest copy" }))
}

fn alarm_notice(alarm: &str) -> Markup {
    html! {
        p.notice.danger {
            @if alarm.contains("NOSPACE") {
                strong { "Alarm NOSPACE: the cluster refuses writes. " }
                a href="/space" { "Find what fills it" } ", delete or compact, defragment, then disarm the alarm. "
            }
            code { (escape(alarm.trim().as_bytes())) }
        }
    }
}

/// The names of the members that are down or unhealthy, with what is wrong.
fn unhealthy_members(picture: &Picture) -> Vec<(String, String)> {
    let found = picture.members.iter().filter_map(|member| {
        let mut errors = picture
            .statuses()
            .filter(|status| member_id(status) == member.id)
            .flat_map(|status| &status.errors);
        let reported = errors.find(|error| contract::health::reason(error).is_some());
        let problem = match (reported, picture.health.get(&member.id)?) {
            (Some(error), _) => error.trim_start_matches("cairn: ").to_owned(),
            (None, _) if picture.passive_site().is_some() => return None,
            (None, Health::Unhealthy(reason)) => format!("member is unhealthy ({reason})"),
            (None, Health::Down) => "member is down or cut off".to_owned(),
            (None, Health::Connected) => {
                "member does not answer from here. Its peers have a connection, but it may hang"
                    .to_owned()
            }
            (None, _) => return None,
        };
        Some((
            if member.name.is_empty() {
                format!("{:x}", member.id)
            } else {
                member.name.clone()
            },
            problem,
        ))
    });
    found.collect()
}

/// How many more voters can fail before the quorum is lost. An unhealthy one counts as failed.
fn describe_tolerance(picture: &Picture) -> String {
    let voters: Vec<_> = picture
        .members
        .iter()
        .filter(|member| !member.is_learner)
        .filter_map(|member| picture.health.get(&member.id))
        .collect();
    let working = voters
        .iter()
        .filter(|health| matches!(health, Health::Well))
        .count();
    let tolerance = match working.saturating_sub(voters.len() / 2 + 1) {
        _ if voters.is_empty() || voters.iter().any(|health| health.is_unproven()) => {
            return "Not all voters answer from here, so it may take no more failures.".to_owned();
        }
        0 => "no more failures".to_owned(),
        spare => count(spare as u64, "more failure"),
    };
    format!(
        "{working} of {} up. It can take {tolerance}.",
        count(voters.len() as u64, "voter")
    )
}

/// Whether the endpoints are mixed up. A standby has the cluster ID 0.
fn has_several_clusters(picture: &Picture) -> bool {
    let mut ids = picture
        .statuses()
        .map(|status| status.header.unwrap_or_default().cluster_id)
        .filter(|id| *id != 0);
    ids.next().is_some_and(|first| ids.any(|id| id != first))
}

fn health_tile(picture: &Picture, has_alarms: bool) -> Markup {
    let (answering, asked) = (picture.statuses().count(), picture.endpoints.len());
    let passive_role = picture.passive_site().map(|status| status.role());
    let has_site_problem = picture
        .sites
        .iter()
        .any(|(_, status)| find_problem(status).is_some());
    let (tone, health) = match () {
        () if passive_role == Some(SiteRole::Standby)
            && (has_site_problem || answering < asked) =>
        {
            ("warning", "Standby")
        }
        () if passive_role == Some(SiteRole::Standby) => ("good", "Standby"),
        () if passive_role.is_some() => ("danger", "Fenced"),
        () if picture.read_problem.is_some() => ("danger", "Unavailable"),
        () if has_several_clusters(picture) => ("danger", "Several clusters"),
        () if has_alarms => ("danger", "Alarm"),
        () if answering < asked
            || picture
                .health
                .values()
                .any(|health| matches!(health, Health::Down | Health::Unhealthy(_))) =>
        {
            ("warning", "Degraded")
        }
        () if picture.health.is_empty() || picture.health.values().any(Health::is_unproven) => {
            ("warning", "Has quorum")
        }
        () => ("good", "Healthy"),
    };
    widgets::card(
        "Status",
        html! {
            p.figure { span.dot.(tone) {} (health) }
            @if passive_role.is_none() && picture.read_problem.is_none() { p { (describe_tolerance(picture)) } }
            p.note {
                (answering) " of " (asked) " endpoints answer"
                @if !has_alarms && answering > 0 { ", no alarms" }
            }
        },
    )
}

fn site_table(picture: &Picture) -> Markup {
    let rows = html! {
        @for (endpoint, status) in &picture.sites {
            tr {
                td { (widgets::name(endpoint.as_bytes())) }
                td { (escape(status.site.as_bytes())) }
                td { span.badge { (role_name(status)) } }
                td { (escape(status.feed.as_bytes())) }
                td { (describe_lag(status)) }
                td.number { @if status.compared_revision > 0 { (number(status.compared_revision.unsigned_abs())) } }
            }
        }
    };
    widgets::table(
        &["Endpoint", "Site", "Role", "Feed", "Lag", "#Hash equal at"],
        rows,
    )
}

fn member_id(status: &StatusResponse) -> u64 {
    status.header.unwrap_or_default().member_id
}

fn leader_id(picture: &Picture) -> u64 {
    let newest = picture.statuses().max_by_key(|status| status.raft_term);
    newest.map_or(0, |status| status.leader)
}

fn leader_name(picture: &Picture) -> String {
    match picture
        .members
        .iter()
        .find(|member| member.id == leader_id(picture))
    {
        Some(leader) => escape(leader.name.as_bytes()),
        None if picture.statuses().any(|status| status.leader == 0) => "None".to_owned(),
        None => "–".to_owned(),
    }
}

/// The fullest member decides when the cluster stops accepting writes.
fn size_tile(picture: &Picture) -> Markup {
    let sizes = picture.endpoints.iter().filter_map(|endpoint| {
        Some((
            endpoint.status.as_ref().ok()?.db_size.unsigned_abs(),
            endpoint.quota_bytes(),
        ))
    });
    let Some((bytes, quota)) = sizes.max() else {
        return tile("Database", "–", Markup::default());
    };
    tile(
        "Database",
        &size(bytes),
        html! {
            @if let Some(quota) = quota {
                @let share = bytes as f64 / quota as f64;
                (widgets::bar(share, if share < NEARLY_FULL { "info" } else { "danger" }))
                a href="/space" { (format!("{:.0}% of {}", 100.0 * share, size(quota))) }
            } @else { a href="/space" { "What fills it" } }
        },
    )
}

fn members_table(picture: &Picture) -> Markup {
    let status_of = |member: &Member| {
        picture
            .statuses()
            .find(|status| member_id(status) == member.id)
    };
    let failure_of = |member: &Member| {
        let is_its = |endpoint: &&Endpoint| {
            member
                .client_ur_ls
                .iter()
                .any(|url| url.ends_with(&endpoint.url))
        };
        picture.endpoints.iter().find(is_its)?.status.as_ref().err()
    };
    let newest_index = picture
        .statuses()
        .map(|status| status.raft_index)
        .max()
        .unwrap_or(0);
    let mut members: Vec<_> = picture.members.iter().collect();
    members.sort_by_key(|member| &member.name);

    let rows = html! {
        @for member in members {
            tr {
                td { strong { (widgets::name(member.name.as_bytes())) } " " span.note { (format!("{:x}", member.id)) } }
                td {
                    @if member.id == leader_id(picture) { span.badge.info { "leader" } }
                    @else if member.is_learner { span.badge.warning { "learner" } }
                    @else { span.badge { "follower" } }
                }
                td { (widgets::name(member.client_ur_ls.join(", ").as_bytes())) }
                @if let Some(status) = status_of(member) {
                    td { (escape(status.version.as_bytes())) }
                    td.number { (size(status.db_size.unsigned_abs())) }
                    td.number { (size(status.db_size_in_use.unsigned_abs())) }
                    td.number { (number(newest_index.saturating_sub(status.raft_applied_index))) }
                } @else if failure_of(member).is_some() || picture.health.get(&member.id) == Some(&Health::Down) {
                    td colspan="4" { span.badge.danger { "does not answer" } }
                } @else {
                    td.note colspan="4" { "For its figures, add it to the endpoints, or use --cluster" }
                }
            }
        }
    };
    let failures = picture
        .endpoints
        .iter()
        .filter_map(|endpoint| endpoint.status.clone().err());
    html! {
        @if !picture.members.is_empty() {
            (widgets::table(&["Name", "Role", "Client URLs", "API version", "#Size", "#In use", "#Entries behind"], rows))
        }
        (widgets::notes(&failures.collect::<Vec<_>>()))
    }
}
