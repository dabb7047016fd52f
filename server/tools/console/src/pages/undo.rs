//! An undo: its form, its plan, and its result.

use std::{
    collections::{HashSet, VecDeque},
    path::PathBuf,
    sync::Arc,
};

use anyhow::{Context, Result, ensure};
use axum::http::StatusCode;
use bytes::Bytes;
use inspect::{
    Change, Point, Query, Source, Span, Store,
    text::{count, escape, number},
    undo::{Action, Leased, Options, Plan, Progress, Summary, plan_path},
};
use jiff::Timestamp;
use maud::{Markup, html};
use parking_lot::Mutex;
use tokio::sync::SemaphorePermit;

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

/// Maximum number of shown plans that wait for their button. Each has a temporary file.
const MAX_SHOWN_PLANS: usize = 8;

/// The plans that pages have shown.
#[derive(Default)]
pub(crate) struct Plans {
    shown: Mutex<VecDeque<Plan>>,
    /// Held while a plan is applied, so that a second click finds the result of the first.
    applying: tokio::sync::Mutex<()>,
}

impl Plans {
    fn take(&self, id: u64) -> Option<Plan> {
        let mut shown = self.shown.lock();
        let position = shown.iter().position(|plan| plan.id() == id)?;
        shown.remove(position)
    }

    fn keep(&self, plan: Plan) {
        self.take(plan.id());
        let mut shown = self.shown.lock();
        shown.push_front(plan);
        shown.truncate(MAX_SHOWN_PLANS);
    }
}

/// The ID in a parameter, and where that plan would be saved.
fn named_plan(app: &App, query: &Params, name: &str) -> Option<(u64, PathBuf)> {
    let id = query.text(name)?.parse().ok()?;
    Some((id, plan_path(&app.options.plan_folder, id)))
}

/// The page for the keys of a span, which may be all.
fn link_to(span: &Span) -> Link {
    Link::to_span("/undo", span).with_flag("all", span.name().is_empty())
}

/// The plan that returns the keys which one revision changed in a span, and no others, to the revision before.
pub(crate) fn link_to_change(span: &Span, revision: i64, only_deleted: bool) -> Link {
    let link = Link::to_span("/undo", span).with_number("to", Some(revision - 1));
    match span {
        Span::Key(_) => link,
        Span::Prefix(_) => link
            .with_number("change", Some(revision))
            .with_flag("deleted", only_deleted),
    }
}

pub(crate) async fn page(Request { app, query, .. }: Request) -> Result<Page> {
    let span = query.span();
    if let Some((_, path)) = named_plan(&app, &query, "revert") {
        let plan = Plan::revert(&path, Arc::new(app.options.cluster.clone())).await?;
        return Ok(to_page(
            &plan.span.clone(),
            show_plan(&app, plan, None, &[]),
        ));
    }
    let change = query.number("change")?;
    if span.name().is_empty() && !query.has("all") && change.is_none() {
        let advice = html! { "Or " a href=(link_to(&span)) { "plan an undo of all keys" } "." };
        return Ok(to_page(
            &span,
            widgets::empty("Choose a prefix or a key first", advice),
        ));
    }

    let body = html! {
        @if let Some(revision) = change { (explain_change(&query, revision)) }
        (form(&query, app.options.archive.is_some()))
        @if query.has("to") {
            @match make_plan(&app, &query, change).await {
                // The script shows one of the two, so the plan's button is never beside other choices than its own.
                Ok((plan, warnings)) => {
                    div #plan { (show_plan(&app, plan, change, &warnings)) }
                    p #outdated.notice.info hidden { "The choices have changed. Show the plan again." }
                }
                Err(error) => (widgets::error(&error)),
            }
        }
    };
    Ok(to_page(&span, body))
}

fn to_page(span: &Span, content: Markup) -> Page {
    let body = html! { (widgets::tabs(span, "/undo")) (content) };
    Page::new(format!("Undo {}", escape(span.name())), body)
        .with_heading(widgets::breadcrumbs("/keys", "Keys", span))
}

fn explain_change(query: &Params, revision: i64) -> Markup {
    let span = query.span();
    html! {
        p.notice.info {
            "This undo covers only the keys that revision " (revision) @if query.has("deleted") { " deleted. " } @else { " changed. " }
            @if !span.name().is_empty() {
                a href=(link_to(&span).with("to", query.bytes("to"))) { "Include all keys with the prefix " (widgets::name(span.name())) }
            }
        }
    }
}

fn form(query: &Params, has_archive: bool) -> Markup {
    let example = if has_archive {
        "4711, 90m or 2026-12-24T18:00:00Z"
    } else {
        "4711"
    };
    html! {
        form #choices.card.fields action="/undo" autocomplete="off" {
            (span_field(&query.span()))
            @for name in ["all", "change", "deleted"] {
                @if let Some(value) = query.text(name) { input type="hidden" name=(name) value=(value); }
            }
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

/// The cluster's own history is quicker, so the archive is read only for what the cluster lacks.
async fn choose_source<'a>(
    app: &'a App,
    span: &Span,
    point: Point,
) -> Result<(Source, Option<SemaphorePermit<'a>>)> {
    let cluster = Arc::new(app.options.cluster.clone());
    let oldest = *cluster.revisions(span).await?.start();
    let is_in_cluster = matches!(point, Point::Revision(revision) if revision >= oldest);
    Ok(
        match app.options.archive.clone().filter(|_| !is_in_cluster) {
            Some(archive) => (
                Source::Archive(archive),
                Some(app.replay_permit.acquire().await?),
            ),
            None => (Source::Store(cluster), None),
        },
    )
}

/// The keys that a revision changed. No prefix or range can stand for them: a transaction writes any keys.
async fn read_changed_keys(app: &App, query: &Params, revision: i64) -> Result<HashSet<Bytes>> {
    let (span, before) = (query.span(), Point::Revision(revision.saturating_sub(1)));
    let (source, _permit) = choose_source(app, &span, before).await?;
    let search = Query {
        span,
        after: Some(before),
        up_to: Point::Revision(revision),
    };
    let only_deleted = query.has("deleted");
    let mut keys = HashSet::new();
    let mut visit = |change: Change| {
        if !only_deleted || change.after.is_none() {
            // A slice would keep the whole response, with its values.
            keys.insert(Bytes::copy_from_slice(&change.key));
        }
        Ok(())
    };
    source.changes(&search, &mut visit).await?;
    ensure!(
        !keys.is_empty(),
        "revision {revision} is compacted, or changed none of these keys"
    );
    Ok(keys)
}

/// With `change`, the plan covers only the keys of that revision. Also returns the source's warnings.
async fn make_plan(app: &App, query: &Params, change: Option<i64>) -> Result<(Plan, Vec<String>)> {
    let point = Point::parse(&query.text("to").unwrap_or_default(), Timestamp::now())?;
    let choice = LEASE_CHOICES
        .into_iter()
        .find(|(value, ..)| query.bytes("leases") == value);
    let options = Options {
        span: query.span(),
        only_missing: query.has("missing"),
        leased: choice.map(|(_, leased, _)| leased).unwrap_or_default(),
        planned_at: query.number("planned")?,
        allows_other_history: false,
        folder: app.options.plan_folder.clone(),
        request: String::new(),
    };

    let keys = match change {
        Some(revision) => Some(read_changed_keys(app, query, revision).await?),
        None => None,
    };
    let covers = |key: &Bytes| keys.as_ref().is_none_or(|keys| keys.contains(key));

    let (source, _permit) = choose_source(app, &options.span, point).await?;
    let (past, warnings) = source.state_at(&options.span, point).await?;
    let cluster = Arc::new(app.options.cluster.clone());
    let plan = Plan::for_keys(&past, cluster, &options, covers).await?;
    Ok((plan, warnings))
}

fn plan_link(plan: &Plan, parameter: &str) -> Link {
    Link::to_span("/undo", &plan.span).with(parameter, plan.id().to_string())
}

fn show_plan(app: &App, plan: Plan, change: Option<i64>, warnings: &[String]) -> Markup {
    let writes = plan.summary.writes();
    let deletes = plan.summary.of(Action::Delete).count > 0;
    let title = match &plan {
        Plan {
            is_revert: true, ..
        } => "Plan: revert the writes of an undo".to_owned(),
        Plan {
            planned_at,
            to_revision,
            span,
            ..
        } => {
            let scope = match change {
                Some(revision) => format!(" for the keys of revision {revision}"),
                None if span.name().is_empty() => " for all keys".to_owned(),
                None => String::new(),
            };
            format!("Plan{scope}: from revision {planned_at} back to {to_revision}")
        }
    };
    let content = html! {
        (widgets::notes(warnings))
        (list_keys(&plan.summary))
        @if writes == 0 { (widgets::empty("Nothing to write", html! {
            @if plan.summary == Summary::default() { "There is no change to undo." } @else { "All keys that differ are skipped." }
        })) } @else {
            p.note {
                "A key that changes after this plan is skipped, not overwritten. "
                (plan.warnings().join(" "))
            }
            @if app.options.allows_writes {
                form method="post" action=(plan_link(&plan, "plan").with("writes", plan.summary.describe_writes())) { button.danger[deletes].primary[!deletes] { (plan.summary.describe_writes()) } }
            } @else {
                p.notice.info { "This console only reads. To run the plan, start it with --write, or use 'cairn undo'." }
            }
        }
    };
    // A saved plan is opened again, so that it stays unlocked meanwhile.
    if app.options.allows_writes
        && writes > 0
        && !plan_path(&app.options.plan_folder, plan.id()).exists()
    {
        app.plans.keep(plan);
    }
    widgets::card(&title, html! { div.stack { (content) } })
}

async fn find_plan(app: &App, query: &Params) -> Result<Plan> {
    const UNKNOWN: &str = "this console no longer has your plan, or it was another console's. Reload the page for a new plan";
    let (id, path) = named_plan(app, query, "plan").context(UNKNOWN)?;
    let shown = app.plans.take(id);
    if !path.exists() {
        // A revert keeps its ID when another tab plans it again.
        return shown
            .filter(|plan| query.bytes("writes") == plan.summary.describe_writes())
            .context(UNKNOWN);
    }
    Plan::resume(&path, Arc::new(app.options.cluster.clone())).await
}

pub(crate) async fn apply(Request { app, query, .. }: Request) -> Result<Outcome> {
    let _applying = app.plans.applying.lock().await;
    let span = query.span();
    let mut plan = match find_plan(&app, &query).await.context("nothing was written") {
        Ok(plan) => plan,
        Err(error) => {
            let body = widgets::error(&error);
            return Ok(Outcome::Show(StatusCode::CONFLICT, to_page(&span, body)));
        }
    };
    let path = plan.save().context("nothing was written")?;
    let (resume, revert, written_before) = (
        plan_link(&plan, "plan"),
        plan_link(&plan, "revert"),
        plan.written,
    );

    let progress = Progress::default();
    let result = plan.apply(&progress).await;
    let summary = progress.summary();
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
            div.stack {
                @if written_before > 0 { p { "An earlier run of this plan wrote " (count(written_before, "key")) "." } }
                (list_keys(&summary))
                p.note { "The plan is saved with its values, so a compaction does not harm it: " code { (path.display()) } }
                @if written_before + summary.writes() > 0 { p { a.button href=(revert) { "Revert these writes" } } }
            }
        }))
    };
    let status = result.map_or(StatusCode::BAD_GATEWAY, |()| StatusCode::OK);
    Ok(Outcome::Show(status, to_page(&span, body)))
}

fn list_keys(summary: &Summary) -> Markup {
    let tone = |action| match action {
        Action::Recreate => "good",
        Action::Revert | Action::Unneeded => "info",
        Action::Delete | Action::Refused => "danger",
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
