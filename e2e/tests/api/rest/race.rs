//! Patroni's race for the leader key over REST: it reads the version, grants a lease, competes with a transaction,
//! renews the lease, and watches the key.

use e2e::{Authority, CertificateSpec, free_port, replace};
use serde_json::Value;

use crate::api::rest::{
    ServerPair,
    http::{HttpRequest, StreamingResponse, normalized},
    secured::start_plaintext_proxy,
};

/// A client that sends each request to both servers, as one user.
struct PatroniClient {
    pair: ServerPair,
    /// The values of the `Authorization` header; `None` for an anonymous client.
    tokens: Option<[String; 2]>,
}

impl PatroniClient {
    /// Sends a request to etcd and Cairn, each with its own token, and returns the responses in that order.
    fn open(&self, request: HttpRequest<'_>) -> [StreamingResponse; 2] {
        [0, 1].map(|index| {
            let token = self.tokens.as_ref().map(|tokens| tokens[index].as_str());
            let headers = token.map(|token| ("Authorization", token));
            request
                .with_headers(headers.as_slice())
                .open(self.pair.ports()[index])
        })
    }

    /// Sends a request to both servers and returns the JSON response. Status and body must be equal. The headers are
    /// not compared, because over TLS etcd adds those of its internal gRPC call.
    fn compare(&self, request: HttpRequest<'_>) -> Value {
        let [etcd, cairn] = self.open(request).map(|response| {
            let response = response.read_all().normalized();
            (response.status, response.body)
        });
        assert_eq!(cairn, etcd, "{request:?}");
        let (_, body) = &cairn;
        serde_json::from_str(body).unwrap_or_else(|_| panic!("{request:?} {cairn:?}"))
    }

    fn post_and_compare(&self, path: &str, body: &str) -> Value {
        self.compare(HttpRequest::post(path, body))
    }

    /// Authenticates, as Patroni does at its start.
    fn log_in(&mut self, body: &str) {
        let responses = self.open(HttpRequest::post("/v3/auth/authenticate", body));
        self.tokens = Some(responses.map(|response| {
            let response = response.read_all();
            let json: Value = serde_json::from_str(&response.body).unwrap();
            let token = json["token"].as_str();
            token.unwrap_or_else(|| panic!("{response:?}")).to_owned()
        }));
    }

    /// Plays both sides of a leader race, and checks each response.
    fn compete_for_leader_key(&self) {
        let version = self.compare(HttpRequest::new("GET", "/version"));
        assert!(version["etcdcluster"].as_str().unwrap() > "3.4");
        self.post_and_compare("/v3/cluster/member/list", "{}");
        self.post_and_compare("/v3/lease/grant", r#"{"TTL":30,"ID":1001}"#);
        self.post_and_compare("/v3/lease/grant", r#"{"TTL":30,"ID":1002}"#);

        // Two candidates try to create the key `leader` (`bGVhZGVy`). ann (`YW5u`) wins and bob (`Ym9i`) loses.
        let acquire = |lease: u32, candidate: &str| {
            format!(
                r#"{{"compare":[{{"target":"CREATE","create_revision":0,"key":"bGVhZGVy"}}],
                "success":[{{"request_put":{{"key":"bGVhZGVy","value":"{candidate}","lease":"{lease}"}}}}],
                "failure":[{{"request_range":{{"key":"bGVhZGVy"}}}}]}}"#
            )
        };
        let won = self.post_and_compare("/v3/kv/txn", &acquire(1001, "YW5u"));
        assert_eq!(won["succeeded"], true);
        let lost = self.post_and_compare("/v3/kv/txn", &acquire(1002, "Ym9i"));
        // The gateway omits fields that are false or zero.
        assert_eq!(lost["succeeded"], Value::Null);
        let holder = &lost["responses"][0]["response_range"]["kvs"][0];
        assert_eq!(holder["value"], "YW5u");

        // bob watches the prefix `leader`, which ends at `leades` (`bGVhZGVz`), and wins after ann's lease ends.
        let revision = holder["mod_revision"].as_str().unwrap();
        let watch = format!(
            r#"{{"create_request":{{"key":"bGVhZGVy","range_end":"bGVhZGVz","start_revision":"{revision}",
            "prev_kv":true,"progress_notify":true}}}}"#
        );
        let mut watches = self.open(HttpRequest::post("/v3/watch", &watch));
        let mut next_watch_line = || {
            let [etcd, cairn] = watches
                .each_mut()
                .map(|watch| normalized(&watch.line().unwrap()));
            assert_eq!(cairn, etcd);
            cairn
        };
        assert!(next_watch_line().contains("created"));
        assert!(next_watch_line().contains("YW5u"));

        // ann renews her lease and then revokes it, which deletes the key.
        let renewed = self.post_and_compare("/v3/lease/keepalive", r#"{"ID":1001}"#);
        assert_eq!(renewed["result"]["TTL"], "30");
        self.post_and_compare("/v3/lease/revoke", r#"{"ID":1001}"#);
        let deletion = next_watch_line();
        assert!(
            deletion.contains(r#""type":"DELETE""#) && deletion.contains("YW5u"),
            "{deletion}"
        );

        // bob (`Ym9i`) takes the key with his lease 1002, and ann can no longer renew hers.
        let won = self.post_and_compare("/v3/kv/txn", &acquire(1002, "Ym9i"));
        assert_eq!(won["succeeded"], true);
        assert!(next_watch_line().contains("Ym9i"));
        let expired = self.post_and_compare("/v3/lease/keepalive", r#"{"ID":1001}"#);
        assert_eq!(expired["result"]["TTL"], Value::Null);
    }
}

#[test]
fn patroni_leader_race_matches_etcd() {
    let pair = ServerPair::start(&[]);
    let tokens = None;
    PatroniClient { pair, tokens }.compete_for_leader_key();
}

#[test]
fn patroni_leader_race_with_tls_and_auth_matches_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Authority::new("ca");
    let bundle = folder.path().join("ca.crt");
    replace(&bundle, ca.pem().as_bytes());
    let key_files = ca.issue(folder.path(), "member", &CertificateSpec::default());

    // Both servers listen with TLS. The plain HTTP client reaches each through a port that adds TLS.
    let tls_ports = [free_port(), free_port()];
    let listen = tls_ports.map(|port| format!("--listen-client-urls=https://127.0.0.1:{port}"));
    let certificate = format!("--cert-file={}", key_files.certificate.display());
    let key = format!("--key-file={}", key_files.key.display());
    let flags = listen
        .each_ref()
        .map(|listen| [listen.as_str(), &certificate, &key]);
    let ports = tls_ports.map(|port| start_plaintext_proxy(&bundle, port));
    let pair = ServerPair::start_each(flags.each_ref().map(|flags| &flags[..]), Some(ports));

    // Allow the user ann only the prefix `leader` (`bGVhZGVy` to `bGVhZGVz` in base64), and compete as that user.
    let mut client = PatroniClient { pair, tokens: None };
    let permission = r#"{"permType":"READWRITE","key":"bGVhZGVy","range_end":"bGVhZGVz"}"#;
    for (path, body) in [
        ("/v3/auth/user/add", r#"{"name":"root","password":"r"}"#),
        ("/v3/auth/user/add", r#"{"name":"ann","password":"a"}"#),
        ("/v3/auth/role/add", r#"{"name":"racer"}"#),
        (
            "/v3/auth/role/grant",
            &format!(r#"{{"name":"racer","perm":{permission}}}"#),
        ),
        ("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("/v3/auth/user/grant", r#"{"user":"ann","role":"racer"}"#),
        ("/v3/auth/enable", "{}"),
    ] {
        let response = client.post_and_compare(path, body);
        assert!(response["header"].is_object(), "{path} {response}");
    }

    client.log_in(r#"{"name":"ann","password":"a"}"#);
    client.compete_for_leader_key();
}
