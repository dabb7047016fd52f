//! `ls`, `du`, `top`, `history`, `diff`, `undo` and `ui`: each runs the command of that name of the `cairn` in one of the
//! cluster's pods. The archiver's pod is preferred: it has the credentials of the cluster and of the archive, and its
//! memory is not a member's.

use std::{
    io::{self, IsTerminal},
    process::{ExitCode, Stdio},
};

use anyhow::{Context as _, Result, ensure};
use crds::{EtcdCluster, status::Role};
use k8s_openapi::api::core::v1::Pod;
use kube::{ResourceExt, api::ListParams};
use planner::{
    desired::DATA_MOUNT_PATH,
    names::{ARCHIVER_COMPONENT, CLUSTER_UID, COMPONENT, Names},
};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
};

use crate::{
    cli::InspectArgs,
    cluster::ClusterExt,
    etcdctl::{client_flags_in_pod, to_exit_code},
    session::{Session, api_error},
    terminal::print,
    tunnel::{LOOPBACK_IP, Tunnel},
};

/// The flags of the archiver that say how to reach the cluster, and how to read the archive.
const CLIENT_FLAGS: [&str; 5] = ["--endpoints", "--user", "--cacert", "--cert", "--key"];
const ARCHIVE_FLAGS: [&str; 3] = [
    "--archive",
    "--encryption-key-file",
    "--former-encryption-key-file",
];
const SCRATCH_FLAG: &str = "--scratch-dir";
/// Without a value, this flag means the cluster's own archive.
const OWN_ARCHIVE: &str = "--archive";

/// A pod with the flags that its `cairn` needs.
#[derive(Debug, PartialEq)]
struct Place {
    pod: String,
    client_flags: Vec<String>,
    /// Empty in the pod of a member.
    archive_flags: Vec<String>,
    scratch_flags: Vec<String>,
}

/// Runs `cairn COMMAND`, and returns its exit code.
pub async fn run(session: &Session, command: &str, args: &InspectArgs) -> Result<ExitCode> {
    let cluster = session.get_cluster(&args.cluster).await?;
    // The archiver uses the client Service, which has no members of a superseded site.
    let is_superseded =
        crate::site::role(&cluster) == Some(crds::replication::SiteRole::Superseded);
    let needs_member = is_superseded
        && !args
            .arguments
            .iter()
            .any(|argument| argument == OWN_ARCHIVE);
    let place = match find_archiver(session, &cluster).await? {
        Some(place) if !needs_member => place,
        _ => in_member(&cluster)?,
    };
    let arguments = place.arguments(command, &args.arguments)?;

    let mut exec = session.kubectl();
    exec.args(["exec", &place.pod, "--container=cairn", "--stdin"]);
    if command == "ui" {
        exec.args(["--", "cairn"]).args(arguments);
        return forward_console(session, &place.pod, exec).await;
    }
    if io::stdin().is_terminal() && io::stdout().is_terminal() {
        // Without a terminal in the pod, ctrl-C would leave the command running there.
        exec.arg("--tty");
    }
    let status = exec.args(["--", "cairn"]).args(arguments).status().await;
    Ok(to_exit_code(status.context("could not run kubectl")?))
}

async fn find_archiver(session: &Session, cluster: &EtcdCluster) -> Result<Option<Place>> {
    let uid = Names::of(cluster).label_uid;
    let selector = ListParams::default()
        .labels(&format!(
            "{CLUSTER_UID}={uid},{COMPONENT}={ARCHIVER_COMPONENT}"
        ))
        .fields("status.phase=Running");
    let pods = session.api::<Pod>().list(&selector).await;
    let pods = pods.map_err(|error| api_error("list the pods of the cluster", error))?;

    Ok(pods.into_iter().find(can_exec).and_then(|pod| {
        let containers = &pod.spec.as_ref()?.containers;
        let arguments = containers
            .iter()
            .find(|container| container.name == "cairn")?
            .args
            .as_ref()?;
        Some(Place::of_archiver(pod.name_any(), arguments))
    }))
}

/// A pod keeps the phase `Running` while its container waits for a restart.
fn can_exec(pod: &Pod) -> bool {
    let running = || {
        let mut containers = pod.status.as_ref()?.container_statuses.iter().flatten();
        let container = containers.find(|container| container.name == "cairn")?;
        container.state.as_ref()?.running.as_ref()
    };
    pod.metadata.deletion_timestamp.is_none() && running().is_some()
}

/// A ready follower if there is one, because the leader has the most to lose.
fn in_member(cluster: &EtcdCluster) -> Result<Place> {
    let member = cluster.best_member(Role::Voter)?;
    Ok(Place {
        pod: member.pod_name.clone(),
        client_flags: client_flags_in_pod(cluster, member),
        archive_flags: Vec::new(),
        scratch_flags: vec![format!("{SCRATCH_FLAG}={DATA_MOUNT_PATH}")],
    })
}

impl Place {
    fn of_archiver(pod: String, arguments: &[String]) -> Self {
        let select = |names: &[&str]| {
            let is_named = |flag: &&String| {
                flag.split_once('=')
                    .is_some_and(|(name, _)| names.contains(&name))
            };
            arguments.iter().filter(is_named).cloned().collect()
        };
        Self {
            pod,
            client_flags: select(&CLIENT_FLAGS),
            archive_flags: select(&ARCHIVE_FLAGS),
            scratch_flags: select(&[SCRATCH_FLAG]),
        }
    }

    /// The user's own arguments come last, so that they override the others.
    fn arguments(&self, command: &str, given: &[String]) -> Result<Vec<String>> {
        let wants_archive = given.iter().any(|argument| argument == OWN_ARCHIVE);
        ensure!(
            !wants_archive || !self.archive_flags.is_empty(),
            "the cluster has no running archiver: see spec.backup and the condition BackupHealthy"
        );

        let mut arguments = vec![command.to_owned()];
        arguments.extend_from_slice(&self.client_flags);
        if command != "top" {
            arguments.extend_from_slice(&self.scratch_flags);
        }
        if wants_archive || command == "ui" {
            arguments.extend_from_slice(&self.archive_flags);
        }
        let own_flags: &[&str] = match command {
            "top" => &["--cluster"],
            "ui" => &["--cluster", "--no-browser", "--exit-with-stdin"],
            _ => &[],
        };
        arguments.extend(own_flags.iter().map(|flag| (*flag).to_owned()));
        arguments.extend(
            given
                .iter()
                .filter(|argument| *argument != OWN_ARCHIVE)
                .cloned(),
        );
        Ok(arguments)
    }
}

/// Starts the console on the pod's loopback address, forwards its port, and prints its link for this machine. The
/// console ends with its standard input, so with this process.
async fn forward_console(session: &Session, pod: &str, mut exec: Command) -> Result<ExitCode> {
    let exec = exec.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut console = exec.spawn().context("could not run kubectl")?;
    // `wait` would close the pipe.
    let _input = console.stdin.take();
    let mut lines = BufReader::new(console.stdout.take().context("kubectl has no pipes")?).lines();

    let mut tunnel = None;
    while let Some(line) = lines.next_line().await? {
        match split_link(&line) {
            Some((port, path)) => {
                // The same port on this machine lets colleagues share links.
                let opened = match Tunnel::forward(session, pod, &format!("{port}:{port}")).await {
                    Ok(opened) => opened,
                    Err(_) => Tunnel::forward(session, pod, &format!(":{port}")).await?,
                };
                print(&format!(
                    "http://{LOOPBACK_IP}:{}/{path}",
                    tunnel.insert(opened).port
                ))?;
            }
            None => print(&line)?,
        }
    }
    Ok(to_exit_code(console.wait().await?))
}

/// The port and the path in the link that the console prints.
fn split_link(line: &str) -> Option<(u16, &str)> {
    let (port, path) = line.strip_prefix("http://127.0.0.1:")?.split_once('/')?;
    Some((port.parse().ok()?, path))
}

#[cfg(test)]
mod tests {
    use crds::status::MemberPhase;
    use serde_json::json;

    use super::*;
    use crate::{
        cli::Command,
        fixtures::{cluster, parse, status_mut},
    };

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn archive_is_read_only_on_request() {
        let archiver = words(
            "backup run --archive=/a --endpoints=db:1 --cluster=true --scratch-dir=/s --keep=1h",
        );
        let place = Place::of_archiver("pod".to_owned(), &archiver);
        for (command, given, expected) in [
            ("du", "/p", "du --endpoints=db:1 --scratch-dir=/s /p"),
            (
                "du",
                "--archive /p",
                "du --endpoints=db:1 --scratch-dir=/s --archive=/a /p",
            ),
            ("top", "/p", "top --endpoints=db:1 --cluster /p"),
        ] {
            assert_eq!(
                place.arguments(command, &words(given)).unwrap(),
                words(expected)
            );
        }

        let member = in_member(&cluster()).unwrap();
        assert_ne!(member.pod, "db-0-0", "the leader");
        assert!(member.arguments("du", &words("--archive")).is_err());
    }

    #[test]
    fn member_that_responds_is_chosen_when_none_is_ready() {
        for responding in ["db-0-0", "db-1-0", "db-2-0"] {
            let mut cluster = cluster();
            for member in &mut status_mut(&mut cluster).members {
                member.phase = MemberPhase::Unhealthy;
                if member.pod_name != responding {
                    member.db_size = None;
                }
            }
            assert_eq!(in_member(&cluster).unwrap().pod, responding);
        }
    }

    #[test]
    fn archiver_in_crash_loop_is_skipped() {
        for (state, expected) in [("running", true), ("waiting", false), ("terminated", false)] {
            let containers = json!([
                { "name": "sidecar", "state": { "running": {} } },
                { "name": "cairn", "state": { state: {} } },
            ]);
            let pod = json!({ "status": { "phase": "Running", "containerStatuses": containers } });
            let pod = serde_json::from_value(pod).unwrap();
            assert_eq!(can_exec(&pod), expected, "{state}");
        }
    }

    #[test]
    fn flags_after_the_cluster_are_passed_on() {
        let cli = parse("undo db -n prod --prefix /a --to 5 --dry-run").unwrap();
        assert_eq!(cli.connection.namespace.as_deref(), Some("prod"));
        let Command::Undo(args) = cli.command else {
            panic!("another command");
        };
        assert_eq!(args.arguments, words("--prefix /a --to 5 --dry-run"));
    }
}
