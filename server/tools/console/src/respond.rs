//! Turns the functions in `pages` into routes: pages, actions of forms, and live parts of pages.

use std::{convert::Infallible, sync::Arc, time::Duration};

use anyhow::Result;
use axum::{
    body::Bytes,
    extract::{RawQuery, State},
    http::StatusCode,
    response::{
        Html, IntoResponse, Redirect, Response, Sse,
        sse::{Event, KeepAlive},
    },
    routing::{MethodRouter, get, post},
};
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use inspect::CallError;
use maud::{Markup, html};
use tonic::Code;

use crate::{
    App,
    frame::{self, Page, Section},
    pages::locks,
    params::{Link, Params},
    widgets,
};

const FORBIDDEN: &str = "Your user may not do this";

/// A request, as a page sees it.
#[derive(Clone)]
pub(crate) struct Request {
    pub app: Arc<App>,
    /// The parameters in the address.
    pub query: Params,
    /// The fields of a form that was sent.
    pub form: Params,
}

/// What follows an action.
pub(crate) enum Outcome {
    Show(StatusCode, Page),
    GoTo(Link),
}

/// The contents of a live part of a page, one after the other.
pub(crate) type Updates = BoxStream<'static, Result<Markup>>;

impl Request {
    fn new(app: &Arc<App>, query: Option<String>, body: &[u8]) -> Self {
        Self {
            app: Arc::clone(app),
            query: Params::parse(query.unwrap_or_default().as_bytes()),
            form: Params::parse(body),
        }
    }
}

pub(crate) fn page<F>(section: Section, render: fn(Request) -> F) -> MethodRouter<Arc<App>>
where
    F: Future<Output = Result<Page>> + Send + 'static,
{
    get(
        move |State(app): State<Arc<App>>, RawQuery(query)| async move {
            let page = render(Request::new(&app, query, &[])).await;
            if let Err(error) = &page
                && error
                    .downcast_ref()
                    .is_some_and(|CallError(status)| status.code() == Code::PermissionDenied)
                && let Ok(ranges) = locks::own_ranges(&app).await
            {
                let body = html! { (widgets::error(error)) (widgets::own_keys(ranges)) (widgets::prefix_form(section)) };
                return to_response(
                    &app,
                    section,
                    Ok(Outcome::Show(
                        StatusCode::FORBIDDEN,
                        Page::new(FORBIDDEN, body),
                    )),
                );
            }
            to_response(
                &app,
                section,
                page.map(|page| Outcome::Show(StatusCode::OK, page)),
            )
        },
    )
}

/// An action runs in a task of its own, so a closed tab does not stop it half-way.
pub(crate) fn action<F>(act: fn(Request) -> F) -> MethodRouter<Arc<App>>
where
    F: Future<Output = Result<Outcome>> + Send + 'static,
{
    post(
        move |State(app): State<Arc<App>>, RawQuery(query), body: Bytes| async move {
            let outcome = tokio::spawn(act(Request::new(&app, query, &body))).await;
            to_response(
                &app,
                Section::Keys,
                outcome.unwrap_or_else(|panic| Err(panic.into())),
            )
        },
    )
}

/// Server-sent events, each with the new HTML of the part. After an error the stream ends, and the browser reconnects.
pub(crate) fn live(open: fn(Request) -> Updates) -> MethodRouter<Arc<App>> {
    get(
        move |State(app): State<Arc<App>>, RawQuery(query)| async move {
            let events = open(Request::new(&app, query, &[])).map(|update| {
                let markup = update.unwrap_or_else(|error| widgets::error(&error));
                Ok::<_, Infallible>(Event::default().data(markup.into_string()))
            });
            Sse::new(events).keep_alive(KeepAlive::default())
        },
    )
}

/// Renders again and again, with a pause in between. A failure is shown for at least a second.
pub(crate) fn repeat<F>(request: Request, pause: Duration, render: fn(Request) -> F) -> Updates
where
    F: Future<Output = Result<Markup>> + Send + 'static,
{
    let updates = stream::unfold(Duration::ZERO, move |delay| {
        let update = render(request.clone());
        async move {
            tokio::time::sleep(delay).await;
            let update = update.await;
            let min_pause = Duration::from_secs(update.is_err().into());
            Some((update, pause.max(min_pause)))
        }
    });
    updates.boxed()
}

pub(crate) async fn not_found(State(app): State<Arc<App>>) -> Response {
    let body = widgets::empty(
        "There is no such page",
        html! { a href="/" { "Go to the overview" } },
    );
    let page = Page::new("Not found", body);
    to_response(
        &app,
        Section::Overview,
        Ok(Outcome::Show(StatusCode::NOT_FOUND, page)),
    )
}

fn to_response(app: &App, section: Section, outcome: Result<Outcome>) -> Response {
    let (status, page) = match outcome {
        Ok(Outcome::GoTo(link)) => return Redirect::to(link.as_str()).into_response(),
        Ok(Outcome::Show(status, page)) => (status, page),
        Err(error) => {
            let (status, title) = match error.downcast_ref().map(|CallError(status)| status.code())
            {
                Some(Code::Unavailable) => (StatusCode::BAD_GATEWAY, "The cluster does not answer"),
                Some(Code::PermissionDenied) => (StatusCode::FORBIDDEN, FORBIDDEN),
                _ => (StatusCode::BAD_REQUEST, "That did not work"),
            };
            let body = html! { (widgets::error(&error)) (widgets::prefix_form(section)) };
            (status, Page::new(title, body))
        }
    };
    (
        status,
        Html(frame::render(app, section, &page).into_string()),
    )
        .into_response()
}
