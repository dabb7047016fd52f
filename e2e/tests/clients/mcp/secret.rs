//! The secret of a listener without other logins.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
};

use e2e::{Kind, Process, Server, free_port, http::HttpRequest};
use serde_json::json;

use super::{
    harness::{Client, READY, SECRET, tool_call},
    identity::basic_auth_header,
    store::StoreClient,
};

#[test]
fn only_the_secret_in_a_private_file_opens_the_port() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &[]);
    let start = |port: u16| {
        let address = format!("--listen-addr=127.0.0.1:{port}");
        let arguments = ["mcp", "--endpoints", server.url(), &address];
        let home = [("HOME", folder.path().to_str().unwrap())];
        Process::cairn(&folder.path().join(port.to_string()), &arguments, &home)
    };
    let file_of = |port: u16| {
        let name = format!(".local/state/cairn/mcp-{port}.secret");
        folder.path().join(name)
    };
    let bearer = |secret: &str| format!("Authorization: Bearer {secret}");
    let [port, other_port] = [free_port(), free_port()];
    let [mut instance, mut other] = [port, other_port].map(start);
    instance.wait_for(READY);
    other.wait_for(READY);

    // The log names the file, and not its content.
    let (file, log) = (file_of(port), instance.log());
    let [secret, other_secret] =
        [port, other_port].map(|port| fs::read_to_string(file_of(port)).unwrap().trim().to_owned());
    assert!(log.contains(file.to_str().unwrap()) && !log.contains(&secret));
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o077, 0);

    let client = Client { port, secret: None };
    let write = tool_call("write", json!({"key": "k", "value": "v", "if_revision": 0}));
    let (status, refusal) = client.post(&write, &[]);
    assert!(
        status == 401 && refusal.contains("Bearer SECRET"),
        "{refusal}"
    );
    for header in [
        bearer(""),
        bearer(SECRET),
        bearer(&other_secret),
        basic_auth_header("root:"),
    ] {
        assert_eq!(client.post_for_status(&write, &[&header]), 401, "{header}");
    }
    for path in ["/mcp", "/mcp/", "/mcp?secret=", "/mcp?secret=0"] {
        let response = HttpRequest::post(path, &write.to_string()).send(port);
        assert_eq!(response.status, 401, "{path}");
        assert!(response.headers["www-authenticate"].starts_with("Bearer "));
    }
    let store = StoreClient::new(server.url());
    assert!(store.list("mcp/").is_empty());

    // A host keeps its configuration across a restart.
    instance.kill();
    instance = start(port);
    instance.wait_for(READY);
    assert_eq!(client.post_for_status(&write, &[&bearer(&secret)]), 200);
    assert_eq!(store.list("mcp/keys/k").len(), 1);
    let list = json!({"jsonrpc": "2.0", "id": 1, "method": "tools/list"});
    let (status, tools) =
        client.post_without_mcp_headers(&format!("/mcp?secret={secret}"), &[], &list);
    assert!(status == 200 && tools.contains("take_job"), "{tools}");
    assert!(!instance.log().contains(&secret));

    instance.kill();
    fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
    instance = start(port);
    assert_eq!(instance.wait_for_exit().code(), Some(1));
    assert!(instance.log().contains("other users have access"));
}
