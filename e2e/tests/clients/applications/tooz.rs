//! tooz, the coordination library of OpenStack: locks and group membership over the REST gateway.

use std::{path::Path, process::Command};

use e2e::{Kind, Member, Server, client};

use super::{TIMEOUT, python};
use crate::clients::libraries::run;

#[test]
#[ignore = "fetches Python packages: make full SHARD=applications"]
fn workers_share_locks_and_groups() {
    // The driver connects to one server, without authentication.
    let folder = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name));
    let mut servers = Server::found(folder.path(), &members);
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("applications/tooz_workers.py");
    let run_workers = |server: &Server| {
        let mut command = Command::new(python().join("python"));
        command.arg(&program).arg(server.url());
        run(command, folder.path(), TIMEOUT)
    };
    let expected =
        "lock: taken by one\nlock: given on\nmembers: ['one', 'two']\nmembers: ['two']\n";
    assert_eq!(run_workers(&servers[0]), expected);

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let leader = runtime.block_on(client::leader(servers[0].url()));
    let ids = runtime.block_on(client::ids(&servers));
    let leader = ids.iter().position(|&id| id == leader).unwrap();
    servers[leader].kill();
    // A request to a leader that has just died times out, as with etcd, and tooz does not retry.
    let other = &servers[(leader + 1) % 3];
    runtime.block_on(client::put(other.url(), "a", "new leader"));
    assert_eq!(run_workers(other), expected);
}
