//! Checks that run before every handler: whether this member may serve the call now.

use std::time::Duration;

use proto::HAS_LEADER;
use state::Error;
use tokio::time::timeout;
use tonic::{Status, metadata::MetadataMap};

use crate::{Backend, status};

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

/// Like [`admit`], for a call that a learner rejects.
pub(crate) async fn admit_unless_learner<B: Backend>(
    backend: &B,
    metadata: &MetadataMap,
) -> Result<(), Status> {
    let is_allowed_on_learner = false;
    admit(
        backend,
        Requirements::from_metadata(metadata),
        is_allowed_on_learner,
    )
    .await
}

/// Like [`admit`], for a call that a learner serves too.
pub(crate) async fn admit_even_on_learner<B: Backend>(
    backend: &B,
    metadata: &MetadataMap,
) -> Result<(), Status> {
    let is_allowed_on_learner = true;
    admit(
        backend,
        Requirements::from_metadata(metadata),
        is_allowed_on_learner,
    )
    .await
}

/// Admits or rejects a call. `is_allowed_on_learner` is whether a learner may serve it.
///
/// A learner may already have been promoted without having applied that entry yet. So it catches up with the leader
/// before it rejects a call.
pub(crate) async fn admit<B: Backend>(
    backend: &B,
    requirements: Requirements,
    is_allowed_on_learner: bool,
) -> Result<(), Status> {
    let mut member = backend.member_state();
    // Its empty store would look like the primary's data, and has no users.
    if member.lacks_copy {
        return Err(status::naming_primary(backend, Error::NoCopy));
    }
    if member.is_learner && !is_allowed_on_learner {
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
