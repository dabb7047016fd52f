//! `etcdctl`: runs the user's etcdctl through a tunnel, or the one in a member's pod.

use std::{
    env,
    io::{self, IsTerminal},
    process::{ExitCode, ExitStatus},
    sync::atomic::{AtomicBool, Ordering},
};

use anyhow::{Context as _, Result, ensure};
use crds::{
    EtcdCluster,
    status::{MemberPhase, MemberStatus, Role},
};
use planner::names::CLIENT_PORT;
use tokio::process::Command;

use crate::{
    cli::{Ca, DryRun, EtcdctlArgs},
    cluster::ClusterExt,
    credentials::{CA_FILE, CERTIFICATE_FILE, Credentials, KEY_FILE, User, find_root_password},
    members::{Connection, host_name},
    platform::ending_signal,
    session::Session,
    signal_exit_code,
    terminal::{print, print_note},
    tunnel::LOOPBACK_IP,
};

const ETCDCTL: &str = "etcdctl";
/// etcdctl's environment variables for TLS, each with the file of [`Credentials`] that it names.
const TLS_FILE_VARIABLES: [(&str, &str); 3] = [
    ("ETCDCTL_CACERT", CA_FILE),
    ("ETCDCTL_CERT", CERTIFICATE_FILE),
    ("ETCDCTL_KEY", KEY_FILE),
];
/// etcdctl's TLS flags inside a pod, where the member's own certificate serves as the client certificate.
const POD_TLS_FLAGS: [&str; 3] = [
    "--cacert=/certificates/client-ca.crt",
    "--cert=/certificates/server.crt",
    "--key=/certificates/server.key",
];

static IS_ETCDCTL_STARTED: AtomicBool = AtomicBool::new(false);

/// Whether the user's etcdctl has been started.
pub fn has_started() -> bool {
    IS_ETCDCTL_STARTED.load(Ordering::Relaxed)
}

/// Runs etcdctl against one member, and returns its exit code.
pub async fn run(session: &Session, args: &EtcdctlArgs) -> Result<ExitCode> {
    let cluster = session.get_cluster(&args.target.cluster).await?;
    let member = choose_member(&cluster, args.member.as_deref())?;
    let in_pod = args.in_pod || !is_etcdctl_on_path();
    if in_pod && !args.in_pod {
        print_note(&format!(
            "etcdctl is not on the PATH: using the one in the pod {}",
            member.pod_name
        ));
    }

    if args.target.dry_run != DryRun::None {
        let place = if in_pod { "in the pod of" } else { "against" };
        print(&format!(
            "would run {place} {}: {ETCDCTL} {} (dry run)",
            member.name,
            args.arguments.join(" ")
        ))?;
        return Ok(ExitCode::SUCCESS);
    }

    let status = if in_pod {
        run_in_pod(session, &cluster, member, &args.arguments).await?
    } else {
        run_locally(session, &cluster, member, &args.arguments).await?
    };
    Ok(to_exit_code(status))
}

/// The exit code that passes on how a child process has ended.
pub fn to_exit_code(status: ExitStatus) -> ExitCode {
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    code.map(ExitCode::from)
        .or(ending_signal(status).map(signal_exit_code))
        .unwrap_or(ExitCode::FAILURE)
}

fn is_etcdctl_on_path() -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    let file = format!("{ETCDCTL}{}", env::consts::EXE_SUFFIX);
    env::split_paths(&path).any(|folder| folder.join(&file).is_file())
}

/// The member with this name. Without a name it prefers the leader, which some commands need.
fn choose_member<'a>(cluster: &'a EtcdCluster, name: Option<&str>) -> Result<&'a MemberStatus> {
    if let Some(name) = name {
        let member = cluster.find_member(name)?;
        ensure!(member.phase != MemberPhase::Stopped, "{name} is stopped");
        return Ok(member);
    }
    cluster.best_member(Role::Leader)
}

async fn run_locally(
    session: &Session,
    cluster: &EtcdCluster,
    member: &MemberStatus,
    arguments: &[String],
) -> Result<ExitStatus> {
    let credentials = Credentials::find(session, cluster, User::Root).await?;
    let connection = Connection::open(session, cluster, member, credentials.as_ref()).await?;
    let tls_folder = credentials
        .map(|credentials| credentials.write_files())
        .transpose()
        .context("could not write the certificate to a temporary folder")?;
    let endpoint = format!(
        "{}://{LOOPBACK_IP}:{}",
        scheme(cluster),
        connection.tunnel.port
    );

    let mut command = Command::new(ETCDCTL);
    command
        .args(arguments)
        .env("ETCDCTL_ENDPOINTS", endpoint)
        .kill_on_drop(true);
    for (variable, file) in TLS_FILE_VARIABLES {
        match &tls_folder {
            Some(folder) => command.env(variable, folder.path().join(file)),
            None => command.env_remove(variable),
        };
    }
    // etcdctl refuses a flag whose variable is set too.
    let has_own_user = env::var_os("ETCDCTL_USER").is_some()
        || arguments
            .iter()
            .any(|argument| argument.starts_with("--user"));
    if !has_own_user && let Some(password) = find_root_password(session, cluster).await? {
        command
            .env("ETCDCTL_USER", "root")
            .env("ETCDCTL_PASSWORD", password);
    }
    if tls_folder.is_some() && cluster.has_external_ca(Ca::Client) {
        // An external certificate need not be valid for 127.0.0.1, and etcdctl has no flag for the server name. So
        // etcdctl skips the check; `connection` has already verified the member's certificate through this tunnel.
        command.env("ETCDCTL_INSECURE_SKIP_TLS_VERIFY", "true");
    }

    IS_ETCDCTL_STARTED.store(true, Ordering::Relaxed);
    command.status().await.context("could not run etcdctl")
}

async fn run_in_pod(
    session: &Session,
    cluster: &EtcdCluster,
    member: &MemberStatus,
    arguments: &[String],
) -> Result<ExitStatus> {
    let mut command = session.kubectl();
    command.args(["exec", &member.pod_name, "--container=cairn", "--stdin"]);
    if io::stdin().is_terminal() && io::stdout().is_terminal() {
        // Without a terminal in the pod, ctrl-C would leave a watch running there.
        command.arg("--tty");
    }
    command
        .args(["--", ETCDCTL])
        .args(client_flags_in_pod(cluster, member))
        .args(arguments);
    command.status().await.context("could not run kubectl")
}

/// The flags with which a client in a member's pod reaches that member.
pub fn client_flags_in_pod(cluster: &EtcdCluster, member: &MemberStatus) -> Vec<String> {
    let (scheme, host) = (scheme(cluster), host_name(cluster, member));
    let mut flags = vec![format!("--endpoints={scheme}://{host}:{CLIENT_PORT}")];
    if cluster.tls().is_some() {
        flags.extend(POD_TLS_FLAGS.map(str::to_owned));
    }
    flags
}

fn scheme(cluster: &EtcdCluster) -> &'static str {
    if cluster.tls().is_some() {
        "https"
    } else {
        "http"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{cluster, status_mut};

    #[test]
    fn chooses_leader_and_refuses_stopped_members() {
        let mut cluster = cluster();
        assert_eq!(choose_member(&cluster, None).unwrap().name, "db-0");
        // With an unhealthy leader and a stopped member, the only ready member is chosen.
        let members = &mut status_mut(&mut cluster).members;
        members[0].phase = MemberPhase::Unhealthy;
        members[2].phase = MemberPhase::Stopped;
        assert_eq!(choose_member(&cluster, None).unwrap().name, "db-1");
        assert!(choose_member(&cluster, Some("db-2")).is_err());
    }
}
