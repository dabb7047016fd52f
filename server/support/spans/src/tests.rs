use std::{net::SocketAddr, path::Path};

use http::Request;

use crate::{Collector, Local, Settings, Tracer, start_child, this_call};

/// Nothing listens at this address: the code under test must not wait for a collector.
fn collector(per_million: u32) -> Collector {
    Collector::start(&Settings {
        address: "127.0.0.1:1".to_owned(),
        service_name: "test".to_owned(),
        instance_id: None,
        per_million,
    })
    .unwrap()
}

/// A call. `flags` are those of its `traceparent` header: `01` is sampled, `00` is not.
fn request(flags: Option<&str>) -> Request<()> {
    let mut request = Request::builder().uri("/p.S/M");
    if let Some(flags) = flags {
        let parent = format!("00-{:032x}-{:016x}-{flags}", 1, 2);
        request = request.header("traceparent", parent);
    }
    request.body(()).unwrap()
}

#[test]
fn parent_sampling_decision_overrides_rate() {
    for (per_million, flags, sampled) in [
        (0, None, false),
        (0, Some("01"), true),
        (0, Some("00"), false),
        (1_000_000, None, true),
        (1_000_000, Some("00"), false),
    ] {
        let collector = collector(per_million);
        let call = collector.tracer().call(&request(flags));
        assert_eq!(call.is_some(), sampled, "{per_million} {flags:?}");
        drop(call);
        collector.abandon();
    }
}

#[test]
fn current_span_follows_the_task() {
    let collector = collector(1_000_000);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    runtime.block_on(check_current_span(&collector.tracer()));
    collector.abandon();
}

async fn check_current_span(tracer: &Tracer) {
    assert!(!this_call().is_traced());
    let unreachable_attributes = || -> [_; 1] { panic!("asked for attributes") };
    assert!(!start_child("nowhere", unreachable_attributes).is_traced());

    let call = tracer.call(&request(None)).unwrap();
    let in_call = call.own_span().run(async {
        tokio::task::yield_now().await;
        let inner = start_child("inner", || []);
        (this_call(), inner)
    });
    let (outer, inner) = in_call.await;
    assert!(outer.is_traced() && inner.is_traced());
    assert!(!this_call().is_traced());
    // Also from another task, to which the call was passed on.
    let passed = tokio::spawn(outer.run(async { this_call().is_traced() }));
    assert!(passed.await.unwrap());
}

#[test]
fn invalid_collector_address_is_refused() {
    let settings = Settings {
        address: "two words".to_owned(),
        service_name: String::new(),
        instance_id: None,
        per_million: 0,
    };
    let error = Collector::start(&settings).unwrap_err().to_string();
    assert!(error.contains("two words"), "{error}");
}

#[test]
fn socket_path_with_port_equals_address() {
    let from_path = |path: &str| Local::from(Path::new(path));
    let address = SocketAddr::from(([127, 0, 0, 1], 2379));
    assert_eq!(from_path("127.0.0.1:2379"), Local::from(address));
    assert_ne!(from_path("127.0.0.1"), Local::from(address));
}
