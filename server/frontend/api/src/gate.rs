//! Checks that run before every handler: whether this member may serve the call now, and to this caller.

use std::time::Duration;

use axum::{
    extract::{Request as HttpRequest, State},
    middleware::Next,
    response::Response,
};
use http::{HeaderValue, StatusCode};
use proto::HAS_LEADER;
use state::Error;
use tokio::time::timeout;
use tonic::{Request, Status, metadata::MetadataMap};

use crate::{
    AuthBackend, Backend, Caller, endpoints,
    methods::{Callers, HTTP_ROUTES, METHODS, Method, ServedBy},
    status,
};

/// The metadata key with the client's API version.
pub(crate) const API_VERSION_KEY: &str = "client-api-version";

/// How long a learner tries to catch up before it rejects a call, in case it has just been promoted. The time allows
/// for the flush of the store that a promotion causes.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(1);

/// What a call's metadata requires.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Requirements {
    /// Whether the client wants the call to fail when there is no leader.
    pub needs_leader: bool,
    /// Whether the client's API version is not valid UTF-8.
    has_invalid_api_version: bool,
}

impl Requirements {
    /// Builds the requirements from the values of the metadata keys [`HAS_LEADER`] and [`API_VERSION_KEY`].
    pub fn new(require_leader_value: Option<&[u8]>, version: Option<&[u8]>) -> Self {
        Self {
            needs_leader: require_leader_value == Some(b"true"),
            has_invalid_api_version: version
                .is_some_and(|version| str::from_utf8(version).is_err()),
        }
    }

    pub fn from_metadata(metadata: &MetadataMap) -> Self {
        let value = |key| metadata.get(key).map(|value| value.as_bytes());
        Self::new(value(HAS_LEADER), value(API_VERSION_KEY))
    }
}

/// Applies the row of a method to a call.
pub(crate) fn check<'a, B: AuthBackend, T>(
    backend: &'a B,
    method: usize,
    request: &Request<T>,
) -> impl Future<Output = Result<(), Status>> + Send + use<'a, B, T> {
    let Method {
        callers, served_by, ..
    } = METHODS[method];
    let requirements = Requirements::from_metadata(request.metadata());
    let caller = Caller::from_request_if_auth_enabled(backend, request);
    async move {
        admit(backend, requirements, served_by).await?;
        check_caller(backend, callers, &caller)
            .await
            .map_err(status::from_error)
    }
}

/// Middleware that applies the row of an HTTP route.
pub(crate) async fn check_http<B: AuthBackend>(
    State(backend): State<B>,
    request: HttpRequest,
    next: Next,
) -> Response {
    let path = request.uri().path();
    let Some((_, callers)) = HTTP_ROUTES
        .iter()
        .find(|(start, _)| path.starts_with(start))
    else {
        return endpoints::not_found();
    };
    let header = |name: &str| request.headers().get(name).map(HeaderValue::as_bytes);
    let caller = Caller::from_metadata(header, request.extensions().get());
    match check_caller(&backend, *callers, &caller).await {
        Ok(()) => next.run(request).await,
        Err(error) => endpoints::error_response(
            StatusCode::FORBIDDEN,
            format!("{error}: this page needs the role root"),
        ),
    }
}

async fn check_caller<B: AuthBackend>(
    backend: &B,
    callers: Callers,
    caller: &Caller,
) -> Result<(), Error> {
    match callers {
        Callers::Anyone | Callers::ByRequest => Ok(()),
        Callers::User => backend.require_user(caller).await,
        Callers::Root => backend.require_root(caller).await,
    }
}

/// The part of [`check`] that concerns the member. It is all that a method with [`Callers::ByRequest`] needs here.
///
/// A learner may already have been promoted without having applied that entry yet. So it catches up with the leader
/// before it rejects a call.
pub(crate) async fn admit<B: Backend>(
    backend: &B,
    requirements: Requirements,
    served_by: ServedBy,
) -> Result<(), Status> {
    if served_by == ServedBy::All {
        return Ok(());
    }
    let mut member = backend.member_state();
    // Its empty store would look like the primary's data, and has no users.
    if member.lacks_copy {
        return Err(status::naming_primary(backend, Error::NoCopy));
    }
    if member.is_learner && served_by == ServedBy::Voters {
        if member.leader != 0 {
            // Few calls get here. Boxing keeps this large future from enlarging the future of every call.
            let catch_up = Box::pin(timeout(PROMOTION_TIMEOUT, backend.wait_linearizable()));
            // On a timeout the member still counts as a learner.
            let _ = catch_up.await;
            member = backend.member_state();
        }
        if member.is_learner {
            return Err(status::from_error(Error::NotSupportedForLearner));
        }
    }
    if requirements.has_invalid_api_version {
        return Err(status::from_error(Error::InvalidClientApiVersion));
    }
    if requirements.needs_leader && member.leader == 0 {
        return Err(status::from_error(Error::NoLeader));
    }
    Ok(())
}
