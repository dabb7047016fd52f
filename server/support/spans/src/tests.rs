use std::{net::SocketAddr, path::Path};

use http::Request;

use crate::{Collector, LocalAddress, Settings, Tracer, current_span, start_child};

/// Starts exporting to an address where nothing listens: the code under test must not wait for a collector.
fn collector(samples_per_million: u32) -> Collector {
    Collector::start(&Settings {
        address: "127.0.0.1:1".to_owned(),
        service_name: "test".to_owned(),
        instance_id: None,
        samples_per_million,
    })
    .unwrap()
}

/// A request whose `traceparent` header has these flags (`01` is sampled, `00` is not), or that has no such header.
fn grpc_request(parent_flags: Option<&str>) -> Request<()> {
    let mut builder = Request::builder().uri("/p.S/M");
    if let Some(flags) = parent_flags {
        let parent = format!("00-{:032x}-{:016x}-{flags}", 1, 2);
        builder = builder.header("traceparent", parent);
    }
    builder.body(()).unwrap()
}

#[test]
fn parent_sampling_decision_overrides_rate() {
    // (sampling rate, flags of the parent span: "01" is sampled and "00" is not, whether the call is sampled)
    for (samples_per_million, parent_flags, expect_sampled) in [
        (0, None, false),
        (0, Some("01"), true),
        (0, Some("00"), false),
        (1_000_000, None, true),
        (1_000_000, Some("00"), false),
    ] {
        let collector = collector(samples_per_million);
        let call = collector.tracer().call(&grpc_request(parent_flags));
        assert_eq!(
            call.is_some(),
            expect_sampled,
            "{samples_per_million} {parent_flags:?}"
        );
        drop(call);
        collector.abandon();
    }
}

#[test]
fn current_span_follows_the_task() {
    // Sample every call.
    let collector = collector(1_000_000);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    runtime.block_on(check_current_span(&collector.tracer()));
    collector.abandon();
}

async fn check_current_span(tracer: &Tracer) {
    // Outside of a call there is no span, and no attributes are computed.
    assert!(!current_span().is_traced());
    let unreachable_attributes = || -> [_; 1] { panic!("asked for attributes") };
    assert!(!start_child("nowhere", unreachable_attributes).is_traced());

    // Within a call, the current span survives a yield, and is unset again when the future ends.
    let call = tracer.call(&grpc_request(None)).unwrap();
    let in_call = call.own_span().run(async {
        tokio::task::yield_now().await;
        let inner = start_child("inner", || []);
        (current_span(), inner)
    });
    let (outer, inner) = in_call.await;
    assert!(outer.is_traced() && inner.is_traced());
    assert!(!current_span().is_traced());

    // The span is also current in another task that it is passed to.
    let is_traced_in_task = tokio::spawn(outer.run(async { current_span().is_traced() }));
    assert!(is_traced_in_task.await.unwrap());
}

#[test]
fn invalid_collector_address_is_refused() {
    let settings = Settings {
        address: "two words".to_owned(),
        service_name: String::new(),
        instance_id: None,
        samples_per_million: 0,
    };
    let error = Collector::start(&settings).unwrap_err().to_string();
    assert!(error.contains("two words"), "{error}");
}

#[test]
fn socket_path_with_port_equals_address() {
    // etcd names its unix sockets like `host:port`, and its spans report them like TCP addresses.
    let from_path = |path: &str| LocalAddress::from(Path::new(path));
    let address = SocketAddr::from(([127, 0, 0, 1], 2379));
    assert_eq!(from_path("127.0.0.1:2379"), LocalAddress::from(address));
    assert_ne!(from_path("127.0.0.1"), LocalAddress::from(address));
}
