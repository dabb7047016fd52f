//! Passes the requests of one connection to the application, with what the listener knows about their origin.

use std::{net::SocketAddr, sync::Arc};

use api::{CommonName, HotCalls, Origin, OverTls, Remote};
use axum::{Router, body::Body};
use budget::{Budget, Client, UnreadResponse};
use bytes::Bytes;
use http::{Extensions, Request, Response};
use http2::{Head, HotCall, Receipt, RequestBody};
use spans::Local;
use tower::ServiceExt;

/// What a listener serves.
#[derive(Clone)]
pub struct Routes {
    /// Answers every request that is not a hot call.
    pub router: Router,
    /// The calls that bypass the router.
    pub hot: Option<Arc<dyn HotCalls>>,
    /// What counts large responses until they are read.
    pub budget: Option<Budget>,
}

impl From<Router> for Routes {
    fn from(router: Router) -> Self {
        Self {
            router,
            hot: None,
            budget: None,
        }
    }
}

/// The routes, for one connection.
pub(super) struct Service {
    router: Router,
    hot: Option<Arc<dyn HotCalls>>,
    pub client: Option<Arc<Client>>,
    pub peer: Peer,
}

impl Service {
    pub fn new(routes: &Routes, peer: Peer) -> Self {
        Self {
            router: routes.router.clone(),
            hot: routes.hot.clone(),
            client: routes.budget.as_ref().map(Budget::add_client),
            peer,
        }
    }

    /// Passes a request to the router.
    pub fn route(
        &self,
        mut request: Request<Body>,
    ) -> impl Future<Output = Response<Body>> + use<> {
        self.peer.add_to_extensions(request.extensions_mut());
        let response = self.router.clone().oneshot(request);
        async move {
            let Ok(response) = response.await;
            response
        }
    }
}

impl http2::Service for Service {
    type Body = Body;

    fn is_hot(&self, head: &Head) -> bool {
        self.hot.as_ref().is_some_and(|hot| hot.is_hot(head))
    }

    fn call_hot(&self, head: &Head, body: &Bytes) -> Option<HotCall> {
        let origin = Origin {
            remote: self.peer.remote.map(Remote),
            common_name: self.peer.user.as_ref(),
        };
        self.hot.as_ref()?.call(head, body, origin)
    }

    fn call(
        &self,
        request: Request<RequestBody>,
    ) -> impl Future<Output = Response<Body>> + Send + 'static {
        self.route(request.map(Body::new))
    }

    fn count_response(&self, bytes: usize) -> Option<Arc<dyn Receipt>> {
        let unread = self.client.as_ref()?.count_response(bytes)?;
        Some(Arc::new(CountedResponse(unread)))
    }

    fn count_small_responses(&self, bytes: usize) -> usize {
        let client = self.client.as_ref();
        client.map_or(bytes, |client| client.count_small_responses(bytes))
    }
}

struct CountedResponse(UnreadResponse);

impl Receipt for CountedResponse {
    fn record_sent(&self, bytes: usize) {
        self.0.record_read(bytes);
    }
}

/// The other end of a connection.
#[derive(Clone, Debug)]
pub(super) struct Peer {
    /// `None` for a unix socket.
    pub remote: Option<SocketAddr>,
    /// The local address, if spans need it.
    local: Option<Local>,
    /// Whether the connection uses TLS.
    pub secured: bool,
    /// The user in the client certificate, if certificates authenticate users.
    pub user: Option<CommonName>,
}

impl Peer {
    pub fn plain(remote: Option<SocketAddr>, local: Option<Local>) -> Self {
        Self {
            remote,
            local,
            secured: false,
            user: None,
        }
    }

    fn add_to_extensions(&self, extensions: &mut Extensions) {
        if let Some(remote) = self.remote {
            extensions.insert(Remote(remote));
        }
        if let Some(local) = &self.local {
            extensions.insert(local.clone());
        }
        if self.secured {
            extensions.insert(OverTls);
        }
        if let Some(user) = &self.user {
            extensions.insert(user.clone());
        }
    }
}
