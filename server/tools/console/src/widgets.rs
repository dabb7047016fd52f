//! Pieces that several pages use.

use inspect::{
    ChangeKind, Span,
    text::{escape, shorten},
};
use jiff::Timestamp;
use maud::{Markup, html};
use proto::keys;

use crate::{frame::Section, params::Link};

/// A longer name is cut in lists. Its own page has all of it.
const MAX_NAME_CHARS: usize = 200;
/// A longer value or patch is cut.
pub(crate) const MAX_LINES: usize = 5000;

/// A key or a part of one.
pub(crate) fn name(bytes: &[u8]) -> Markup {
    html! { bdi.name { (shorten(&escape(bytes), MAX_NAME_CHARS)) } }
}

/// A link to a key, without the first `skip` bytes of its name.
pub(crate) fn key_link(key: &[u8], skip: usize) -> Markup {
    let shown = key
        .get(skip..)
        .filter(|rest| !rest.is_empty())
        .unwrap_or(key);
    html! { a href=(Link::to("/key").with("key", key)) { (name(shown)) } }
}

/// A key or a prefix as a heading, with a link to `path` for each folder above it.
pub(crate) fn breadcrumbs(path: &str, root: &str, span: &Span) -> Markup {
    let whole = span.name();
    let folders: Vec<_> = keys::folders(whole, 0)
        .filter(|folder| folder.len() < whole.len())
        .collect();
    let start_of = |index: usize| index.checked_sub(1).map_or(0, |outer| folders[outer].len());
    html! {
        @if whole.is_empty() { (root) } @else {
            a.root href=(path) { (root) }
            span.path {
                @for (index, folder) in folders.iter().enumerate() {
                    a href=(Link::to(path).with("prefix", folder)) { (name(&folder[start_of(index)..])) }
                }
                bdi.name { (escape(&whole[start_of(folders.len())..])) }
            }
        }
    }
}

/// The views of a key or a prefix. `current` is the path of the shown one.
pub(crate) fn tabs(span: &Span, current: &str) -> Markup {
    let first = match span {
        Span::Key(_) => ("/key", "Value"),
        Span::Prefix(_) => ("/keys", "Keys"),
    };
    html! {
        nav.tabs aria-label="Views" {
            @for (path, label) in [first, ("/history", "History"), ("/undo", "Undo")] {
                a href=(Link::to_span(path, span)) aria-current=[(path == current).then_some("page")] { (label) }
            }
        }
    }
}

/// A part of a page that the script replaces with each event from `source`.
pub(crate) fn live(source: Link, content: Markup) -> Markup {
    html! { div.stack data-live=(source) { (content) } }
}

pub(crate) fn card(title: &str, content: Markup) -> Markup {
    html! { section.card { h2 { (title) } (content) } }
}

/// A table whose headings with a leading `#` belong to columns of numbers.
pub(crate) fn table(headings: &[&str], rows: Markup) -> Markup {
    html! {
        table {
            thead { tr {
                @for heading in headings {
                    th.number[heading.starts_with('#')] scope="col" { (heading.trim_start_matches('#')) }
                }
            } }
            tbody { (rows) }
        }
    }
}

/// Lets the keyboard scroll a table that has no links, in a narrow window.
pub(crate) fn scrolling(table: Markup) -> Markup {
    html! { div.scrolling tabindex="0" { (table) } }
}

pub(crate) fn empty(title: &str, advice: Markup) -> Markup {
    html! { div.empty { p.lead { (title) } p { (advice) } } }
}

pub(crate) fn waiting(text: &str) -> Markup {
    html! { p.waiting { (text) } }
}

pub(crate) fn error(error: &anyhow::Error) -> Markup {
    let text = escape(format!("{error:#}").as_bytes());
    let mut chars = text.chars();
    let first: String = chars
        .next()
        .into_iter()
        .flat_map(char::to_uppercase)
        .collect();
    html! { p.notice.danger { (first) (chars.as_str().trim_end_matches('.')) "." } }
}

pub(crate) fn notes(notes: &[String]) -> Markup {
    html! { @for note in notes { p.note { (escape(note.as_bytes())) } } }
}

/// Links to the keys and prefixes in these ranges.
pub(crate) fn own_keys(ranges: impl IntoIterator<Item = (bytes::Bytes, bytes::Bytes)>) -> Markup {
    let links = html! {
        ul.names { @for (start, end) in ranges {
            li { @if end.is_empty() { (key_link(&start, 0)) } @else { a href=(Link::to("/keys").with("prefix", &start)) { (name(&start)) } } }
        } }
    };
    card("What your roles may read", links)
}

/// Lets a user whose roles cover only some keys go to them.
pub(crate) fn prefix_form(section: Section) -> Markup {
    let path = match section {
        Section::Keys => "/keys",
        Section::Space => "/space",
        Section::Load => "/load",
        Section::Locks => "/locks",
        _ => return Markup::default(),
    };
    html! {
        form.bar action=(path) {
            input name="prefix" aria-label="Prefix" placeholder="Go to a prefix, such as /app/";
            button { "Go" }
        }
    }
}

pub(crate) fn change_badge(kind: ChangeKind) -> Markup {
    let tone = match kind {
        ChangeKind::Created => "good",
        ChangeKind::Changed => "info",
        ChangeKind::Deleted => "danger",
        ChangeKind::Expired => "warning",
    };
    html! { span.badge.(tone) { (kind.name()) } }
}

/// A bar that is filled by `share`, from 0 to 1. The number must stand beside it.
pub(crate) fn bar(share: f64, tone: &str) -> Markup {
    html! {
        svg.meter aria-hidden="true" {
            rect.(tone) width=(format!("{:.1}%", 100.0 * share.clamp(0.0, 1.0))) height="100%" {}
        }
    }
}

pub(crate) fn format_time(time: Timestamp) -> String {
    time.strftime("%Y-%m-%d %H:%M:%S UTC").to_string()
}

/// Seconds as `45 s`, `12 min` or `3 h`.
pub(crate) fn format_seconds(seconds: i64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}
