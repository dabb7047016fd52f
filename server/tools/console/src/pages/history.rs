//! The changes of a key or a prefix, the newest first, each with its difference.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use inspect::{
    Change, Coverage, Newest, Point, Query, Source, Span, Store,
    text::{count, escape},
    value::{self, Secrets},
};
use maud::{Markup, html};

use crate::{App, frame::Page, params::Link, respond::Request, widgets};

const PAGE_CHANGES: usize = 30;
/// A page shows this many changes of one revision, such as the deletion of a prefix.
const CHANGES_PER_REVISION: usize = 3;
const MAX_PATCH_LINES: usize = 200;
/// The cluster is searched from its newest revision backward, in a window that begins with this many revisions.
const FIRST_WINDOW: i64 = 128;
const WINDOW_GROWTH: i64 = 16;
/// The window stops growing after this time.
const SEARCH_TIME: Duration = Duration::from_millis(500);

/// What a search has found.
struct Found {
    newest: Newest,
    coverage: Coverage,
    /// Whether the source has revisions before those that were searched.
    has_older: bool,
}

pub(crate) async fn page(Request { app, query, .. }: Request) -> Result<Page> {
    let span = query.span();
    let up_to = query.number("to")?;
    let (uses_archive, only_deleted) = (query.has("archive"), query.has("deleted"));
    let found = if uses_archive {
        search_archive(&app, &span, up_to, only_deleted).await?
    } else {
        search_cluster(&app, &span, up_to, only_deleted).await?
    };

    let link = |archive, deleted| {
        Link::to_span("/history", &span)
            .with_flag("archive", archive)
            .with_flag("deleted", deleted)
    };
    let this_link = link(uses_archive, only_deleted);
    let secrets = Secrets::shown_if(query.has("secrets"));
    let changes = Vec::from(found.newest.changes);
    let older = match changes.first() {
        Some(oldest) if found.newest.omitted > 0 => Some(oldest.revision - 1),
        _ => found.has_older.then_some(found.coverage.first_revision - 1),
    };

    let body = html! {
        (widgets::tabs(&span, "/history"))
        div.actions {
            a.button href=(link(uses_archive, !only_deleted)) { @if only_deleted { "Show all changes" } @else { "Show only deletions" } }
            @if app.options.archive.is_some() {
                a.button href=(link(!uses_archive, only_deleted)) {
                    @if uses_archive { "Read the cluster" } @else { "Read the archive, with times and users" }
                }
            } @else { span.note { "Times and users are in the archive: start the console with --archive." } }
            @if changes.iter().any(|change| has_hidden_values(change, secrets)) {
                a.button href=(this_link.clone().with_number("to", up_to).with_flag("secrets", true)) { "Show the values of Secrets" }
            }
        }
        @if changes.is_empty() {
            div.card { (widgets::empty(if only_deleted { "No deletions found" } else { "No changes found" }, Markup::default())) }
        }
        @for (index, group) in changes.chunk_by(|a, b| a.revision == b.revision).enumerate().collect::<Vec<_>>().into_iter().rev() {
            (revision_card(group, index == 0 && found.newest.omitted > 0, &span, secrets))
        }
        div.pager {
            span.note { "Searched revisions " (found.coverage.first_revision) " to " (found.coverage.last_revision) }
            @if up_to.is_some() { a href=(this_link) { "Newest changes" } }
            @if older.is_some() { a href=(this_link.with_number("to", older)) rel="next" { "Older changes" } }
        }
        (widgets::notes(&found.coverage.notes))
    };
    let page = Page::new(format!("History {}", escape(span.name())), body);
    Ok(page.with_heading(widgets::breadcrumbs("/keys", "Keys", &span)))
}

async fn search(source: &Source, query: &Query, only_deleted: bool) -> Result<(Newest, Coverage)> {
    let mut newest = Newest::new(PAGE_CHANGES);
    let mut visit = |change: Change| {
        if !only_deleted || change.after.is_none() {
            newest.push(change);
        }
        Ok(())
    };
    let coverage = source.changes(query, &mut visit).await?;
    Ok((newest, coverage))
}

async fn search_archive(
    app: &App,
    span: &Span,
    up_to: Option<i64>,
    only_deleted: bool,
) -> Result<Found> {
    let archive = app
        .options
        .archive
        .clone()
        .context("the console was started without --archive")?;
    let query = Query {
        span: span.clone(),
        after: None,
        up_to: up_to.map_or(Point::Newest, Point::Revision),
    };
    let _permit = app.replay_permit.acquire().await?;
    let (newest, coverage) = search(&Source::Archive(archive), &query, only_deleted).await?;
    Ok(Found {
        newest,
        coverage,
        has_older: false,
    })
}

async fn search_cluster(
    app: &App,
    span: &Span,
    up_to: Option<i64>,
    only_deleted: bool,
) -> Result<Found> {
    let began = Instant::now();
    let cluster = &app.options.cluster;
    let (oldest, newest_revision) = cluster.revisions(span).await?.into_inner();
    let last = up_to.unwrap_or(newest_revision).max(oldest);
    let source = Source::Store(Arc::new(cluster.clone()));

    let mut window = FIRST_WINDOW;
    loop {
        let after = Some(last - window).filter(|after| *after > oldest);
        let query = Query {
            span: span.clone(),
            after: after.map(Point::Revision),
            up_to: Point::Revision(last),
        };
        let (newest, coverage) = search(&source, &query, only_deleted).await?;
        if after.is_none() || newest.omitted > 0 || began.elapsed() > SEARCH_TIME {
            return Ok(Found {
                newest,
                coverage,
                has_older: after.is_some(),
            });
        }
        window *= WINDOW_GROWTH;
    }
}

fn has_hidden_values(change: &Change, secrets: Secrets) -> bool {
    let value = change.after.as_ref().or(change.before.as_ref());
    value.is_some_and(|value| value::Shown::new(&change.key, value, secrets).is_hidden)
}

/// The changes of one revision. `may_have_more` says that earlier ones of it may have been dropped.
fn revision_card(changes: &[Change], may_have_more: bool, span: &Span, secrets: Secrets) -> Markup {
    let first = &changes[0];
    let unshown = changes.len().saturating_sub(CHANGES_PER_REVISION);
    // An undo of the whole store is not offered, so from there it covers the folder of the change.
    let undone = match span {
        Span::Prefix(prefix) if prefix.is_empty() && changes.len() == 1 => {
            Span::Key(first.key.clone())
        }
        Span::Prefix(prefix) if prefix.is_empty() => Span::Prefix(common_folder(changes)),
        _ => span.clone(),
    };
    html! {
        section.card.flush.revision {
            header {
                h2 { "Revision " (first.revision) }
                @if let Some(time) = first.time { span.note { (widgets::format_time(time)) } }
                @if let Some(user) = &first.user { span.note { "by " (widgets::name(user.as_bytes())) } }
                a href=(Link::to_span("/undo", &undone).with_number("to", Some(first.revision - 1))) { "Undo to before this" }
            }
            @for change in changes.iter().take(CHANGES_PER_REVISION) {
                p.change { (widgets::change_badge(change.kind)) (widgets::key_link(&change.key, 0)) }
                (patch(&value::patch(&change.key, [change.before.as_deref(), change.after.as_deref()], secrets)))
            }
            @if unshown > 0 {
                p.change.note { "… and " @if may_have_more { "at least " } (count(unshown as u64, "more key")) " in this revision" }
            }
        }
    }
}

/// The innermost folder that has the keys of all changes.
fn common_folder(changes: &[Change]) -> bytes::Bytes {
    let first = &changes[0].key;
    let folders = proto::keys::folders(first, 0);
    let common =
        folders.take_while(|folder| changes.iter().all(|change| change.key.starts_with(folder)));
    first.slice(..common.last().map_or(0, <[u8]>::len))
}

pub(crate) fn patch(lines: &[String]) -> Markup {
    html! {
        pre.patch {
            @for line in lines.iter().take(MAX_PATCH_LINES) {
                span.line.added[line.starts_with('+')].removed[line.starts_with('-')] { (line) "\n" }
            }
            @if lines.len() > MAX_PATCH_LINES {
                span.line.note { "… and " (count((lines.len() - MAX_PATCH_LINES) as u64, "more line")) }
            }
        }
    }
}
