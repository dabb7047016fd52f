//! Runs a command: reads the cluster, asks for confirmation if data may be lost, and sends the change.

use std::{fmt::Debug, process::ExitCode};

use anyhow::{Result, ensure};
use crds::{EtcdBackup, EtcdCluster, EtcdRestore};
use jiff::Timestamp;
use kube::{Resource, api::ListParams, core::NamespaceResourceScope};
use serde::de::DeserializeOwned;

use crate::{
    apply::{change_cluster, submit_and_wait},
    backups, changes,
    cli::{Cli, Command, DryRun, RecoverArgs, RestoreArgs, RotateArgs, Target, WaitFlags},
    complete, etcdctl, explain, import, inspect, leader,
    members::{self, LiveStatuses, find_leader},
    migrate,
    recovery::{self, Recovery},
    report,
    session::{Session, api_error},
    site, status,
    terminal::{confirm, print, print_note},
    upgrade,
};

pub async fn run(cli: Cli) -> Result<ExitCode> {
    // This future is awaited only by the commands that need Kubernetes, so the others work without a kubeconfig.
    let pending_session = Session::open(cli.connection);
    let now = Timestamp::now();
    match cli.command {
        Command::Completion { shell } => print(&complete::script(shell)),
        // A single argument is either a topic (a condition or reason) or the name of a cluster.
        Command::Explain {
            subject,
            topic: None,
        } if explain::is_topic(&subject) => print(&explain::explain_topic(&subject)?),
        Command::Explain { subject, topic } => {
            let cluster = pending_session.await?.get_cluster(&subject).await?;
            print(&explain::explain_cluster(&cluster, topic.as_deref(), now)?)
        }
        Command::Status {
            cluster,
            no_connect,
        } => show_status(&pending_session.await?, cluster.as_deref(), no_connect).await,
        Command::Backup { target, name, wait } => {
            back_up(&pending_session.await?, &target, name, &wait).await
        }
        Command::Restore(args) => restore(&pending_session.await?, &args).await,
        Command::Import(args) => import::run(&pending_session.await?, &args).await,
        Command::Migrate(args) => migrate::migrate(&pending_session.await?, &args).await,
        Command::Cutover(args) => migrate::cut_over(&pending_session.await?, &args, now).await,
        Command::Upgrade(args) => upgrade::run(pending_session.await?, &args).await,
        Command::Demote(args) => site::demote(&pending_session.await?, &args).await,
        Command::Promote(args) => site::promote(&pending_session.await?, &args).await,
        Command::Rejoin { target, wait } => {
            site::rejoin(&pending_session.await?, &target, &wait).await
        }
        Command::Restart { target, wait } => {
            let plan = |cluster: &_| Ok(changes::restart(cluster, now));
            change_cluster(&pending_session.await?, &target, Some(&wait), plan).await
        }
        Command::Replace {
            target,
            members,
            cancel,
            wait,
        } => {
            let build_change = if cancel {
                changes::cancel_replacement
            } else {
                changes::replace
            };
            let plan = |cluster: &_| build_change(cluster, &members);
            change_cluster(&pending_session.await?, &target, Some(&wait), plan).await
        }
        Command::Fence {
            target,
            members,
            wait,
        } => {
            let plan = |cluster: &_| changes::fence(cluster, &members);
            change_cluster(&pending_session.await?, &target, Some(&wait), plan).await
        }
        Command::Unfence {
            target,
            members,
            wait,
        } => {
            let plan = |cluster: &_| changes::unfence(cluster, &members);
            change_cluster(&pending_session.await?, &target, Some(&wait), plan).await
        }
        Command::Defrag { target, wait } => {
            let plan = |cluster: &_| Ok(changes::defragment(cluster, now));
            change_cluster(&pending_session.await?, &target, Some(&wait), plan).await
        }
        Command::Hibernate { target, wait } => {
            let plan = |cluster: &_| Ok(changes::set_hibernated(cluster, true));
            change_cluster(&pending_session.await?, &target, Some(&wait), plan).await
        }
        Command::Resume { target, wait } => {
            let plan = |cluster: &_| Ok(changes::set_hibernated(cluster, false));
            change_cluster(&pending_session.await?, &target, Some(&wait), plan).await
        }
        Command::MoveLeader { target, member } => {
            leader::run(&pending_session.await?, &target, member.as_deref()).await
        }
        Command::Recover(args) => recover(&pending_session.await?, &args).await,
        Command::Rotate(args) => rotate(&pending_session.await?, &args, now).await,
        Command::Report(args) => report::run(&pending_session.await?, &args).await,
        Command::Etcdctl(args) => return etcdctl::run(&pending_session.await?, &args).await,
        Command::Ls(args) => return inspect::run(&pending_session.await?, "ls", &args).await,
        Command::Du(args) => return inspect::run(&pending_session.await?, "du", &args).await,
        Command::Top(args) => return inspect::run(&pending_session.await?, "top", &args).await,
        Command::History(args) => {
            return inspect::run(&pending_session.await?, "history", &args).await;
        }
        Command::Diff(args) => return inspect::run(&pending_session.await?, "diff", &args).await,
        Command::Undo(args) => return inspect::run(&pending_session.await?, "undo", &args).await,
        Command::Ui(args) => return inspect::run(&pending_session.await?, "ui", &args).await,
    }?;
    Ok(ExitCode::SUCCESS)
}

async fn back_up(
    session: &Session,
    target: &Target,
    name: Option<String>,
    wait: &WaitFlags,
) -> Result<()> {
    let cluster = session.get_cluster(&target.cluster).await?;
    let backup = backups::plan_backup(&cluster, name, Timestamp::now())?;
    warn_if_request_must_wait(&cluster);
    submit_and_wait(
        session,
        &backup,
        target.dry_run,
        wait,
        backups::backup_progress,
    )
    .await
}

async fn show_status(session: &Session, name: Option<&str>, no_connect: bool) -> Result<()> {
    let clusters = match name {
        Some(name) => vec![session.get_cluster(name).await?],
        None => session.list_clusters().await?,
    };
    ensure!(
        !clusters.is_empty(),
        "the namespace {} has no EtcdCluster: choose another one with -n",
        session.namespace
    );
    for (position, cluster) in clusters.iter().enumerate() {
        let live_statuses = if no_connect {
            LiveStatuses::new()
        } else {
            members::query(session, cluster).await
        };
        let separator = if position == 0 { "" } else { "\n" };
        print(&format!(
            "{separator}{}",
            status::render(cluster, &live_statuses, Timestamp::now())
        ))?;
    }
    Ok(())
}

/// Warns if the operator will not act on a backup or restore yet.
fn warn_if_request_must_wait(cluster: &EtcdCluster) {
    if let Some(warning) = changes::delay_warning(cluster, None) {
        print_note(&format!("warning: {warning}"));
    }
}

/// Prints the warning and asks for confirmation, except with `--yes` or in a dry run.
async fn warn_and_confirm(warning: &str, target: &Target, skip_confirmation: bool) -> Result<()> {
    print_note(warning);
    if skip_confirmation || target.dry_run != DryRun::None {
        return Ok(());
    }
    confirm(&target.cluster).await
}

async fn list_all<K>(session: &Session) -> Result<Vec<K>>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
    K: Clone + Debug + DeserializeOwned,
{
    match session.api().list(&ListParams::default()).await {
        Ok(list) => Ok(list.items),
        Err(error) => Err(api_error(&format!("list {}", K::plural(&())), error)),
    }
}

async fn restore(session: &Session, args: &RestoreArgs) -> Result<()> {
    let cluster = session.get_cluster(&args.target.cluster).await?;
    let all_backups = list_all::<EtcdBackup>(session).await?;
    let restores = list_all::<EtcdRestore>(session).await?;
    // The members are queried only if the restore has a revision to compare with the current one.
    let mut current_revision = None;
    if args.revision.is_some() || args.backup.is_some() {
        let live_statuses = members::query(session, &cluster).await;
        current_revision = find_leader(&live_statuses).map(|(_, leader)| leader.revision);
    }
    let now = Timestamp::now();
    let plan = backups::plan_restore(
        &cluster,
        args,
        &all_backups,
        &restores,
        current_revision,
        now,
    )?;
    warn_if_request_must_wait(&cluster);
    warn_and_confirm(&plan.warning, &args.target, args.yes).await?;
    let dry_run = args.target.dry_run;
    submit_and_wait(
        session,
        &plan.request,
        dry_run,
        &args.wait,
        backups::restore_progress,
    )
    .await
}

async fn recover(session: &Session, args: &RecoverArgs) -> Result<()> {
    let target = &args.target;
    if args.cancel {
        return change_cluster(session, target, None, |cluster| {
            Ok(recovery::cancel(cluster))
        })
        .await;
    }
    let cluster = session.get_cluster(&target.cluster).await?;
    recovery::ensure_quorum_is_lost(&cluster)?;
    let live_statuses = members::query(session, &cluster).await;
    for (member, status) in &live_statuses {
        if let Err(error) = status {
            print_note(&format!("warning: no status of {member}: {error}"));
        }
    }
    let recovery = match recovery::find_retired_pvc(session, &cluster, args).await? {
        Some(pvc) => Recovery::from_retired_pvc(&cluster, args, &live_statuses, pvc)?,
        None => Recovery::plan(&cluster, args, &live_statuses)?,
    };
    warn_and_confirm(
        &recovery.describe(&cluster, &live_statuses),
        target,
        args.yes,
    )
    .await?;
    change_cluster(session, target, Some(&args.wait), |cluster| {
        recovery.to_change(cluster)
    })
    .await
}

/// Runs one of three forms: `rotate --skip-wait`, plain `rotate`, or `rotate --leaked`. All return without waiting.
async fn rotate(session: &Session, args: &RotateArgs, now: Timestamp) -> Result<()> {
    let target = &args.target;
    if args.skip_wait {
        return change_cluster(session, target, None, changes::skip_client_wait).await;
    }
    if args.leaked.is_empty() {
        return change_cluster(session, target, None, |cluster| {
            changes::rotate(cluster, now)
        })
        .await;
    }
    let cluster = session.get_cluster(&target.cluster).await?;
    let names = changes::current_and_next_ca_names(&cluster, &args.leaked)?;
    let warning = format!(
        "This replaces {} without waiting for clients.\n  After a new client CA, clients that read their \
         certificate files only once lose their connections: restart them.",
        names.join(" and ")
    );
    warn_and_confirm(&warning, target, args.yes).await?;
    let plan = |cluster: &_| Ok(changes::replace_leaked_cas(cluster, &names));
    change_cluster(session, target, None, plan).await
}
