//! An HTTP/1.1 client that shows the bytes on the wire, and each chunk of a stream as it arrives.

use std::{
    collections::BTreeMap,
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    time::Duration,
};

/// How long anything may take on a busy machine.
pub const LIMIT: Duration = Duration::from_secs(60);

/// One request.
#[derive(Clone, Copy, Debug)]
pub struct HttpRequest<'a> {
    pub method: &'a str,
    pub path: &'a str,
    pub headers: &'a [(&'a str, &'a str)],
    pub body: &'a str,
}

impl<'a> HttpRequest<'a> {
    pub fn post(path: &'a str, body: &'a str) -> Self {
        Self {
            method: "POST",
            path,
            headers: &[],
            body,
        }
    }

    pub fn new(method: &'a str, path: &'a str) -> Self {
        Self {
            method,
            path,
            headers: &[],
            body: "",
        }
    }

    pub fn with_headers(mut self, headers: &'a [(&'a str, &'a str)]) -> Self {
        self.headers = headers;
        self
    }

    fn head(&self, port: u16) -> String {
        let Self { method, path, .. } = self;
        let mut head = format!("{method} {path} HTTP/1.1\r\n");
        if !self.headers.iter().any(|(name, _)| *name == "Host") {
            head += &format!("Host: 127.0.0.1:{port}\r\n");
        }
        for (name, value) in self.headers {
            head += &format!("{name}: {value}\r\n");
        }
        head
    }

    /// Sends the request and reads the whole response.
    pub fn send(&self, port: u16) -> HttpResponse {
        self.open(port).read_all()
    }

    /// Sends the request and reads the head of the response.
    pub fn open(&self, port: u16) -> Stream {
        let mut open = PendingRequest::new(self, port, Some(self.body.len()));
        open.send(self.body);
        open.response()
    }

    /// Starts a request with a chunked body.
    pub fn begin(&self, port: u16) -> PendingRequest {
        PendingRequest::new(self, port, None)
    }
}

/// A request whose body is incomplete.
pub struct PendingRequest {
    stream: TcpStream,
    chunked: bool,
    is_head: bool,
}

impl PendingRequest {
    fn new(request: &HttpRequest<'_>, port: u16, length: Option<usize>) -> Self {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        stream.set_nodelay(true).unwrap();
        let length_line = match length {
            Some(0) if request.method != "POST" => String::new(),
            Some(length) => format!("Content-Length: {length}\r\n"),
            None => "Transfer-Encoding: chunked\r\n".to_owned(),
        };

        let head = request.head(port);
        write!(stream, "{head}{length_line}\r\n").unwrap();
        Self {
            stream,
            chunked: length.is_none(),
            is_head: request.method == "HEAD",
        }
    }

    /// Sends a chunk of the body.
    pub fn send(&mut self, chunk: &str) {
        let sent = if self.chunked {
            write!(self.stream, "{:x}\r\n{chunk}\r\n", chunk.len())
        } else {
            write!(self.stream, "{chunk}")
        };
        // A server that refuses a request need not read all of it.
        let _ = sent;
    }

    /// Reads the head of the response. More of the body may follow.
    pub fn response(&self) -> Stream {
        let mut reader = BufReader::new(self.stream.try_clone().unwrap());
        let mut line = String::new();
        reader.read_line(&mut line).unwrap();
        let status = line
            .split(' ')
            .nth(1)
            .unwrap_or_else(|| panic!("no answer: {line:?}"))
            .parse()
            .unwrap();

        let mut headers = BTreeMap::new();
        loop {
            let mut line = String::new();
            reader.read_line(&mut line).unwrap();
            let Some((name, value)) = line.trim_end().split_once(':') else {
                break;
            };
            let name = name.to_ascii_lowercase();
            headers.insert(name, value.trim().to_owned());
        }

        let length = headers
            .get("content-length")
            .map(|length| length.parse().unwrap());
        Stream {
            status,
            chunked: headers.contains_key("transfer-encoding"),
            length: if self.is_head { Some(0) } else { length },
            headers,
            reader,
            rest: Vec::new(),
        }
    }
}

/// A response that is still being received.
pub struct Stream {
    pub status: u16,
    pub headers: BTreeMap<String, String>,
    reader: BufReader<TcpStream>,
    chunked: bool,
    length: Option<usize>,
    rest: Vec<u8>,
}

impl Stream {
    /// The next chunk; empty at the end.
    fn chunk(&mut self) -> Vec<u8> {
        if !self.chunked {
            let mut body = vec![0; self.length.take().unwrap_or_default()];
            self.reader.read_exact(&mut body).unwrap();
            return body;
        }

        let mut line = String::new();
        self.reader.read_line(&mut line).unwrap();
        let length = usize::from_str_radix(line.trim_end(), 16)
            .unwrap_or_else(|_| panic!("broken off: {line:?}"));
        let mut chunk = vec![0; length];
        self.reader.read_exact(&mut chunk).unwrap();
        let mut end = String::new();
        self.reader.read_line(&mut end).unwrap();
        chunk
    }

    /// The next line; `None` at the end.
    pub fn line(&mut self) -> Option<String> {
        loop {
            if let Some(end) = self.rest.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.rest.drain(..=end).collect();
                let line = String::from_utf8(line).unwrap();
                return Some(line.trim_end().to_owned());
            }
            let chunk = self.chunk();
            if chunk.is_empty() {
                assert!(self.rest.is_empty(), "ends within a line");
                return None;
            }
            self.rest.extend(chunk);
        }
    }

    /// The head, and the whole body.
    pub fn bytes(mut self) -> (BTreeMap<String, String>, Vec<u8>) {
        let mut body = Vec::new();
        loop {
            let chunk = self.chunk();
            if chunk.is_empty() {
                break;
            }
            body.extend(chunk);
        }
        (self.headers, body)
    }

    /// The whole response.
    pub fn read_all(self) -> HttpResponse {
        let status = self.status;
        let (headers, body) = self.bytes();
        HttpResponse {
            status,
            headers,
            body: String::from_utf8(body).unwrap(),
        }
    }
}

/// A response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpResponse {
    pub status: u16,
    pub headers: BTreeMap<String, String>,
    pub body: String,
}

impl HttpResponse {
    /// The parts that must be equal: without the date and the body's framing.
    pub fn comparable(mut self) -> Self {
        for name in ["date", "content-length", "transfer-encoding", "connection"] {
            self.headers.remove(name);
        }
        self.body = comparable(&self.body);
        self
    }
}

/// Normalizes JSON. Depending on the build, Go's protojson may add spaces after commas, and varies the space after
/// `proto:`.
pub fn comparable(text: &str) -> String {
    let mut out = String::new();
    let mut quoted = false;
    let mut escaped = false;
    for character in text.chars() {
        match (quoted, character) {
            (false, ' ') if text.starts_with('{') => continue,
            (_, '\u{a0}') => out.push(' '),
            _ => out.push(character),
        }
        quoted ^= character == '"' && !escaped;
        escaped = character == '\\' && !escaped;
    }
    masked(&out)
}

/// Masks what differs between two clusters with the same history.
fn masked(text: &str) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("\"raft_term\":\"") {
        let (_, after) = after.split_once('"').unwrap();
        out += before;
        out += "\"raft_term\":\"\"";
        rest = after;
    }
    out + rest
}
