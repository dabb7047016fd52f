//! Three members on loopback that replace a running etcd. A user can try them with etcdctl while Kubernetes is built.

use std::{fs, io};

use anyhow::{Result, ensure};
use e2e::{
    Etcdctl, Kind, Member, Server,
    migration::{Migration, endpoints, successors},
    target_folder, tool,
};

use crate::{CLUSTER_SIZE, show::Step};

/// Starts three members of etcd on loopback, and replaces them with Cairn, which runs until the result is dropped.
pub fn start_members() -> Result<Vec<Server>> {
    let step = Step::begin("Three servers on this machine replace a running etcd");
    // The folder is fixed, because Ctrl-C would leave a temporary folder behind in each run.
    let folder = target_folder().join("demo-data");
    match fs::remove_dir_all(&folder) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
        _ => fs::create_dir(&folder)?,
    }

    let members: Vec<Member> = (0..CLUSTER_SIZE)
        .map(|number| Member::new(Kind::Etcd, &format!("etcd-{number}")))
        .collect();
    let old = Server::start_cluster(&folder, &members);
    let program = tool("etcdctl");
    let endpoints = endpoints(&old);
    let etcdctl = Etcdctl::new(&program, &endpoints);
    let show = |arguments: &[&str]| {
        let outcome = etcdctl.run(arguments);
        ensure!(outcome.code == 0, "etcdctl failed: {}", outcome.errors);
        step.show_command(&format!("etcdctl {}", arguments.join(" ")), &outcome.output);
        Ok(())
    };
    step.report("etcd 3.7 runs with three members");
    show(&["put", "greeting", "hello"])?;

    let mut migration = Migration::start(&folder, &old, successors(&old));
    migration.wait_until_following();
    step.report("three members of Cairn follow it, with --cairn-follow");
    step.show_command("cairn migrate cutover", &migration.cut_over(&old));
    show(&["get", "greeting"])?;

    step.report("they run until the demo ends. Try them in another terminal:");
    step.quote(&format!(
        "export ETCDCTL_ENDPOINTS={endpoints}\n{} endpoint status -w table",
        program.display()
    ));
    step.end("ready");
    Ok(migration.new)
}
