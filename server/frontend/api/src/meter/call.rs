//! Counts one call from its start to its outcome.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use tokio::time;

use super::Meter;
use crate::methods::{CANCELED, CODES, DEADLINE_EXCEEDED, METHODS, UNARY, UNKNOWN};

/// A client that reaches its deadline may disconnect this much earlier by the server's clock.
const DEADLINE_SLACK: Duration = Duration::from_millis(5);

/// A call in progress. Its outcome is counted when it is dropped.
pub(crate) struct MeteredCall {
    meter: Arc<Meter>,
    method: usize,
    /// The client's deadline, if it sent one.
    deadline: Option<time::Instant>,
    /// `None` until the call ends. A call dropped without a code was abandoned by its client.
    code: Option<usize>,
    /// The start time, if latency is recorded.
    began: Option<Instant>,
}

impl MeteredCall {
    /// Counts the start of a call. `method` is an index in [`METHODS`], and `version` the client's API version.
    pub fn begin(
        meter: Arc<Meter>,
        method: usize,
        version: Option<&[u8]>,
        deadline: Option<time::Instant>,
    ) -> Self {
        meter.methods[method].started.fetch_add(1, Relaxed);
        meter.count_client(version, METHODS[method].2 != UNARY);
        Self {
            began: meter.handling.is_some().then(Instant::now),
            meter,
            method,
            deadline,
            code: None,
        }
    }

    /// The index of its method in [`METHODS`].
    pub fn method(&self) -> usize {
        self.method
    }

    /// Counts messages of the response.
    pub fn count_sent(&self, messages: u64, bytes: u64) {
        self.meter.methods[self.method]
            .sent
            .fetch_add(messages, Relaxed);
        self.meter.sent_bytes.fetch_add(bytes, Relaxed);
    }

    /// Records the call's status code.
    pub fn set_code(&mut self, code: usize) {
        self.code = Some(if code < CODES.len() { code } else { UNKNOWN });
    }

    /// The code that counts if the call ends now.
    pub fn code(&self) -> usize {
        // A client that reaches its deadline disconnects at about the time that the server would report it.
        let is_late = |deadline| deadline <= time::Instant::now() + DEADLINE_SLACK;
        match self.code {
            Some(code) => code,
            None if self.deadline.is_some_and(is_late) => DEADLINE_EXCEEDED,
            None => CANCELED,
        }
    }
}

impl Drop for MeteredCall {
    fn drop(&mut self) {
        self.meter.methods[self.method].handled[self.code()].fetch_add(1, Relaxed);
        if let (Some(began), Some(handling)) = (self.began, &self.meter.handling) {
            handling[self.method].observe(began.elapsed());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_call_counts_as_canceled_or_timed_out() {
        let meter = Arc::new(Meter::default());
        let watch = meter.method_of("/etcdserverpb.Watch/Watch").unwrap();
        let now = time::Instant::now();
        drop(MeteredCall::begin(meter.clone(), watch, None, None));
        drop(MeteredCall::begin(meter.clone(), watch, None, Some(now)));
        MeteredCall::begin(meter.clone(), watch, None, Some(now)).set_code(0);
        let mut text = String::new();
        meter.write(&mut text);
        for code in ["OK", "Canceled", "DeadlineExceeded"] {
            let line = format!(
                "grpc_server_handled_total{{grpc_code=\"{code}\",grpc_method=\"Watch\",\
                 grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\"}} 1"
            );
            assert!(text.contains(&line), "{code}");
        }
    }
}
