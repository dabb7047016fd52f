//! Limits for clients and prefixes, and the audit stream, with real servers and etcdctl.

mod audit;
mod limits;

use std::{
    io::{Read, Write},
    net::TcpStream,
};

use e2e::{Etcdctl, Server, etcdctl::assert_success, tool};
use serde_json::Value;

const AS_ROOT: &str = "--user=root:root-password";
const AS_ANN: &str = "--user=ann:ann-password";
const AS_BOB: &str = "--user=bob:bob-password";
/// Makes a login cheap.
const LOW_BCRYPT_COST_FLAG: &str = "--bcrypt-cost=4";

fn etcdctl(server: &Server) -> Etcdctl {
    Etcdctl::new(&tool("etcdctl"), server.url())
}

/// Runs etcdctl with a command line that is split at spaces.
fn run(etcdctl: &Etcdctl, line: &str) -> e2e::etcdctl::Outcome {
    etcdctl.run(&line.split(' ').collect::<Vec<_>>())
}

/// Enables authentication. The users ann and bob may use the keys under `ann/` and `bob/`.
fn add_users(etcdctl: &Etcdctl) {
    for name in ["root", "ann", "bob"] {
        assert_success(run(etcdctl, &format!("user add {name}:{name}-password")));
        assert_success(run(etcdctl, &format!("role add {name}")));
        assert_success(run(
            etcdctl,
            &format!("role grant-permission {name} readwrite {name}/ --prefix"),
        ));
        assert_success(run(etcdctl, &format!("user grant-role {name} {name}")));
    }
    assert_success(run(etcdctl, "auth enable"));
}

fn port(server: &Server) -> u16 {
    server.url().rsplit(':').next().unwrap().parse().unwrap()
}

/// Posts to the REST gateway. Returns the head of the response in lower case, and its body.
fn post(server: &Server, path: &str, body: &str) -> (String, Value) {
    let mut stream = TcpStream::connect(("127.0.0.1", port(server))).unwrap();
    let length = body.len();
    let request = format!(
        "POST {path} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.to_lowercase(), serde_json::from_str(body).unwrap())
}
