//! Logs slow requests with etcd's messages: `request stats` for any unary call, and `apply request took too long` for
//! reads.

use std::{
    fmt::Display,
    net::SocketAddr,
    time::{Duration, Instant},
};

use jiff::{Timestamp, tz::TimeZone};
use logging::format_timestamp;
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
    /// For reads. etcd takes this threshold from `--warning-apply-duration`.
    pub apply: Duration,
}

/// Times a call in progress.
pub(crate) struct CallTimer {
    began: Instant,
    remote: Option<SocketAddr>,
    thresholds: SlowThresholds,
}

/// The fields of etcd's log message `request stats`; -1 means unknown.
struct Stats {
    request_count: i64,
    request_size: i64,
    response_count: i64,
    response_size: i64,
    content: String,
}

impl CallTimer {
    /// Starts timing a call.
    pub fn start(thresholds: SlowThresholds, remote: Option<Remote>) -> Self {
        Self {
            began: Instant::now(),
            remote: remote.map(|remote| remote.0),
            thresholds,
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
        let log_prefix = request
            .slow_read_log_prefix()
            .filter(|_| took > self.thresholds.apply);
        if let Some(prefix) = log_prefix {
            let response = reply.map(Q::summarize);
            let error = reply.err().map(Status::message).unwrap_or_default();
            warn!(
                ?took,
                "expected-duration" = ?self.thresholds.apply,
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
        log_prefix.is_some()
    }

    /// Logs a finished call if it was slow, with only its method. The counts and sizes are -1, which means unknown.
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
        took > self.thresholds.unary || enabled!(Level::DEBUG)
    }

    fn log_stats(&self, method: &str, took: Duration, stats: &Stats) {
        let start = Timestamp::now().saturating_sub(took).unwrap_or_default();
        let start = format_timestamp(start, &TimeZone::system());
        let remote = self
            .remote
            .map(|remote| remote.to_string())
            .unwrap_or_else(|| "No remote client info.".to_owned());
        // The field names are etcd's, including "response type" for the method.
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
        // As in etcd, debug level logs every call. Other levels log only slow calls, as warnings.
        if enabled!(Level::DEBUG) {
            log_stats!(debug)
        } else {
            log_stats!(warn)
        }
    }
}

/// The counts and encoded sizes that `request stats` logs for a request and its response.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    request_count: i64,
    request_size: usize,
    response_count: i64,
    response_size: usize,
}

/// A request for which `request stats` logs details.
pub(crate) trait LoggedRequest {
    /// Its response type.
    type Reply;
    /// Its gRPC path.
    const METHOD: &str;

    /// The request as text, without values.
    fn content(&self) -> impl Display;

    /// The counts and sizes that etcd logs for this request. `reply` is `None` if the call failed.
    fn counts(&self, reply: Option<&Self::Reply>) -> Counts;

    /// The log prefix of a read; `None` for a write.
    fn slow_read_log_prefix(&self) -> Option<&'static str> {
        None
    }

    /// The summary of a read's response for the log.
    fn summarize(_: &Self::Reply) -> String {
        String::new()
    }
}

fn stats<Q: LoggedRequest>(request: &Q, reply: Option<&Q::Reply>) -> Stats {
    let counts = request.counts(reply);
    let size = |size| i64::try_from(size).unwrap_or(i64::MAX);
    Stats {
        request_count: counts.request_count,
        request_size: size(counts.request_size),
        response_count: counts.response_count,
        response_size: size(counts.response_size),
        content: request.content().to_string(),
    }
}

fn encoded_len_or_zero<M: Message>(message: Option<&M>) -> usize {
    message.map_or(0, Message::encoded_len)
}

impl LoggedRequest for RangeRequest {
    type Reply = RangeResponse;
    const METHOD: &str = "/etcdserverpb.KV/Range";

    fn content(&self) -> impl Display {
        Text(self)
    }

    fn counts(&self, reply: Option<&RangeResponse>) -> Counts {
        Counts {
            request_count: 0,
            request_size: self.encoded_len(),
            response_count: reply.map_or(0, |reply| reply.count),
            response_size: encoded_len_or_zero(reply),
        }
    }

    fn slow_read_log_prefix(&self) -> Option<&'static str> {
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

    fn counts(&self, reply: Option<&PutResponse>) -> Counts {
        Counts {
            request_count: 1,
            request_size: self.encoded_len(),
            response_count: 0,
            response_size: encoded_len_or_zero(reply),
        }
    }
}

impl LoggedRequest for DeleteRangeRequest {
    type Reply = DeleteRangeResponse;
    const METHOD: &str = "/etcdserverpb.KV/DeleteRange";

    fn content(&self) -> impl Display {
        Text(self)
    }

    fn counts(&self, reply: Option<&DeleteRangeResponse>) -> Counts {
        Counts {
            request_count: 0,
            request_size: self.encoded_len(),
            response_count: reply.map_or(0, |reply| reply.deleted),
            response_size: encoded_len_or_zero(reply),
        }
    }
}

impl LoggedRequest for TxnRequest {
    type Reply = TxnResponse;
    const METHOD: &str = "/etcdserverpb.KV/Txn";

    fn content(&self) -> impl Display {
        Text(self)
    }

    /// Counts only the branch that ran.
    fn counts(&self, reply: Option<&TxnResponse>) -> Counts {
        let Some(reply) = reply else {
            return Counts::default();
        };
        let branch = if reply.succeeded {
            &self.success
        } else {
            &self.failure
        };
        Counts {
            request_count: i64::try_from(branch.len()).unwrap_or(i64::MAX),
            request_size: branch.iter().map(Message::encoded_len).sum(),
            response_count: 0,
            response_size: reply.encoded_len(),
        }
    }

    fn slow_read_log_prefix(&self) -> Option<&'static str> {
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
    use proto::etcdserverpb::{RequestOp, ResponseOp, request_op, response_op};

    use super::*;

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
        assert_eq!(txn.slow_read_log_prefix(), Some("read-only txn "));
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
        // The range encodes to 3 bytes. As an operation of a transaction it has 2 more, for a tag and a length.
        let txn_counts = Counts {
            request_count: 1,
            request_size: 5,
            response_count: 0,
            response_size: size,
        };
        assert_eq!(txn.counts(Some(&reply)), txn_counts);
        // A failed transaction ran no branch, so it counts nothing. A failed range still has its request's size.
        assert_eq!(txn.counts(None), Counts::default());
        assert_eq!(PutRequest::default().slow_read_log_prefix(), None);
        let range_counts = Counts {
            request_size: 3,
            ..Counts::default()
        };
        assert_eq!(range.counts(None), range_counts);
    }
}
