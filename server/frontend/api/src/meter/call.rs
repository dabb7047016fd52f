//! Counts one call from its start to its outcome.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use tokio::time;

use super::Meter;
use crate::methods::{CANCELED, CODES, DEADLINE_EXCEEDED, METHODS, UNARY, UNKNOWN};

/// The clocks of client and server differ, so a disconnect up to this long before the deadline counts as a timeout.
const DEADLINE_SLACK: Duration = Duration::from_millis(5);

/// A call in progress. Its outcome is counted when it is dropped.
pub(crate) struct MeteredCall {
    meter: Arc<Meter>,
    method_index: usize,
    /// The client's deadline, if it sent one.
    deadline: Option<time::Instant>,
    /// `None` until the call ends. A call dropped without a code was abandoned by its client.
    code: Option<usize>,
    /// The start time, if latency is recorded.
    began: Option<Instant>,
}

impl MeteredCall {
    /// Counts the start of a call. `method_index` is an index in [`METHODS`], and `version` the client's API version.
    pub fn begin(
        meter: Arc<Meter>,
        method_index: usize,
        version: Option<&[u8]>,
        deadline: Option<time::Instant>,
    ) -> Self {
        meter.method_counters[method_index]
            .started
            .fetch_add(1, Relaxed);
        let method_kind = METHODS[method_index].kind;
        let is_stream = method_kind != UNARY;
        meter.count_call_by_version(version, is_stream);
        Self {
            began: meter.latencies.is_some().then(Instant::now),
            meter,
            method_index,
            deadline,
            code: None,
        }
    }

    /// The index of its method in [`METHODS`].
    pub fn method_index(&self) -> usize {
        self.method_index
    }

    /// Counts messages of the response.
    pub fn count_sent(&self, messages: u64, bytes: u64) {
        self.meter.method_counters[self.method_index]
            .sent_messages
            .fetch_add(messages, Relaxed);
        self.meter.sent_bytes.fetch_add(bytes, Relaxed);
    }

    /// Records the call's status code.
    pub fn set_code(&mut self, code: usize) {
        self.code = Some(if code < CODES.len() { code } else { UNKNOWN });
    }

    /// The status code to count if the call ends now.
    pub fn code(&self) -> usize {
        // A client disconnects when it reaches its deadline, so a disconnect at that time counts as a timeout.
        let has_passed = |deadline| deadline <= time::Instant::now() + DEADLINE_SLACK;
        match self.code {
            Some(code) => code,
            None if self.deadline.is_some_and(has_passed) => DEADLINE_EXCEEDED,
            None => CANCELED,
        }
    }
}

impl Drop for MeteredCall {
    fn drop(&mut self) {
        self.meter.method_counters[self.method_index].handled[self.code()].fetch_add(1, Relaxed);
        if let (Some(began), Some(latencies)) = (self.began, &self.meter.latencies) {
            latencies[self.method_index].observe_seconds(began.elapsed());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_call_counts_as_canceled_or_timed_out() {
        let meter = Arc::new(Meter::default());
        let watch_index = meter
            .find_method_index("/etcdserverpb.Watch/Watch")
            .unwrap();
        let now = time::Instant::now();
        // Three calls: dropped without a deadline, dropped at its deadline, and finished with code 0 (OK).
        drop(MeteredCall::begin(meter.clone(), watch_index, None, None));
        drop(MeteredCall::begin(
            meter.clone(),
            watch_index,
            None,
            Some(now),
        ));
        MeteredCall::begin(meter.clone(), watch_index, None, Some(now)).set_code(0);
        let mut text = metrics::Text::default();
        meter.write(&mut text);
        for code in ["OK", "Canceled", "DeadlineExceeded"] {
            let line = format!(
                "grpc_server_handled_total{{grpc_code=\"{code}\",grpc_method=\"Watch\",\
                 grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\"}} 1"
            );
            assert!(text.0.contains(&line), "{code}");
        }
    }
}
