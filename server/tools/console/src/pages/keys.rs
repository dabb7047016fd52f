//! One level of the key tree, a search among the names below it, and its live changes.

use std::{collections::VecDeque, time::Duration};

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use inspect::{
    Change, ChangeKind, Level, Row, Span, State, Store,
    text::{count, escape, number, size},
};
use maud::{Markup, html};
use proto::mvccpb::Event;
use tokio::time::{Instant, timeout_at};

use crate::{
    frame::Page,
    params::{Link, span_field},
    respond::{Request, Updates},
    widgets,
};

const PAGE_ROWS: usize = 100;
/// After this time, a search shows what it has found, and a link to continue.
const SEARCH_TIME: Duration = Duration::from_secs(2);
const LIVE_ROWS: usize = 12;
/// A page that connects again reads at most this many revisions of the past, which slow an etcd down.
const MAX_MISSED_REVISIONS: i64 = 20_000;
const LIVE_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) async fn page(Request { app, query, .. }: Request) -> Result<Page> {
    let span = Span::Prefix(query.bytes("prefix"));
    let state = app.state(&span, None).await?;
    let after = Some(query.bytes("after")).filter(|name| !name.is_empty());
    let search = query.text("search");
    let list = match &search {
        Some(text) => search_results(&state, &span, text, after).await?,
        None => level(&state, &span, after).await?,
    };

    let body = html! {
        (widgets::tabs(&span, "/keys"))
        div.columns {
            div.stack {
                form.bar action="/keys" role="search" {
                    (span_field(&span))
                    input type="search" name="search" value=[&search] data-key="/" aria-label="Search key names"
                        placeholder="Search the names below this prefix (press /)";
                    button { "Search" }
                }
                section.card.flush aria-label="Keys" { (list) }
            }
            (live_card(&span, state.revision))
        }
    };
    let actions = html! {
        a.button href=(Link::to_span("/space", &span)) { "Space" }
        a.button href=(Link::to_span("/load", &span)) { "Load" }
        @if app.options.allows_writes { a.button.primary href=(Link::to_span("/edit", &span)) { "New key" } }
    };
    let page = Page::new(format!("Keys {}", escape(span.name())), body);
    Ok(page
        .with_heading(widgets::breadcrumbs("/keys", "Keys", &span))
        .with_actions(actions))
}

async fn level(state: &State, span: &Span, after: Option<Bytes>) -> Result<Markup> {
    let prefix = span.name();
    let level = Level::read(state, prefix, after.as_deref(), PAGE_ROWS).await?;
    let Some(last) = level.rows.last() else {
        return Ok(widgets::empty(
            "No keys here",
            html! {
                @if prefix.is_empty() { "Write one with " code { "cairn put /hello world" } "." }
                @else { "If there were some, " a href=(Link::to_span("/history", span)) { "the history" } " shows where they went." }
            },
        ));
    };

    let rows = html! {
        @for row in &level.rows {
            @match row {
                Row::Folder { prefix: folder, keys } => tr {
                    td.folder { a href=(Link::to("/keys").with("prefix", folder)) { (widgets::name(&folder[prefix.len()..])) } }
                    td.number { (count(*keys, "key")) }
                    td {}
                },
                Row::Key { kv, value_bytes } => tr {
                    td.leaf { (widgets::key_link(&kv.key, prefix.len())) @if kv.lease != 0 { " " span.badge { "lease" } } }
                    td.number { (size(*value_bytes as u64)) }
                    td.number { (kv.mod_revision) }
                },
            }
        }
    };
    Ok(html! {
        (widgets::table(&["Name", "#Size", "#Revision"], rows))
        div.pager {
            span.note { (count(state.count(span).await?, "key")) " at revision " (state.revision) }
            @if after.is_some() { a href=(Link::to_span("/keys", span)) { "First page" } }
            @if level.has_more { a href=(Link::to_span("/keys", span).with("after", last.name())) rel="next" { "Next page" } }
        }
    })
}

async fn search_results(
    state: &State,
    span: &Span,
    text: &str,
    after: Option<Bytes>,
) -> Result<Markup> {
    let deadline = Instant::now() + SEARCH_TIME;
    let (skip, wanted) = (span.name().len(), text.to_lowercase());
    let mut pages = state.pages(span).keys_only();
    if let Some(after) = &after {
        pages = pages.after(after);
    }

    let mut found = Vec::new();
    let mut searched = 0;
    let mut stopped_at = None;
    'search: while let Some(kvs) = pages.next().await? {
        let last_key = kvs.last().map(|kv| kv.key.clone());
        for kv in kvs {
            searched += 1;
            if String::from_utf8_lossy(&kv.key)
                .to_lowercase()
                .contains(&wanted)
            {
                found.push((Bytes::copy_from_slice(&kv.key), kv.mod_revision));
            }
            if found.len() == PAGE_ROWS {
                stopped_at = Some(kv.key);
                break 'search;
            }
        }
        if Instant::now() > deadline {
            stopped_at = last_key;
            break;
        }
    }

    let rows = html! {
        @for (key, revision) in &found { tr { td.leaf { (widgets::key_link(key, skip)) } td.number { (revision) } } }
    };
    Ok(html! {
        @if found.is_empty() {
            (widgets::empty(if stopped_at.is_some() { "No match so far" } else { "No match" }, html! {
                "The search looks at the names of keys, not at their values."
            }))
        } @else { (widgets::table(&["Name", "#Revision"], rows)) }
        div.pager {
            span.note { "Searched " (count(searched, "name")) }
            @if let Some(key) = stopped_at {
                a href=(Link::to_span("/keys", span).with("search", text).with("after", key)) rel="next" { "Search on" }
            }
        }
    })
}

/// The changes of a key or a prefix since the revision at which the page was opened. The script connects again after a pause.
pub(crate) fn live_card(span: &Span, opened_at: i64) -> Markup {
    widgets::card(
        "Live changes",
        widgets::live(
            Link::to_span("/live/changes", span).with_number("after", Some(opened_at)),
            widgets::waiting("Connecting…"),
        ),
    )
}

pub(crate) fn live(Request { app, query, .. }: Request) -> Updates {
    let open = async move {
        let span = query.span();
        let cluster = &app.options.cluster;
        let (oldest, newest) = cluster.revisions(&span).await?.into_inner();
        let opened_at = query.number("after")?.unwrap_or(newest);
        ensure!(
            opened_at <= newest,
            "this page is of another cluster, or from before a restore; reload it"
        );
        let start = opened_at.max(oldest).max(newest - MAX_MISSED_REVISIONS);
        let mut feed = Feed {
            batches: cluster.follow(&span, Some(newest)).await?,
            skip: proto::keys::folder_at_depth(span.name(), 0, usize::MAX).len(),
            newest: VecDeque::new(),
            total: 0,
            late_start: (start > opened_at).then_some(start),
        };
        let mut missed = cluster.events(&span, start + 1..=newest);
        while let Some(events) = missed.try_next().await? {
            feed.add(events);
        }

        let first = stream::iter([Ok(feed.render())]);
        anyhow::Ok(first.chain(stream::try_unfold(feed, Feed::next)))
    };
    stream::once(open).try_flatten().boxed()
}

struct Feed {
    batches: BoxStream<'static, Result<Vec<Event>>>,
    /// The length of the folder that all keys share.
    skip: usize,
    /// For each revision, the newest first: its first change, and the number of its other ones.
    newest: VecDeque<(i64, ChangeKind, Bytes, u64)>,
    total: u64,
    /// The revision after which it counts, if the page is older.
    late_start: Option<i64>,
}

impl Feed {
    /// Waits for a change, and collects further ones for a moment. So a busy prefix does not flood the browser.
    async fn next(mut self) -> Result<Option<(Markup, Self)>> {
        let Some(first) = self.batches.try_next().await? else {
            return Ok(None);
        };
        self.add(first);
        let deadline = Instant::now() + LIVE_INTERVAL;
        while Instant::now() < deadline
            && let Ok(batch) = timeout_at(deadline, self.batches.try_next()).await
        {
            self.add(batch?.unwrap_or_default());
        }
        Ok(Some((self.render(), self)))
    }

    fn add(&mut self, events: Vec<Event>) {
        self.total += events.len() as u64;
        for change in events.into_iter().map(Change::from) {
            match self.newest.front_mut() {
                Some((revision, .., others)) if *revision == change.revision => *others += 1,
                _ => self.newest.push_front((
                    change.revision,
                    change.kind,
                    Bytes::copy_from_slice(&change.key),
                    0,
                )),
            }
            self.newest.truncate(LIVE_ROWS);
        }
    }

    fn render(&self) -> Markup {
        let since = self
            .late_start
            .map_or("since you opened this page".to_owned(), |revision| {
                format!("since revision {revision}")
            });
        html! {
            @if self.late_start.is_some() { p.notice.warning { "Earlier changes may be missing. Reload the page." } }
            @if self.total == 0 { p.note { "Watching. Nothing has changed " (since) "." } } @else {
                ul.feed {
                    @for (revision, kind, key, others) in &self.newest {
                        li { (widgets::change_badge(*kind)) (widgets::key_link(key, self.skip)) span.note { (revision) } }
                        @if *others > 0 { li.note { "… and " (count(*others, "more key")) " in this revision" } }
                    }
                }
                p.note { (number(self.total)) " " (since) }
            }
        }
    }
}
