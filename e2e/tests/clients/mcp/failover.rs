//! A store that is down, members that fail, and responses that are lost.

use std::{
    io::{Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
};

use e2e::{Kind, Member, Server};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{
    harness::{Fixture, Instance, finish_call, on_both_stores, until},
    store::StoreClient,
};

#[test]
fn unreachable_store_fails_calls_until_restart() {
    let mut fixture = Fixture::start(Kind::Cairn, &[]);
    fixture.server.kill();
    let mcp = fixture.add_instance(&["--command-timeout=1s"]);
    let error = mcp.fails("unavailable", "read", json!({"key": "k"}));
    assert_eq!(error["retry_after_ms"], 1000);
    assert!(
        error["message"]
            .as_str()
            .unwrap()
            .contains(fixture.server.url()),
        "{error}"
    );
    fixture.server.restart();
    until("the store answers", || {
        mcp.try_call("read", json!({"key": "k"})).unwrap().is_ok()
    });
}

#[test]
fn wait_continues_on_another_member() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let members = ["a", "b", "c"].map(|name| Member::new(kind, name));
        let mut servers = Server::found(folder.path(), &members);
        let endpoints: Vec<&str> = servers.iter().map(Server::url).collect();
        // Long enough for a leader election on a busy machine.
        let mcp = Instance::start(
            folder.path(),
            &endpoints.join(","),
            &["--command-timeout=50s"],
        );

        let claim = mcp.ok(
            "claim",
            json!({"name": "n", "holder": "a", "ttl_seconds": 600}),
        );
        let waiting = mcp.begin_call(
            "wait",
            json!({"after_revision": claim["token"], "wait_seconds": 100}),
        );

        let watchers = |server: &Server| StoreClient::new(server.url()).count_watchers();
        until("the call waits", || {
            servers.iter().map(watchers).sum::<usize>() == 1
        });
        servers
            .iter_mut()
            .find(|server| watchers(server) == 1)
            .unwrap()
            .kill();

        mcp.ok("renew", json!({"handle": claim["handle"]}));
        let write =
            json!({"key": "k", "value": "v", "if_revision": 0, "idempotency_key": "only-once"});
        let written = mcp.ok("write", write);
        assert_eq!(
            finish_call(waiting).unwrap()["changes"][0]["revision"],
            written["revision"]
        );
    }
}

/// Forwards connections to the store. After a request with [`LOSS_MARKER`] in it, it drops all responses of that
/// connection.
struct Relay {
    url: String,
    is_armed: Arc<AtomicBool>,
    connections: Arc<Mutex<Vec<TcpStream>>>,
}

const LOSS_MARKER: &str = "lose-the-response";

impl Relay {
    fn start(store: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let relay = Self {
            url: format!("http://{}", listener.local_addr().unwrap()),
            is_armed: Arc::default(),
            connections: Arc::default(),
        };
        let store = store.trim_start_matches("http://").to_owned();
        let is_armed = relay.is_armed.clone();
        let connections = relay.connections.clone();

        thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                // The relay has been dropped.
                if Arc::strong_count(&connections) == 1 {
                    return;
                }
                let server = TcpStream::connect(&store).unwrap();
                connections.lock().push(client.try_clone().unwrap());

                let drops_responses = Arc::new(AtomicBool::new(false));
                let is_armed = is_armed.clone();
                let starts_dropping = drops_responses.clone();
                forward(&client, &server, move |bytes| {
                    let is_marked = bytes
                        .windows(LOSS_MARKER.len())
                        .any(|part| part == LOSS_MARKER.as_bytes());
                    if is_marked && is_armed.swap(false, SeqCst) {
                        starts_dropping.store(true, SeqCst);
                    }
                    true
                });
                forward(&server, &client, move |_| !drops_responses.load(SeqCst));
            }
        });
        relay
    }

    fn close_connections(&self) {
        let connections = std::mem::take(&mut *self.connections.lock());
        for connection in connections {
            let _ = connection.shutdown(Shutdown::Both);
        }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.close_connections();
        self.connections = Arc::default();
        // Wakes the thread that accepts.
        let _ = TcpStream::connect(self.url.trim_start_matches("http://"));
    }
}

fn forward(
    from: &TcpStream,
    to: &TcpStream,
    should_forward: impl Fn(&[u8]) -> bool + Send + 'static,
) {
    let mut from = from.try_clone().unwrap();
    let mut to = to.try_clone().unwrap();
    to.set_nodelay(true).unwrap();
    thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            if should_forward(&buffer[..count]) && to.write_all(&buffer[..count]).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
    });
}

#[test]
fn change_with_lost_response_applies_once() {
    on_both_stores(&[], |fixture| {
        let relay = Relay::start(fixture.server.url());
        let mcp = Instance::start(
            fixture.folder.path(),
            &relay.url,
            &["--command-timeout=50s"],
        );
        // Returns the result, and the revision at which the first attempt was applied.
        let call_losing_response = |tool: &str, key: &str, arguments: Value| {
            let mod_revision = || {
                fixture
                    .store
                    .list(key)
                    .first()
                    .map(|found| found.mod_revision())
            };
            let before = mod_revision();
            relay.is_armed.store(true, SeqCst);
            let call = mcp.begin_call(tool, arguments);
            until("the change is applied", || mod_revision() != before);
            let revision = mod_revision();
            relay.close_connections();
            let result = finish_call(call);
            assert_eq!(mod_revision(), revision, "{tool}");
            (result, json!(revision))
        };

        let claim = json!({"name": "n", "holder": LOSS_MARKER, "ttl_seconds": 600});
        let (claimed, revision) = call_losing_response("claim", "mcp/claims/n", claim);
        let claimed = claimed.unwrap();
        assert_eq!(claimed["token"], revision);
        let hand_over = json!({"handle": claimed["handle"], "to": LOSS_MARKER});
        let (handed, revision) = call_losing_response("hand_over", "mcp/claims/n", hand_over);
        assert_eq!(handed.as_ref().unwrap()["token"], revision);
        mcp.ok("renew", json!({"handle": handed.unwrap()["handle"]}));
        let register = json!({"service": "s", "address": LOSS_MARKER});
        let (registered, _) = call_losing_response("register", "mcp/services/", register);
        mcp.ok("renew", json!({"handle": registered.unwrap()["handle"]}));

        let write = json!({"key": "a", "value": LOSS_MARKER, "if_revision": 0, "idempotency_key": "only-once"});
        let (written, revision) = call_losing_response("write", "mcp/keys/a", write);
        assert_eq!(written.unwrap()["revision"], revision);
        let write = json!({"key": "b", "value": LOSS_MARKER, "if_revision": 0});
        let (written, _) = call_losing_response("write", "mcp/keys/b", write);
        assert_eq!(written.unwrap_err()["error"], "outcome_unknown");
    });
}
