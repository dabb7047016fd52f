//! What fills the database. One scan measures all levels, so a click into the treemap needs no further one.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow};
use bytes::Bytes;
use futures::{StreamExt, stream};
use inspect::{
    Cluster, Drift, Part, Size, Space, Span, State,
    text::{count, escape, number, size},
};
use maud::{Markup, html};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use crate::{
    frame::Page,
    graphics::treemap::{Tile, treemap},
    params::Link,
    respond::{Request, Updates, repeat},
    widgets,
};

/// An older scan is repeated when the page is loaded.
const MAX_AGE: Duration = Duration::from_secs(300);
/// How often an open page looks for changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// An open page repeats a scan only after this time, and after that many times its duration. So a busy store is not
/// scanned all the time.
const MIN_PAUSE: Duration = Duration::from_secs(5);
const PAUSE_FACTOR: u32 = 10;
/// After this time, the page shows the progress of the scan instead of its result.
const PATIENCE: Duration = Duration::from_secs(1);
const SHOWN_PREFIXES: usize = 30;
const SHOWN_INNER_PREFIXES: usize = 20;

/// The newest scan. A new one cancels it, so that only one reads the cluster.
#[derive(Default)]
pub(crate) struct Scans(Mutex<Option<Arc<Scan>>>);

struct Scan {
    prefix: Bytes,
    /// Identifies the scan in the links that repeat and follow it.
    id: i64,
    began: Instant,
    /// Whether the alarm NOSPACE was raised before it began.
    was_full: bool,
    versions: Arc<AtomicU64>,
    result: watch::Receiver<Option<ScanResult>>,
}

/// The sizes, with the time that it took to measure them.
type ScanResult = Result<(Arc<Space>, Duration), String>;

impl Scan {
    fn start(state: State, prefix: Bytes, was_full: bool) -> Self {
        let (sender, result) = watch::channel(None);
        let began = Instant::now();
        let scan = Self {
            prefix: prefix.clone(),
            id: rand::random::<u32>().into(),
            began,
            was_full,
            versions: Arc::default(),
            result,
        };
        let versions = Arc::clone(&scan.versions);
        tokio::spawn(async move {
            tokio::select! {
                space = Space::measure(&state, &prefix, &versions) => {
                    let space = space.map(|space| (Arc::new(space), began.elapsed()));
                    sender.send_replace(Some(space.map_err(|error| format!("{error:#}"))));
                }
                () = sender.closed() => {}
            }
        });
        scan
    }

    /// Whether the scan shows, or will show, `prefix` as it is now.
    async fn is_current(&self, cluster: &Cluster, prefix: &Bytes, is_full: bool) -> bool {
        let result = self.result.borrow().clone();
        match result {
            None => self.prefix == prefix,
            Some(Err(_)) => false,
            Some(Ok((space, took))) => {
                let age = self.began.elapsed().saturating_sub(took);
                if !space.covers(prefix) || age > MAX_AGE || is_full != self.was_full {
                    return false;
                }
                // The page reloads itself at the end of a long scan. A busy store must not start the next one at once.
                if took > PATIENCE && age < took {
                    return true;
                }
                let mut drift = Drift::new(&space, prefix);
                matches!(drift.is_large(cluster).await, Ok(false))
            }
        }
    }

    fn age(&self, space: &Space) -> Markup {
        let age = widgets::format_seconds(self.began.elapsed().as_secs() as i64);
        html! { p.note #scan-age { "Measured " (age) " ago, at revision " (space.revision) "." } }
    }

    fn progress(&self) -> Markup {
        widgets::waiting(&format!(
            "Measuring: {} keys and earlier versions so far…",
            number(self.versions.load(Relaxed))
        ))
    }
}

pub(crate) async fn page(Request { app, query, .. }: Request) -> Result<Page> {
    let prefix = query.bytes("prefix");
    let span = Span::Prefix(prefix.clone());
    let cluster = &app.options.cluster;
    // In this order, the state has the writes that have raised the alarm.
    let is_full = cluster.is_full().await;
    let state = app.state(&span, None).await?;
    let replaced = query.number("replace")?;
    let known = app.scans.0.lock().clone();
    let scan = match known {
        Some(scan)
            if replaced != Some(scan.id) && scan.is_current(cluster, &prefix, is_full).await =>
        {
            scan
        }
        _ => {
            let scan = Arc::new(Scan::start(state, prefix.clone(), is_full));
            Arc::clone(app.scans.0.lock().insert(scan))
        }
    };

    let mut result = scan.result.clone();
    let _ = timeout(PATIENCE, result.wait_for(Option::is_some)).await;
    let result = result.borrow().clone();
    let body = match result {
        None => html! { div.card { (widgets::live(Link::to("/live/space"), scan.progress())) } },
        Some(result) => {
            let (space, _) = result.map_err(|problem| anyhow!(problem))?;
            let source = Link::to_span("/live/space", &span).with_number("scan", Some(scan.id));
            render(&space, &prefix, widgets::live(source, scan.age(&space)))
        }
    };
    let actions = html! {
        a.button href=(Link::to_span("/keys", &span)) { "Keys" }
        a.button href=(Link::to_span("/load", &span)) { "Writers" }
        a.button href=(Link::to_span("/space", &span).with_number("replace", Some(scan.id))) { "Measure again" }
    };
    let page = Page::new(format!("Space {}", escape(&prefix)), body);
    Ok(page
        .with_heading(widgets::breadcrumbs("/space", "Space", &span))
        .with_actions(actions))
}

/// The age of the scan that a page shows, or else the progress of the newest one.
pub(crate) fn live(request: Request) -> Updates {
    if request.query.has("scan") {
        return follow_changes(request);
    }
    repeat(request, PATIENCE / 4, |request| async move {
        let scan = request.app.scans.0.lock().clone();
        match scan
            .as_ref()
            .map(|scan| (scan, scan.result.borrow().clone()))
        {
            Some((scan, None)) => Ok(scan.progress()),
            Some((_, Some(Err(problem)))) => Err(anyhow!(problem)),
            _ => Ok(html! { p.waiting data-reload { "Done." } }),
        }
    })
}

/// The age of a scan. When the scan is out of date, the script loads the page again.
fn follow_changes(Request { app, query, .. }: Request) -> Updates {
    let reload = || html! { p.note data-reload { "Measuring again…" } };
    let scan = app.scans.0.lock().clone();
    let scan = scan.filter(|scan| query.text("scan") == Some(scan.id.to_string()));
    let result = scan.as_ref().and_then(|scan| scan.result.borrow().clone());
    let (Some(scan), Some(Ok((space, took)))) = (scan, result) else {
        return stream::iter([Ok(reload())]).boxed();
    };

    let drift = Drift::new(&space, &query.bytes("prefix"));
    let updates = stream::unfold(drift, move |mut drift| {
        let (app, scan, space) = (Arc::clone(&app), Arc::clone(&scan), Arc::clone(&space));
        async move {
            sleep(CHECK_INTERVAL).await;
            let cluster = &app.options.cluster;
            let is_outdated = if scan.began.elapsed() < MIN_PAUSE.max(took * PAUSE_FACTOR) {
                Ok(false)
            } else if cluster.is_full().await == scan.was_full {
                drift.is_large(cluster).await
            } else {
                Ok(true)
            };
            let update = match is_outdated {
                Ok(true) => reload(),
                Ok(false) => scan.age(&space),
                Err(error) => html! { (scan.age(&space)) (widgets::error(&error)) },
            };
            Some((Ok(update), drift))
        }
    });
    updates.boxed()
}

fn render(space: &Space, prefix: &Bytes, age: Markup) -> Markup {
    let whole = space.divide(prefix, 1, SHOWN_PREFIXES);
    let (total, rest) = (whole.size, whole.rest());
    if total == Size::default() {
        return html! {
            (age)
            div.card { (widgets::empty("No keys here", html! { "There is nothing to measure." })) }
        };
    }
    let rest_name = if whole.parts.is_empty() {
        "the keys with this prefix"
    } else {
        "other keys"
    };
    let rest_link = Link::to("/keys").with("prefix", prefix);

    let with_children = |part: &Part| {
        let inner = space.divide(&part.prefix, 1, SHOWN_INNER_PREFIXES).parts;
        let children = inner.iter().map(|inner| to_tile(inner, part.prefix.len()));
        Tile {
            children: children.collect(),
            ..to_tile(part, prefix.len())
        }
    };
    let mut tiles: Vec<_> = whole.parts.iter().map(with_children).collect();
    tiles.push(Tile {
        name: rest_name.to_owned(),
        bytes: rest.bytes(),
        link: rest_link.clone(),
        children: Vec::new(),
    });
    let row = |name: Markup, part: Size, bound: Option<&str>| {
        let share = part.bytes() as f64 / total.bytes() as f64;
        html! { tr {
            td { (name) @if let Some(bound) = bound { " " span.badge { (bound) } } }
            td.share { (widgets::bar(share, "info")) (format!("{:.0}%", 100.0 * share)) }
            td.number { (size(part.live_bytes)) }
            td.number { @if space.history_problem.is_some() { "?" } @else { (size(part.history_bytes)) } }
            td.number { (number(part.keys)) }
        } }
    };
    let rows = html! {
        @for (part, tile) in whole.parts.iter().zip(&tiles) {
            @let name = html! { a href=(tile.link) { (widgets::name(&part.prefix[prefix.len()..])) } };
            (row(name, part.size, (!part.is_exact).then_some("at least")))
        }
        @if rest.bytes() > 0 {
            (row(html! { a href=(rest_link) { (rest_name) } }, rest, (!whole.is_rest_exact()).then_some("at most")))
        }
    };

    html! {
        p.summary {
            strong { (size(total.live_bytes)) } " in " (count(total.keys, "key"))
            @match &space.history_problem {
                None => { ", and " strong { (size(total.history_bytes)) } " of history that a compaction would free." }
                Some(problem) => { ". The history is not measured: " (problem) "." }
            }
        }
        (age)
        @if !whole.parts.is_empty() { (treemap(&tiles)) }
        div.columns.even {
            (widgets::card("Prefixes", widgets::table(&["Name", "Share", "#Live", "#History", "#Keys"], rows)))
            (widgets::card("Largest keys", largest_keys(space, prefix)))
        }
    }
}

fn to_tile(part: &Part, skip: usize) -> Tile {
    Tile {
        name: escape(&part.prefix[skip..]),
        bytes: part.size.bytes(),
        link: Link::to("/space").with("prefix", &part.prefix),
        children: Vec::new(),
    }
}

fn largest_keys(space: &Space, prefix: &[u8]) -> Markup {
    let keys: Vec<_> = space
        .largest_keys
        .iter()
        .filter(|large| large.key.starts_with(prefix))
        .collect();
    let rows = html! {
        @for large in &keys { tr { td { (widgets::key_link(&large.key, prefix.len())) } td.number { (size(large.bytes)) } } }
    };
    html! {
        @if !keys.is_empty() { (widgets::table(&["Name", "#Size"], rows)) }
        @if keys.len() < space.largest_keys.len() { p.note { "Measure again to see the largest keys of just this prefix." } }
    }
}
