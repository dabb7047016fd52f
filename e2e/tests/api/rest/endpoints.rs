//! The endpoints beside the JSON gateway: probes, debug variables and profiles.

use e2e::{Kind, Member, Server};
use serde_json::Value;

use super::{ServerPair, eventually, http::HttpRequest, port};

#[test]
fn probe_endpoints_match_etcd() {
    let pair = ServerPair::start(&[]);
    // Compares the responses of both servers, and returns the HTTP status.
    let compare = |method: &str, path: &str| {
        let [etcd, cairn] = pair.ports().map(|port| {
            let mut response = HttpRequest::new(method, path).send(port).normalized();
            // etcd runs its checks in any order.
            let mut lines: Vec<&str> = response.body.split_inclusive('\n').collect();
            lines.sort_unstable();
            response.body = lines.concat();
            response
        });
        assert_eq!(cairn, etcd, "{method} {path}");
        cairn.status
    };

    // Compares all health probes, and returns their HTTP statuses.
    let compared_probe_statuses = || {
        let mut statuses = Vec::new();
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
            statuses.push(compare("GET", path));
        }
        statuses
    };

    // On a healthy member every probe passes, and unknown checks are not found.
    assert!(
        compared_probe_statuses()
            .iter()
            .all(|status| [200, 404].contains(status))
    );
    // Methods other than GET.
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

    // Other paths, most of which do not exist.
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

    // Each alarm makes some probes fail with 503 until it is disarmed. An alarm may name any member ID.
    for alarm in ["NOSPACE", "CORRUPT"] {
        let raise = format!(r#"{{"action":"ACTIVATE","memberID":"5","alarm":"{alarm}"}}"#);
        let disarm = raise.replace("ACTIVATE", "DEACTIVATE");
        pair.compare_post("/v3/maintenance/alarm", &raise);
        assert!(compared_probe_statuses().contains(&503), "{alarm}");
        pair.compare_post("/v3/maintenance/alarm", &disarm);
        assert!(!compared_probe_statuses().contains(&503), "{alarm}");
    }
}

#[test]
fn probes_without_leader_match_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let responses = [Kind::Etcd, Kind::Cairn].map(|kind| {
        let folder = folder.path().join(format!("{kind:?}"));
        std::fs::create_dir_all(&folder).unwrap();
        // Kill one of two members, so that the other loses its quorum and its leader.
        let members = [Member::new(kind, "a"), Member::new(kind, "b")];
        let mut servers = Server::start_cluster(&folder, &members);
        servers[1].kill();
        let port = port(&servers[0]);

        let get = |path: &str| HttpRequest::new("GET", path).send(port).normalized();
        eventually("the leader is gone", || get("/health").status == 503);
        eventually("the health probe names the cause", || {
            get("/health").body.contains("NO LEADER")
        });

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
            // etcd runs its checks in any order.
            let mut lines: Vec<&str> = response.body.split_inclusive('\n').collect();
            lines.sort_unstable();
            response.body = lines.concat();
            (path, response)
        })
    });
    assert_eq!(responses[1], responses[0]);
}

#[test]
fn debug_vars_match_etcd() {
    let pair = ServerPair::start(&[]);
    let [(etcd_headers, etcd_vars), (cairn_headers, cairn_vars)] = pair.ports().map(|port| {
        let response = HttpRequest::new("GET", "/debug/vars")
            .send(port)
            .normalized();
        assert_eq!(response.status, 200);
        let json: Value = serde_json::from_str(&response.body).unwrap();
        (response.headers, json)
    });

    assert_eq!(cairn_headers, etcd_headers);
    let names =
        |json: &Value| -> Vec<String> { json.as_object().unwrap().keys().cloned().collect() };
    assert_eq!(names(&cairn_vars), names(&etcd_vars));
    // Memory statistics differ between the servers, but Cairn's must be plausible: more than 1 MiB.
    assert!(cairn_vars["memstats"]["Sys"].as_u64().unwrap() > 1 << 20);
    for name in ["id", "lead", "raftState"] {
        let status_field = |json: &Value| json["raft.status"][name].clone();
        assert_eq!(
            status_field(&cairn_vars),
            status_field(&etcd_vars),
            "{name}"
        );
    }
}

#[test]
fn cpu_profile_is_readable_by_pprof() {
    let pair = ServerPair::start(&["--enable-pprof"]);
    let [_, cairn_port] = pair.ports();
    // An unknown profile gets the same response as from etcd.
    pair.compare(HttpRequest::new("GET", "/debug/pprof/nothing"));

    // Keep the server busy while it is profiled.
    let writer = std::thread::spawn(move || {
        for _ in 0..300 {
            HttpRequest::post("/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#).send(cairn_port);
        }
    });
    let (headers, profile) = HttpRequest::new("GET", "/debug/pprof/profile?seconds=2")
        .open(cairn_port)
        .read_headers_and_body();
    writer.join().unwrap();
    assert_eq!(headers["content-type"], "application/octet-stream");

    let text = top_functions(&profile);
    assert!(
        text.contains("Type: cpu") && text.contains("Duration: 2s"),
        "{text}"
    );
    // Only the table's heading is checked, because the sampled functions depend on the machine's load.
    assert!(text.contains("flat%"), "{text}");
}

/// The top functions of a profile, according to Go's pprof.
fn top_functions(profile: &[u8]) -> String {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("profile");
    std::fs::write(&file, profile).unwrap();
    let output = std::process::Command::new(e2e::tool("pprof"))
        .args(["-top", "-nodecount=500"])
        .arg(&file)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn heap_profiles_are_readable_by_pprof() {
    let pair = ServerPair::start(&["--enable-pprof"]);
    let [_, cairn_port] = pair.ports();
    // Allocate enough memory for many samples. The profiler takes one for every half megabyte.
    let value = "YmFy".repeat(50_000);
    for _ in 0..50 {
        let body = format!(r#"{{"key":"Zm9v","value":"{value}"}}"#);
        HttpRequest::post("/v3/kv/put", &body).send(cairn_port);
    }

    for (path, type_line) in [
        ("/debug/pprof/heap", "Type: inuse_space"),
        ("/debug/pprof/allocs", "Type: alloc_space"),
    ] {
        let (headers, profile) = HttpRequest::new("GET", path)
            .open(cairn_port)
            .read_headers_and_body();
        assert_eq!(headers["content-type"], "application/octet-stream");
        let text = top_functions(&profile);
        assert!(text.contains(type_line) && text.contains("flat%"), "{text}");
        // The allocator's own frames must be removed from the stacks, or they would hide all other functions.
        assert!(!text.contains("_rjem_"), "{text}");
        // The gateway has decoded 10 MB.
        assert!(path.ends_with("heap") || text.contains("rest::"), "{text}");
    }

    // The text form of the heap profile is not supported.
    let refused = HttpRequest::new("GET", "/debug/pprof/heap?debug=1").send(cairn_port);
    assert_eq!(refused.status, 400);
}
