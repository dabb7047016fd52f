//! Checks that run before every handler: whether this member may serve the call now.

use std::time::Duration;

use state::Error;
use tokio::time::timeout;
use tonic::{Status, metadata::MetadataMap};

use crate::{Backend, status};

/// The metadata key with the client's API version.
pub(crate) const API_VERSION: &str = "client-api-version";
/// The metadata key with which a client requires a member that has a leader.
pub(crate) const HAS_LEADER: &str = "hasleader";

/// How long a learner waits for its promotion before it rejects a call. Applying a promotion flushes the store.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(1);

/// What a call's metadata requires.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Requirements {
    /// Whether the client wants the call to fail when there is no leader.
    pub needs_leader: bool,
    has_invalid_version: bool,
}

impl Requirements {
    /// Takes the values of [`HAS_LEADER`] and [`API_VERSION`].
    pub fn new(has_leader: Option<&[u8]>, version: Option<&[u8]>) -> Self {
        Self {
            needs_leader: has_leader == Some(b"true"),
            has_invalid_version: version.is_some_and(|version| str::from_utf8(version).is_err()),
        }
    }

    pub fn from_metadata(metadata: &MetadataMap) -> Self {
        let value = |key| metadata.get(key).map(|value| value.as_bytes());
        Self::new(value(HAS_LEADER), value(API_VERSION))
    }
}

/// Like [`admit`], for a call that a learner rejects.
pub(crate) async fn admit_on_voter<B: Backend>(
    backend: &B,
    metadata: &MetadataMap,
) -> Result<(), Status> {
    admit(backend, Requirements::from_metadata(metadata), false).await
}

/// Like [`admit`], for a call that a learner serves too.
pub(crate) async fn admit_on_any_member<B: Backend>(
    backend: &B,
    metadata: &MetadataMap,
) -> Result<(), Status> {
    admit(backend, Requirements::from_metadata(metadata), true).await
}

/// Admits or rejects a call. `runs_on_learners` is whether a learner may serve it.
///
/// A promotion applies to all calls that begin after it was acknowledged. So a learner catches up with the leader
/// before it rejects a call.
pub(crate) async fn admit<B: Backend>(
    backend: &B,
    requirements: Requirements,
    runs_on_learners: bool,
) -> Result<(), Status> {
    let mut member = backend.member_state();
    if member.is_learner && !runs_on_learners {
        if member.leader != 0 {
            // Boxed: few calls get here, but the future would enlarge all of them.
            let caught_up = Box::pin(timeout(PROMOTION_TIMEOUT, backend.wait_linearizable()));
            // On a timeout the member still counts as a learner.
            let _ = caught_up.await;
            member = backend.member_state();
        }
        if member.is_learner {
            return Err(status::from(Error::NotSupportedForLearner));
        }
    }
    if requirements.has_invalid_version {
        return Err(status::from(Error::InvalidClientApiVersion));
    }
    if requirements.needs_leader && member.leader == 0 {
        return Err(status::from(Error::NoLeader));
    }
    Ok(())
}
