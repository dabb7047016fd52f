//! An HTTP/1.1 client that shows the bytes on the wire, and each chunk of a stream as it arrives.

// The fields and constructors have the names of HTTP.
#![allow(missing_docs)]

use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader, Read, Write},
    net::TcpStream,
    time::Duration,
};

/// The timeout of every wait, long enough for a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// An HTTP/1.1 request, which can be sent to any local port.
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

    /// The request line and the headers, without `Content-Length` or `Transfer-Encoding`.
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
    pub fn open(&self, port: u16) -> StreamingResponse {
        self.begin(port).unwrap().response()
    }

    /// Sends the request, and does not wait for the response.
    pub fn begin(&self, port: u16) -> io::Result<PendingRequest> {
        let mut pending = PendingRequest::new(self, port, Some(self.body.len()))?;
        pending.send(self.body);
        Ok(pending)
    }

    /// Starts a request with a chunked body.
    pub fn begin_chunked(&self, port: u16) -> PendingRequest {
        PendingRequest::new(self, port, None).unwrap()
    }
}

/// A request whose response has not been read. Dropping it closes the connection.
pub struct PendingRequest {
    stream: TcpStream,
    chunked: bool,
    is_head_method: bool,
}

impl PendingRequest {
    /// Connects and sends the head of a request. Without a `length`, the body is chunked.
    fn new(request: &HttpRequest<'_>, port: u16, length: Option<usize>) -> io::Result<Self> {
        let mut stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_nodelay(true)?;
        let length_line = match length {
            // Like ordinary clients, announce an empty body only in a POST.
            Some(0) if request.method != "POST" => String::new(),
            Some(length) => format!("Content-Length: {length}\r\n"),
            None => "Transfer-Encoding: chunked\r\n".to_owned(),
        };

        let head = request.head(port);
        stream.write_all(format!("{head}{length_line}\r\n").as_bytes())?;
        Ok(Self {
            stream,
            chunked: length.is_none(),
            is_head_method: request.method == "HEAD",
        })
    }

    /// Sends a chunk of the body.
    pub fn send(&mut self, chunk: &str) {
        let sent = if self.chunked {
            write!(self.stream, "{:x}\r\n{chunk}\r\n", chunk.len())
        } else {
            write!(self.stream, "{chunk}")
        };
        // Errors are ignored: a server that refuses a request may close the connection before it has read the body.
        let _ = sent;
    }

    /// Reads the status and headers of the response. The request's body may still be continued afterwards.
    pub fn response(&self) -> StreamingResponse {
        self.try_response().unwrap()
    }

    /// Reads the whole response from a server that may die meanwhile. Bytes that are no UTF-8 are replaced.
    pub fn finish(self) -> io::Result<HttpResponse> {
        let mut response = self.try_response()?;
        let body = String::from_utf8_lossy(&response.body()?).into_owned();
        Ok(HttpResponse {
            status: response.status,
            headers: response.headers,
            body,
        })
    }

    fn try_response(&self) -> io::Result<StreamingResponse> {
        let mut reader = BufReader::new(self.stream.try_clone()?);
        let mut line = String::new();
        reader.read_line(&mut line)?;
        // The status line is `HTTP/1.1 <status> <reason>`.
        let status = line
            .split(' ')
            .nth(1)
            .and_then(|code| code.parse().ok())
            .ok_or_else(|| io::Error::other(format!("no answer: {line:?}")))?;

        let mut headers = BTreeMap::new();
        loop {
            let mut line = String::new();
            reader.read_line(&mut line)?;
            let Some((name, value)) = line.trim_end().split_once(':') else {
                break;
            };
            let name = name.to_ascii_lowercase();
            let earlier = headers.remove(&name).map(|values: String| values + "\n");
            headers.insert(name, earlier.unwrap_or_default() + value.trim());
        }

        let length = headers
            .get("content-length")
            .map(|length| length.parse().unwrap());
        Ok(StreamingResponse {
            status,
            chunked: headers.contains_key("transfer-encoding"),
            // The response to a HEAD request announces a length, but has no body.
            length: if self.is_head_method { Some(0) } else { length },
            headers,
            reader,
            partial_line: Vec::new(),
        })
    }
}

/// A response that is still being received.
pub struct StreamingResponse {
    pub status: u16,
    pub headers: BTreeMap<String, String>,
    reader: BufReader<TcpStream>,
    chunked: bool,
    /// The length of a body that is not chunked, until that body is read.
    length: Option<usize>,
    /// Bytes that were received but not yet returned by `line`.
    partial_line: Vec<u8>,
}

impl StreamingResponse {
    /// Reads the next chunk, or the whole body if it is not chunked. Returns no bytes at the end of the body.
    fn chunk(&mut self) -> io::Result<Vec<u8>> {
        if !self.chunked {
            let mut body = vec![0; self.length.take().unwrap_or_default()];
            self.reader.read_exact(&mut body)?;
            return Ok(body);
        }

        // A chunk is a line with its length in hex, the data, and a line end.
        let mut line = String::new();
        self.reader.read_line(&mut line)?;
        let length = usize::from_str_radix(line.trim_end(), 16)
            .map_err(|_| io::Error::other(format!("not a chunk length: {line:?}")))?;
        let mut chunk = vec![0; length];
        self.reader.read_exact(&mut chunk)?;
        let mut line_end = String::new();
        self.reader.read_line(&mut line_end)?;
        Ok(chunk)
    }

    /// Reads the next line of the body. Returns `None` at the end of the body.
    pub fn line(&mut self) -> Option<String> {
        loop {
            if let Some(end) = self.partial_line.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.partial_line.drain(..=end).collect();
                let line = String::from_utf8(line).unwrap();
                return Some(line.trim_end().to_owned());
            }
            let chunk = self.chunk().unwrap();
            if chunk.is_empty() {
                assert!(self.partial_line.is_empty(), "ends within a line");
                return None;
            }
            self.partial_line.extend(chunk);
        }
    }

    /// Reads the whole body, and returns it with the headers.
    pub fn read_headers_and_body(mut self) -> (BTreeMap<String, String>, Vec<u8>) {
        let body = self.body().unwrap();
        (self.headers, body)
    }

    fn body(&mut self) -> io::Result<Vec<u8>> {
        let mut body = Vec::new();
        loop {
            let chunk = self.chunk()?;
            if chunk.is_empty() {
                break;
            }
            body.extend(chunk);
        }
        Ok(body)
    }

    /// Reads the whole body as text.
    pub fn read_all(self) -> HttpResponse {
        let status = self.status;
        let (headers, body) = self.read_headers_and_body();
        HttpResponse {
            status,
            headers,
            body: String::from_utf8(body).unwrap(),
        }
    }
}

/// A complete response. Header names are in lower case, and a repeated header has one line for each value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpResponse {
    pub status: u16,
    pub headers: BTreeMap<String, String>,
    pub body: String,
}

impl HttpResponse {
    /// Removes what may differ between the servers: the date, the body's framing, JSON spacing and the raft term.
    pub fn normalized(mut self) -> Self {
        for name in ["date", "content-length", "transfer-encoding", "connection"] {
            self.headers.remove(name);
        }
        self.body = normalized(&self.body);
        self
    }
}

/// Normalizes JSON, and masks the raft term. Depending on the build, Go's protojson adds spaces after commas, and puts
/// non-breaking spaces into its error messages.
pub fn normalized(text: &str) -> String {
    let mut out = String::new();
    let mut in_string = false;
    let mut escaped = false;
    for character in text.chars() {
        match (in_string, character) {
            // Undo protojson's variations: spaces between JSON tokens, and non-breaking spaces.
            (false, ' ') if text.starts_with('{') => continue,
            (_, '\u{a0}') => out.push(' '),
            _ => out.push(character),
        }
        in_string ^= character == '"' && !escaped;
        escaped = character == '\\' && !escaped;
    }
    mask_raft_term(&out)
}

/// Empties every `raft_term` field, because the term may differ between two clusters with the same history.
fn mask_raft_term(text: &str) -> String {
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
