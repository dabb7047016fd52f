//! Three members on loopback, which a user can try with etcdctl while Kubernetes is built.

use std::{fs, io};

use anyhow::{Result, ensure};
use e2e::{Etcdctl, Kind, Member, Server, target_folder, tool};

use crate::{
    CLUSTER_SIZE,
    show::{ExpectedMinutes, Step},
};

/// Starts three members on loopback, and shows a put and a get. The members run until the result is dropped.
pub fn start_members() -> Result<Vec<Server>> {
    let step = Step::begin("Three servers on this machine", ExpectedMinutes(1));
    // The folder is fixed, because Ctrl-C would leave a temporary folder behind in each run.
    let folder = target_folder().join("demo-data");
    match fs::remove_dir_all(&folder) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
        _ => fs::create_dir(&folder)?,
    }

    let members: Vec<Member> = (0..CLUSTER_SIZE)
        .map(|number| Member::new(Kind::Cairn, &format!("local-{number}")))
        .collect();
    let servers = Server::start_cluster(&folder, &members);
    let urls: Vec<&str> = servers.iter().map(Server::url).collect();

    let program = tool("etcdctl");
    let endpoints = urls.join(",");
    let etcdctl = Etcdctl::new(&program, &endpoints);
    for arguments in [&["put", "greeting", "hello"][..], &["get", "greeting"]] {
        let outcome = etcdctl.run(arguments);
        ensure!(outcome.code == 0, "etcdctl failed: {}", outcome.errors);
        step.show_command(&format!("etcdctl {}", arguments.join(" ")), &outcome.output);
    }

    step.report("they run until the demo ends. Try them in another terminal:");
    step.quote(&format!(
        "export ETCDCTL_ENDPOINTS={endpoints}\n{} endpoint status -w table",
        program.display()
    ));
    step.end("ready");
    Ok(servers)
}
