//! The HTTP side of a client port, compared with real etcd: the JSON gateway with its streams and websockets,
//! endpoints, CORS and the host allowlist. Both servers get the same valid and invalid requests.

mod concurrency;
mod endpoints;
mod origins;
mod race;
mod random;
mod secured;
mod streams;

use std::time::Instant;

use e2e::http::{self, HttpRequest, HttpResponse, TIMEOUT, normalized};
use e2e::{Kind, Server, free_port};
use serde_json::Value;

/// The value of the `serializable` argument of `get` that asks for a linearizable read.
const LINEARIZABLE: bool = false;

/// An etcd server and a Cairn server with the same member and cluster IDs. etcd has index 0, and Cairn index 1.
struct ServerPair {
    ports: [u16; 2],
    _servers: [Server; 2],
    _folder: tempfile::TempDir,
}

impl ServerPair {
    fn start(extra_flags: &[&str]) -> Self {
        Self::start_each([extra_flags, extra_flags], None)
    }

    /// Starts etcd and Cairn, each with its flags. Requests go to the servers' own ports, unless `ports` names proxies.
    fn start_each(extra_flags: [&[&str]; 2], ports: Option<[u16; 2]>) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let start = |kind, name: &str, extra_flags| {
            let folder = folder.path().join(name);
            std::fs::create_dir_all(&folder).unwrap();
            Server::start(kind, &folder, extra_flags)
        };
        let servers = [
            start(Kind::Etcd, "etcd", extra_flags[0]),
            start(Kind::Cairn, "cairn", extra_flags[1]),
        ];
        let ports = ports.unwrap_or_else(|| servers.each_ref().map(port));
        // Until a server has stored the cluster version, its responses may differ from those of the other.
        ports.into_iter().for_each(wait_for_storage_version);
        Self {
            ports,
            _servers: servers,
            _folder: folder,
        }
    }

    fn ports(&self) -> [u16; 2] {
        self.ports
    }

    /// Sends a request to both servers, asserts that the responses are equal, and returns Cairn's.
    fn compare(&self, request: HttpRequest<'_>) -> HttpResponse {
        let [etcd, cairn] = self.ports().map(|port| request.send(port).normalized());
        assert_eq!(cairn, etcd, "{request:?}");
        cairn
    }

    /// Posts a body to both servers, asserts that the responses are equal, and returns the response's JSON.
    fn compare_post(&self, path: &str, body: &str) -> Value {
        let response = self.compare(HttpRequest::post(path, body));
        serde_json::from_str(&response.body).unwrap_or_else(|_| panic!("{path} {response:?}"))
    }
}

fn port(server: &Server) -> u16 {
    server.url().rsplit_once(':').unwrap().1.parse().unwrap()
}

/// Retries until a condition holds.
fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < TIMEOUT, "{what}");
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
}

/// Waits until a server knows the cluster version and has stored it.
fn wait_for_storage_version(port: u16) {
    eventually("the storage version is stored", || {
        let versions = HttpRequest::new("GET", "/version").send(port).body;
        versions.contains(r#""storage":"3.7.0""#)
    });
}

/// `(path, body)` of requests that are posted to both servers in this order. Keys and values are in base64: `Zm9v` is
/// `foo`, `Zm9vMg` is `foo2`, `YmFy` is `bar`, `YmF6` is `baz`, and `AA==` is a zero byte.
const POSTS: &[(&str, &str)] = &[
    // Puts, with both spellings of field names and with unpadded or URL-safe base64.
    ("/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#),
    (
        "/v3/kv/put",
        r#"{"key":"Zm9v","value":"YmF6","prev_kv":true}"#,
    ),
    (
        "/v3/kv/put",
        r#"{"key":"Zm9vMg","value":"_-8","prevKv":true}"#,
    ),
    (
        "/v3/kv/put",
        r#"{"key":"Zm9vMg","ignore_value":true,"lease":"9"}"#,
    ),
    // Invalid puts, and puts to the paths of older API versions.
    ("/v3/kv/put", r#"{"key":"bm9uZQ==","ignore_value":true}"#),
    ("/v3/kv/put", r#"{"value":"YmFy"}"#),
    ("/v3/kv/put", ""),
    ("/v3beta/kv/put", r#"{"key":"YmV0YQ==","value":"YmFy"}"#),
    ("/v3alpha/kv/put", r#"{"key":"YmV0YQ==","value":"YmFy"}"#),
    // Ranges, with numbers and enums given as strings and as numbers. From `AA==` to `AA==` means all keys.
    ("/v3/kv/range", r#"{"key":"Zm9v"}"#),
    ("/v3/kv/range", r#"{"key":"AA==","range_end":"AA=="}"#),
    (
        "/v3/kv/range",
        r#"{"key":"AA==","range_end":"AA==","limit":"1","sort_order":"DESCEND","sort_target":"KEY"}"#,
    ),
    (
        "/v3/kv/range",
        r#"{"key":"AA==","range_end":"AA==","limit":1,"sort_order":2}"#,
    ),
    (
        "/v3/kv/range",
        r#"{"key":"AA==","range_end":"AA==","sort_order":"UP","keys_only":true}"#,
    ),
    (
        "/v3/kv/range",
        r#"{"key":"AA==","range_end":"AA==","count_only":true}"#,
    ),
    ("/v3/kv/range", r#"{"key":"Zm9v","revision":"2"}"#),
    ("/v3/kv/range", r#"{"key":"Zm9v","revision":99}"#),
    ("/v3/kv/range", r#"{"key":"Zm9v","sort_order":9}"#),
    (
        "/v3/kv/range",
        r#"{"key":"Zm9v","serializable":null,"unknown":{"a":[1,{"b":null}]}}"#,
    ),
    // Empty bodies, and bodies that are not exactly one JSON object.
    ("/v3/kv/range", "{}"),
    ("/v3/kv/range", ""),
    ("/v3/kv/range", "   \n\t"),
    ("/v3/kv/range", "{"),
    ("/v3/kv/range", "}"),
    ("/v3/kv/range", "\u{feff}{}"),
    ("/v3/kv/range", "key=Zm9v"),
    ("/v3/kv/range", "{\"key\":\"Zm9v\"} trailing"),
    ("/v3/kv/range", "{\"key\":\"Zm9v\"}{\"key\":\"bm9uZQ==\"}"),
    ("/v3/kv/range", "[]"),
    ("/v3/kv/range", "null"),
    ("/v3/kv/range", "1"),
    ("/v3/kv/range", "\"key\""),
    ("/v3/kv/range", "{\"key\" \"Zm9v\"}"),
    ("/v3/kv/range", "{\"key\":\"Zm9v\",}"),
    ("/v3/kv/range", "{'key':'Zm9v'}"),
    ("/v3/kv/range", "{\"key\":\"Zm9v\"\n \"limit\":1}"),
    // Keys with unusual base64 or of the wrong type, and duplicate fields.
    ("/v3/kv/range", "{\"key\":\"foo!\"}"),
    ("/v3/kv/range", "{\"key\":\"Zm9\"}"),
    ("/v3/kv/range", "{\"key\":\"Zm9vZg=\"}"),
    ("/v3/kv/range", "{\"key\":\"Zm9\\nv\"}"),
    ("/v3/kv/range", "{\"key\":\"Zm9\nv\"}"),
    ("/v3/kv/range", "{\"key\":1}"),
    ("/v3/kv/range", "{\"key\":[1]}"),
    ("/v3/kv/range", "{\"key\":{}}"),
    ("/v3/kv/range", "{\"key\":\"Zm9v\",\"key\":\"Zm9v\"}"),
    (
        "/v3/kv/range",
        "{\"key\":\"Zm9v\",\"range_end\":\"\",\"rangeEnd\":\"\"}",
    ),
    // Numbers, booleans and enums in unusual or invalid forms.
    ("/v3/kv/range", "{\"key\":\"Zm9v\",\"limit\":\"abc\"}"),
    ("/v3/kv/range", "{\"key\":\"Zm9v\",\"limit\":1.5}"),
    (
        "/v3/kv/range",
        "{\"key\":\"Zm9v\",\"limit\":1e1,\"revision\":\"2.0\"}",
    ),
    (
        "/v3/kv/range",
        "{\"key\":\"Zm9v\",\"limit\":99999999999999999999}",
    ),
    (
        "/v3/kv/range",
        "{\"key\":\"Zm9v\",\"serializable\":\"true\"}",
    ),
    ("/v3/kv/range", "{\"key\":\"Zm9v\",\"sort_order\":\"\"}"),
    // Non-ASCII text, escapes and malformed literals. Even the text of a parse error must equal etcd's.
    ("/v3/kv/range", "{\n  \"é\": 1,\n  \"limit\": true}"),
    ("/v3/kv/range", "{\"x\":\"\\ud800\"}"),
    ("/v3/kv/range", "{\"\\u006bey\":\"Zm\\u0039v\"}"),
    ("/v3/kv/range", "{\"key\":\"Zm9v\",\"x\":tru}"),
    ("/v3/kv/range", "{\"key\":\"Zm9v\",\"x\":-}"),
    ("/v3/kv/range", "{\"key\":\"Zm9v\",\"x\":01}"),
    ("/v3/kv/range", "\u{1}"),
    ("/v3/kv/range", "é"),
    // Transactions: two valid ones, then malformed and empty ones.
    (
        "/v3/kv/txn",
        r#"{"compare":[{"target":"VERSION","key":"Zm9v","result":"GREATER","version":"0"}],
            "success":[{"request_range":{"key":"Zm9v"}},{"requestPut":{"key":"Zm9v","value":""}},
            {"request_delete_range":{"key":"Zm9vMg==","prev_kv":true}},{"request_txn":{}}],
            "failure":[{"request_range":{"key":"Zm9v"}}]}"#,
    ),
    (
        "/v3/kv/txn",
        r#"{"compare":[{"target":"CREATE","key":"Zm9v","createRevision":"0"}],
            "success":[{"request_put":{"key":"Zm9v"}}],"failure":[{"request_range":{"key":"Zm9v"}}]}"#,
    ),
    (
        "/v3/kv/txn",
        r#"{"compare":[{"target":"VALUE","key":"Zm9v","value":"","version":"1"}]}"#,
    ),
    ("/v3/kv/txn", r#"{"compare":{}}"#),
    ("/v3/kv/txn", r#"{"compare":[null]}"#),
    ("/v3/kv/txn", r#"{"success":[{}]}"#),
    (
        "/v3/kv/txn",
        r#"{"success":[{"request_put":{"key":"YQ=="}},{"request_put":{"key":"YQ=="}}]}"#,
    ),
    ("/v3/kv/txn", "{}"),
    // Deletions, compactions, and a read of compacted history.
    ("/v3/kv/deleterange", r#"{"key":"YmV0YQ==","prev_kv":true}"#),
    ("/v3/kv/deleterange", r#"{"key":"YmV0YQ=="}"#),
    ("/v3/kv/deleterange", "{}"),
    ("/v3/kv/compaction", r#"{"revision":"3","physical":true}"#),
    ("/v3/kv/compaction", r#"{"revision":"3"}"#),
    ("/v3/kv/compaction", r#"{"revision":"300"}"#),
    ("/v3/kv/range", r#"{"key":"Zm9v","revision":"2"}"#),
    // Leases, of which 77 is granted and 78 never exists. Some calls have a second path under `/v3/kv`.
    ("/v3/lease/grant", r#"{"TTL":"600","ID":"77"}"#),
    ("/v3/lease/grant", r#"{"TTL":"600","ID":77}"#),
    ("/v3/lease/grant", r#"{"TTL":9000000001}"#),
    ("/v3/kv/put", r#"{"key":"bGVhc2Vk","lease":"77"}"#),
    ("/v3/lease/leases", "{}"),
    ("/v3/kv/lease/leases", ""),
    ("/v3/lease/timetolive", r#"{"ID":"78","keys":true}"#),
    ("/v3/kv/lease/timetolive", r#"{"ID":"78"}"#),
    ("/v3/lease/keepalive", r#"{"ID":"77"}{"ID":"78"}"#),
    ("/v3/lease/keepalive", ""),
    ("/v3/kv/lease/revoke", r#"{"ID":"77"}"#),
    ("/v3/lease/revoke", r#"{"ID":"77"}"#),
    // Membership calls. No member has the ID 5.
    ("/v3/cluster/member/list", "{}"),
    ("/v3/cluster/member/list", r#"{"linearizable":true}"#),
    ("/v3/cluster/member/add", r#"{"peerURLs":["nonsense"]}"#),
    ("/v3/cluster/member/add", r#"{"peerURLs":[null]}"#),
    ("/v3/cluster/member/remove", r#"{"ID":"5"}"#),
    (
        "/v3/cluster/member/update",
        r#"{"ID":"5","peerURLs":["http://127.0.0.1:3"]}"#,
    ),
    (
        "/v3/cluster/member/promote",
        r#"{"ID":"18446744073709551615"}"#,
    ),
    ("/v3/cluster/member/promote", r#"{"ID":"-1"}"#),
    // Maintenance calls. An alarm is raised with enum numbers, and disarmed with enum names.
    ("/v3/maintenance/alarm", "{}"),
    (
        "/v3/maintenance/alarm",
        r#"{"action":"GET","alarm":"NOSPACE"}"#,
    ),
    (
        "/v3/maintenance/alarm",
        r#"{"action":1,"memberID":"5","alarm":1}"#,
    ),
    (
        "/v3/maintenance/alarm",
        r#"{"action":"DEACTIVATE","memberID":"5","alarm":"NOSPACE"}"#,
    ),
    ("/v3/maintenance/hashkv", r#"{"revision":"400"}"#),
    ("/v3/maintenance/transfer-leadership", r#"{"targetID":"5"}"#),
    ("/v3/maintenance/downgrade", r#"{"version":"none"}"#),
    (
        "/v3/maintenance/downgrade",
        r#"{"action":"CANCEL","version":"3.6"}"#,
    ),
    ("/v3/maintenance/defragment", "{}"),
    // Users and roles, while authentication stays disabled.
    ("/v3/auth/status", "{}"),
    ("/v3/auth/enable", "{}"),
    ("/v3/auth/disable", "{}"),
    ("/v3/auth/authenticate", r#"{"name":"a","password":"b"}"#),
    ("/v3/auth/user/list", ""),
    ("/v3/auth/user/get", r#"{"name":"nosuch"}"#),
    (
        "/v3/auth/user/add",
        r#"{"name":"<&>\" é\u0001","password":"p"}"#,
    ),
    ("/v3/auth/user/list", "{}"),
    (
        "/v3/auth/user/changepw",
        r#"{"name":"nosuch","password":"p"}"#,
    ),
    ("/v3/auth/user/delete", r#"{"name":"nosuch"}"#),
    ("/v3/auth/role/add", r#"{"name":"r"}"#),
    (
        "/v3/auth/role/grant",
        r#"{"name":"r","perm":{"permType":"READWRITE","key":"YQ==","range_end":"Yg=="}}"#,
    ),
    ("/v3/auth/role/get", r#"{"role":"r"}"#),
    (
        "/v3/auth/role/revoke",
        r#"{"role":"r","key":"YQ==","range_end":"Yg=="}"#,
    ),
    ("/v3/auth/role/list", "{}"),
    ("/v3/auth/role/delete", r#"{"role":"r"}"#),
    ("/v3/auth/user/grant", r#"{"user":"nosuch","role":"r"}"#),
    ("/v3/auth/user/revoke", r#"{"name":"nosuch","role":"r"}"#),
    // Unknown paths, and paths that are not in canonical form.
    ("/v3", ""),
    ("/v3/", "{}"),
    ("/v3/kv", "{}"),
    ("/v3/kv/range/", r#"{"key":"Zm9v"}"#),
    ("/v3/kv/nothing", "{}"),
    ("//v3/kv/range", "{}"),
    ("/v3//kv/./put/../range?a=b", "{}"),
    ("/v3/kv/range?key=Zm9v", r#"{"key":"Zm9v"}"#),
    ("/nothing", "{}"),
];

#[test]
fn json_requests_match_etcd() {
    let pair = ServerPair::start(&[]);
    for (path, body) in POSTS {
        pair.compare(HttpRequest::post(path, body));
    }

    // Methods other than POST.
    for method in ["GET", "PUT", "DELETE", "PATCH", "OPTIONS"] {
        for path in [
            "/v3/kv/range",
            "/v3/watch",
            "/v3/nothing",
            "/v3",
            "//v3/kv/range",
        ] {
            pair.compare(HttpRequest::new(method, path));
        }
    }

    // The same range request, with headers that the gateway ignores or passes on to gRPC.
    let range = HttpRequest::post("/v3/kv/range", r#"{"key":"Zm9v"}"#);
    let header_sets: &[&[(&str, &str)]] = &[
        &[("Content-Type", "application/json")],
        &[("Content-Type", "text/plain"), ("Accept", "text/html")],
        &[("Content-Type", "application/x-www-form-urlencoded")],
        &[("Authorization", "nonsense.1")],
        &[("Authorization", "Bearer nonsense.1")],
        &[("Origin", "http://a.example:80"), ("Cookie", "token=a")],
        &[("Grpc-Metadata-hasleader", "true")],
        &[("Grpc-Metadata-Content-Type", "text/plain")],
        &[("Grpc-Timeout", "10S")],
        &[("Grpc-Timeout", "nonsense")],
        &[("Host", "else.example")],
    ];
    for headers in header_sets {
        pair.compare(range.with_headers(headers));
    }
}

/// The values in these responses differ between the servers, so only field names and types are compared.
#[test]
fn varying_responses_have_same_fields() {
    let pair = ServerPair::start(&[]);
    pair.compare_post("/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#);
    for (path, body) in [
        ("/v3/maintenance/status", "{}"),
        ("/v3/maintenance/hash", "{}"),
        ("/v3/lease/grant", r#"{"TTL":600}"#),
    ] {
        let [etcd, cairn] = pair.ports().map(|port| {
            let response = HttpRequest::post(path, body).send(port);
            assert_eq!(response.status, 200, "{path} {response:?}");
            let json: Value = serde_json::from_str(&response.body).unwrap();
            shape(&json)
        });
        assert_eq!(cairn, etcd, "{path}");
    }
    // The hash of the keys does not vary, so this response is compared in full.
    pair.compare_post("/v3/maintenance/hashkv", "{}");
}

/// The field names and types of a JSON value, in order. The first element stands for a whole array.
fn shape(json: &Value) -> String {
    match json {
        Value::Object(fields) => {
            let fields = fields
                .iter()
                .map(|(name, json)| format!("{name}:{}", shape(json)));
            format!("{{{}}}", fields.collect::<Vec<_>>().join(","))
        }
        Value::Array(values) => format!("[{}]", values.first().map(shape).unwrap_or_default()),
        Value::String(_) => "string".to_owned(),
        Value::Number(_) => "number".to_owned(),
        Value::Bool(_) => "bool".to_owned(),
        Value::Null => "null".to_owned(),
    }
}

#[test]
fn authorization_header_authenticates_user() {
    let pair = ServerPair::start(&[]);
    // Create root, and ann with read access to the key `foo` (`Zm9v`). Then enable authentication.
    for (path, body) in [
        ("/v3/auth/user/add", r#"{"name":"root","password":"r"}"#),
        ("/v3/auth/user/add", r#"{"name":"ann","password":"a"}"#),
        ("/v3/auth/role/add", r#"{"name":"reader"}"#),
        (
            "/v3/auth/role/grant",
            r#"{"name":"reader","perm":{"key":"Zm9v"}}"#,
        ),
        ("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("/v3/auth/user/grant", r#"{"user":"ann","role":"reader"}"#),
        ("/v3/auth/enable", "{}"),
    ] {
        assert_eq!(
            pair.compare(HttpRequest::post(path, body)).status,
            200,
            "{path} {body}"
        );
    }

    // A wrong password is refused.
    let denied = pair.compare(HttpRequest::post(
        "/v3/auth/authenticate",
        r#"{"name":"ann","password":"x"}"#,
    ));
    assert_eq!(denied.status, 400);

    // Each server issues its own token, so a user has a pair of them.
    let authenticate = |body: &str| {
        pair.ports().map(|port| {
            let response = HttpRequest::post("/v3/auth/authenticate", body).send(port);
            assert_eq!(response.status, 200, "{response:?}");
            let json: Value = serde_json::from_str(&response.body).unwrap();
            json["token"].as_str().unwrap().to_owned()
        })
    };
    let ann_tokens = authenticate(r#"{"name":"ann","password":"a"}"#);
    let root_tokens = authenticate(r#"{"name":"root","password":"r"}"#);
    // Posts to both servers with `<scheme><token>` as the Authorization header, and returns the common HTTP status.
    let compare_with_scheme = |tokens: &[String; 2], scheme: &str, path: &str, body: &str| {
        let responses = [0, 1].map(|index| {
            let token = format!("{scheme}{}", tokens[index]);
            let headers = [("Authorization", token.as_str())];
            let response = HttpRequest::post(path, body)
                .with_headers(&headers)
                .send(pair.ports()[index]);
            response.normalized()
        });
        let [etcd, cairn] = responses;
        assert_eq!(cairn, etcd, "{path} {body}");
        cairn.status
    };
    let compare_as =
        |tokens: &[String; 2], path: &str, body: &str| compare_with_scheme(tokens, "", path, body);

    // ann may read the key, with a bare token or a bearer token. Only root may write it.
    let (range_path, foo_body) = ("/v3/kv/range", r#"{"key":"Zm9v"}"#);
    assert_eq!(compare_as(&ann_tokens, range_path, foo_body), 200);
    assert_eq!(
        compare_with_scheme(&ann_tokens, "Bearer ", range_path, foo_body),
        200
    );
    assert_eq!(compare_as(&ann_tokens, "/v3/kv/put", foo_body), 403);
    assert_eq!(compare_as(&root_tokens, "/v3/kv/put", foo_body), 200);

    // An invalid token gets the status 401, and a request without a token gets 400.
    let invalid_tokens = ["nonsense.1".to_owned(), "nonsense.1".to_owned()];
    let list_users = "/v3/auth/user/list";
    assert_eq!(compare_as(&invalid_tokens, range_path, foo_body), 401);
    assert_eq!(
        compare_with_scheme(&invalid_tokens, "Bearer ", list_users, "{}"),
        401
    );
    assert_eq!(
        pair.compare(HttpRequest::post(range_path, foo_body)).status,
        400
    );
    assert_eq!(
        pair.compare(HttpRequest::post(list_users, "{}")).status,
        400
    );

    // A denied watch is reported within the stream.
    for tokens in [&ann_tokens, &invalid_tokens] {
        let lines = [0, 1].map(|index| {
            let headers = [("Authorization", tokens[index].as_str())];
            let watch = r#"{"create_request":{"key":"YmFy"}}"#;
            let request = HttpRequest::post("/v3/watch", watch).with_headers(&headers);
            let mut stream = request.open(pair.ports()[index]);
            assert_eq!(stream.status, 200);
            normalized(&stream.line().unwrap())
        });
        assert_eq!(lines[1], lines[0]);
        assert!(lines[1].contains("cancel_reason"), "{}", lines[1]);
    }

    // A password change invalidates the tokens. A client that authenticates again, as APISIX does, continues.
    let new_password = r#"{"name":"ann","password":"b"}"#;
    assert_eq!(
        compare_as(&root_tokens, "/v3/auth/user/changepw", new_password),
        200
    );
    assert_eq!(compare_as(&ann_tokens, range_path, foo_body), 401);
    let root_tokens = authenticate(r#"{"name":"root","password":"r"}"#);
    let ann_tokens = authenticate(new_password);
    assert_eq!(compare_as(&ann_tokens, range_path, foo_body), 200);
    assert_eq!(compare_as(&root_tokens, "/v3/auth/disable", "{}"), 200);
}

#[test]
fn grpc_over_http_1_is_not_found() {
    let pair = ServerPair::start(&[]);
    for content_type in ["application/grpc", "application/json"] {
        let headers = [("Content-Type", content_type)];
        let request = HttpRequest::post("/etcdserverpb.KV/Range", "").with_headers(&headers);
        let [etcd, cairn] = pair.ports().map(|port| {
            let response = request.send(port);
            (response.status, response.body)
        });
        assert_eq!(cairn, etcd);
        let (status, _body) = cairn;
        assert_eq!(status, 404);
    }
}

#[test]
fn http_can_have_separate_port() {
    let folder = tempfile::tempdir().unwrap();
    let mut responses = Vec::new();
    for (kind, name) in [(Kind::Etcd, "etcd"), (Kind::Cairn, "cairn")] {
        let folder = folder.path().join(name);
        std::fs::create_dir_all(&folder).unwrap();
        let http_port = free_port();
        let flag = format!("--listen-client-http-urls=http://127.0.0.1:{http_port}");
        let server = Server::start(kind, &folder, &[&flag]);

        // etcd logs its readiness once for each port.
        let serves_both_ports = |server: &Server| {
            server
                .log()
                .matches("serving client traffic insecurely")
                .count()
                == 2
        };
        eventually("both ports are served", || serves_both_ports(&server));
        wait_for_storage_version(http_port);

        // The HTTP port serves the gateway and the version.
        let put = HttpRequest::post("/v3/kv/put", r#"{"key":"Zm9v"}"#);
        responses.push([
            put.send(http_port).normalized(),
            HttpRequest::new("GET", "/version")
                .send(http_port)
                .normalized(),
        ]);

        // gRPC is served on the gRPC port, and not on the HTTP port.
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let grpc_url = server.url().to_owned();
        let http_url = format!("http://127.0.0.1:{http_port}");
        runtime.block_on(async {
            assert!(
                e2e::client::get(&grpc_url, "foo", LINEARIZABLE)
                    .await
                    .is_some()
            );
            use proto::etcdserverpb::{RangeRequest, kv_client::KvClient};
            let mut kv = KvClient::new(e2e::client::channel(&http_url));
            assert!(
                kv.range(RangeRequest::default()).await.is_err(),
                "the HTTP port serves gRPC"
            );
        });
    }

    assert_eq!(responses[1], responses[0]);
    // HTTP requests to Cairn's gRPC port get Not Found. This is not compared: etcd's port refuses HTTP/1.1 entirely.
    let folder = folder.path().join("split");
    std::fs::create_dir_all(&folder).unwrap();
    let flag = format!("--listen-client-http-urls=http://127.0.0.1:{}", free_port());
    let server = Server::start(Kind::Cairn, &folder, &[&flag]);
    let response = HttpRequest::post("/v3/kv/put", "{}").send(port(&server));
    assert_eq!(response.status, 404, "{response:?}");
}

#[test]
fn gateway_can_be_disabled() {
    let pair = ServerPair::start(&["--enable-grpc-gateway=false"]);
    for path in ["/v3/kv/range", "/v3", "/v3/nothing"] {
        pair.compare(HttpRequest::post(path, "{}"));
    }
    pair.compare(HttpRequest::new("GET", "/health"));
}

/// This is not compared with etcd, whose gateway buffers bodies of any size.
#[test]
fn body_size_and_depth_are_limited() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &["--max-request-bytes=100000"]);
    let port = port(&server);
    // (length of the value, HTTP status, error text). The values exceed, in turn, the request limit, the limit of a
    // gRPC message, and the gateway's limit for JSON.
    for (length, status, text) in [
        (200_000, 400, "etcdserver: request is too large"),
        // The message has about 750,000 bytes. Only the first digits of its size are checked.
        (1_000_000, 429, "grpc: received message larger than max (75"),
        (8_000_000, 429, "bytes of JSON"),
    ] {
        let body = format!(r#"{{"key":"Zm9v","value":"{}"}}"#, "A".repeat(length));
        let response = HttpRequest::post("/v3/kv/put", &body).send(port);
        assert_eq!(response.status, status, "{length} {response:?}");
        assert!(response.body.contains(text), "{length} {response:?}");
    }

    // The nesting depth is limited too, both of JSON arrays and of transactions.
    let deep = format!("{{\"x\":{}", "[".repeat(20_000));
    let response = HttpRequest::post("/v3/kv/put", &deep).send(port);
    assert!(response.body.contains("exceeded max depth"), "{response:?}");
    let deep = "{\"success\":[{\"request_txn\":".repeat(200);
    let response =
        HttpRequest::post("/v3/kv/txn", &format!("{deep}{{}}{}", "}]}".repeat(200))).send(port);
    assert_eq!(response.status, 400, "{response:?}");
}
