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

/// Makes requests that are each part of a trace of their own, numbered in their order.
#[derive(Default)]
struct Caller {
    traces: AtomicU64,
}

/// The span of the test in each trace.
const CALLER_SPAN_ID: u64 = 0x00f0_67aa_0ba9_02b7;

impl Caller {
    fn traced<T>(&self, message: T) -> Request<T> {
        self.traced_with(message, true)
    }

    fn traced_with<T>(&self, message: T, sampled: bool) -> Request<T> {
        let trace = self.traces.fetch_add(1, Ordering::Relaxed) + 1;
        let flags = u8::from(sampled);
        let parent = format!("00-{trace:032x}-{CALLER_SPAN_ID:016x}-{flags:02x}");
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
    status: (i32, String),
    flags: u32,
}

fn text(value: &KeyValue) -> (String, String) {
    let found = value.value.as_ref().and_then(|value| value.value.as_ref());
    let text = match found {
        Some(Value::StringValue(text)) => format!("{text:?}"),
        Some(Value::IntValue(number)) => number.to_string(),
        Some(Value::BoolValue(value)) => value.to_string(),
        other => format!("{other:?}"),
    };
    // Each server has a port of its own.
    let text = match value.key.as_str() {
        "server.port" => "a port".to_owned(),
        _ => text,
    };
    (value.key.clone(), text)
}

/// The spans of each trace, in the order of their names.
fn spans(resources: &[ResourceSpans]) -> BTreeMap<Vec<u8>, Vec<ComparableSpan>> {
    let scopes = resources.iter().flat_map(|resource| &resource.scope_spans);
    let all: Vec<(String, &Span)> = scopes
        .flat_map(|scope| {
            let name = scope.scope.as_ref().unwrap().name.clone();
            scope.spans.iter().map(move |span| (name.clone(), span))
        })
        .collect();

    let name_of = |id: &[u8]| {
        let known = all.iter().find(|(_, span)| span.span_id == id);
        match known {
            Some((_, span)) => span.name.clone(),
            None if id == CALLER_SPAN_ID.to_be_bytes() => "the caller".to_owned(),
            None => format!("{id:?}"),
        }
    };

    let mut traces: BTreeMap<Vec<u8>, Vec<ComparableSpan>> = BTreeMap::new();
    for (scope, span) in &all {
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
                attributes: span.attributes.iter().map(text).collect(),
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

fn put(key: &str) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        value: "v".into(),
        ..PutRequest::default()
    }
}

fn range(key: &str) -> RangeRequest {
    RangeRequest {
        key: key.to_owned().into(),
        ..RangeRequest::default()
    }
}

async fn send_key_requests(url: &str, caller: &Caller) {
    let mut kv = KvClient::new(channel(url));
    kv.put(caller.traced(put("k"))).await.unwrap();
    kv.put(caller.traced_with(put("k"), false)).await.unwrap();
    kv.put(caller.traced(put(""))).await.unwrap_err();

    kv.range(caller.traced(range("k"))).await.unwrap();
    let future = RangeRequest {
        range_end: "z".into(),
        revision: 100,
        limit: 5,
        keys_only: true,
        ..range("k")
    };
    kv.range(caller.traced(future)).await.unwrap_err();
    let stream = kv.range_stream(caller.traced(range("k"))).await.unwrap();
    let chunks: Vec<_> = stream.into_inner().collect().await;
    assert_eq!(chunks.len(), 1);

    let op = |operation| RequestOp {
        request: Some(operation),
    };
    let written = TxnRequest {
        compare: vec![Compare {
            key: "k".into(),
            ..Compare::default()
        }],
        success: vec![op(Operation::RequestPut(put("t")))],
        failure: vec![op(Operation::RequestRange(range("u")))],
    };
    kv.txn(caller.traced(written)).await.unwrap();
    let read = TxnRequest {
        success: vec![op(Operation::RequestRange(range("u")))],
        ..TxnRequest::default()
    };
    kv.txn(caller.traced(read)).await.unwrap();

    let delete = DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..DeleteRangeRequest::default()
    };
    kv.delete_range(caller.traced(delete)).await.unwrap();
    let compact = CompactionRequest {
        revision: 2,
        physical: true,
    };
    kv.compact(caller.traced(compact)).await.unwrap();
    kv.compact(caller.traced(compact)).await.unwrap_err();
}

async fn send_lease_requests(url: &str, caller: &Caller) {
    let mut leases = LeaseClient::new(channel(url));
    let grant = LeaseGrantRequest { id: 7, ttl: 100 };
    leases.lease_grant(caller.traced(grant)).await.unwrap();
    let renewals = tokio_stream::iter([LeaseKeepAliveRequest { id: 7 }; 2]);
    let renewed: Vec<_> = leases
        .lease_keep_alive(caller.traced(renewals))
        .await
        .unwrap()
        .into_inner()
        .collect()
        .await;
    assert_eq!(renewed.len(), 2);
    let revoke = LeaseRevokeRequest { id: 7 };
    leases.lease_revoke(caller.traced(revoke)).await.unwrap();
    leases
        .lease_revoke(caller.traced(revoke))
        .await
        .unwrap_err();
    let mut auth = AuthClient::new(channel(url));
    auth.auth_status(caller.traced(AuthStatusRequest {}))
        .await
        .unwrap();
}

/// Two watchers: one is cancelled, one ends with its stream.
async fn send_watch_requests(url: &str, caller: &Caller) {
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
    let responses = watch.watch(caller.traced(requests)).await.unwrap();
    // Created twice, cancelled once; then the client goes away.
    let responses: Vec<_> = responses.into_inner().take(3).collect().await;
    assert!(responses.iter().all(Result::is_ok), "{responses:?}");
}

fn start(kind: Kind, folder: &Path, port: u16, extra_flags: &[&str]) -> Server {
    let folder = folder.join(format!("{kind:?}"));
    std::fs::create_dir_all(&folder).unwrap();
    let address = format!("--distributed-tracing-address=127.0.0.1:{port}");
    let mut flags = vec!["--enable-distributed-tracing", &address];
    flags.extend(extra_flags);
    Server::start(kind, &folder, &flags)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spans_match_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let mut both = Vec::new();
    for kind in [Kind::Etcd, Kind::Cairn] {
        let port = free_port();
        let (collector, serving) = Collector::serve(port).await.unwrap();
        let mut server = start(
            kind,
            folder.path(),
            port,
            &[
                "--distributed-tracing-service-name=store",
                "--distributed-tracing-instance-id=one",
            ],
        );

        let caller = Caller::default();
        send_key_requests(server.url(), &caller).await;
        send_lease_requests(server.url(), &caller).await;
        send_watch_requests(server.url(), &caller).await;
        // The server flushes its last spans. etcd then kills itself with the same signal.
        server.stop();
        serving.abort();

        let resources = collector.take();
        let resource_list: Vec<Resource> = resources
            .iter()
            .filter_map(|batch| batch.resource.clone())
            .collect();
        let attributes = resource_list[0].attributes.iter().map(text);
        both.push((attributes.collect::<BTreeMap<_, _>>(), spans(&resources)));
    }

    let [(etcd_resource, etcd), (cairn_resource, cairn)] = &both[..] else {
        panic!("both")
    };
    assert_eq!(cairn_resource, etcd_resource);
    for (trace, expected) in etcd {
        assert_eq!(cairn.get(trace), Some(expected), "{trace:?}");
    }
    assert_eq!(cairn.len(), etcd.len());
}

/// The log messages for a failed export of spans, and for the recovery.
const EXPORT_FAILED: &str = "could not send spans to the collector";
const EXPORT_RECOVERED: &str = "the collector takes spans again";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_recovers_when_collector_returns() {
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("log");
    let [client, peer, port] = [free_port(), free_port(), free_port()];
    let client = format!("http://127.0.0.1:{client}");
    let peer = format!("http://127.0.0.1:{peer}");
    let flags = [
        format!("--data-dir={}", folder.path().join("data").display()),
        format!("--listen-client-urls={client}"),
        format!("--advertise-client-urls={client}"),
        format!("--listen-peer-urls={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--initial-cluster=default={peer}"),
        "--enable-distributed-tracing".to_owned(),
        format!("--distributed-tracing-address=127.0.0.1:{port}"),
        "--distributed-tracing-sampling-rate=1000000".to_owned(),
    ];

    // OpenTelemetry's own variable: export batches early.
    let short_delay = [("OTEL_BSP_SCHEDULE_DELAY", "50")];
    let mut server = Process::cairn(&log, &flags, &short_delay);
    server.wait_for("ready to serve client requests");

    // Many batches fail, and only one failure is logged.
    for n in 0..20 {
        e2e::client::put(&client, &format!("k{n}"), "v").await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    server.wait_for(EXPORT_FAILED);

    let (collector, serving) = Collector::serve(port).await.unwrap();
    eventually("spans", async || {
        e2e::client::put(&client, "k", "v").await;
        let seen = spans(&collector.spans());
        let mut put = seen
            .into_values()
            .flatten()
            .filter(|span| span.name == "etcdserverpb.KV/Put");
        put.next().ok_or("none")
    })
    .await;
    server.wait_for(EXPORT_RECOVERED);
    assert_eq!(
        server.log().matches(EXPORT_FAILED).count(),
        1,
        "{}",
        server.log()
    );
    serving.abort();
}
