//! Passes the requests of one connection to the application, with what the listener knows about their origin.

use std::{net::SocketAddr, sync::Arc};

use api::{
    CommonName, HotCalls, Origin, OverTls, Remote,
    eviction::{Eviction, Visit},
};
use axum::{BoxError, Router, body::Body};
use budget::{Budget, Connection, Exhausted, UnreadResponse};
use bytes::Bytes;
use http::{Extensions, HeaderMap, Request, Response};
use http_body_util::BodyExt;
use http2::{Aborted, CountedRequest, Head, HotCall, Pressure, RequestBody, Reservation};
use spans::LocalAddress;
use tokio::task::JoinHandle;
use tower::ServiceExt;

/// What a listener serves.
#[derive(Clone)]
pub struct Routes {
    /// Answers every request that is not a hot call.
    pub router: Router,
    /// Answers hot calls: small unary gRPC calls that bypass the router.
    pub hot: Option<Arc<dyn HotCalls>>,
    /// The memory budget, which counts large responses until the client has read them.
    pub budget: Option<Budget>,
    /// Sends clients away while the member is unhealthy.
    pub eviction: Option<Arc<Eviction>>,
}

impl From<Router> for Routes {
    fn from(router: Router) -> Self {
        Self {
            router,
            hot: None,
            budget: None,
            eviction: None,
        }
    }
}

/// The [`Routes`] of a listener, bound to one connection.
pub(super) struct Service {
    router: Router,
    hot: Option<Arc<dyn HotCalls>>,
    /// This connection's account in the memory budget.
    pub budget_account: Option<Arc<Connection>>,
    pub remote_end: Peer,
    pub visit: Option<Arc<Visit>>,
}

impl Service {
    pub fn new(routes: &Routes, remote_end: Peer) -> Self {
        let address = remote_end.remote.map(|remote| remote.ip());
        Self {
            router: routes.router.clone(),
            hot: routes.hot.clone(),
            budget_account: routes
                .budget
                .as_ref()
                .map(|budget| budget.add_connection(address)),
            visit: routes
                .eviction
                .clone()
                .map(|eviction| Visit::new(eviction, address))
                .map(Arc::new),
            remote_end,
        }
    }

    /// Passes a request to the router.
    pub fn route(
        &self,
        mut request: Request<Body>,
    ) -> impl Future<Output = Response<Body>> + use<> {
        self.remote_end.add_to_extensions(request.extensions_mut());
        if let Some(connection) = &self.budget_account {
            connection.mark_used();
            request.extensions_mut().insert(Arc::clone(connection));
        }
        let response = self.router.clone().oneshot(request);
        async move {
            let Ok(response) = response.await;
            response
        }
    }
}

impl http2::Service for Service {
    type Body = Body;

    fn refusal(&self, head: &Head, body: &[u8]) -> Option<Box<HeaderMap>> {
        self.visit.as_ref()?.refusal(head, body)
    }

    fn is_hot(&self, head: &Head) -> bool {
        self.hot.as_ref().is_some_and(|hot| hot.is_hot(head))
    }

    fn call_hot(&self, head: &Head, body: &Bytes) -> Option<HotCall> {
        if let Some(connection) = &self.budget_account {
            connection.mark_used();
        }
        let origin = Origin {
            remote: self.remote_end.remote.map(Remote),
            common_name: self.remote_end.user.as_ref(),
            connection: self.budget_account.as_ref(),
        };
        self.hot.as_ref()?.call(head, body, origin)
    }

    fn call(
        &self,
        request: Request<RequestBody>,
    ) -> impl Future<Output = Response<Body>> + Send + 'static {
        let explain = |error| match error {
            Aborted::Refused => BoxError::from(Exhausted),
            Aborted::Canceled => error.into(),
        };
        self.route(request.map(|body| Body::new(body.map_err(explain))))
    }

    fn spawn<T: Send + 'static>(
        &self,
        call: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        tokio::spawn(budget::scheduled(self.budget_account.clone(), call))
    }

    fn count_request(&self, bytes: usize) -> Result<Option<CountedRequest>, Aborted> {
        let Some(connection) = &self.budget_account else {
            return Ok(None);
        };
        let held = connection
            .hold_unread(bytes)
            .map_err(|_| Aborted::Refused)?;
        Ok(held.map(|held| Box::new(held) as CountedRequest))
    }

    fn count_response(&self, bytes: usize) -> Option<Arc<dyn Reservation>> {
        let unread = self.budget_account.as_ref()?.count_response(bytes)?;
        Some(Arc::new(CountedResponse(unread)))
    }

    fn report_small_response_bytes(&self, bytes: usize) -> Pressure {
        let Some(connection) = &self.budget_account else {
            return Pressure::without_budget(bytes);
        };
        match connection.set_small_response_bytes(bytes) {
            true => Pressure::None,
            false if connection.is_budget_overdrawn() => Pressure::Overdrawn,
            false => Pressure::Full,
        }
    }
}

/// Reports the progress of an HTTP/2 chunk to the memory budget, which treats sent bytes as read by the client.
struct CountedResponse(UnreadResponse);

impl Reservation for CountedResponse {
    fn record_sent(&self, bytes: usize) {
        self.0.record_read(bytes);
    }
}

/// The remote end of a connection: any client, not only another member.
#[derive(Clone, Debug)]
pub(super) struct Peer {
    /// `None` for a unix socket.
    pub remote: Option<SocketAddr>,
    /// The local address, if tracing spans need it.
    local: Option<LocalAddress>,
    /// Whether the connection uses TLS.
    pub secured: bool,
    /// The user in the client certificate, if certificates authenticate users.
    pub user: Option<CommonName>,
}

impl Peer {
    /// A remote end without TLS. The listener sets `secured` and `user` after a handshake.
    pub fn plain(remote: Option<SocketAddr>, local: Option<LocalAddress>) -> Self {
        Self {
            remote,
            local,
            secured: false,
            user: None,
        }
    }

    /// Attaches the connection's details to a request, where handlers read them.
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
