//! An HTTP proxy that requires a password, like those in company networks.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::Arc,
    thread,
    time::Duration,
};

use parking_lot::Mutex;

/// The header that carries the user and password of [`HttpProxy::url`]: `ann:p@ss` in base64.
const EXPECTED_AUTH_HEADER: &str = "proxy-authorization: Basic YW5uOnBAc3M=";

/// Opens tunnels and forwards requests, always to a port of 127.0.0.1. It stops accepting when it is dropped.
pub struct HttpProxy {
    address: SocketAddr,
    requests: Arc<Mutex<Vec<String>>>,
}

impl HttpProxy {
    /// An address that reaches this machine. Clients bypass a proxy for loopback addresses, but not for this one.
    pub const HOST: &str = "0.0.0.0";

    /// Listens on a free port.
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let proxy = Self {
            address: listener.local_addr().unwrap(),
            requests: Arc::default(),
        };
        // The thread holds only a weak reference, so it exits after the proxy is dropped.
        let requests = Arc::downgrade(&proxy.requests);
        thread::spawn(move || {
            while let Some(requests) = requests.upgrade() {
                match listener.accept() {
                    Ok((client, _)) => drop(thread::spawn(move || serve(client, &requests))),
                    // The listener does not block, so an error normally means that no client is waiting.
                    Err(_) => thread::sleep(Duration::from_millis(5)),
                }
            }
        });
        proxy
    }

    /// The value for `HTTPS_PROXY`, with the user `ann` and the percent-encoded password `p@ss`.
    pub fn url(&self) -> String {
        format!("http://ann:p%40ss@{}", self.address)
    }

    /// Removes and returns the requests that the proxy has forwarded so far, each as `METHOD target`.
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.requests.lock())
    }
}

/// Serves one client: checks its password, connects to the target's port, and copies bytes in both directions.
fn serve(mut client: TcpStream, requests: &Mutex<Vec<String>>) -> io::Result<()> {
    let mut reader = BufReader::new(client.try_clone()?);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let mut header_lines: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let is_authorization = |line: &String| line.eq_ignore_ascii_case(EXPECTED_AUTH_HEADER);
    let Some(index) = header_lines.iter().position(is_authorization) else {
        return client.write_all(b"HTTP/1.1 407 X\r\ncontent-length: 0\r\n\r\n");
    };
    header_lines.remove(index);

    let request_line: Vec<&str> = header_lines[0].split(' ').collect();
    let method = request_line[0];
    let target = request_line[1];
    requests.lock().push(format!("{method} {target}"));
    let target = target.trim_start_matches("http://");
    let (authority, path) = target.split_at(target.find('/').unwrap_or(target.len()));
    let port: u16 = authority.rsplit_once(':').unwrap().1.parse().unwrap();
    // The requested host is ignored: all targets are on this machine.
    let mut server = TcpStream::connect(("127.0.0.1", port))?;
    // A CONNECT request opens a tunnel. Any other request is forwarded, with only the path as its target.
    if method == "CONNECT" {
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
    } else {
        let headers = header_lines[1..].join("\r\n");
        write!(
            server,
            "{method} {path} HTTP/1.1\r\n{headers}\r\nconnection: close\r\n\r\n"
        )?;
    }

    let mut server_writer = server.try_clone()?;
    thread::spawn(move || {
        let _ = io::copy(&mut reader, &mut server_writer);
        server_writer.shutdown(Shutdown::Write)
    });
    io::copy(&mut server, &mut client)?;
    client.shutdown(Shutdown::Write)
}
