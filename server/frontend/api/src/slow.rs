//! Logs slow requests with etcd's messages: `request stats` for any unary call, and `apply request took too long` for
//! reads.

use std::{
    fmt::Display,
    net::SocketAddr,
    time::{Duration, Instant},
};

use jiff::{Timestamp, tz::TimeZone};
use prost::Message;
use proto::{
    etcdserverpb::{
        DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, TxnRequest,
        TxnResponse,
    },
    framed::RangeResponse,
    text::Text,
};
use tonic::Status;
use tracing::{Level, debug, enabled, warn};

/// The client's address. The listener puts it into the request's extensions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Remote(pub SocketAddr);

/// The thresholds for logging slow requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlowThresholds {
    /// For unary calls: `--warning-unary-request-duration`.
    pub unary: Duration,
    /// For reads: `--warning-apply-duration`.
    pub apply: Duration,
}

/// Formats a time for log lines: local time with the offset from UTC.
pub fn format_timestamp(time: Timestamp, zone: &TimeZone) -> String {
    let time = time.to_zoned(zone.clone());
    let format = if time.offset().is_zero() {
        "%Y-%m-%dT%H:%M:%S%.6fZ"
    } else {
        "%Y-%m-%dT%H:%M:%S%.6f%z"
    };
    time.strftime(format).to_string()
}

/// Times a call in progress.
pub(crate) struct CallTimer {
    began: Instant,
    remote: Option<SocketAddr>,
    slow: SlowThresholds,
}

/// The fields of `request stats`; -1 means unknown.
struct Stats {
    request_count: i64,
    request_size: i64,
    response_count: i64,
    response_size: i64,
    content: String,
}

impl CallTimer {
    /// Starts timing a call.
    pub fn start(slow: SlowThresholds, remote: Option<Remote>) -> Self {
        Self {
            began: Instant::now(),
            remote: remote.map(|remote| remote.0),
            slow,
        }
    }

    /// Logs the finished call if it was slow. Returns whether it was a slow read.
    pub fn log_if_slow<Q: LoggedRequest>(
        &self,
        request: &Q,
        reply: &Result<Q::Reply, Status>,
    ) -> bool {
        let took = self.began.elapsed();
        let reply = reply.as_ref();
        let slow_read = request
            .read_only_prefix()
            .filter(|_| took > self.slow.apply);
        if let Some(prefix) = slow_read {
            let response = reply.map(Q::summarize);
            let error = reply.err().map(Status::message).unwrap_or_default();
            warn!(
                ?took,
                "expected-duration" = ?self.slow.apply,
                prefix,
                request = %request.content(),
                response = response.unwrap_or_default(),
                error,
                "apply request took too long"
            );
        }
        if self.should_log(took) {
            self.log_stats(Q::METHOD, took, &stats(request, reply.ok()));
        }
        slow_read.is_some()
    }

    /// Logs a finished call of which only the method is known, if it was slow.
    pub fn log_method_if_slow(&self, method: std::fmt::Arguments<'_>) {
        let took = self.began.elapsed();
        if self.should_log(took) {
            let stats = Stats {
                request_count: -1,
                request_size: -1,
                response_count: -1,
                response_size: -1,
                content: String::new(),
            };
            self.log_stats(&method.to_string(), took, &stats);
        }
    }

    fn should_log(&self, took: Duration) -> bool {
        took > self.slow.unary || enabled!(Level::DEBUG)
    }

    fn log_stats(&self, method: &str, took: Duration, stats: &Stats) {
        let start = Timestamp::now().saturating_sub(took).unwrap_or_default();
        let start = format_timestamp(start, &TimeZone::system());
        let remote = self
            .remote
            .map(|remote| remote.to_string())
            .unwrap_or_else(|| "No remote client info.".to_owned());
        macro_rules! log_stats {
            ($level:ident) => {
                $level!(
                    "start time" = start,
                    "time spent" = ?took,
                    remote,
                    "response type" = method,
                    "request count" = stats.request_count,
                    "request size" = stats.request_size,
                    "response count" = stats.response_count,
                    "response size" = stats.response_size,
                    "request content" = stats.content,
                    "request stats"
                )
            };
        }
        // As in etcd, this is no warning at debug level, where every call is logged.
        if enabled!(Level::DEBUG) {
            log_stats!(debug)
        } else {
            log_stats!(warn)
        }
    }
}

/// A request for which `request stats` logs details.
pub(crate) trait LoggedRequest {
    /// Its response type.
    type Reply;
    /// Its gRPC path.
    const METHOD: &str;

    /// The request as text, without values.
    fn content(&self) -> impl Display;

    /// Count and size of the request, then count and size of the response.
    fn counts(&self, reply: Option<&Self::Reply>) -> (i64, usize, i64, usize);

    /// The log prefix of a read; `None` for a write.
    fn read_only_prefix(&self) -> Option<&'static str> {
        None
    }

    /// The summary of a read's response for the log.
    fn summarize(_: &Self::Reply) -> String {
        String::new()
    }
}

fn stats<Q: LoggedRequest>(request: &Q, reply: Option<&Q::Reply>) -> Stats {
    let (request_count, request_size, response_count, response_size) = request.counts(reply);
    let size = |size| i64::try_from(size).unwrap_or(i64::MAX);
    Stats {
        request_count,
        request_size: size(request_size),
        response_count,
        response_size: size(response_size),
        content: request.content().to_string(),
    }
}

fn length<M: Message>(message: Option<&M>) -> usize {
    message.map_or(0, Message::encoded_len)
}

impl LoggedRequest for RangeRequest {
    type Reply = RangeResponse;
    const METHOD: &str = "/etcdserverpb.KV/Range";

    fn content(&self) -> impl Display {
        Text(self)
    }

    fn counts(&self, reply: Option<&RangeResponse>) -> (i64, usize, i64, usize) {
        let found = reply.map_or(0, |reply| reply.count);
        (0, self.encoded_len(), found, length(reply))
    }

    fn read_only_prefix(&self) -> Option<&'static str> {
        Some("read-only range ")
    }

    fn summarize(reply: &RangeResponse) -> String {
        let count = reply.kvs.count();
        let size = reply.encoded_len();
        format!("range_response_count:{count} size:{size}")
    }
}

impl LoggedRequest for PutRequest {
    type Reply = PutResponse;
    const METHOD: &str = "/etcdserverpb.KV/Put";

    fn content(&self) -> impl Display {
        Text(self)
    }

    fn counts(&self, reply: Option<&PutResponse>) -> (i64, usize, i64, usize) {
        (1, self.encoded_len(), 0, length(reply))
    }
}

impl LoggedRequest for DeleteRangeRequest {
    type Reply = DeleteRangeResponse;
    const METHOD: &str = "/etcdserverpb.KV/DeleteRange";

    fn content(&self) -> impl Display {
        Text(self)
    }

    fn counts(&self, reply: Option<&DeleteRangeResponse>) -> (i64, usize, i64, usize) {
        let deleted = reply.map_or(0, |reply| reply.deleted);
        (0, self.encoded_len(), deleted, length(reply))
    }
}

impl LoggedRequest for TxnRequest {
    type Reply = TxnResponse;
    const METHOD: &str = "/etcdserverpb.KV/Txn";

    fn content(&self) -> impl Display {
        Text(self)
    }

    /// Counts only the branch that ran.
    fn counts(&self, reply: Option<&TxnResponse>) -> (i64, usize, i64, usize) {
        let Some(reply) = reply else {
            return (0, 0, 0, 0);
        };
        let branch = if reply.succeeded {
            &self.success
        } else {
            &self.failure
        };
        let size = branch.iter().map(Message::encoded_len).sum();
        let count = i64::try_from(branch.len()).unwrap_or(i64::MAX);
        (count, size, 0, reply.encoded_len())
    }

    fn read_only_prefix(&self) -> Option<&'static str> {
        state::is_read_only(self).then_some("read-only txn ")
    }

    fn summarize(reply: &TxnResponse) -> String {
        use proto::etcdserverpb::response_op::Response;
        let counts: Vec<_> = reply
            .responses
            .iter()
            .map(|op| match &op.response {
                Some(Response::ResponseRange(range)) => {
                    format!("range_response_count:{}", range.kvs.len())
                }
                _ => "range_response:nil".to_owned(),
            })
            .collect();
        let size = reply.encoded_len();
        format!("responses:<{}> size:{size}", counts.join(" "))
    }
}

#[cfg(test)]
mod tests {
    use jiff::tz::Offset;
    use proto::etcdserverpb::{RequestOp, ResponseOp, request_op, response_op};

    use super::*;

    #[test]
    fn timestamps_use_local_offset() {
        let time = Timestamp::UNIX_EPOCH;
        for (hours, expected) in [
            (0, "1970-01-01T00:00:00.000000Z"),
            (9, "1970-01-01T09:00:00.000000+0900"),
            (-5, "1969-12-31T19:00:00.000000-0500"),
        ] {
            let zone = TimeZone::fixed(Offset::constant(hours));
            assert_eq!(format_timestamp(time, &zone), expected);
        }
    }

    #[test]
    fn request_stats_match_etcd() {
        let range = RangeRequest {
            key: "k".into(),
            ..RangeRequest::default()
        };
        let txn = TxnRequest {
            success: vec![RequestOp {
                request: Some(request_op::Request::RequestRange(range.clone())),
            }],
            ..TxnRequest::default()
        };
        assert_eq!(txn.read_only_prefix(), Some("read-only txn "));
        let reply = TxnResponse {
            succeeded: true,
            responses: vec![ResponseOp {
                response: Some(response_op::Response::ResponseRange(
                    proto::etcdserverpb::RangeResponse::default(),
                )),
            }],
            ..TxnResponse::default()
        };
        let size = reply.encoded_len();
        let text = format!("responses:<range_response_count:0> size:{size}");
        assert_eq!(TxnRequest::summarize(&reply), text);
        assert_eq!(txn.counts(Some(&reply)), (1, 5, 0, size));
        assert_eq!(txn.counts(None), (0, 0, 0, 0));
        assert_eq!(PutRequest::default().read_only_prefix(), None);
        assert_eq!(range.counts(None), (0, 3, 0, 0));
    }
}
