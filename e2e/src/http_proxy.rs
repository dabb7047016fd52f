//! An HTTP proxy with a password, as company networks have it.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::Arc,
    thread,
    time::Duration,
};

use parking_lot::Mutex;

/// The header for the user of [`HttpProxy::url`].
const AUTHORIZATION: &str = "proxy-authorization: Basic YW5uOnBAc3M=";

/// Opens tunnels and forwards requests, always to a port of 127.0.0.1. It stops accepting when it is dropped.
pub struct HttpProxy {
    address: SocketAddr,
    requests: Arc<Mutex<Vec<String>>>,
}

impl HttpProxy {
    /// A host that leads to this machine. Unlike loopback, it is subject to a proxy.
    pub const HOST: &str = "0.0.0.0";

    /// Listens on a free port.
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let proxy = Self {
            address: listener.local_addr().unwrap(),
            requests: Arc::default(),
        };
        let requests = Arc::downgrade(&proxy.requests);
        thread::spawn(move || {
            while let Some(requests) = requests.upgrade() {
                match listener.accept() {
                    Ok((client, _)) => drop(thread::spawn(move || serve(client, &requests))),
                    Err(_) => thread::sleep(Duration::from_millis(5)),
                }
            }
        });
        proxy
    }

    /// The value for `HTTPS_PROXY`.
    pub fn url(&self) -> String {
        format!("http://ann:p%40ss@{}", self.address)
    }

    /// Removes and returns the method and target of each request that was passed on.
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.requests.lock())
    }
}

fn serve(mut client: TcpStream, requests: &Mutex<Vec<String>>) -> io::Result<()> {
    let mut reader = BufReader::new(client.try_clone()?);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let mut head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let is_authorization = |line: &String| line.eq_ignore_ascii_case(AUTHORIZATION);
    let Some(index) = head.iter().position(is_authorization) else {
        return client.write_all(b"HTTP/1.1 407 X\r\ncontent-length: 0\r\n\r\n");
    };
    head.remove(index);

    let words: Vec<&str> = head[0].split(' ').collect();
    let method = words[0];
    let target = words[1];
    requests.lock().push(format!("{method} {target}"));
    let target = target.trim_start_matches("http://");
    let (authority, path) = target.split_at(target.find('/').unwrap_or(target.len()));
    let port: u16 = authority.rsplit_once(':').unwrap().1.parse().unwrap();
    let mut server = TcpStream::connect(("127.0.0.1", port))?;
    if method == "CONNECT" {
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
    } else {
        let headers = head[1..].join("\r\n");
        write!(
            server,
            "{method} {path} HTTP/1.1\r\n{headers}\r\nconnection: close\r\n\r\n"
        )?;
    }

    let mut upstream = server.try_clone()?;
    thread::spawn(move || {
        let _ = io::copy(&mut reader, &mut upstream);
        upstream.shutdown(Shutdown::Write)
    });
    io::copy(&mut server, &mut client)?;
    client.shutdown(Shutdown::Write)
}
