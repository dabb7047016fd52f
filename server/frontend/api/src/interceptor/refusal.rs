//! The status of a call that a limit refuses.

use limiter::Refusal;
use state::Error;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

/// The metadata key with the milliseconds to wait before a retry. gRPC's built-in retry policies obey it.
const PUSHBACK: &str = "grpc-retry-pushback-ms";

/// Converts a refusal to `ResourceExhausted`, with the exceeded limit in the details. If a retry can succeed, the
/// message is etcd's "too many requests", because clients recognize the error by it.
pub(super) fn to_status(refusal: &Refusal) -> Status {
    let subject = format!("{}:{}", refusal.subject.kind(), refusal.subject.name());
    let mut details = ErrorDetails::with_quota_failure_violation(subject, refusal.to_string());
    let (text, pushback_ms) = match refusal.retry_after {
        Some(wait) => {
            details.set_retry_info(Some(wait));
            let milliseconds = wait.as_micros().div_ceil(1000) as i64;
            (Error::TooManyRequests.text().to_owned(), milliseconds)
        }
        // A negative time means that a retry is useless.
        None => (format!("cairn: {refusal}"), -1),
    };
    let mut status = Status::with_error_details(Code::ResourceExhausted, text, details);
    status.metadata_mut().insert(PUSHBACK, pushback_ms.into());
    status
}
