//! tooz, the coordination library of OpenStack: locks and group membership over the REST gateway.

use std::{path::Path, process::Command};

use e2e::{Kind, Member, Server, client};

use super::{TIMEOUT, python_bin_folder};
use crate::clients::libraries::run;

#[test]
#[ignore = "needs Python packages: make full SHARD=applications"]
fn workers_share_locks_and_groups() {
    // tooz connects to one server, without authentication.
    let folder = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name));
    let mut servers = Server::start_cluster(folder.path(), &members);
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("applications/tooz_workers.py");
    let run_workers = |server: &Server| {
        let mut command = Command::new(python_bin_folder().join("python"));
        command.arg(&program).arg(server.url());
        run(command, folder.path(), TIMEOUT)
    };
    let expected =
        "lock: taken by one\nlock: given on\nmembers: ['one', 'two']\nmembers: ['two']\n";
    assert_eq!(run_workers(&servers[0]), expected);

    // Kill the leader, and run the workers again on another member.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let leader_id = runtime.block_on(client::leader(servers[0].url()));
    let ids = runtime.block_on(client::ids(&servers));
    let leader_index = ids.iter().position(|&id| id == leader_id).unwrap();
    servers[leader_index].kill();
    // Wait for a new leader with a put: a request forwarded to the dead one would time out, and tooz does not retry.
    let other = &servers[(leader_index + 1) % 3];
    runtime.block_on(client::put(other.url(), "a", "new leader"));
    assert_eq!(run_workers(other), expected);
}
