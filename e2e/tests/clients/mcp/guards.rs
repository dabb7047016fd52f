//! What `cairn mcp` refuses: invalid flags and arguments, keys outside its prefix, and unknown hosts and origins.

use e2e::{Kind, Process};
use serde_json::{Value, json};

use super::harness::{Fixture, field_of_each, finish_call, on_etcd_and_cairn, request, tool_call};

#[test]
fn invalid_flags_are_refused_before_listening() {
    let folder = tempfile::tempdir().unwrap();
    // The rows with a public address name missing certificate files, so they cannot listen even if a check is broken.
    let tls = "--cert-file=missing.crt --key-file=missing.key";
    // (flags, expected error text)
    for (flags, expected) in [
        ("--nonsense", "unknown flag: --nonsense"),
        ("start", "unexpected argument"),
        ("--prefix=", "must end with a slash"),
        ("--require-user", "also give --listen-addr"),
        ("--caller-id=a --listen-addr=127.0.0.1:0", "is for stdio"),
        ("--secret-file=secret", "also give --listen-addr"),
        (
            "--listen-addr=127.0.0.1:0 --secret-file=secret --require-user",
            "only one kind of login",
        ),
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
        assert_eq!(process.wait_for_exit().code(), Some(1), "{flags}");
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
    let with_field = |mut base: Value, name: &str, value: Value| {
        base[name] = value;
        base
    };
    // These build a row of the table below: a valid call in which the argument `name` has an invalid value.
    let claim = |name, value| {
        (
            "claim",
            with_field(json!({"name": "n", "holder": "a"}), name, value),
            name,
        )
    };
    let write = |name, value| {
        let base = json!({"key": "k", "value": "!", "if_revision": 0});
        ("write", with_field(base, name, value), name)
    };

    // (tool, arguments, text that the error must contain). Limits are exceeded by one: 512 bytes for a holder, 300
    // seconds for a wait, 64 KiB for a value.
    for (tool, arguments, expected_text) in [
        claim("name", json!("")),
        claim("holder", json!("a".repeat(513))),
        claim("ttl_seconds", json!(0)),
        claim("wait_seconds", json!(301)),
        claim("idempotency_key", json!("1")), // Too short.
        claim("ttl", json!(5)),               // The argument is called `ttl_seconds`.
        write("key", json!("a\u{0}")),
        write("value", json!("v".repeat((64 << 10) + 1))),
        write("if_revision", json!(-1)),
        write("fence", json!({"name": "free", "token": 0})),
        // The value "!" is not base64.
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
        let error = fixture
            .mcp
            .expect_error("invalid_argument", tool, arguments);
        assert!(
            error["message"].as_str().unwrap().contains(expected_text),
            "{error}"
        );
    }
    assert!(fixture.store.list("mcp/").is_empty());
}

#[test]
fn tools_cannot_escape_prefix() {
    on_etcd_and_cairn(&["--prefix=team/"], |fixture| {
        let mcp = &fixture.mcp;
        let store = &fixture.store;
        // Another client owns a lease with one key inside the prefix `team/` and two outside. `team0` sorts next.
        let lease = store.grant(600);
        let revision = store.put(&["secret", "team0", "team/other"], b"v", lease);
        let claim = mcp.expect_success(
            "claim",
            json!({"name": "n", "holder": "a", "ttl_seconds": 600}),
        );
        // A forged handle, `claims:<lease>:<revision>:<name>`, can neither renew nor revoke that lease.
        for (name, revision) in [("n", &claim["token"]), ("../../secret", &json!(revision))] {
            let forged = json!({"handle": format!("claims:{lease:x}:{revision}:{name}")});
            mcp.expect_error("lost", "renew", forged.clone());
            assert_eq!(mcp.expect_success("release", forged)["released"], false);
        }

        // An instance with another prefix does not accept a real handle.
        let other = fixture.add_mcp_instance(&["--prefix=other/"]);
        other.expect_error("lost", "renew", json!({"handle": claim["handle"]}));

        // Releasing a claim that is attached to the other client's lease must leave that lease's other keys alone.
        let revision = store.put(&["team/claims/shared"], b"b", lease);
        let shared = json!({"handle": format!("claims:{lease:x}:{revision}:shared")});
        mcp.expect_error("permission_denied", "renew", shared.clone());
        mcp.expect_success("release", shared);
        assert_eq!(store.list("secret").len(), 1);

        // `..` in a key is ordinary text, and leads neither to the claims nor out of the prefix.
        mcp.create_key("../claims/m", "forged");
        let list = |space| {
            field_of_each(
                &mcp.expect_success("list", json!({"space": space}))["entries"],
                "key",
            )
        };
        assert_eq!(
            (list("claims"), list("keys")),
            (json!(["n"]), json!(["../claims/m"]))
        );
        assert_eq!(
            mcp.expect_success("read", json!({"key": "../../secret"}))["found"],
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
    // (extra header, expected HTTP status)
    for (header, status) in [
        ("Host: other.test", 403),
        ("Host: mcp.test:443", 200),
        ("Host: localhost", 200),
        ("Origin: https://other.test", 403),
        ("Origin: https://app.test:8443", 403),
        ("Origin: http://localhost:1", 403),
        ("Origin: null", 403),
        ("Origin: https://app.test", 200),
        ("Authorization: Bearer token", 401), // This is not the secret.
    ] {
        assert_eq!(
            fixture.mcp.post_for_status(&list, &[header]),
            status,
            "{header}"
        );
    }

    // An oversized body is refused.
    let large = tool_call("read", json!({"key": "k".repeat(512 << 10)}));
    assert_eq!(fixture.mcp.post_for_status(&large, &[]), 413);

    // Unless deletions are allowed, the `delete` tool is not listed, and a call to it names the missing flag.
    let (_, tool_list) = fixture.mcp.post(&list, &[]);
    assert!(!tool_list.contains("\"name\":\"delete\""));
    let revision = fixture.mcp.create_key("k", "v");
    let delete = json!({"key": "k", "if_revision": revision, "confirm": true});
    let (_, refusal) = fixture.mcp.post(&tool_call("delete", delete), &[]);
    assert!(refusal.contains("--allow-delete"), "{refusal}");
}

#[test]
#[ignore = "opens more than a thousand connections: make full SHARD=mcp"]
fn excess_waits_are_refused_without_blocking_others() {
    // Raise this process's limit of open files.
    let open_files = rustix::process::Resource::Nofile;
    let mut limits = rustix::process::getrlimit(open_files);
    limits.current = limits.maximum;
    rustix::process::setrlimit(open_files, limits).unwrap();

    // An instance serves at most 1024 waits. One more is refused, but a write still works and ends them all.
    let fixture = Fixture::start(Kind::Cairn, &[]);
    let wait_arguments = json!({"after_revision": 1, "wait_seconds": 300});
    let waits: Vec<_> = (0..1024)
        .map(|_| fixture.mcp.begin_call("wait", wait_arguments.clone()))
        .collect();
    fixture.store.wait_for_watchers(waits.len());
    assert_eq!(
        fixture.mcp.expect_error("busy", "wait", wait_arguments)["retry_after_ms"],
        1000
    );
    fixture.mcp.create_key("k", "v");
    for waiting in waits {
        assert_eq!(finish_call(waiting).unwrap()["changes"][0]["key"], "k");
    }
}
