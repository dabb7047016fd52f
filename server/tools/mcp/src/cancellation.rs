//! Handles `notifications/cancelled` over HTTP. Clients of protocol versions before 2026-07-28 send it at a timeout,
//! and leave the request open. rmcp ignores the notification when there are no sessions.
//!
//! The notification names its call only by a request ID, which several clients with one identity can share. All their
//! calls with that ID are cancelled. A wrongly cancelled call is just retried, whereas a `claim` call that outlives its
//! caller would take a lock that no client releases.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rmcp::model::RequestId;
use serde::Deserialize;
use tokio_util::sync::CancellationToken;

/// The calls that a notification can cancel.
#[derive(Default)]
pub(crate) struct Cancellations(Mutex<Vec<Weak<Cancellable>>>);

/// A registered call. It can be cancelled until this value is dropped.
pub(crate) struct Cancellable {
    /// The sender of the call. Only a notification from the same sender cancels it.
    principal: String,
    id: RequestId,
    cancel_token: CancellationToken,
}

impl Cancellations {
    /// Makes a call cancellable for as long as the returned value lives.
    pub fn register(
        &self,
        principal: &str,
        id: RequestId,
        cancel_token: &CancellationToken,
    ) -> Arc<Cancellable> {
        let call = Arc::new(Cancellable {
            principal: principal.to_owned(),
            id,
            cancel_token: cancel_token.clone(),
        });
        let mut calls = self.0.lock();
        // Forget the calls that have ended.
        calls.retain(|call| call.strong_count() > 0);
        calls.push(Arc::downgrade(&call));
        call
    }

    /// Cancels the calls of an identity that have this ID.
    pub fn cancel(&self, principal: &str, id: &RequestId) {
        for call in self.0.lock().iter().filter_map(Weak::upgrade) {
            if call.principal == principal && call.id == *id {
                call.cancel_token.cancel();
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
