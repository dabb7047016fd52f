//! An instance of `cairn mcp` over HTTP, and a minimal client of the specification 2026-07-28.

use std::{
    io::{self, Read, Write},
    net::TcpStream,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use e2e::{Kind, Process, Server, client::LIMIT, free_port};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::store::StoreClient;

const VERSION: &str = "2026-07-28";
const PATH: &str = "/mcp";
/// What an instance logs when it accepts connections.
const READY: &str = "serving MCP over HTTP";

/// A store of one member, with an instance in front of it.
pub struct Fixture {
    pub mcp: Instance,
    pub store: StoreClient,
    pub server: Server,
    pub folder: TempDir,
}

impl Fixture {
    pub fn start(kind: Kind, flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        Self::with_server(Server::start(kind, folder.path(), &[]), folder, flags)
    }

    pub fn with_server(server: Server, folder: TempDir, flags: &[&str]) -> Self {
        Self {
            mcp: Instance::start(folder.path(), server.url(), flags),
            store: StoreClient::new(server.url()),
            server,
            folder,
        }
    }

    /// Another instance on the same store.
    pub fn add_instance(&self, flags: &[&str]) -> Instance {
        Instance::start(self.folder.path(), self.server.url(), flags)
    }
}

/// Runs a test against real etcd, which shows that it is correct, and against Cairn.
pub fn on_both_stores(flags: &[&str], test: impl Fn(&Fixture)) {
    for kind in [Kind::Etcd, Kind::Cairn] {
        println!("against {kind:?}");
        test(&Fixture::start(kind, flags));
    }
}

/// A running `cairn mcp --listen-addr`.
pub struct Instance {
    pub client: Client,
    pub process: Process,
    arguments: Vec<String>,
    log: PathBuf,
    environment: Vec<(&'static str, String)>,
}

impl Instance {
    /// `{port}` in a flag stands for the instance's port.
    pub fn start(folder: &Path, endpoints: &str, flags: &[&str]) -> Self {
        let port = free_port();
        let mut arguments = vec![
            "mcp".to_owned(),
            format!("--endpoints={endpoints}"),
            format!("--listen-addr=127.0.0.1:{port}"),
        ];
        arguments.extend(
            flags
                .iter()
                .map(|flag| flag.replace("{port}", &port.to_string())),
        );
        let log = folder.join(format!("mcp-{port}.log"));
        let mut process = Process::cairn(&log, &arguments, &[]);
        process.wait_for(READY);
        Self {
            client: Client { port },
            process,
            arguments,
            log,
            environment: Vec::new(),
        }
    }

    /// Starts it again on the same port.
    pub fn restart(&mut self) {
        self.process.kill();
        let environment: Vec<_> = self
            .environment
            .iter()
            .map(|(name, value)| (*name, &**value))
            .collect();
        self.process = Process::cairn(&self.log, &self.arguments, &environment);
        self.process.wait_for(READY);
    }

    /// Starts it again with a clock of the test.
    pub fn with_clock(mut self, clock: &e2e::Clock) -> Self {
        self.environment = clock.environment();
        self.restart();
        self
    }
}

impl std::ops::Deref for Instance {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

/// Calls an instance, on a new connection each time.
#[derive(Clone, Copy)]
pub struct Client {
    pub port: u16,
}

impl Client {
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}/mcp", self.port)
    }

    /// Sends a request and does not wait. `headers` are lines that add to the usual ones, or replace `Host`.
    pub fn send(&self, request: &Value, headers: &[&str]) -> io::Result<TcpStream> {
        let mut lines = headers_of(request);
        if !headers.iter().any(|line| line.starts_with("Host:")) {
            lines.push(format!("Host: 127.0.0.1:{}", self.port));
        }
        lines.extend(headers.iter().map(|line| (*line).to_owned()));
        self.send_to(PATH, &lines.join("\r\n"), request)
    }

    fn send_to(&self, path: &str, lines: &str, message: &Value) -> io::Result<TcpStream> {
        let body = message.to_string();
        let mut stream = TcpStream::connect(("127.0.0.1", self.port))?;
        stream.set_read_timeout(Some(2 * LIMIT))?;
        let text = format!(
            "POST {path} HTTP/1.1\r\n{lines}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        // The server may answer before it has read a request that is too large.
        let _ = stream.write_all(text.as_bytes());
        Ok(stream)
    }

    /// The status and body of the response.
    pub fn post(&self, request: &Value, headers: &[&str]) -> (u16, String) {
        receive(self.send(request, headers).unwrap()).unwrap()
    }

    /// Cancels the calls of this harness, which all have one ID, as clients before 2026-07-28 do.
    pub fn cancel(&self) {
        let params = json!({"requestId": 1});
        let message =
            json!({"jsonrpc": "2.0", "method": "notifications/cancelled", "params": params});
        assert_eq!(self.post_plain(PATH, &[], &message).0, 202);
    }

    /// Posts a message with no other headers of MCP than these.
    pub fn post_plain(&self, path: &str, headers: &[&str], message: &Value) -> (u16, String) {
        let lines = [
            &["Host: localhost", "Content-Type: application/json"],
            headers,
        ]
        .concat();
        receive(self.send_to(path, &lines.join("\r\n"), message).unwrap()).unwrap()
    }

    /// Begins a call, whose result [`finish_call`] reads.
    pub fn begin_call(&self, tool: &str, arguments: Value) -> TcpStream {
        self.send(&tool_call(tool, arguments), &[]).unwrap()
    }

    /// The answer or the error of a tool. `None` if the connection fails.
    pub fn try_call(&self, tool: &str, arguments: Value) -> Option<Result<Value, Value>> {
        let stream = self.send(&tool_call(tool, arguments), &[]).ok()?;
        let (_, body) = receive(stream).ok()?;
        Some(outcome(&serde_json::from_str(&body).ok()?))
    }

    /// The answer of a call that must succeed.
    #[track_caller]
    pub fn ok(&self, tool: &str, arguments: Value) -> Value {
        finish_call(self.begin_call(tool, arguments)).unwrap()
    }

    /// The error of a call that must fail with this code.
    #[track_caller]
    pub fn fails(&self, code: &str, tool: &str, arguments: Value) -> Value {
        let error = finish_call(self.begin_call(tool, arguments)).unwrap_err();
        assert_eq!(error["error"], code, "{error}");
        assert!(error["next"].is_string(), "{error}");
        error
    }

    /// Creates a key, and returns its revision.
    #[track_caller]
    pub fn create(&self, key: &str, value: &str) -> Value {
        let arguments = json!({"key": key, "value": value, "if_revision": 0});
        self.ok("write", arguments)["revision"].clone()
    }
}

pub fn request(method: &str, mut params: Value) -> Value {
    params["_meta"] = json!({
        "io.modelcontextprotocol/protocolVersion": VERSION,
        "io.modelcontextprotocol/clientInfo": {"name": "e2e", "version": "1"},
        "io.modelcontextprotocol/clientCapabilities": {},
    });
    json!({"jsonrpc": "2.0", "id": 1, "method": method, "params": params})
}

pub fn tool_call(tool: &str, arguments: Value) -> Value {
    request("tools/call", json!({"name": tool, "arguments": arguments}))
}

/// The headers that the specification requires for a request.
pub fn headers_of(request: &Value) -> Vec<String> {
    let mut lines = vec![
        "Content-Type: application/json".to_owned(),
        "Accept: application/json, text/event-stream".to_owned(),
        format!("MCP-Protocol-Version: {VERSION}"),
        format!("Mcp-Method: {}", request["method"].as_str().unwrap()),
    ];
    let name = request["params"]["name"].as_str();
    lines.extend(name.map(|name| format!("Mcp-Name: {name}")));
    lines
}

fn receive(mut stream: TcpStream) -> io::Result<(u16, String)> {
    let mut bytes = Vec::new();
    // A reset after the response does not matter.
    let read = stream.read_to_end(&mut bytes);
    let text = String::from_utf8_lossy(&bytes);
    let Some((head, body)) = text.split_once("\r\n\r\n") else {
        return Err(read.err().unwrap_or(io::ErrorKind::UnexpectedEof.into()));
    };
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    Ok((status, body.to_owned()))
}

/// Waits for the result of a call.
#[track_caller]
pub fn finish_call(stream: TcpStream) -> Result<Value, Value> {
    let (status, body) = receive(stream).unwrap();
    assert_eq!(status, 200, "{body}");
    outcome(&serde_json::from_str(&body).unwrap())
}

/// The answer or the error in a JSON-RPC response.
#[track_caller]
pub fn outcome(response: &Value) -> Result<Value, Value> {
    let result = &response["result"];
    let text = result["content"][0]["text"]
        .as_str()
        .unwrap_or_else(|| panic!("no result of a tool: {response}"));
    let value: Value = serde_json::from_str(text).unwrap();
    if result["isError"] == true {
        return Err(value);
    }
    assert_eq!(result["structuredContent"], value);
    Ok(value)
}

/// One field of each element of an array.
pub fn column(array: &Value, field: &str) -> Value {
    array
        .as_array()
        .unwrap()
        .iter()
        .map(|element| element[field].clone())
        .collect()
}

/// Polls until a condition holds.
#[track_caller]
pub fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < LIMIT, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}
