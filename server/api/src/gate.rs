//! Checks that run before every handler: whether this member may serve the call now.

use std::time::Duration;

use state::Error;
use tokio::time::timeout;
use tonic::{Status, metadata::MetadataMap};

use crate::{Backend, status};

/// The metadata key with the client's API version.
pub(crate) const API_VERSION: &str = "client-api-version";
/// The metadata key with which a client requires a member that has a leader.
const HAS_LEADER: &str = "hasleader";

/// How long a learner waits for its promotion before it rejects a call. Applying a promotion flushes the store.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether the client wants the call to fail when there is no leader.
pub(crate) fn requires_leader(metadata: &MetadataMap) -> bool {
    metadata
        .get(HAS_LEADER)
        .is_some_and(|value| value == "true")
}

/// Admits or rejects a call. `on_learners` is whether a learner may serve it.
///
/// A promotion applies to all calls that begin after it was acknowledged. So a learner catches up with the leader
/// before it rejects a call.
pub(crate) async fn admit_call<B: Backend>(
    backend: &B,
    metadata: &MetadataMap,
    on_learners: bool,
) -> Result<(), Status> {
    let mut standing = backend.member_state();
    if standing.is_learner && !on_learners {
        if standing.leader != 0 {
            // Boxed: few calls get here, but the future would enlarge all of them.
            let caught_up = Box::pin(backend.wait_linearizable());
            // On a timeout the member still counts as a learner.
            let _ = timeout(PROMOTION_TIMEOUT, caught_up).await;
            standing = backend.member_state();
        }
        if standing.is_learner {
            return Err(status::of(Error::NotSupportedForLearner));
        }
    }
    if metadata
        .get(API_VERSION)
        .is_some_and(|version| std::str::from_utf8(version.as_bytes()).is_err())
    {
        return Err(status::of(Error::InvalidClientApiVersion));
    }
    if requires_leader(metadata) && standing.leader == 0 {
        return Err(status::of(Error::NoLeader));
    }
    Ok(())
}
