//! An instance of `cairn mcp` over HTTP, and a minimal client of the specification 2026-07-28.

use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use e2e::{
    Kind, Process, Server,
    client::LIMIT,
    free_port,
    http::{HttpRequest, PendingRequest},
};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::store::StoreClient;

const PROTOCOL_VERSION: &str = "2026-07-28";
const PATH: &str = "/mcp";
/// What an instance logs when it accepts connections.
pub const READY: &str = "serving MCP over HTTP";
/// The secret of each instance that has none of [`LOGIN_FLAGS`].
pub const SECRET: &str = "the-secret-of-all-instances-in-tests";
const LOGIN_FLAGS: [&str; 3] = ["--require-user", "--oidc-file", "--trusted-ca-file"];

/// A one-member etcd or Cairn `server`, a direct client for it (`store`), and a `cairn mcp` instance in front of it.
pub struct Fixture {
    pub mcp: McpInstance,
    pub store: StoreClient,
    pub server: Server,
    pub folder: TempDir,
}

impl Fixture {
    pub fn start(kind: Kind, mcp_flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        Self::with_server(Server::start(kind, folder.path(), &[]), folder, mcp_flags)
    }

    pub fn with_server(server: Server, folder: TempDir, mcp_flags: &[&str]) -> Self {
        Self {
            mcp: McpInstance::start(folder.path(), server.url(), mcp_flags),
            store: StoreClient::new(server.url()),
            server,
            folder,
        }
    }

    /// Another instance on the same store.
    pub fn add_mcp_instance(&self, flags: &[&str]) -> McpInstance {
        McpInstance::start(self.folder.path(), self.server.url(), flags)
    }
}

/// Runs a test against real etcd, which shows that the test itself is correct, and then against Cairn.
pub fn on_etcd_and_cairn(flags: &[&str], test: impl Fn(&Fixture)) {
    for kind in [Kind::Etcd, Kind::Cairn] {
        println!("against {kind:?}");
        test(&Fixture::start(kind, flags));
    }
}

/// A running `cairn mcp --listen-addr`.
pub struct McpInstance {
    pub client: Client,
    pub process: Process,
    arguments: Vec<String>,
    log: PathBuf,
    environment: Vec<(&'static str, String)>,
}

impl McpInstance {
    /// Starts `cairn mcp` on a free port, and waits until it serves. `{port}` in a flag stands for that port.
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
        let is_login = |flag: &&str| LOGIN_FLAGS.iter().any(|name| flag.starts_with(name));
        let secret = (!flags.iter().any(is_login)).then_some(SECRET);
        if let Some(secret) = secret {
            let file = folder.join(format!("mcp-{port}.secret"));
            fs::write(&file, secret).unwrap();
            fs::set_permissions(&file, Permissions::from_mode(0o600)).unwrap();
            arguments.push(format!("--secret-file={}", file.display()));
        }

        let log = folder.join(format!("mcp-{port}.log"));
        let mut process = Process::cairn(&log, &arguments, &[]);
        process.wait_for(READY);
        Self {
            client: Client { port, secret },
            process,
            arguments,
            log,
            environment: Vec::new(),
        }
    }

    /// Kills the instance, and starts it again on the same port.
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

    /// Restarts the instance with a clock that the test can shift.
    pub fn with_clock(mut self, clock: &e2e::Clock) -> Self {
        self.environment = clock.environment();
        self.restart();
        self
    }
}

impl std::ops::Deref for McpInstance {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

/// Calls an instance, on a new connection each time.
#[derive(Clone, Copy)]
pub struct Client {
    pub port: u16,
    /// Sent with each request that has no other credentials.
    pub secret: Option<&'static str>,
}

impl Client {
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}/mcp", self.port)
    }

    /// Sends a request without waiting for the response. `headers` are extra header lines, which may replace `Host`.
    pub fn send(&self, request: &Value, headers: &[&str]) -> io::Result<PendingRequest> {
        let mut header_lines = required_headers_for(request);
        header_lines.extend(headers.iter().map(|line| (*line).to_owned()));
        self.send_to(PATH, &header_lines.join("\r\n"), request)
    }

    fn send_to(
        &self,
        path: &str,
        header_lines: &str,
        message: &Value,
    ) -> io::Result<PendingRequest> {
        let body = message.to_string();
        let bearer = self.secret.map(|secret| format!("Bearer {secret}"));
        let mut headers: Vec<_> = header_lines
            .lines()
            .map(|line| line.split_once(": ").unwrap())
            .collect();
        if !headers.iter().any(|(name, _)| *name == "Authorization") {
            headers.extend(bearer.as_deref().map(|value| ("Authorization", value)));
        }
        HttpRequest::post(path, &body)
            .with_headers(&headers)
            .begin(self.port)
    }

    /// Posts a request, and returns the HTTP status and body of the response.
    pub fn post(&self, request: &Value, headers: &[&str]) -> (u16, String) {
        receive(self.send(request, headers).unwrap()).unwrap()
    }

    /// Posts a request, and returns only the HTTP status.
    pub fn post_for_status(&self, request: &Value, headers: &[&str]) -> u16 {
        let (status, _body) = self.post(request, headers);
        status
    }

    /// Cancels the pending calls with a notification, as MCP versions before 2026-07-28 do. All calls have the ID 1.
    pub fn cancel(&self) {
        let params = json!({"requestId": 1});
        let message =
            json!({"jsonrpc": "2.0", "method": "notifications/cancelled", "params": params});
        let (status, _body) = self.post_without_mcp_headers(PATH, &[], &message);
        assert_eq!(status, 202);
    }

    /// Posts a message without the usual MCP headers, and with `headers` instead. Returns the status and body.
    pub fn post_without_mcp_headers(
        &self,
        path: &str,
        headers: &[&str],
        message: &Value,
    ) -> (u16, String) {
        let header_lines = [
            &["Host: localhost", "Content-Type: application/json"],
            headers,
        ]
        .concat();
        receive(
            self.send_to(path, &header_lines.join("\r\n"), message)
                .unwrap(),
        )
        .unwrap()
    }

    /// Begins a call, whose result [`finish_call`] reads.
    pub fn begin_call(&self, tool: &str, arguments: Value) -> PendingRequest {
        self.send(&tool_call(tool, arguments), &[]).unwrap()
    }

    /// Calls a tool, and returns its answer or its error. Returns `None` if the connection fails.
    pub fn try_call(&self, tool: &str, arguments: Value) -> Option<Result<Value, Value>> {
        let stream = self.send(&tool_call(tool, arguments), &[]).ok()?;
        let (_, body) = receive(stream).ok()?;
        Some(tool_result(&serde_json::from_str(&body).ok()?))
    }

    /// Calls a tool, which must succeed, and returns its answer.
    #[track_caller]
    pub fn expect_success(&self, tool: &str, arguments: Value) -> Value {
        finish_call(self.begin_call(tool, arguments)).unwrap()
    }

    /// Calls a tool, which must fail with the error `code` and advise a next step. Returns the error.
    #[track_caller]
    pub fn expect_error(&self, code: &str, tool: &str, arguments: Value) -> Value {
        let error = finish_call(self.begin_call(tool, arguments)).unwrap_err();
        assert_eq!(error["error"], code, "{error}");
        assert!(error["next"].is_string(), "{error}");
        error
    }

    /// Creates a key, and returns its revision. An `if_revision` of 0 requires that the key does not exist.
    #[track_caller]
    pub fn create_key(&self, key: &str, value: &str) -> Value {
        let arguments = json!({"key": key, "value": value, "if_revision": 0});
        self.expect_success("write", arguments)["revision"].clone()
    }
}

/// A JSON-RPC request with the metadata that the specification requires.
pub fn request(method: &str, mut params: Value) -> Value {
    params["_meta"] = json!({
        "io.modelcontextprotocol/protocolVersion": PROTOCOL_VERSION,
        "io.modelcontextprotocol/clientInfo": {"name": "e2e", "version": "1"},
        "io.modelcontextprotocol/clientCapabilities": {},
    });
    json!({"jsonrpc": "2.0", "id": 1, "method": method, "params": params})
}

pub fn tool_call(tool: &str, arguments: Value) -> Value {
    request("tools/call", json!({"name": tool, "arguments": arguments}))
}

/// The headers that the specification requires for a request.
pub fn required_headers_for(request: &Value) -> Vec<String> {
    let mut header_lines = vec![
        "Content-Type: application/json".to_owned(),
        "Accept: application/json, text/event-stream".to_owned(),
        format!("MCP-Protocol-Version: {PROTOCOL_VERSION}"),
        format!("Mcp-Method: {}", request["method"].as_str().unwrap()),
    ];
    let name = request["params"]["name"].as_str();
    header_lines.extend(name.map(|name| format!("Mcp-Name: {name}")));
    header_lines
}

/// The HTTP status and body of the response.
fn receive(request: PendingRequest) -> io::Result<(u16, String)> {
    request
        .finish()
        .map(|response| (response.status, response.body))
}

/// Waits for the result of a call.
#[track_caller]
pub fn finish_call(stream: PendingRequest) -> Result<Value, Value> {
    let (status, body) = receive(stream).unwrap();
    assert_eq!(status, 200, "{body}");
    tool_result(&serde_json::from_str(&body).unwrap())
}

/// The tool's answer or error in a JSON-RPC response. An answer must be equal as text and as structured content.
#[track_caller]
pub fn tool_result(response: &Value) -> Result<Value, Value> {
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

/// Collects one field of each object in a JSON array into a new array.
pub fn field_of_each(array: &Value, field: &str) -> Value {
    array
        .as_array()
        .unwrap()
        .iter()
        .map(|element| element[field].clone())
        .collect()
}

/// Polls until a condition holds.
#[track_caller]
pub fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < LIMIT, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}
