//! The console of `cairn ui`: pages that the server renders, with scripts that log a browser in and keep parts live.
//!
//! Owns: the pages, their links and assets, and which browser may see them.
//!
//! Must never know: flags or sockets; nor how an answer is found (`inspect`). It is an ordinary client of the cluster.
//!
//! Start reading at [`Console::router`], then `access.rs`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod access;
mod frame;
mod graphics;
mod monitor;
mod pages;
mod params;
mod respond;
mod widgets;

use std::{path::PathBuf, sync::Arc};

use axum::{
    Router,
    extract::DefaultBodyLimit,
    http::{HeaderMap, Uri, header::CONTENT_TYPE},
    middleware,
    routing::{MethodRouter, get},
};
use client::Members;
use inspect::{Archive, Cluster, Span, State};
use tokio::sync::Semaphore;

use self::{
    frame::Section,
    monitor::Monitor,
    pages::{edit, history, key, keys, load, locks, overview, space, undo},
    respond::{action, live, page},
};

/// Maximum size of a form. A value of etcd's usual maximum fits even if each byte is escaped.
const MAX_FORM_BYTES: usize = 8 << 20;

/// The settings of a console.
pub struct Options {
    /// The cluster, with the user's own login.
    pub cluster: Cluster,
    /// The name of that user, if it logs in with a password.
    pub user: Option<String>,
    /// The same cluster, for calls to each member.
    pub members: Members,
    /// The cluster's archive, which knows times and users.
    pub archive: Option<Arc<dyn Archive>>,
    /// Whether pages may edit keys and undo changes.
    pub allows_writes: bool,
    /// The folder for the plans of undo.
    pub plan_folder: PathBuf,
    /// Whether a request has the secret. The scripts send it as a bearer token, or as the parameter `secret`.
    pub has_secret: Box<SecretCheck>,
}

type SecretCheck = dyn Fn(&HeaderMap, &Uri) -> bool + Send + Sync;

/// A console.
pub struct Console(Arc<App>);

/// What all requests share.
struct App {
    /// A random number, which the forms of this console carry.
    id: i64,
    options: Options,
    monitor: Monitor,
    scans: space::Scans,
    plans: undo::Plans,
    /// Only one request at a time replays the archive, because each needs disk space for the whole database.
    replay_permit: Semaphore,
}

impl App {
    /// The cluster's keys at `revision`, or else now.
    async fn state(&self, span: &Span, revision: Option<i64>) -> anyhow::Result<State> {
        State::at(Arc::new(self.options.cluster.clone()), span, revision).await
    }
}

impl Console {
    /// Creates a console, and begins to sample the cluster for its plots.
    pub fn new(options: Options) -> Self {
        Self(Arc::new(App {
            monitor: Monitor::start(options.cluster.clone(), options.members.clone()),
            id: rand::random(),
            options,
            scans: space::Scans::default(),
            plans: undo::Plans::default(),
            replay_permit: Semaphore::new(1),
        }))
    }

    /// All routes.
    pub fn router(&self) -> Router {
        let asset = |media_type: &'static str, text: &'static str| -> MethodRouter<Arc<App>> {
            get(move || async move { ([(CONTENT_TYPE, media_type)], text) })
        };
        Router::new()
            .route("/", page(Section::Overview, overview::page))
            .route("/keys", page(Section::Keys, keys::page))
            .route("/key", page(Section::Keys, key::page))
            .route("/history", page(Section::Keys, history::page))
            .route(
                "/edit",
                page(Section::Keys, edit::page).merge(action(edit::save)),
            )
            .route("/delete", action(edit::delete))
            .route(
                "/undo",
                page(Section::Keys, undo::page).merge(action(undo::apply)),
            )
            .route("/space", page(Section::Space, space::page))
            .route("/load", page(Section::Load, load::page))
            .route("/locks", page(Section::Locks, locks::page))
            .route("/live/overview", live(overview::live))
            .route("/live/archive", live(overview::live_archive))
            .route("/live/changes", live(keys::live))
            .route("/live/space", live(space::live))
            .route("/live/load", live(load::live))
            .route("/live/locks", live(locks::live))
            .route(
                "/assets/console.css",
                asset("text/css", include_str!("../assets/console.css")),
            )
            .route(
                "/assets/console.js",
                asset("text/javascript", include_str!("../assets/console.js")),
            )
            .route(
                "/assets/session.js",
                asset("text/javascript", include_str!("../assets/session.js")),
            )
            .route(
                "/assets/icon.svg",
                asset("image/svg+xml", include_str!("../assets/icon.svg")),
            )
            .fallback(respond::not_found)
            .layer(DefaultBodyLimit::max(MAX_FORM_BYTES))
            .layer(middleware::from_fn_with_state(
                Arc::clone(&self.0),
                access::guard,
            ))
            .with_state(Arc::clone(&self.0))
    }
}
