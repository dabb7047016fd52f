//! The changes of a key or a prefix, the newest first, each with its difference.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use bytes::Bytes;
use inspect::{
    Change, Coverage, Point, Query, Source, Span, Store,
    text::{count, escape},
    value::{self, Secrets},
};
use maud::{Markup, html};

use super::undo;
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

/// Which changes a page shows.
#[derive(Clone, Copy)]
struct Selection {
    up_to: Option<i64>,
    only_deleted: bool,
    /// If set, it has only the revision `up_to`, without this many of its first changes.
    skip: Option<usize>,
}

/// The changes of one revision.
struct Revision {
    number: i64,
    count: usize,
    shown: Vec<Change>,
    /// The longest prefix of all its keys, also of those that are not shown.
    common: Bytes,
}

/// The newest revisions of a search. None is split.
#[derive(Default)]
struct Newest {
    revisions: VecDeque<Revision>,
    has_omitted: bool,
}

impl Newest {
    fn push(&mut self, change: Change, skip: Option<usize>) {
        let current = self
            .revisions
            .pop_back_if(|last| last.number == change.revision);
        let mut revision = current.unwrap_or_else(|| Revision {
            number: change.revision,
            count: 0,
            shown: Vec::new(),
            common: change.key.clone(),
        });
        revision.common.truncate(
            revision
                .common
                .iter()
                .zip(&change.key)
                .take_while(|(a, b)| a == b)
                .count(),
        );
        let positions = skip.map_or(0..CHANGES_PER_REVISION, |skip| skip..skip + PAGE_CHANGES);
        revision
            .shown
            .extend(positions.contains(&revision.count).then_some(change));
        revision.count += 1;
        self.revisions.push_back(revision);

        if self
            .revisions
            .iter()
            .map(|revision| revision.shown.len())
            .sum::<usize>()
            > PAGE_CHANGES
        {
            self.revisions.pop_front();
            self.has_omitted = true;
        }
    }
}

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
    let skip = up_to
        .and(query.number("skip")?)
        .map(|skip| skip.max(0) as usize);
    let selection = Selection {
        up_to,
        only_deleted,
        skip,
    };
    let found = if uses_archive {
        search_archive(&app, &span, selection).await?
    } else {
        search_cluster(&app, &span, selection).await?
    };

    let link = |archive, deleted| {
        Link::to_span("/history", &span)
            .with_flag("archive", archive)
            .with_flag("deleted", deleted)
    };
    let this_link = link(uses_archive, only_deleted);
    let secrets = Secrets::shown_if(query.has("secrets"));
    let revisions = found.newest.revisions;
    let older = match revisions.front() {
        Some(oldest) if found.newest.has_omitted || skip.is_some() => Some(oldest.number - 1),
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
            @if revisions.iter().flat_map(|revision| &revision.shown).any(|change| has_hidden_values(change, secrets)) {
                a.button href=(this_link.clone().with_number("to", up_to).with("skip", query.bytes("skip")).with_flag("secrets", true)) { "Show the values of Secrets" }
            }
        }
        @if revisions.is_empty() {
            div.card { (widgets::empty(if only_deleted { "No deletions found" } else { "No changes found" }, Markup::default())) }
        }
        @for revision in revisions.iter().rev() { (revision_card(revision, selection, &this_link, &span, secrets)) }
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

async fn search(
    source: &Source,
    query: &Query,
    selection: Selection,
) -> Result<(Newest, Coverage)> {
    let mut newest = Newest::default();
    let mut visit = |change: Change| {
        if !selection.only_deleted || change.after.is_none() {
            newest.push(change, selection.skip);
        }
        Ok(())
    };
    let coverage = source.changes(query, &mut visit).await?;
    Ok((newest, coverage))
}

async fn search_archive(
    app: &App,
    span: &Span,
    selection @ Selection { up_to, skip, .. }: Selection,
) -> Result<Found> {
    let archive = app
        .options
        .archive
        .clone()
        .context("the console was started without --archive")?;
    let query = Query {
        span: span.clone(),
        after: skip
            .and(up_to)
            .map(|revision| Point::Revision(revision.saturating_sub(1))),
        up_to: up_to.map_or(Point::Newest, Point::Revision),
    };
    let _permit = app.replay_permit.acquire().await?;
    let (newest, coverage) = search(&Source::Archive(archive), &query, selection).await?;
    Ok(Found {
        newest,
        coverage,
        has_older: false,
    })
}

async fn search_cluster(
    app: &App,
    span: &Span,
    selection @ Selection { up_to, skip, .. }: Selection,
) -> Result<Found> {
    let began = Instant::now();
    let cluster = &app.options.cluster;
    let (oldest, newest_revision) = cluster.revisions(span).await?.into_inner();
    let last = up_to.unwrap_or(newest_revision).max(oldest);
    let source = Source::Store(Arc::new(cluster.clone()));

    let mut window = if skip.is_some() { 1 } else { FIRST_WINDOW };
    loop {
        let after = Some(last - window).filter(|after| *after > oldest);
        let query = Query {
            span: span.clone(),
            after: after.map(Point::Revision),
            up_to: Point::Revision(last),
        };
        let (newest, coverage) = search(&source, &query, selection).await?;
        if after.is_none() || skip.is_some() || newest.has_omitted || began.elapsed() > SEARCH_TIME
        {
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

fn revision_card(
    revision: &Revision,
    selection: Selection,
    page: &Link,
    span: &Span,
    secrets: Secrets,
) -> Markup {
    let Some(first) = revision.shown.first() else {
        return Markup::default();
    };
    let passed = selection.skip.unwrap_or(0) + revision.shown.len();
    let unshown = revision.count - passed;
    let rest = page
        .clone()
        .with_number("to", Some(revision.number))
        .with("skip", passed.to_string());
    // An undo reads its whole span, so it gets a smaller one than the store.
    let searched = match span {
        Span::Prefix(prefix) if prefix.is_empty() && revision.count == 1 => {
            Span::Key(first.key.clone())
        }
        Span::Prefix(prefix) if prefix.is_empty() => Span::Prefix(revision.common.clone()),
        _ => span.clone(),
    };
    html! {
        section.card.flush.revision {
            header {
                h2 { "Revision " (first.revision) }
                @if let Some(time) = first.time { span.note { (widgets::format_time(time)) } }
                @if let Some(user) = &first.user { span.note { "by " (widgets::name(user.as_bytes())) } }
                a href=(undo::link_to_change(&searched, revision.number, selection.only_deleted)) { "Undo to before this" }
            }
            @for change in &revision.shown {
                p.change { (widgets::change_badge(change.kind)) (widgets::key_link(&change.key, 0)) }
                (patch(&value::patch(&change.key, [change.before.as_deref(), change.after.as_deref()], secrets)))
            }
            @if unshown > 0 {
                p.change.note { "… and " a href=(rest) { (count(unshown as u64, "more key")) } " in this revision" }
            }
        }
    }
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
