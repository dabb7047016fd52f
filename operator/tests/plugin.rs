//! The kubectl plugin as a process, without Kubernetes. `e2e/tests/kubernetes/operator/plugin.rs` runs it on a real one.

use std::{
    fs, io,
    os::unix::process::CommandExt,
    sync::{Arc, Mutex},
};

use axum::{Json, Router, extract::State, http::StatusCode, routing::get};
use e2e::HttpProxy;
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tokio::{net::TcpListener, process::Command};

/// The operator's program, started under `name` as if through a link of that name.
fn program_started_as(name: &str, arguments: &[&str]) -> std::process::Command {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_cairn-operator"));
    command
        .arg0(name)
        .args(arguments)
        .env_clear()
        .env("KUBECONFIG", "/nonexistent/kubeconfig");
    command
}

#[test]
fn program_name_selects_the_plugin() {
    // The name of the program, its arguments, and a part of its output. ":4" ends a list of completions for kubectl.
    let cases: [(&str, &[&str], &str); 6] = [
        ("/bin/kubectl-cairn", &["--help"], "Usage: kubectl cairn"),
        ("cairn-operator", &["kubectl", "--help"], "move-leader"),
        (
            "cairn-operator",
            &["kubectl", "-n", "prod", "explain", "NoSpace"],
            "What to do",
        ),
        ("kubectl-cairn", &["completion", "bash"], "move-leader"),
        (
            "kubectl_complete-cairn",
            &["explain", "db", "QuorumL"],
            "QuorumLost\n:4\n",
        ),
        // A failed lookup offers no completion, only the directive ":4" that ends the list.
        ("kubectl_complete-cairn", &["status", ""], ":4\n"),
    ];

    for (name, arguments, expected) in cases {
        let output = program_started_as(name, arguments).output().unwrap();
        let is_expected = String::from_utf8_lossy(&output.stdout).contains(expected);
        assert!(
            is_expected && output.stderr.is_empty(),
            "{arguments:?}: {output:?}"
        );
    }
}

#[test]
fn a_closed_pipe_is_no_error() {
    for arguments in [["explain", "Stalled"], ["completion", "zsh"]] {
        let (reader, writer) = io::pipe().unwrap();
        drop(reader);
        let output = program_started_as("kubectl-cairn", &arguments)
            .stdout(writer)
            .output()
            .unwrap();
        assert!(
            output.status.success() && output.stderr.is_empty(),
            "{output:?}"
        );
    }
}

/// A kubeconfig with the context `test` for this cluster.
fn write_kubeconfig(cluster: &Value) -> NamedTempFile {
    let kubeconfig = NamedTempFile::new().unwrap();
    let config = json!({
        "apiVersion": "v1", "kind": "Config",
        "clusters": [{ "name": "test", "cluster": cluster }],
        "users": [{ "name": "test", "user": {} }],
        "contexts": [
            { "name": "test", "context": { "cluster": "test", "user": "test", "namespace": "prod" } },
        ],
    });
    fs::write(&kubeconfig, config.to_string()).unwrap();
    kubeconfig
}

#[tokio::test]
async fn proxy_is_chosen_as_kubectl_does() {
    let proxy = HttpProxy::start();
    let url = proxy.url();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    // The server speaks no TLS, so each program fails at once, after it has connected.
    tokio::spawn(async move { axum::serve(listener, Router::new()).await });

    let remote = HttpProxy::HOST;
    // The server's host, `proxy-url`, HTTPS_PROXY, NO_PROXY, and whether the proxy is used.
    for case @ (host, configured, variable, exceptions, is_proxied) in [
        (remote, "", &*url, "", true),
        (remote, "", url.trim_start_matches("http://"), "", true),
        (
            remote,
            "",
            &format!("{}/", &url["http://".len()..]),
            "",
            true,
        ),
        (remote, "", &url, "127.0.0.1,<local>,10.0.0.0/33,", true),
        (remote, "", &url, ",example.org, 0.0.0.0/8", false),
        (remote, "", &url, &format!("{remote}:{port}"), false),
        (remote, "", &url, "example.org,*", false),
        (remote, &url, "", remote, true),
        ("127.0.0.1", "", &url, "", false),
        ("127.0.0.1", &url, "", "", true),
    ] {
        let server = format!("https://{host}:{port}");
        let kubeconfig = write_kubeconfig(&json!({ "server": server, "proxy-url": configured }));
        let mut kubectl = std::process::Command::new(e2e::tool("node"));
        kubectl
            .arg0("kubectl")
            .env_clear()
            .args(["get", "--raw=/", "--token=t"]);
        let plugin = program_started_as("kubectl-cairn", &["status", "db"]);

        for (mut command, error) in [(kubectl, "HTTP response"), (plugin, "corrupt message")] {
            command
                .arg("--context=test")
                .env("KUBECONFIG", kubeconfig.path());
            command.envs([("HTTPS_PROXY", variable), ("no_proxy", exceptions)]);
            let output = Command::from(command).output().await.unwrap();
            let has_connected = String::from_utf8_lossy(&output.stderr).contains(error);
            assert!(has_connected, "{case:?}: {output:?}");
            assert_eq!(!proxy.take().is_empty(), is_proxied, "{case:?}: {output:?}");
        }
    }
}

/// The EtcdCluster that the fake API server stores.
type Cluster = Arc<Mutex<Value>>;

async fn get_cluster(State(cluster): State<Cluster>) -> Json<Value> {
    Json(cluster.lock().unwrap().clone())
}

/// Applies a patch of the annotations, or refuses it for an outdated resource version.
async fn patch_cluster(State(cluster): State<Cluster>, body: String) -> (StatusCode, Json<Value>) {
    let mut cluster = cluster.lock().unwrap();
    let metadata = &mut cluster["metadata"];
    // Just before the first patch arrives, another user asks to replace db-0.
    if metadata["resourceVersion"] == "1" {
        metadata["resourceVersion"] = json!("2");
        metadata["annotations"] = json!({ "cairn.dev/replace": "db-0" });
    }
    let patched_metadata = &serde_json::from_str::<Value>(&body).unwrap()["metadata"];
    let version = &patched_metadata["resourceVersion"];
    if !version.is_null() && *version != metadata["resourceVersion"] {
        let status = json!({
            "kind": "Status", "status": "Failure", "reason": "Conflict", "code": 409,
            "message": "the object has been modified",
        });
        return (StatusCode::CONFLICT, Json(status));
    }
    metadata["annotations"] = patched_metadata["annotations"].clone();
    (StatusCode::OK, Json(cluster.clone()))
}

#[tokio::test]
async fn concurrent_annotation_change_is_kept() {
    let member = json!({ "name": "db-1", "podName": "db-1-0", "role": "Voter", "phase": "Ready" });
    let cluster = Arc::new(Mutex::new(json!({
        "apiVersion": "cairn.dev/v1alpha1", "kind": "EtcdCluster",
        "metadata": { "name": "db", "namespace": "prod", "resourceVersion": "1" },
        "spec": {}, "status": { "members": [member] },
    })));
    let path = "/apis/cairn.dev/v1alpha1/namespaces/prod/etcdclusters/db";
    let router = Router::new()
        .route(path, get(get_cluster).patch(patch_cluster))
        .with_state(cluster.clone());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, router).await });

    let kubeconfig = write_kubeconfig(&json!({ "server": server }));

    // The plugin is asked to replace db-1, by the name of its pod. Its first patch conflicts with a concurrent request
    // to replace db-0, so it must read the cluster again and keep both members in the annotation.
    let mut command = program_started_as(
        "kubectl-cairn",
        &["replace", "db", "db-1-0", "--context=test"],
    );
    command.arg("--kubeconfig").arg(kubeconfig.path());
    let output = Command::from(command).output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    let annotations = &cluster.lock().unwrap()["metadata"]["annotations"];
    assert_eq!(annotations["cairn.dev/replace"], "db-0,db-1");
}
