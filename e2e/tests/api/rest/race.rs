//! Patroni's race for the leader key over REST: it reads the version, grants a lease, competes with a transaction,
//! renews the lease, and watches the key.

use e2e::{Authority, Issue, free_port, replace};
use serde_json::Value;

use crate::api::rest::{
    Pair,
    http::{HttpRequest, Stream, comparable},
    secured::plain_port,
};

/// Both servers, seen by the user whose tokens these are.
struct Racer {
    pair: Pair,
    /// The values of the `Authorization` header; `None` for an anonymous client.
    tokens: Option<[String; 2]>,
}

impl Racer {
    fn open(&self, ask: HttpRequest<'_>) -> [Stream; 2] {
        [0, 1].map(|at| {
            let token = self.tokens.as_ref().map(|tokens| tokens[at].as_str());
            let headers = token.map(|token| ("Authorization", token));
            ask.with(headers.as_slice()).open(self.pair.ports()[at])
        })
    }

    /// Sends a request to both servers and returns the JSON response, which must be equal. Over TLS, etcd adds the
    /// headers of its internal gRPC call.
    fn ask(&self, ask: HttpRequest<'_>) -> Value {
        let [etcd, cairn] = self.open(ask).map(|answer| {
            let answer = answer.whole().comparable();
            (answer.status, answer.body)
        });
        assert_eq!(cairn, etcd, "{ask:?}");
        serde_json::from_str(&cairn.1).unwrap_or_else(|_| panic!("{ask:?} {cairn:?}"))
    }

    fn post(&self, path: &str, body: &str) -> Value {
        self.ask(HttpRequest::post(path, body))
    }

    /// Authenticates, as Patroni does at its start.
    fn log_in(&mut self, body: &str) {
        let answers = self.open(HttpRequest::post("/v3/auth/authenticate", body));
        self.tokens = Some(answers.map(|answer| {
            let answer = answer.whole();
            let json: Value = serde_json::from_str(&answer.body).unwrap();
            let token = json["token"].as_str();
            token.unwrap_or_else(|| panic!("{answer:?}")).to_owned()
        }));
    }

    fn race(&self) {
        let version = self.ask(HttpRequest::of("GET", "/version"));
        assert!(version["etcdcluster"].as_str().unwrap() > "3.4");
        self.post("/v3/cluster/member/list", "{}");
        self.post("/v3/lease/grant", r#"{"TTL":30,"ID":1001}"#);
        self.post("/v3/lease/grant", r#"{"TTL":30,"ID":1002}"#);
        let race = |lease: u32, candidate: &str| {
            format!(
                r#"{{"compare":[{{"target":"CREATE","create_revision":0,"key":"bGVhZGVy"}}],
                "success":[{{"request_put":{{"key":"bGVhZGVy","value":"{candidate}","lease":"{lease}"}}}}],
                "failure":[{{"request_range":{{"key":"bGVhZGVy"}}}}]}}"#
            )
        };
        let won = self.post("/v3/kv/txn", &race(1001, "YW5u"));
        assert_eq!(won["succeeded"], true);
        let lost = self.post("/v3/kv/txn", &race(1002, "Ym9i"));
        assert_eq!(lost["succeeded"], Value::Null);
        let holder = &lost["responses"][0]["response_range"]["kvs"][0];
        assert_eq!(holder["value"], "YW5u");
        let revision = holder["mod_revision"].as_str().unwrap();
        let watch = format!(
            r#"{{"create_request":{{"key":"bGVhZGVy","range_end":"bGVhZGVz","start_revision":"{revision}",
            "prev_kv":true,"progress_notify":true}}}}"#
        );
        let mut watches = self.open(HttpRequest::post("/v3/watch", &watch));
        let mut next = || {
            let lines = watches
                .each_mut()
                .map(|watch| comparable(&watch.line().unwrap()));
            assert_eq!(lines[1], lines[0]);
            lines[1].clone()
        };
        assert!(next().contains("created"));
        assert!(next().contains("YW5u"));
        let renewed = self.post("/v3/lease/keepalive", r#"{"ID":1001}"#);
        assert_eq!(renewed["result"]["TTL"], "30");
        self.post("/v3/lease/revoke", r#"{"ID":1001}"#);
        let gone = next();
        assert!(
            gone.contains(r#""type":"DELETE""#) && gone.contains("YW5u"),
            "{gone}"
        );
        let won = self.post("/v3/kv/txn", &race(1002, "Ym9i"));
        assert_eq!(won["succeeded"], true);
        assert!(next().contains("Ym9i"));
        let expired = self.post("/v3/lease/keepalive", r#"{"ID":1001}"#);
        assert_eq!(expired["result"]["TTL"], Value::Null);
    }
}

#[test]
fn a_leader_race_over_rest_goes_as_with_etcd() {
    let (pair, tokens) = (Pair::start(&[]), None);
    Racer { pair, tokens }.race();
}

#[test]
fn a_users_leader_race_over_tls_goes_as_with_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Authority::new("ca");
    let bundle = folder.path().join("ca.crt");
    replace(&bundle, ca.pem().as_bytes());
    let shown = ca.issue(folder.path(), "member", &Issue::default());
    let secured = [free_port(), free_port()];
    let listen = secured.map(|port| format!("--listen-client-urls=https://127.0.0.1:{port}"));
    let certificate = format!("--cert-file={}", shown.certificate.display());
    let key = format!("--key-file={}", shown.key.display());
    let flags = listen
        .each_ref()
        .map(|listen| [listen.as_str(), &certificate, &key]);
    let ports = secured.map(|port| plain_port(&bundle, port));
    let pair = Pair::start_each(flags.each_ref().map(|flags| &flags[..]), Some(ports));
    let mut racer = Racer { pair, tokens: None };
    let leader = r#"{"permType":"READWRITE","key":"bGVhZGVy","range_end":"bGVhZGVz"}"#;
    for (path, body) in [
        ("/v3/auth/user/add", r#"{"name":"root","password":"r"}"#),
        ("/v3/auth/user/add", r#"{"name":"ann","password":"a"}"#),
        ("/v3/auth/role/add", r#"{"name":"racer"}"#),
        (
            "/v3/auth/role/grant",
            &format!(r#"{{"name":"racer","perm":{leader}}}"#),
        ),
        ("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("/v3/auth/user/grant", r#"{"user":"ann","role":"racer"}"#),
        ("/v3/auth/enable", "{}"),
    ] {
        let done = racer.post(path, body);
        assert!(done["header"].is_object(), "{path} {done}");
    }
    racer.log_in(r#"{"name":"ann","password":"a"}"#);
    racer.race();
}
