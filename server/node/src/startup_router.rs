//! Serves the metrics port before the node has started, and forwards to the node afterwards.
//!
//! A member that waits for its bootstrap record, or replays its WAL, is alive but not ready. Without a response to its
//! liveness probe it would be killed.

use std::sync::Arc;

use arc_swap::{ArcSwap, ArcSwapOption};
use axum::{
    Router,
    extract::Request,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use serde_json::json;
use tower::ServiceExt;

/// The router of the metrics port. It switches to the node's router after the start. Clones share their state.
#[derive(Clone)]
pub(crate) struct StartupRouter {
    node_router: Arc<ArcSwapOption<Router>>,
    wait_reason: Arc<ArcSwap<String>>,
}

impl StartupRouter {
    /// Creates the router in the starting state.
    pub fn new() -> Self {
        Self {
            node_router: Arc::default(),
            wait_reason: Arc::new(ArcSwap::from_pointee("the server is starting".to_owned())),
        }
    }

    /// Sets the reason why the member is not ready yet.
    pub fn set_wait_reason(&self, reason: &str) {
        self.wait_reason.store(Arc::new(reason.to_owned()));
    }

    /// Serves `router` from now on.
    pub fn forward_to(&self, router: Router) {
        self.node_router.store(Some(Arc::new(router)));
    }

    /// The router to serve on the metrics port. It answers by itself until [`Self::forward_to`] is called.
    pub fn router(&self) -> Router {
        let this = self.clone();
        Router::new().fallback(move |request: Request| async move {
            match this.node_router.load_full() {
                Some(router) => {
                    let router = Router::clone(&router);
                    let served = router.oneshot(request).await;
                    served.unwrap_or_else(|never| match never {})
                }
                None => this.respond_while_waiting(request.uri().path()),
            }
        })
    }

    fn respond_while_waiting(&self, path: &str) -> Response {
        let reason = self.wait_reason.load();
        let body = match path {
            "/livez" => return "ok\n".into_response(),
            // An empty page, so that a waiting member is not reported as down.
            "/metrics" => {
                return ([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], "").into_response();
            }
            "/health" => format!("{{\"health\":\"false\",\"reason\":{}}}\n", json!(**reason)),
            // The format of etcd's health checks.
            "/readyz" => format!("[-]started failed: {reason}\n\n"),
            _ => format!("{reason}\n"),
        };
        (StatusCode::SERVICE_UNAVAILABLE, body).into_response()
    }
}
