//! An undo: its form, its plan, and its result.

use std::sync::Arc;

use anyhow::{Result, ensure};
use axum::http::StatusCode;
use inspect::{
    Point, Source, Span, Store,
    text::{count, escape, number},
    undo::{Action, Leased, Options, Plan, Progress, Summary},
};
use jiff::Timestamp;
use maud::{Markup, html};

use crate::{
    App,
    frame::Page,
    params::{Link, Params, span_field},
    respond::{Outcome, Request},
    widgets,
};

/// The choices for keys with a lease: (value in the form, meaning, label).
const LEASE_CHOICES: [(&str, Leased, &str); 3] = [
    ("skip", Leased::Skip, "Skip them"),
    (
        "attach",
        Leased::Attach,
        "Attach them to their old lease, if it exists",
    ),
    ("detach", Leased::Detach, "Write them without a lease"),
];

pub(crate) async fn page(Request { app, query, .. }: Request) -> Result<Page> {
    let span = query.span();
    let plan = match query.text("to") {
        _ if span.name().is_empty() => widgets::empty(
            "Choose a prefix or a key first",
            html! {
                "To return the whole store to an earlier point, use " code { "cairn backup restore" } "."
            },
        ),
        None => Markup::default(),
        Some(text) => {
            let plan = async {
                show_plan(
                    &app,
                    &query,
                    Point::parse(&text, Timestamp::now())?,
                    query.number("planned")?,
                )
                .await
            };
            plan.await.unwrap_or_else(|error| widgets::error(&error))
        }
    };
    let body = html! {
        @if !span.name().is_empty() { (form(&query, app.options.archive.is_some())) }
        (plan)
    };
    Ok(to_page(&span, body))
}

fn to_page(span: &Span, content: Markup) -> Page {
    let body = html! { (widgets::tabs(span, "/undo")) (content) };
    Page::new(format!("Undo {}", escape(span.name())), body)
        .with_heading(widgets::breadcrumbs("/keys", "Keys", span))
}

fn form(query: &Params, has_archive: bool) -> Markup {
    let example = if has_archive {
        "4711, 90m or 2026-12-24T18:00:00Z"
    } else {
        "4711"
    };
    html! {
        form.card.fields action="/undo" {
            (span_field(&query.span()))
            label {
                @if has_archive { "Return to revision or time" } @else { "Return to revision" }
                input name="to" value=[query.text("to")] placeholder=(example) required;
            }
            label {
                "Keys with a lease"
                select name="leases" {
                    @for (value, _, label) in LEASE_CHOICES {
                        option value=(value) selected[query.bytes("leases") == value] { (label) }
                    }
                }
            }
            label.choice { input type="checkbox" name="missing" value="1" checked[query.has("missing")]; "Only recreate deleted keys" }
            button { "Show the plan" }
        }
    }
}

/// Also returns the source's warnings.
async fn make_plan(
    app: &App,
    query: &Params,
    point: Point,
    planned_at: Option<i64>,
) -> Result<(Plan, Vec<String>)> {
    let choice = LEASE_CHOICES
        .into_iter()
        .find(|(value, ..)| query.bytes("leases") == value);
    let options = Options {
        span: query.span(),
        only_missing: query.has("missing"),
        leased: choice.map(|(_, leased, _)| leased).unwrap_or_default(),
        planned_at,
        allows_other_history: false,
        scratch_dir: app.options.scratch_dir.clone(),
    };
    ensure!(
        !options.span.name().is_empty(),
        "an undo needs a prefix or a key"
    );

    // The cluster's own history is quicker, so the archive is read only for what the cluster lacks.
    let cluster = Arc::new(app.options.cluster.clone());
    let oldest = *cluster.revisions(&options.span).await?.start();
    let is_in_cluster = matches!(point, Point::Revision(revision) if revision >= oldest);
    let (source, _permit) = match app.options.archive.clone().filter(|_| !is_in_cluster) {
        Some(archive) => (
            Source::Archive(archive),
            Some(app.replay_permit.acquire().await?),
        ),
        None => (Source::Store(cluster.clone()), None),
    };
    let (past, warnings) = source.state_at(&options.span, point).await?;
    Ok((Plan::new(&past, cluster, &options).await?, warnings))
}

/// The address that repeats a plan. It names the point and the revision, because both would differ later.
fn plan_link(query: &Params, point: Point, plan: &Plan) -> Link {
    Link::to_span("/undo", &query.span())
        .with("to", point.to_string())
        .with("leases", query.bytes("leases"))
        .with_flag("missing", query.has("missing"))
        .with_number("planned", Some(plan.planned_at))
        .with("checksum", plan.checksum().to_string())
}

async fn show_plan(
    app: &App,
    query: &Params,
    point: Point,
    planned_at: Option<i64>,
) -> Result<Markup> {
    let (plan, warnings) = make_plan(app, query, point, planned_at).await?;
    let writes = plan.summary.writes();
    let title = format!(
        "Plan: from revision {} back to {}",
        plan.planned_at, plan.to_revision
    );
    let content = html! {
        (widgets::notes(&warnings))
        (list_keys(&plan.summary))
        @if writes == 0 { (widgets::empty("Nothing to write", html! {
            @if plan.summary == Summary::default() { "There is no change to undo." } @else { "All keys that differ are skipped." }
        })) } @else {
            p.note {
                "A key that changes after this plan is skipped, not overwritten. "
                (plan.warnings().join(" "))
            }
            @if app.options.allows_writes {
                form method="post" action=(plan_link(query, point, &plan)) { button.primary { "Write " (count(writes, "key")) } }
            } @else {
                p.notice.info { "This console only reads. To run the plan, start it with --write, or use 'cairn undo'." }
            }
        }
    };
    Ok(widgets::card(&title, html! { div.stack { (content) } }))
}

pub(crate) async fn apply(Request { app, query, .. }: Request) -> Result<Outcome> {
    ensure!(query.has("planned"), "an undo needs a plan");
    let point = Point::parse(&query.text("to").unwrap_or_default(), Timestamp::now())?;
    let (plan, _) = make_plan(&app, &query, point, query.number("planned")?).await?;
    let span = query.span();
    if plan.is_outdated || query.text("checksum") != Some(plan.checksum().to_string()) {
        let cause = if plan.is_outdated {
            "the cluster has compacted the revision of your plan"
        } else {
            "your plan was for another cluster, or for other writes"
        };
        // The plan that the person saw is gone, and this one could write further keys.
        let body = html! {
            p.notice.warning { strong { "Nothing was written: " (cause) "." } " This is a new one." }
            (show_plan(&app, &query, point, None).await?)
        };
        return Ok(Outcome::Show(StatusCode::CONFLICT, to_page(&span, body)));
    }
    let resume = plan_link(&query, point, &plan);

    let progress = Progress::default();
    let result = plan.apply(&progress).await;
    let summary = progress.summary();
    let leases = if query.bytes("leases") == "detach" {
        "attach".into()
    } else {
        query.bytes("leases")
    };
    let revert = progress.revert().map(|revert| {
        Link::to_span("/undo", &span)
            .with_number("to", Some(revert.to_revision))
            .with_number("planned", Some(revert.planned_at))
            .with("leases", leases)
    });
    let written = count(summary.writes(), "key");
    let body = html! {
        @match (&result, summary.of(Action::Conflict).count) {
            (Err(error), _) => {
                (widgets::error(error))
                form method="post" action=(resume) { "The undo stopped after " (written) ". " button.primary { "Resume it" } }
            }
            (Ok(()), 0) => p.notice.good { strong { "Wrote " (written) "." } },
            (Ok(()), conflicts) => p.notice.warning {
                strong { "Wrote " (written) ", but skipped " (number(conflicts)) " that changed after the plan." }
            },
        }
        (widgets::card("Result", html! {
            div.stack { (list_keys(&summary)) @if let Some(revert) = revert { p { a.button href=(revert) { "Revert these writes" } } } }
        }))
    };
    let status = result.map_or(StatusCode::BAD_GATEWAY, |()| StatusCode::OK);
    Ok(Outcome::Show(status, to_page(&span, body)))
}

fn list_keys(summary: &Summary) -> Markup {
    let tone = |action| match action {
        Action::Recreate => "good",
        Action::Revert => "info",
        Action::Delete => "danger",
        Action::SkipLeased | Action::Conflict => "warning",
    };
    html! {
        @for action in Action::ALL.into_iter().filter(|action| summary.of(*action).count > 0) {
            @let keys = summary.of(action);
            div {
                p { span.badge.(tone(action)) { (action.describe()) } " " strong { (count(keys.count, "key")) } }
                ul.names {
                    @for key in &keys.first { li { (widgets::key_link(key, 0)) } }
                    @if keys.count > keys.first.len() as u64 { li.note { "… and " (number(keys.count - keys.first.len() as u64)) " more" } }
                }
            }
        }
    }
}
