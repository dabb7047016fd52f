//! Limits for clients and prefixes, and the audit stream, with real servers and etcdctl.

mod audit;
mod limits;

use e2e::{Etcdctl, Server, etcdctl::assert_success, tool};
use serde_json::Value;

use e2e::http::{HttpRequest, HttpResponse};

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

/// Posts to the REST gateway. Returns the response, and its body as JSON.
fn post(server: &Server, path: &str, body: &str) -> (HttpResponse, Value) {
    let response = HttpRequest::post(path, body).send(port(server));
    let body = serde_json::from_str(&response.body).unwrap();
    (response, body)
}
