//! Spans of calls, compared with etcd. Both servers get the same requests and export to a collector of the test.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use e2e::{
    Collector, Kind, Process, Server,
    client::{channel, eventually},
    free_port,
};
use opentelemetry_proto::tonic::{
    common::v1::{KeyValue, any_value::Value},
    resource::v1::Resource,
    trace::v1::{ResourceSpans, Span, span::SpanKind},
};
use proto::etcdserverpb::{
    AuthStatusRequest, CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest,
    LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    WatchCancelRequest, WatchCreateRequest, WatchRequest, auth_client::AuthClient,
    kv_client::KvClient, lease_client::LeaseClient, request_op::Request as Operation,
    watch_client::WatchClient, watch_request::RequestUnion,
};
use tokio_stream::StreamExt;
use tonic::Request;

/// Gives each request its own trace. Trace IDs count up from 1, so both servers get the same IDs.
#[derive(Default)]
struct TraceSource {
    last_trace_id: AtomicU64,
}

/// The ID of the test's own span, which is the parent in each trace.
const CALLER_SPAN_ID: u64 = 0x00f0_67aa_0ba9_02b7;

impl TraceSource {
    fn with_new_trace<T>(&self, message: T) -> Request<T> {
        let is_sampled = true;
        self.traced_with_sampling(message, is_sampled)
    }

    fn traced_with_sampling<T>(&self, message: T, is_sampled: bool) -> Request<T> {
        let trace_id = self.last_trace_id.fetch_add(1, Ordering::Relaxed) + 1;
        let flags = u8::from(is_sampled);
        // The W3C header has four parts: version, trace ID, parent span ID and flags.
        let parent = format!("00-{trace_id:032x}-{CALLER_SPAN_ID:016x}-{flags:02x}");
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        metadata.insert("traceparent", parent.parse().unwrap());
        request
    }
}

/// The parts of a span that must be equal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ComparableSpan {
    name: String,
    parent: String,
    kind: SpanKind,
    scope: String,
    attributes: BTreeMap<String, String>,
    events: Vec<String>,
    /// The status code and its message.
    status: (i32, String),
    flags: u32,
}

/// An attribute's name, and its value as text.
fn attribute_text(attribute: &KeyValue) -> (String, String) {
    let found = attribute.value.as_ref().and_then(|any| any.value.as_ref());
    let text = match found {
        Some(Value::StringValue(text)) => format!("{text:?}"),
        Some(Value::IntValue(number)) => number.to_string(),
        Some(Value::BoolValue(value)) => value.to_string(),
        other => format!("{other:?}"),
    };
    // Each server has a port of its own.
    let text = match attribute.key.as_str() {
        "server.port" => "a port".to_owned(),
        _ => text,
    };
    (attribute.key.clone(), text)
}

/// Groups the exported spans by trace ID, and sorts each trace's spans by name.
fn spans_by_trace(resources: &[ResourceSpans]) -> BTreeMap<Vec<u8>, Vec<ComparableSpan>> {
    let scopes = resources.iter().flat_map(|resource| &resource.scope_spans);
    let scoped_spans: Vec<(String, &Span)> = scopes
        .flat_map(|scope| {
            let name = scope.scope.as_ref().unwrap().name.clone();
            scope.spans.iter().map(move |span| (name.clone(), span))
        })
        .collect();

    // Span IDs are random, so a parent is compared by its name.
    let name_of = |id: &[u8]| {
        let known = scoped_spans.iter().find(|(_, span)| span.span_id == id);
        match known {
            Some((_, span)) => span.name.clone(),
            None if id == CALLER_SPAN_ID.to_be_bytes() => "the caller".to_owned(),
            None => format!("{id:?}"),
        }
    };

    let mut traces: BTreeMap<Vec<u8>, Vec<ComparableSpan>> = BTreeMap::new();
    for (scope, span) in &scoped_spans {
        assert!(span.end_time_unix_nano >= span.start_time_unix_nano);
        let status = span.status.clone().unwrap_or_default();
        traces
            .entry(span.trace_id.clone())
            .or_default()
            .push(ComparableSpan {
                name: span.name.clone(),
                parent: name_of(&span.parent_span_id),
                kind: span.kind(),
                scope: scope.clone(),
                attributes: span.attributes.iter().map(attribute_text).collect(),
                events: span.events.iter().map(|event| event.name.clone()).collect(),
                status: (status.code, status.message),
                flags: span.flags,
            });
    }

    for trace in traces.values_mut() {
        trace.sort();
    }
    traces
}

fn put_request(key: &str) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        value: "v".into(),
        ..PutRequest::default()
    }
}

fn range_request(key: &str) -> RangeRequest {
    RangeRequest {
        key: key.to_owned().into(),
        ..RangeRequest::default()
    }
}

async fn send_key_requests(url: &str, trace_source: &TraceSource) {
    let mut kv = KvClient::new(channel(url));
    // A sampled put, one that is not sampled, and one that fails for its empty key.
    kv.put(trace_source.with_new_trace(put_request("k")))
        .await
        .unwrap();
    let is_sampled = false;
    kv.put(trace_source.traced_with_sampling(put_request("k"), is_sampled))
        .await
        .unwrap();
    kv.put(trace_source.with_new_trace(put_request("")))
        .await
        .unwrap_err();

    kv.range(trace_source.with_new_trace(range_request("k")))
        .await
        .unwrap();
    let future_revision_read = RangeRequest {
        range_end: "z".into(),
        revision: 100,
        limit: 5,
        keys_only: true,
        ..range_request("k")
    };
    kv.range(trace_source.with_new_trace(future_revision_read))
        .await
        .unwrap_err();
    let stream = kv
        .range_stream(trace_source.with_new_trace(range_request("k")))
        .await
        .unwrap();
    let chunks: Vec<_> = stream.into_inner().collect().await;
    assert_eq!(chunks.len(), 1);

    let op = |operation| RequestOp {
        request: Some(operation),
    };
    let write_txn = TxnRequest {
        compare: vec![Compare {
            key: "k".into(),
            ..Compare::default()
        }],
        success: vec![op(Operation::RequestPut(put_request("t")))],
        failure: vec![op(Operation::RequestRange(range_request("u")))],
    };
    kv.txn(trace_source.with_new_trace(write_txn))
        .await
        .unwrap();
    let read_only_txn = TxnRequest {
        success: vec![op(Operation::RequestRange(range_request("u")))],
        ..TxnRequest::default()
    };
    kv.txn(trace_source.with_new_trace(read_only_txn))
        .await
        .unwrap();

    let delete = DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..DeleteRangeRequest::default()
    };
    kv.delete_range(trace_source.with_new_trace(delete))
        .await
        .unwrap();
    let compact = CompactionRequest {
        revision: 2,
        physical: true,
    };
    kv.compact(trace_source.with_new_trace(compact))
        .await
        .unwrap();
    // Repeating the compaction fails, which gives a span with an error.
    kv.compact(trace_source.with_new_trace(compact))
        .await
        .unwrap_err();
}

/// Grants, renews and revokes a lease, revokes it again to get an error, and asks for the authentication status.
async fn send_lease_requests(url: &str, trace_source: &TraceSource) {
    let mut leases = LeaseClient::new(channel(url));
    let grant = LeaseGrantRequest { id: 7, ttl: 100 };
    leases
        .lease_grant(trace_source.with_new_trace(grant))
        .await
        .unwrap();
    let renewals = tokio_stream::iter([LeaseKeepAliveRequest { id: 7 }; 2]);
    let renewed: Vec<_> = leases
        .lease_keep_alive(trace_source.with_new_trace(renewals))
        .await
        .unwrap()
        .into_inner()
        .collect()
        .await;
    assert_eq!(renewed.len(), 2);
    let revoke = LeaseRevokeRequest { id: 7 };
    leases
        .lease_revoke(trace_source.with_new_trace(revoke))
        .await
        .unwrap();
    leases
        .lease_revoke(trace_source.with_new_trace(revoke))
        .await
        .unwrap_err();
    let mut auth = AuthClient::new(channel(url));
    auth.auth_status(trace_source.with_new_trace(AuthStatusRequest {}))
        .await
        .unwrap();
}

/// Creates a watcher of one key (ID 0), which is canceled, and one of all later keys, which ends with its stream.
async fn send_watch_requests(url: &str, trace_source: &TraceSource) {
    let request = |union| WatchRequest {
        request_union: Some(union),
    };
    let create = |end: &str| {
        request(RequestUnion::CreateRequest(WatchCreateRequest {
            key: "w".into(),
            range_end: end.to_owned().into(),
            prev_kv: true,
            ..WatchCreateRequest::default()
        }))
    };
    let cancel = request(RequestUnion::CancelRequest(WatchCancelRequest {
        watch_id: 0,
    }));

    let requests =
        tokio_stream::iter([create(""), create("\0"), cancel]).chain(tokio_stream::pending());
    let mut watch = WatchClient::new(channel(url));
    let responses = watch
        .watch(trace_source.with_new_trace(requests))
        .await
        .unwrap();
    // Read the responses to both creations and the cancellation. Then the client closes the stream.
    let responses: Vec<_> = responses.into_inner().take(3).collect().await;
    assert!(responses.iter().all(Result::is_ok), "{responses:?}");
}

/// Starts a server that exports its spans to the collector on `collector_port`.
fn start(kind: Kind, folder: &Path, collector_port: u16, extra_flags: &[&str]) -> Server {
    let folder = folder.join(format!("{kind:?}"));
    std::fs::create_dir_all(&folder).unwrap();
    let address = format!("--distributed-tracing-address=127.0.0.1:{collector_port}");
    let mut flags = vec!["--enable-distributed-tracing", &address];
    flags.extend(extra_flags);
    Server::start(kind, &folder, &flags)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spans_match_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let mut exports = Vec::new();
    for kind in [Kind::Etcd, Kind::Cairn] {
        let collector_port = free_port();
        let (collector, collector_task) = Collector::serve(collector_port).await.unwrap();
        let mut server = start(
            kind,
            folder.path(),
            collector_port,
            &[
                "--distributed-tracing-service-name=store",
                "--distributed-tracing-instance-id=one",
            ],
        );

        let trace_source = TraceSource::default();
        send_key_requests(server.url(), &trace_source).await;
        send_lease_requests(server.url(), &trace_source).await;
        send_watch_requests(server.url(), &trace_source).await;
        // Stopping the server flushes its last spans. The exit status is ignored: etcd kills itself with the signal.
        server.stop();
        collector_task.abort();

        let batches = collector.take();
        let resource_list: Vec<Resource> = batches
            .iter()
            .filter_map(|batch| batch.resource.clone())
            .collect();
        let attributes = resource_list[0].attributes.iter().map(attribute_text);
        exports.push((
            attributes.collect::<BTreeMap<_, _>>(),
            spans_by_trace(&batches),
        ));
    }

    let [(etcd_resource, etcd_traces), (cairn_resource, cairn_traces)] = &exports[..] else {
        panic!("both")
    };
    assert_eq!(cairn_resource, etcd_resource);
    for (trace, expected) in etcd_traces {
        assert_eq!(cairn_traces.get(trace), Some(expected), "{trace:?}");
    }
    assert_eq!(cairn_traces.len(), etcd_traces.len());
}

/// The log messages for a failed export of spans, and for the recovery.
const EXPORT_FAILED: &str = "could not send spans to the collector";
const EXPORT_RECOVERED: &str = "the collector takes spans again";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_recovers_when_collector_returns() {
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("log");
    let [client_url, peer_url] =
        [free_port(), free_port()].map(|port| format!("http://127.0.0.1:{port}"));
    let collector_port = free_port();
    let flags = [
        format!("--data-dir={}", folder.path().join("data").display()),
        format!("--listen-client-urls={client_url}"),
        format!("--advertise-client-urls={client_url}"),
        format!("--listen-peer-urls={peer_url}"),
        format!("--initial-advertise-peer-urls={peer_url}"),
        format!("--initial-cluster=default={peer_url}"),
        "--enable-distributed-tracing".to_owned(),
        format!("--distributed-tracing-address=127.0.0.1:{collector_port}"),
        // The rate is per million, so every call is sampled.
        "--distributed-tracing-sampling-rate=1000000".to_owned(),
    ];

    // This OpenTelemetry variable makes the server export a batch every 50 ms.
    let short_delay = [("OTEL_BSP_SCHEDULE_DELAY", "50")];
    let mut server = Process::cairn(&log, &flags, &short_delay);
    server.wait_for("ready to serve client requests");

    // No collector is listening yet. Many batches fail, but only one failure may be logged.
    for n in 0..20 {
        e2e::client::put(&client_url, &format!("k{n}"), "v").await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    server.wait_for(EXPORT_FAILED);

    // Once the collector listens, the spans of new puts arrive.
    let (collector, collector_task) = Collector::serve(collector_port).await.unwrap();
    eventually("spans", async || {
        e2e::client::put(&client_url, "k", "v").await;
        let traces = spans_by_trace(&collector.spans());
        traces
            .into_values()
            .flatten()
            .find(|span| span.name == "etcdserverpb.KV/Put")
            .ok_or("none")
    })
    .await;
    server.wait_for(EXPORT_RECOVERED);
    assert_eq!(
        server.log().matches(EXPORT_FAILED).count(),
        1,
        "{}",
        server.log()
    );
    collector_task.abort();
}
