//! `notifications/cancelled` over HTTP. Clients before 2026-07-28 send it at a timeout, and leave the request open. Without
//! sessions rmcp ignores it.
//!
//! It names its call only by a request ID, which clients with one identity can share. All their calls with that ID are
//! cancelled: an error that asks for a retry does no harm, and a claim that has no owner does.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rmcp::model::RequestId;
use serde::Deserialize;
use tokio_util::sync::CancellationToken;

/// The calls that a notification can cancel.
#[derive(Default)]
pub(crate) struct Cancellations(Mutex<Vec<Weak<Cancellable>>>);

/// A call. It can be cancelled until this is dropped.
pub(crate) struct Cancellable {
    scope: String,
    id: RequestId,
    cancelled: CancellationToken,
}

impl Cancellations {
    pub fn register(
        &self,
        scope: &str,
        id: RequestId,
        cancelled: &CancellationToken,
    ) -> Arc<Cancellable> {
        let call = Arc::new(Cancellable {
            scope: scope.to_owned(),
            id,
            cancelled: cancelled.clone(),
        });
        let mut calls = self.0.lock();
        calls.retain(|call| call.strong_count() > 0);
        calls.push(Arc::downgrade(&call));
        call
    }

    /// Cancels the calls of an identity that have this ID.
    pub fn cancel(&self, scope: &str, id: &RequestId) {
        for call in self.0.lock().iter().filter_map(Weak::upgrade) {
            if call.scope == scope && call.id == *id {
                call.cancelled.cancel();
            }
        }
    }
}

/// The ID of the request that a message cancels, if it is such a notification.
pub(crate) fn parse_cancellation(message: &[u8]) -> Option<RequestId> {
    #[derive(Deserialize)]
    struct Notification {
        method: String,
        params: Params,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Params {
        request_id: RequestId,
    }
    let notification: Notification = serde_json::from_slice(message).ok()?;
    (notification.method == "notifications/cancelled").then_some(notification.params.request_id)
}
