//! One key: its value, now or at a revision.

use anyhow::Result;
use inspect::{
    Span, Writable,
    text::{count, escape, size},
    value::{Format, Secrets, Shown},
};
use maud::{Markup, html};

use super::{edit, keys};
use crate::{
    frame::Page,
    params::Link,
    respond::Request,
    widgets::{self, MAX_LINES},
};

pub(crate) async fn page(Request { app, query, .. }: Request) -> Result<Page> {
    let key = query.bytes("key");
    anyhow::ensure!(!key.is_empty(), "the address names no key");
    let span = Span::Key(key.clone());
    let revision = query.number("revision")?;
    let current_link = Link::to_span("/key", &span);
    let present = app.state(&span, None).await?;
    let opened_at = present.revision;
    let to_page = |content: Markup| {
        let body = html! { (widgets::tabs(&span, "/key")) div.columns { div.stack { (content) } (keys::live_card(&span, opened_at)) } };
        Page::new(escape(&key), body).with_heading(widgets::breadcrumbs("/keys", "Keys", &span))
    };

    let state = if revision.is_some() {
        app.state(&span, revision).await?
    } else {
        present
    };
    let Some(kv) = state.get(&key).await? else {
        let advice = html! { "If it was deleted, " a href=(Link::to_span("/history", &span)) { "its history" } " has its last value." };
        return Ok(to_page(
            html! { div.card { (widgets::empty("This key does not exist", advice)) } },
        ));
    };
    let shown = Shown::new(&key, &kv.value, Secrets::shown_if(query.has("secrets")));
    let time_to_live = match kv.lease {
        0 => None,
        // A user may read a key without the permission for all keys of its lease.
        lease => app.options.cluster.time_to_live(lease).await.ok().flatten(),
    };

    let content = html! {
        @if let Some(revision) = revision {
            p.notice.info { "This is the key at revision " (revision) ". " a href=(current_link) { "Show it as it is now" } }
        }
        @if shown.is_hidden {
            p.notice.warning {
                "This is a Kubernetes Secret. Its values are hidden. "
                a href=(current_link.clone().with_number("revision", revision).with_flag("secrets", true)) { "Show them" }
            }
        }
        section.card.flush aria-label="Value" {
            dl.facts {
                div { dt { "Format" } dd { (format_name(&shown)) } }
                div { dt { "Size" } dd { (size(shown.bytes as u64)) } }
                div { dt { "Changed at revision" } dd { (kv.mod_revision) } }
                div { dt { "Created at revision" } dd { (kv.create_revision) } }
                div { dt { "Version" } dd { (kv.version) } }
                @if kv.lease != 0 {
                    div { dt { "Lease" } dd {
                        (format!("{:016x}", kv.lease))
                        @if let Some(seconds) = time_to_live { ", " (widgets::format_seconds(seconds)) " left" }
                    } }
                }
            }
            @if kv.value.is_empty() { (widgets::empty("The value is empty", Markup::default())) } @else { (value(&shown)) }
        }
    };
    let actions = html! {
        @if app.options.allows_writes && revision.is_none() {
            @let is_text = edit::as_text(&kv).is_some();
            a.button.primary[is_text] href=(Link::to_span("/edit", &span)) { @if is_text { "Edit" } @else { "Delete…" } }
        }
    };
    Ok(to_page(content).with_actions(actions))
}

fn format_name(shown: &Shown) -> String {
    match (&shown.kind, shown.format) {
        (Some(kind), _) => format!("Kubernetes {}", escape(kind.as_bytes())),
        (_, Format::Json) => "JSON".to_owned(),
        (_, Format::Text) if looks_like_yaml(&shown.text) => "YAML".to_owned(),
        (_, format) => format!("{format:?}"),
    }
}

/// Whether a text has several lines, and most of them are fields or items.
fn looks_like_yaml(text: &str) -> bool {
    let lines: Vec<_> = text.lines().take(50).collect();
    let is_field_or_item =
        |line: &&&str| split_field(line).is_some() || line.trim_start().starts_with("- ");
    lines.len() > 1 && 2 * lines.iter().filter(is_field_or_item).count() > lines.len()
}

/// The name of a field of JSON or YAML with its indentation, and the rest of the line.
fn split_field(line: &str) -> Option<(&str, &str)> {
    let end = line
        .find(": ")
        .or_else(|| line.strip_suffix(':').map(str::len))?;
    let name = line[..end].trim_start_matches([' ', '-']);
    let is_quoted = name.len() > 1 && name.starts_with('"') && name.ends_with('"');
    (is_quoted || !name.contains([' ', '"'])).then(|| line.split_at(end))
}

fn value(shown: &Shown) -> Markup {
    let has_fields = match shown.format {
        Format::Json | Format::Kubernetes => true,
        Format::Text => looks_like_yaml(&shown.text),
        Format::Encrypted | Format::Binary => false,
    };
    let cut_lines = shown.text.lines().count().saturating_sub(MAX_LINES);
    html! {
        pre.value {
            @for line in shown.text.lines().take(MAX_LINES) {
                span.line {
                    @match split_field(line).filter(|_| has_fields) {
                        Some((name, rest)) => { span.field { (name) } (rest) }
                        None => (line),
                    }
                    "\n"
                }
            }
        }
        @if cut_lines > 0 {
            p.pager.note { (count(cut_lines as u64, "more line")) " are not shown. 'cairn get' prints the whole value." }
        }
    }
}
