//! The deadline that a client sends with a call.

use std::pin::Pin;

pub(crate) use rest::{TIMEOUT_HEADER, parse_timeout};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

/// Converts a `grpc-timeout` value to a deadline.
pub(crate) fn from_timeout_header(timeout: &[u8]) -> Option<Instant> {
    Instant::now().checked_add(parse_timeout(timeout)?)
}

/// Waits for a call until its deadline. A write that is already in the raft log is still applied after the deadline.
pub(crate) async fn run_until<F: Future>(
    deadline: Option<Instant>,
    call: Pin<&mut F>,
) -> Result<F::Output, Status> {
    match deadline {
        None => Ok(call.await),
        Some(deadline) => timeout_at(deadline, call)
            .await
            .map_err(|_| exceeded_status()),
    }
}

/// The status of a call whose deadline has passed.
pub(crate) fn exceeded_status() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_header_is_parsed() {
        let remaining_seconds =
            |text: &str| Some((from_timeout_header(text.as_bytes())? - Instant::now()).as_secs());
        // Seconds are rounded down, and the clock advances during the call, so 9 s reads as 8. `m` is milliseconds.
        for (text, seconds) in [("2H", 7199), ("3M", 179), ("9S", 8), ("4500m", 4)] {
            assert_eq!(remaining_seconds(text), Some(seconds), "{text}");
        }
        assert_eq!(remaining_seconds("10000000u"), Some(9));
        for invalid in ["", "S", "5", "5s", "-1S", "1.5S"] {
            assert_eq!(remaining_seconds(invalid), None, "{invalid}");
        }
    }
}
