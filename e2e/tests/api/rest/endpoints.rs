//! The endpoints beside the JSON gateway: probes, debug variables and profiles.

use e2e::{Kind, Member, Server};
use serde_json::Value;

use super::{ServerPair, eventually, http::HttpRequest, port};

#[test]
fn probe_endpoints_match_etcd() {
    let pair = ServerPair::start(&[]);
    let compare = |method: &str, path: &str| {
        let [etcd, cairn] = pair.ports().map(|port| {
            let mut response = HttpRequest::new(method, path).send(port).comparable();
            // etcd runs its checks in any order.
            let mut lines: Vec<&str> = response.body.split_inclusive('\n').collect();
            lines.sort_unstable();
            response.body = lines.concat();
            response
        });
        assert_eq!(cairn, etcd, "{method} {path}");
        cairn.status
    };

    let compare_probes = || {
        let mut found = Vec::new();
        for path in [
            "/health",
            "/health?serializable=true",
            "/health?exclude=NOSPACE",
            "/health?exclude=NOSPACE&exclude=CORRUPT&exclude=",
            "/livez",
            "/livez?verbose",
            "/livez?exclude=serializable_read&verbose",
            "/readyz",
            "/readyz?verbose",
            "/readyz?verbose=false&exclude=data_corruption&exclude=nonsense",
            "/livez/serializable_read",
            "/readyz/data_corruption",
            "/readyz/data_corruption?verbose&exclude=data_corruption",
            "/readyz/linearizable_read?verbose",
            "/readyz/non_learner",
            "/readyz/nothing",
            "/livez/non_learner",
            "/livez/",
        ] {
            found.push(compare("GET", path));
        }
        found
    };

    assert!(
        compare_probes()
            .iter()
            .all(|status| [200, 404].contains(status))
    );
    for path in [
        "/health",
        "/livez",
        "/readyz",
        "/readyz/non_learner",
        "/version",
        "/debug/vars",
    ] {
        for method in ["POST", "HEAD", "PUT", "OPTIONS"] {
            compare(method, path);
        }
    }

    for path in [
        "/",
        "/nothing",
        "/version",
        "/v2/keys",
        "/config/local/log",
        "//version?a=b",
    ] {
        compare("GET", path);
    }

    for alarm in ["NOSPACE", "CORRUPT"] {
        let raise = format!(r#"{{"action":"ACTIVATE","memberID":"5","alarm":"{alarm}"}}"#);
        let disarm = raise.replace("ACTIVATE", "DEACTIVATE");
        pair.json("/v3/maintenance/alarm", &raise);
        assert!(compare_probes().contains(&503), "{alarm}");
        pair.json("/v3/maintenance/alarm", &disarm);
        assert!(!compare_probes().contains(&503), "{alarm}");
    }
}

#[test]
fn probes_without_leader_match_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let output = [Kind::Etcd, Kind::Cairn].map(|kind| {
        let folder = folder.path().join(format!("{kind:?}"));
        std::fs::create_dir_all(&folder).unwrap();
        let members = [Member::new(kind, "a"), Member::new(kind, "b")];
        let mut servers = Server::found(&folder, &members);
        servers[1].kill();
        let port = port(&servers[0]);

        let get = |path: &str| HttpRequest::new("GET", path).send(port).comparable();
        eventually("the leader is gone", || get("/health").status == 503);
        eventually("it says why", || get("/health").body.contains("NO LEADER"));

        let paths = [
            "/health",
            "/health?serializable=true",
            "/livez",
            "/readyz?exclude=linearizable_read&verbose",
            "/readyz/serializable_read",
            "/readyz/linearizable_read",
        ];
        paths.map(|path| {
            let mut response = get(path);
            let mut lines: Vec<&str> = response.body.split_inclusive('\n').collect();
            lines.sort_unstable();
            response.body = lines.concat();
            (path, response)
        })
    });
    assert_eq!(output[1], output[0]);
}

#[test]
fn debug_vars_match_etcd() {
    let pair = ServerPair::start(&[]);
    let [etcd, cairn] = pair.ports().map(|port| {
        let response = HttpRequest::new("GET", "/debug/vars")
            .send(port)
            .comparable();
        assert_eq!(response.status, 200);
        let json: Value = serde_json::from_str(&response.body).unwrap();
        (response.headers, json)
    });

    assert_eq!(cairn.0, etcd.0);
    let names =
        |json: &Value| -> Vec<String> { json.as_object().unwrap().keys().cloned().collect() };
    assert_eq!(names(&cairn.1), names(&etcd.1));
    assert!(cairn.1["memstats"]["Sys"].as_u64().unwrap() > 1 << 20);
    for name in ["id", "lead", "raftState"] {
        let status_field = |json: &Value| json["raft.status"][name].clone();
        assert_eq!(status_field(&cairn.1), status_field(&etcd.1), "{name}");
    }
}

#[test]
fn cpu_profile_is_readable_by_pprof() {
    let pair = ServerPair::start(&["--enable-pprof"]);
    let [_, port] = pair.ports();
    pair.compare(HttpRequest::new("GET", "/debug/pprof/nothing"));

    let writer = std::thread::spawn(move || {
        for _ in 0..300 {
            HttpRequest::post("/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#).send(port);
        }
    });
    let (headers, profile) = HttpRequest::new("GET", "/debug/pprof/profile?seconds=2")
        .open(port)
        .bytes();
    writer.join().unwrap();
    assert_eq!(headers["content-type"], "application/octet-stream");

    let text = top_functions(&profile);
    assert!(
        text.contains("Type: cpu") && text.contains("Duration: 2s"),
        "{text}"
    );
    // Which functions are sampled depends on the machine's load.
    assert!(text.contains("flat%"), "{text}");
}

/// The top functions of a profile, according to Go's pprof.
fn top_functions(profile: &[u8]) -> String {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("profile");
    std::fs::write(&file, profile).unwrap();
    let output = std::process::Command::new("go")
        .args(["tool", "pprof", "-top", "-nodecount=500"])
        .arg(&file)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn heap_profiles_are_readable_by_pprof() {
    let pair = ServerPair::start(&["--enable-pprof"]);
    let [_, port] = pair.ports();
    // Enough for many samples: one is taken every half megabyte.
    let value = "YmFy".repeat(50_000);
    for _ in 0..50 {
        let body = format!(r#"{{"key":"Zm9v","value":"{value}"}}"#);
        HttpRequest::post("/v3/kv/put", &body).send(port);
    }

    for (path, kind) in [
        ("/debug/pprof/heap", "Type: inuse_space"),
        ("/debug/pprof/allocs", "Type: alloc_space"),
    ] {
        let (headers, profile) = HttpRequest::new("GET", path).open(port).bytes();
        assert_eq!(headers["content-type"], "application/octet-stream");
        let text = top_functions(&profile);
        assert!(text.contains(kind) && text.contains("flat%"), "{text}");
        // The allocator's own functions would hide all others.
        assert!(!text.contains("prof_backtrace"), "{text}");
    }

    let refused = HttpRequest::new("GET", "/debug/pprof/heap?debug=1").send(port);
    assert_eq!(refused.status, 400);
}
