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
const CALLER: u64 = 0x00f0_67aa_0ba9_02b7;

impl Caller {
    fn ask<T>(&self, message: T) -> Request<T> {
        self.ask_as(message, true)
    }

    fn ask_as<T>(&self, message: T, sampled: bool) -> Request<T> {
        let trace = self.traces.fetch_add(1, Ordering::Relaxed) + 1;
        let flags = u8::from(sampled);
        let parent = format!("00-{trace:032x}-{CALLER:016x}-{flags:02x}");
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        metadata.insert("traceparent", parent.parse().unwrap());
        request
    }
}

/// The parts of a span that must be equal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Seen {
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
fn spans(resources: &[ResourceSpans]) -> BTreeMap<Vec<u8>, Vec<Seen>> {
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
            None if id == CALLER.to_be_bytes() => "the caller".to_owned(),
            None => format!("{id:?}"),
        }
    };
    let mut traces: BTreeMap<Vec<u8>, Vec<Seen>> = BTreeMap::new();
    for (scope, span) in &all {
        assert!(span.end_time_unix_nano >= span.start_time_unix_nano);
        let status = span.status.clone().unwrap_or_default();
        traces.entry(span.trace_id.clone()).or_default().push(Seen {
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

async fn keys(url: &str, caller: &Caller) {
    let mut kv = KvClient::new(channel(url));
    kv.put(caller.ask(put("k"))).await.unwrap();
    kv.put(caller.ask_as(put("k"), false)).await.unwrap();
    kv.put(caller.ask(put(""))).await.unwrap_err();
    kv.range(caller.ask(range("k"))).await.unwrap();
    let future = RangeRequest {
        range_end: "z".into(),
        revision: 100,
        limit: 5,
        keys_only: true,
        ..range("k")
    };
    kv.range(caller.ask(future)).await.unwrap_err();
    let stream = kv.range_stream(caller.ask(range("k"))).await.unwrap();
    let pieces: Vec<_> = stream.into_inner().collect().await;
    assert_eq!(pieces.len(), 1);
    let of = |operation| RequestOp {
        request: Some(operation),
    };
    let written = TxnRequest {
        compare: vec![Compare {
            key: "k".into(),
            ..Compare::default()
        }],
        success: vec![of(Operation::RequestPut(put("t")))],
        failure: vec![of(Operation::RequestRange(range("u")))],
    };
    kv.txn(caller.ask(written)).await.unwrap();
    let read = TxnRequest {
        success: vec![of(Operation::RequestRange(range("u")))],
        ..TxnRequest::default()
    };
    kv.txn(caller.ask(read)).await.unwrap();
    let delete = DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..DeleteRangeRequest::default()
    };
    kv.delete_range(caller.ask(delete)).await.unwrap();
    let compact = CompactionRequest {
        revision: 2,
        physical: true,
    };
    kv.compact(caller.ask(compact)).await.unwrap();
    kv.compact(caller.ask(compact)).await.unwrap_err();
}

async fn leases(url: &str, caller: &Caller) {
    let mut leases = LeaseClient::new(channel(url));
    let grant = LeaseGrantRequest { id: 7, ttl: 100 };
    leases.lease_grant(caller.ask(grant)).await.unwrap();
    let renewals = tokio_stream::iter([LeaseKeepAliveRequest { id: 7 }; 2]);
    let renewed = leases.lease_keep_alive(caller.ask(renewals)).await;
    let renewed: Vec<_> = renewed.unwrap().into_inner().collect().await;
    assert_eq!(renewed.len(), 2);
    let revoke = LeaseRevokeRequest { id: 7 };
    leases.lease_revoke(caller.ask(revoke)).await.unwrap();
    leases.lease_revoke(caller.ask(revoke)).await.unwrap_err();
    let mut auth = AuthClient::new(channel(url));
    auth.auth_status(caller.ask(AuthStatusRequest {}))
        .await
        .unwrap();
}

/// Two watchers: one is cancelled, one ends with its stream.
async fn watchers(url: &str, caller: &Caller) {
    let of = |union| WatchRequest {
        request_union: Some(union),
    };
    let create = |end: &str| {
        of(RequestUnion::CreateRequest(WatchCreateRequest {
            key: "w".into(),
            range_end: end.to_owned().into(),
            prev_kv: true,
            ..WatchCreateRequest::default()
        }))
    };
    let cancel = of(RequestUnion::CancelRequest(WatchCancelRequest {
        watch_id: 0,
    }));
    let requests = tokio_stream::iter([create(""), create("\0"), cancel]);
    let requests = requests.chain(tokio_stream::pending());
    let mut watch = WatchClient::new(channel(url));
    let answers = watch.watch(caller.ask(requests)).await.unwrap();
    // Created twice, cancelled once; then the client goes away.
    let answers: Vec<_> = answers.into_inner().take(3).collect().await;
    assert!(answers.iter().all(Result::is_ok), "{answers:?}");
}

fn start(kind: Kind, folder: &Path, port: u16, more: &[&str]) -> Server {
    let folder = folder.join(format!("{kind:?}"));
    std::fs::create_dir_all(&folder).unwrap();
    let address = format!("--distributed-tracing-address=127.0.0.1:{port}");
    let mut flags = vec!["--enable-distributed-tracing", &address];
    flags.extend(more);
    Server::start(kind, &folder, &flags)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spans_are_those_of_etcd() {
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
        keys(server.url(), &caller).await;
        leases(server.url(), &caller).await;
        watchers(server.url(), &caller).await;
        // The server flushes its last spans. etcd then kills itself with the same signal.
        server.stop();
        serving.abort();
        let resources = collector.take();
        let from: Vec<Resource> = resources
            .iter()
            .filter_map(|of| of.resource.clone())
            .collect();
        let from = from[0].attributes.iter().map(text);
        both.push((from.collect::<BTreeMap<_, _>>(), spans(&resources)));
    }
    let [(etcds, etcd), (cairns, cairn)] = &both[..] else {
        panic!("both")
    };
    assert_eq!(cairns, etcds);
    for (trace, expected) in etcd {
        assert_eq!(cairn.get(trace), Some(expected), "{trace:?}");
    }
    assert_eq!(cairn.len(), etcd.len());
}

/// The log messages for a failed export of spans, and for the recovery.
const LOST: &str = "could not send spans to the collector";
const FOUND: &str = "the collector takes spans again";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_collector_may_be_away() {
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("log");
    let [client, peer, port] = [free_port(), free_port(), free_port()];
    let (client, peer) = (
        format!("http://127.0.0.1:{client}"),
        format!("http://127.0.0.1:{peer}"),
    );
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
    let soon = [("OTEL_BSP_SCHEDULE_DELAY", "50")];
    let mut server = Process::cairn(&log, &flags, &soon);
    server.wait_for("ready to serve client requests");
    // Many batches fail, and only one failure is logged.
    for n in 0..20 {
        e2e::client::put(&client, &format!("k{n}"), "v").await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    server.wait_for(LOST);
    let (collector, serving) = Collector::serve(port).await.unwrap();
    eventually("spans", async || {
        e2e::client::put(&client, "k", "v").await;
        let seen = spans(&collector.seen());
        let put = seen.into_values().flatten();
        let mut put = put.filter(|span| span.name == "etcdserverpb.KV/Put");
        put.next().ok_or("none")
    })
    .await;
    server.wait_for(FOUND);
    assert_eq!(server.log().matches(LOST).count(), 1, "{}", server.log());
    serving.abort();
}
