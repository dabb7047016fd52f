//! Wrong flags and arguments, the prefix, and the checks of HTTP requests.

use e2e::{Kind, Process};
use serde_json::{Value, json};

use super::harness::{Fixture, column, finish_call, on_both_stores, request, tool_call};

#[test]
fn invalid_flags_are_refused_before_listening() {
    let folder = tempfile::tempdir().unwrap();
    // The certificate files do not exist, so none of these could listen even without its check.
    let tls = "--cert-file=missing.crt --key-file=missing.key";
    for (flags, expected) in [
        ("--nonsense", "unknown flag: --nonsense"),
        ("start", "unexpected argument"),
        ("--prefix=", "must end with a slash"),
        ("--require-user", "also give --listen-addr"),
        ("--caller-id=a --listen-addr=127.0.0.1:0", "is for stdio"),
        ("--listen-addr=2390", "an IP address and a port"),
        ("--endpoints=nothing", "names no member"),
        (
            &format!("--listen-addr=0.0.0.0:0 {tls}"),
            "--require-user (passwords of etcd users)",
        ),
        (
            &format!("--listen-addr=:0 {tls} --require-user"),
            "--allowed-hosts",
        ),
        (&format!("--listen-addr=127.0.0.1:0 {tls}"), "missing.crt"),
    ] {
        let arguments: Vec<&str> = ["mcp"].into_iter().chain(flags.split(' ')).collect();
        let mut process = Process::cairn(&folder.path().join("log"), &arguments, &[]);
        assert_eq!(process.wait_end().code(), Some(1), "{flags}");
        assert!(
            process.log().contains(expected),
            "{flags}: {}",
            process.log()
        );
    }
}

#[test]
fn invalid_arguments_are_named_in_errors() {
    let fixture = Fixture::start(Kind::Cairn, &[]);
    let with = |mut base: Value, name: &str, value: Value| {
        base[name] = value;
        base
    };
    let claim = |name, value| {
        (
            "claim",
            with(json!({"name": "n", "holder": "a"}), name, value),
            name,
        )
    };
    let write = |name, value| {
        let base = json!({"key": "k", "value": "!", "if_revision": 0});
        ("write", with(base, name, value), name)
    };

    // The tool, its arguments, and a text that the error must contain.
    for (tool, arguments, expected_text) in [
        claim("name", json!("")),
        claim("holder", json!("a".repeat(513))),
        claim("ttl_seconds", json!(0)),
        claim("wait_seconds", json!(301)),
        claim("idempotency_key", json!("1")),
        claim("ttl", json!(5)),
        write("key", json!("a\u{0}")),
        write("value", json!("v".repeat((64 << 10) + 1))),
        write("if_revision", json!(-1)),
        write("fence", json!({"name": "free", "token": 0})),
        ("write", write("encoding", json!("base64")).1, "base64"),
        ("write", json!({"key": "k", "value": ""}), "if_revision"),
        ("read", json!({"key": "k", "space": "requests"}), "requests"),
        ("list", json!({"limit": 0}), "limit"),
        ("list", json!({"cursor": "?"}), "cursor"),
        (
            "wait",
            json!({"after_revision": 1, "key": "a", "prefix": "a"}),
            "not both",
        ),
        ("renew", json!({"handle": "claims:0:0:n"}), "handle"),
        (
            "register",
            json!({"service": "a/b", "address": "c"}),
            "slash",
        ),
    ] {
        let error = fixture.mcp.fails("invalid_argument", tool, arguments);
        assert!(
            error["message"].as_str().unwrap().contains(expected_text),
            "{error}"
        );
    }
    assert!(fixture.store.list("mcp/").is_empty());
}

#[test]
fn tools_cannot_escape_prefix() {
    on_both_stores(&["--prefix=team/"], |fixture| {
        let mcp = &fixture.mcp;
        let store = &fixture.store;
        let lease = store.grant(600);
        let revision = store.put(&["secret", "team0", "team/other"], b"v", lease);
        let claim = mcp.ok(
            "claim",
            json!({"name": "n", "holder": "a", "ttl_seconds": 600}),
        );
        for (name, revision) in [("n", &claim["token"]), ("../../secret", &json!(revision))] {
            let invented = json!({"handle": format!("claims:{lease:x}:{revision}:{name}")});
            mcp.fails("lost", "renew", invented.clone());
            assert_eq!(mcp.ok("release", invented)["released"], false);
        }
        let other = fixture.add_instance(&["--prefix=other/"]);
        other.fails("lost", "renew", json!({"handle": claim["handle"]}));

        // A claim that another client has attached to its own lease.
        let revision = store.put(&["team/claims/shared"], b"b", lease);
        let shared = json!({"handle": format!("claims:{lease:x}:{revision}:shared")});
        mcp.fails("permission_denied", "renew", shared.clone());
        mcp.ok("release", shared);
        assert_eq!(store.list("secret").len(), 1);

        mcp.create("../claims/m", "forged");
        let list = |space| column(&mcp.ok("list", json!({"space": space}))["entries"], "key");
        assert_eq!(
            (list("claims"), list("keys")),
            (json!(["n"]), json!(["../claims/m"]))
        );
        assert_eq!(
            mcp.ok("read", json!({"key": "../../secret"}))["found"],
            false
        );
    });
}

#[test]
fn http_requests_are_checked() {
    let flags = [
        "--allowed-hosts=mcp.test",
        "--allowed-origins=https://app.test",
    ];
    let fixture = Fixture::start(Kind::Cairn, &flags);
    let list = request("tools/list", json!({}));
    for (header, status) in [
        ("Host: other.test", 403),
        ("Host: mcp.test:443", 200),
        ("Host: localhost", 200),
        ("Origin: https://other.test", 403),
        ("Origin: https://app.test:8443", 403),
        ("Origin: http://localhost:1", 403),
        ("Origin: null", 403),
        ("Origin: https://app.test", 200),
        ("Authorization: Bearer token", 401),
    ] {
        assert_eq!(fixture.mcp.post(&list, &[header]).0, status, "{header}");
    }
    let large = tool_call("read", json!({"key": "k".repeat(512 << 10)}));
    assert_eq!(fixture.mcp.post(&large, &[]).0, 413);

    assert!(
        !fixture
            .mcp
            .post(&list, &[])
            .1
            .contains("\"name\":\"delete\"")
    );
    let revision = fixture.mcp.create("k", "v");
    let delete = json!({"key": "k", "if_revision": revision, "confirm": true});
    let (_, refusal) = fixture.mcp.post(&tool_call("delete", delete), &[]);
    assert!(refusal.contains("--allow-delete"), "{refusal}");
}

#[test]
#[ignore = "opens more than a thousand connections: make full SHARD=mcp"]
fn excess_waits_are_refused_without_blocking_others() {
    let limit = rustix::process::Resource::Nofile;
    let mut files = rustix::process::getrlimit(limit);
    files.current = files.maximum;
    rustix::process::setrlimit(limit, files).unwrap();
    let fixture = Fixture::start(Kind::Cairn, &[]);
    let wait = json!({"after_revision": 1, "wait_seconds": 300});
    let waits: Vec<_> = (0..1024)
        .map(|_| fixture.mcp.begin_call("wait", wait.clone()))
        .collect();
    fixture.store.wait_for_watchers(waits.len());
    assert_eq!(
        fixture.mcp.fails("busy", "wait", wait)["retry_after_ms"],
        1000
    );
    fixture.mcp.create("k", "v");
    for waiting in waits {
        assert_eq!(finish_call(waiting).unwrap()["changes"][0]["key"], "k");
    }
}
