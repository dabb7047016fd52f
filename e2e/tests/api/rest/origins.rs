//! Requests from web pages: CORS and the host allowlist.

use tokio_tungstenite::tungstenite::client::IntoClientRequest;

use super::{ServerPair, http::HttpRequest};

#[test]
fn cors_and_host_allowlist_match_etcd() {
    let pair = ServerPair::start(&[
        "--cors=http://a.example:80,https://b.example:443",
        "--host-whitelist=a.example,127.0.0.1",
    ]);
    // (Origin header, which may be empty, Host header). The origin c.example is not allowed, nor are the last 3 hosts.
    for (origin, host) in [
        ("http://a.example:80", "127.0.0.1:2379"),
        ("https://b.example:443", "a.example"),
        ("http://c.example:80", "a.example:80"),
        ("", "127.0.0.1"),
        ("http://a.example:80", "b.example"),
        ("http://a.example:80", "localhost:2379"),
        ("", "[::1]:2379"),
    ] {
        for (method, path) in [
            ("GET", "/version"),
            ("OPTIONS", "/v3/kv/put"),
            ("GET", "/nothing"),
            ("POST", "/v3/maintenance/alarm"),
        ] {
            // Unlike etcd, Cairn refuses a POST from an unlisted origin. `unlisted_origin_cannot_write` covers that.
            if origin.contains("c.example") && method == "POST" {
                continue;
            }
            let headers = [("Host", host), ("Origin", origin)];
            pair.compare(HttpRequest::new(method, path).with_headers(&headers));
            // A gRPC content type over HTTP/1.1 bypasses neither the origin check nor the host check.
            let grpc = ("Content-Type", "application/grpc");
            pair.compare(
                HttpRequest::new(method, path).with_headers(&[headers[0], headers[1], grpc]),
            );
        }
    }
}

/// A browser sends a POST from any origin, even if the page may not read the response. etcd executes it, but Cairn
/// refuses it unless the origin is allowed.
#[test]
fn unlisted_origin_cannot_write() {
    let pair = ServerPair::start(&["--cors=http://a.example:80"]);
    let [etcd_port, cairn_port] = pair.ports();
    let own_origin = format!("http://127.0.0.1:{cairn_port}");
    let key = "Zm9v";
    let put = format!(r#"{{"key":"{key}","value":"YmFy"}}"#);
    let get = format!(r#"{{"key":"{key}"}}"#);
    let has_key = |port: u16| {
        let response = HttpRequest::post("/v3/kv/range", &get).send(port);
        assert_eq!(response.status, 200, "{response:?}");
        response.body.contains(key)
    };

    // Cairn refuses writes from unlisted origins, however the path is spelled.
    for origin in ["http://c.example", "http://a.example:81", "null"] {
        // A page can send this without a preflight request.
        let headers = [("Origin", origin), ("Content-Type", "text/plain")];
        for path in [
            "/v3/kv/put",
            "/v3beta/kv/put",
            "//v3/kv/put",
            "/v3/kv/../kv/put",
        ] {
            let refused = HttpRequest::post(path, &put)
                .with_headers(&headers)
                .send(cairn_port);
            assert_eq!(refused.status, 403, "{path} {refused:?}");
            assert!(refused.body.contains("--cors"), "{refused:?}");
        }
        // Reads are harmless: the browser hides the response from the page.
        let read = HttpRequest::new("GET", "/health")
            .with_headers(&[("Origin", origin)])
            .send(cairn_port);
        assert_eq!(read.status, 200, "{read:?}");
    }
    assert!(!has_key(cairn_port));

    // etcd executes the same write.
    let foreign = [("Origin", "http://c.example")];
    assert_eq!(
        HttpRequest::post("/v3/kv/put", &put)
            .with_headers(&foreign)
            .send(etcd_port)
            .status,
        200
    );
    assert!(
        has_key(etcd_port),
        "etcd refuses the write too: remove this from the documented differences"
    );

    // Cairn accepts writes without an origin, from the allowed origin a.example, and from its own origin.
    let delete = format!(r#"{{"key":"{key}"}}"#);
    let allowed_headers: [&[(&str, &str)]; 4] = [
        &[],
        &[("Origin", "http://a.example")],
        &[("Origin", "http://a.example:80")],
        &[("Origin", &own_origin)],
    ];
    for headers in allowed_headers {
        let written = HttpRequest::post("/v3/kv/put", &put)
            .with_headers(headers)
            .send(cairn_port);
        assert_eq!(written.status, 200, "{headers:?} {written:?}");
        assert!(has_key(cairn_port), "{headers:?}");
        HttpRequest::post("/v3/kv/deleterange", &delete).send(cairn_port);
    }

    // The same rule applies to websockets. The status 101 means that the upgrade was accepted.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        for (origin, status) in [
            (Some("http://c.example"), 403),
            (Some("http://a.example"), 101),
            (Some(&*own_origin), 101),
            (None, 101),
        ] {
            let url = format!("ws://127.0.0.1:{cairn_port}/v3/watch");
            let mut request = url.into_client_request().unwrap();
            if let Some(origin) = origin {
                let headers = request.headers_mut();
                headers.insert("origin", origin.parse().unwrap());
            }
            let actual_status = match tokio_tungstenite::connect_async(request).await {
                Ok((_, response)) => response.status(),
                Err(tokio_tungstenite::tungstenite::Error::Http(response)) => response.status(),
                Err(error) => panic!("{error}"),
            };
            assert_eq!(actual_status.as_u16(), status, "{origin:?}");
        }
    });
}
