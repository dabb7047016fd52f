//! Creates, edits and deletes a key. Each write is a compare-and-swap on the revision that the form was made from.

use anyhow::{Result, ensure};
use axum::http::StatusCode;
use bytes::Bytes;
use inspect::{
    Span, Store, Writable,
    text::{escape, escape_lines},
    value::{self, Secrets, Shown},
};
use maud::{Markup, html};
use proto::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
        compare::{CompareTarget, TargetUnion},
        request_op,
    },
    mvccpb::KeyValue,
};
use similar::TextMerge;

use super::history::patch;
use crate::{
    App,
    frame::Page,
    params::{Link, Params},
    respond::{Outcome, Request},
    widgets,
};

/// The value, if a text field can hold it without a change, and it has no secret.
pub(crate) fn as_text(kv: &KeyValue) -> Option<&str> {
    let text = str::from_utf8(&kv.value).ok()?;
    let is_plain = escape_lines(&kv.value) == text;
    (is_plain && !Shown::new(&kv.key, &kv.value, Secrets::Hidden).is_hidden).then_some(text)
}

/// With `key`, the form for that key. With `prefix`, the form for a new one.
pub(crate) async fn page(Request { app, query, .. }: Request) -> Result<Page> {
    ensure!(
        app.options.allows_writes,
        "this console only reads. Start it with --write to change keys"
    );
    let span = query.span();
    let current = match &span {
        Span::Key(key) => read(&app, key).await?,
        Span::Prefix(_) => None,
    };
    let text = current.as_ref().map_or(Some(""), as_text);
    Ok(form(&app, &span, current.as_ref(), text, Markup::default()))
}

async fn read(app: &App, key: &Bytes) -> Result<Option<KeyValue>> {
    app.state(&Span::Key(key.clone()), None)
        .await?
        .get(key)
        .await
}

/// A later console on the same port gets the forms of an old tab after the next login, and may show another cluster.
fn check_console(app: &App, query: &Params) -> Result<()> {
    ensure!(
        query.number("console")?.is_none_or(|id| id == app.id),
        "nothing was changed: this form is of an earlier console, which may have shown another cluster. Copy your text, and open the key again"
    );
    Ok(())
}

/// What is wrong with a text that replaces a JSON object or array, or begins like one.
fn find_json_error(before: Option<&str>, text: &str) -> Option<serde_json::Error> {
    let parse = serde_json::from_str::<serde_json::Value>;
    let begins_like_json = |text: &str| text.trim_start().starts_with(['{', '[']);
    // A section of an INI file begins with a bracket too.
    let is_meant = match before.filter(|before| begins_like_json(before)) {
        Some(before) => parse(before).is_ok() || text.trim_start().starts_with('{'),
        None => begins_like_json(text),
    };
    parse(text).err().filter(|_| is_meant)
}

/// The person's changes of `base`, made to the present value. `None` if another client has changed the same lines.
fn merge(base: Option<&str>, text: &str, current: Option<&KeyValue>) -> Option<String> {
    let merged = TextMerge::from_lines(base?, text, as_text(current?)?);
    (!merged.is_conflicted()).then(|| merged.to_string())
}

fn form(
    app: &App,
    span: &Span,
    current: Option<&KeyValue>,
    text: Option<&str>,
    notice: Markup,
) -> Page {
    let revision = current.map_or(0, |kv| kv.mod_revision);
    let action = |path| {
        Link::to_span(path, span)
            .with_number("revision", Some(revision))
            .with_number("console", Some(app.id))
    };
    let back = if current.is_some() { "/key" } else { "/keys" };
    let body = html! {
        (notice)
        @if let Some(text) = text {
            // Without `autocomplete`, a browser puts the text of an earlier visit into the form of a later revision.
            form #edit.card.stack method="post" action=(action("/edit")) autocomplete="off" {
                @if let Span::Prefix(prefix) = span {
                    label { "Name" @if !prefix.is_empty() { ", after " (widgets::name(prefix)) } input name="name" required autofocus; }
                }
                // A browser drops the first line break in a text field.
                label { "Value" textarea name="value" rows="18" spellcheck="false" { "\n" (text) } }
                div.actions {
                    button.primary { "Save" }
                    a.button href=(Link::to_span(back, span)) { "Cancel" }
                    span.note {
                        @if revision == 0 { "It is saved only if the key does not exist." }
                        @else { "It is saved only if the key is still at revision " (revision) ". A lease stays attached." }
                    }
                }
            }
        } @else {
            p.notice.info { "This value is binary, has control characters or is a Secret, so it cannot be edited here." }
        }
        @if current.is_some() {
            form.card.actions method="post" action=(action("/delete")) autocomplete="off" {
                label.choice { input type="checkbox" required; "I want to delete this key" }
                button.danger { "Delete" }
            }
        }
    };
    let title = if current.is_some() { "Edit" } else { "New key" };
    Page::new(format!("{title} {}", escape(span.name())), body)
        .with_heading(widgets::breadcrumbs("/keys", "Keys", span))
}

pub(crate) async fn save(
    Request {
        app,
        query,
        form: fields,
    }: Request,
) -> Result<Outcome> {
    check_console(&app, &query)?;
    let key: Bytes = [query.span().name().clone(), fields.bytes("name")]
        .concat()
        .into();
    ensure!(!key.is_empty(), "the key has no name");
    let revision = query.number("revision")?.unwrap_or(0);
    // A browser sends each line break as CR LF.
    let mut text = fields
        .text("value")
        .unwrap_or_default()
        .replace("\r\n", "\n");
    let span = Span::Key(key.clone());

    // The version of the form can be read at the last compaction, unless it was replaced before that.
    let read_shown = async {
        let oldest = *app.options.cluster.revisions(&span).await?.start();
        app.state(&span, Some(revision.max(oldest)))
            .await?
            .get(&key)
            .await
    };
    let shown = read_shown
        .await
        .unwrap_or_default()
        .filter(|kv| kv.mod_revision == revision);
    let base = shown.as_ref().and_then(as_text);
    if base == Some(&text) {
        return Ok(Outcome::GoTo(Link::to_span("/key", &span)));
    }
    let unchanged = (revision != 0).then(|| KeyValue {
        mod_revision: revision,
        ..KeyValue::default()
    });
    if let Some(error) = find_json_error(base, &text).filter(|_| !fields.has("anyway")) {
        let notice = html! {
            p.notice.warning { strong { "Not saved: this is not valid JSON: " } (error) "." }
            label.choice { input type="checkbox" name="anyway" value="1" form="edit" autocomplete="off"; "Save it all the same" }
        };
        return Ok(Outcome::Show(
            StatusCode::UNPROCESSABLE_ENTITY,
            form(&app, &span, unchanged.as_ref(), Some(&text), notice),
        ));
    }

    let put = request_op::Request::RequestPut(PutRequest {
        key: key.clone(),
        value: text.clone().into(),
        ignore_lease: revision != 0,
        ..PutRequest::default()
    });
    let written = write_if_unchanged(&app, &key, revision, put).await;

    // After any failure, the form comes back with the user's text.
    let (status, current, notice) = match written {
        Ok(None) => return Ok(Outcome::GoTo(Link::to_span("/key", &span))),
        // An attempt whose answer was lost may have written it.
        Ok(Some(Conflict(Some(kv)))) if kv.value == text => {
            return Ok(Outcome::GoTo(Link::to_span("/key", &span)));
        }
        Ok(Some(Conflict(None))) => {
            let notice = html! {
                p.notice.warning {
                    strong { "Not saved: this key was deleted, or its lease has ended. " }
                    "Saving again creates the key without a lease, so it never expires."
                }
            };
            (StatusCode::CONFLICT, None, notice)
        }
        Ok(Some(Conflict(current))) => {
            text = merge(base, &text, current.as_ref()).unwrap_or(text);
            let values = [
                current.as_ref().map(|kv| &kv.value[..]),
                Some(text.as_bytes()),
            ];
            let notice = html! {
                p.notice.warning {
                    strong { "Not saved: another client has changed this key. " }
                    "Saving again would make this change to its present value:"
                }
                div.card.flush { (patch(&value::patch(&key, values, Secrets::Hidden))) }
            };
            (StatusCode::CONFLICT, current, notice)
        }
        Err(error) => (StatusCode::BAD_GATEWAY, unchanged, widgets::error(&error)),
    };
    Ok(Outcome::Show(
        status,
        form(&app, &span, current.as_ref(), Some(&text), notice),
    ))
}

pub(crate) async fn delete(Request { app, query, .. }: Request) -> Result<Outcome> {
    check_console(&app, &query)?;
    let key = query.bytes("key");
    let delete = request_op::Request::RequestDeleteRange(DeleteRangeRequest {
        key: key.clone(),
        ..DeleteRangeRequest::default()
    });
    let conflict =
        write_if_unchanged(&app, &key, query.number("revision")?.unwrap_or(0), delete).await?;
    let span = Span::Key(key);
    let Some(Conflict(Some(current))) = conflict else {
        return Ok(Outcome::GoTo(Link::to_span("/history", &span)));
    };
    let notice = html! { p.notice.warning { strong { "Not deleted: another client has changed this key." } } };
    Ok(Outcome::Show(
        StatusCode::CONFLICT,
        form(&app, &span, Some(&current), as_text(&current), notice),
    ))
}

/// The key as it is now, after a write was refused.
struct Conflict(Option<KeyValue>);

async fn write_if_unchanged(
    app: &App,
    key: &Bytes,
    revision: i64,
    write: request_op::Request,
) -> Result<Option<Conflict>> {
    let request = TxnRequest {
        compare: vec![Compare {
            key: key.clone(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..Compare::default()
        }],
        success: vec![RequestOp {
            request: Some(write),
        }],
        failure: Vec::new(),
    };
    if app.options.cluster.txn(request).await?.succeeded {
        return Ok(None);
    }
    Ok(Some(Conflict(read(app, key).await?)))
}
