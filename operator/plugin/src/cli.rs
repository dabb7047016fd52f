//! The commands and their flags. The doc comments are the help text.

use std::{path::PathBuf, time::Duration};

use clap::{ArgGroup, Args, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;
use jiff::Timestamp;

use crate::complete::NameKind;

/// Inspect and operate the EtcdClusters of the Cairn operator.
#[derive(Parser)]
#[command(name = crate::PROGRAM, bin_name = "kubectl cairn", version)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
    #[command(flatten)]
    pub connection: ConnectionFlags,
}

#[derive(Args, Clone, Debug, Default, PartialEq)]
#[command(next_help_heading = "Connection")]
pub struct ConnectionFlags {
    /// Namespace of the cluster. Default: the namespace of the context.
    #[arg(short, long, global = true, add = NameKind::Namespace.completer())]
    pub namespace: Option<String>,
    /// Context of the kubeconfig to use.
    #[arg(long, global = true, add = NameKind::Context.completer())]
    pub context: Option<String>,
    /// Path of the kubeconfig file. Default: $KUBECONFIG, or ~/.kube/config.
    #[arg(long, global = true, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,
}

#[derive(Subcommand)]
pub enum Command {
    /// Show members, lag, sizes, certificates, backups and the current operation.
    Status {
        /// Name of the EtcdCluster. Default: all in the namespace.
        #[arg(add = NameKind::Cluster.completer())]
        cluster: Option<String>,
        /// Do not connect to the members. Shows only the status of the EtcdCluster, without lag.
        #[arg(long)]
        no_connect: bool,
    },
    /// Explain a condition or reason, and what to do about it.
    Explain {
        /// Name of the EtcdCluster. Omit it to read only the documentation of a condition or reason.
        #[arg(value_name = "CLUSTER|TOPIC", add = NameKind::Cluster.completer())]
        subject: String,
        /// A condition or reason, such as Stalled or QuorumLost. Default: all conditions that need attention.
        #[arg(add = NameKind::Topic.completer())]
        topic: Option<String>,
    },
    /// Take a base backup now. The cluster needs spec.backup.
    Backup {
        #[command(flatten)]
        target: Target,
        /// Name of the EtcdBackup. Default: the cluster's name and the time.
        #[arg(long)]
        name: Option<String>,
        #[command(flatten)]
        wait: WaitFlags,
    },
    /// Restore the cluster to an earlier moment. All later writes are undone.
    Restore(RestoreArgs),
    /// Create a cluster from a snapshot file of etcd or Cairn.
    Import(ImportArgs),
    /// Create a cluster that copies the etcd of a StatefulSet. That etcd runs on, unchanged.
    Migrate(MigrateArgs),
    /// Replace the copied etcd: pause its writes, stop its pods, and move its Services.
    Cutover(CutoverArgs),
    /// Stop the writes of a primary, and print the token with which its standby takes over.
    Demote(DemoteArgs),
    /// Make a standby the primary: with the token of the demoted primary, or by force.
    Promote(PromoteArgs),
    /// Make a standby of a primary that another site has replaced. Its old data stays on its volumes.
    Rejoin {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        wait: WaitFlags,
    },
    /// Restart all members, one by one.
    Restart {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        wait: WaitFlags,
    },
    /// Upgrade clusters one after the other, and stop at the first that halts.
    Upgrade(UpgradeArgs),
    /// Replace members with new members on new PVCs, one by one.
    Replace {
        #[command(flatten)]
        target: Target,
        /// Names of members or of their pods.
        #[arg(required = true, value_name = "MEMBER", value_delimiter = ',',
              add = NameKind::Member.completer())]
        members: Vec<String>,
        /// Withdraw the request for these members.
        #[arg(long, conflicts_with = "wait")]
        cancel: bool,
        #[command(flatten)]
        wait: WaitFlags,
    },
    /// Stop members and keep their PVCs.
    Fence {
        #[command(flatten)]
        target: Target,
        /// Names of members or of their pods.
        #[arg(required = true, value_name = "MEMBER", value_delimiter = ',',
              add = NameKind::Member.completer())]
        members: Vec<String>,
        #[command(flatten)]
        wait: WaitFlags,
    },
    /// Start fenced members again.
    Unfence {
        #[command(flatten)]
        target: Target,
        /// Names of members or of their pods. Default: all fenced members.
        #[arg(value_name = "MEMBER", value_delimiter = ',', add = NameKind::Member.completer())]
        members: Vec<String>,
        #[command(flatten)]
        wait: WaitFlags,
    },
    /// Defragment all members, one by one.
    Defrag {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        wait: WaitFlags,
    },
    /// Transfer leadership to another member.
    MoveLeader {
        #[command(flatten)]
        target: Target,
        /// The new leader. Default: the healthy follower with the least lag.
        #[arg(add = NameKind::Member.completer())]
        member: Option<String>,
    },
    /// Continue with one member after the quorum was lost for good. The last writes may be lost.
    Recover(RecoverArgs),
    /// Replace the CAs of the cluster, and with them all certificates.
    Rotate(RotateArgs),
    /// Stop all members. PVCs and Services stay.
    Hibernate {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        wait: WaitFlags,
    },
    /// Start the members of a hibernated cluster.
    Resume {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        wait: WaitFlags,
    },
    /// Write objects, events and logs to a tar.gz file for a bug report, without Secrets.
    Report(ReportArgs),
    /// Run etcdctl against a member, with the cluster's certificates.
    Etcdctl(EtcdctlArgs),
    /// List one level of the key tree.
    Ls(InspectArgs),
    /// Show which prefixes and keys fill the database.
    Du(InspectArgs),
    /// Show which clients read and write which prefixes now.
    Top(InspectArgs),
    /// Show the changes of a key or a prefix; with --archive also their times and users.
    History(InspectArgs),
    /// Show how the keys differ between two revisions or times.
    Diff(InspectArgs),
    /// Write the earlier state of a key or a prefix back. It shows its plan and asks first.
    Undo(InspectArgs),
    /// Start the console, and print its link.
    Ui(InspectArgs),
    /// Print a completion script for the command kubectl-cairn.
    ///
    /// To complete `kubectl cairn`, put a link named kubectl_complete-cairn to this program on the PATH instead.
    Completion {
        /// The shell that reads the script.
        shell: Shell,
    },
}

// The cluster that a command changes. No doc comment: clap would show it as the help of these commands.
#[derive(Args)]
pub struct Target {
    /// Name of the EtcdCluster.
    #[arg(add = NameKind::Cluster.completer())]
    pub cluster: String,
    /// Show what would be done, and change nothing.
    #[arg(long, value_enum, value_name = "MODE", num_args = 0..=1, require_equals = true,
          default_value = "none", default_missing_value = "server")]
    pub dry_run: DryRun,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum DryRun {
    /// Make the change.
    None,
    /// Only print the request.
    Client,
    /// Also let the API server validate the request. This is what --dry-run alone does.
    Server,
}

#[derive(Args)]
#[command(group = ArgGroup::new("clusters").required(true))]
pub struct UpgradeArgs {
    /// The version of Cairn.
    #[arg(long, value_name = "VERSION")]
    pub to: String,
    /// Upgrade the clusters with these labels.
    #[arg(short = 'l', long, group = "clusters", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub selector: Option<String>,
    /// Upgrade all clusters.
    #[arg(long, group = "clusters")]
    pub all: bool,
    /// Look in all namespaces.
    #[arg(short = 'A', long)]
    pub all_namespaces: bool,
    /// Maximum time for each cluster. Its upgrade continues after it, and no further one begins.
    #[arg(long, default_value = "1h", value_parser = crate::text::parse_duration)]
    pub timeout: Duration,
    /// Show what would be done, and change nothing.
    #[arg(long, value_enum, value_name = "MODE", num_args = 0..=1, require_equals = true,
          default_value = "none", default_missing_value = "server")]
    pub dry_run: DryRun,
}

#[derive(Args)]
pub struct WaitFlags {
    /// Wait until the operator has finished.
    #[arg(long)]
    pub wait: bool,
    /// Maximum time for --wait. The operation continues after it.
    #[arg(long, default_value = "30m", requires = "wait", value_parser = crate::text::parse_duration)]
    pub timeout: Duration,
}

#[derive(Args)]
#[command(group = ArgGroup::new("moment").required(true))]
pub struct RestoreArgs {
    #[command(flatten)]
    pub target: Target,
    /// Restore this time, such as 2026-12-24T18:00:00Z.
    #[arg(long, group = "moment", value_parser = parse_time)]
    pub time: Option<Timestamp>,
    /// Restore this revision.
    #[arg(long, group = "moment", value_parser = clap::value_parser!(i64).range(1..))]
    pub revision: Option<i64>,
    /// Restore up to the log entry with this index.
    #[arg(long, group = "moment", value_parser = clap::value_parser!(i64).range(1..))]
    pub index: Option<i64>,
    /// Restore the EtcdBackup with this name.
    #[arg(long, group = "moment", add = NameKind::Backup.completer())]
    pub backup: Option<String>,
    /// Restore the newest moment in the archive, for a cluster that has lost its volumes.
    #[arg(long, group = "moment")]
    pub latest: bool,
    /// ID of the history that has the moment, if several have it.
    #[arg(long, conflicts_with = "backup")]
    pub history: Option<String>,
    /// Keep the current users, roles and passwords.
    #[arg(long)]
    pub keep_users: bool,
    /// Return to the users, roles and passwords of the moment, although access was withdrawn since.
    #[arg(long, conflicts_with = "keep_users")]
    pub restore_users: bool,
    /// Take no base backup of the current data first.
    #[arg(long)]
    pub skip_safety_backup: bool,
    /// Fail and start the old members again if the cluster is stopped for this long. Default: 15m.
    #[arg(long, value_name = "DURATION", value_parser = crate::text::parse_duration)]
    pub max_downtime: Option<Duration>,
    /// Name of the EtcdRestore. Default: the cluster's name and the time.
    #[arg(long)]
    pub name: Option<String>,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub wait: WaitFlags,
}

#[derive(Args)]
pub struct ImportArgs {
    #[command(flatten)]
    pub target: Target,
    /// The snapshot. It may be compressed with gzip or zip.
    pub file: PathBuf,
    #[command(flatten)]
    pub wait: WaitFlags,
}

#[derive(Args)]
pub struct MigrateArgs {
    #[command(flatten)]
    pub target: Target,
    /// The StatefulSet of the etcd, in the same namespace.
    #[arg(long, value_name = "statefulset/NAME", value_parser = parse_stateful_set)]
    pub from: String,
    /// Secret with root's password in the entry password. Default: the one in the StatefulSet, if any.
    #[arg(long, value_name = "NAME")]
    pub password_secret: Option<String>,
    /// With TLS: Secret with the old CA, and a certificate of it for the old names and the new ones.
    #[arg(long, value_name = "NAME", requires = "client_secret")]
    pub server_secret: Option<String>,
    /// With TLS: Secret with a client certificate of the old CA, for the user root.
    #[arg(long, value_name = "NAME", requires = "server_secret")]
    pub client_secret: Option<String>,
    /// Do all except create the EtcdCluster, because Git applies that.
    #[arg(long, conflicts_with = "wait")]
    pub grant_only: bool,
    /// Namespace of the operator. Default: search all namespaces.
    #[arg(long, value_name = "NAMESPACE", add = NameKind::Namespace.completer())]
    pub operator_namespace: Option<String>,
    #[command(flatten)]
    pub wait: WaitFlags,
}

#[derive(Args)]
pub struct CutoverArgs {
    #[command(flatten)]
    pub target: Target,
    /// Withdraw the request. This works until the old pods are being stopped.
    #[arg(long)]
    pub abort: bool,
    #[command(flatten)]
    pub wait: WaitFlags,
}

#[derive(Args)]
pub struct DemoteArgs {
    #[command(flatten)]
    pub target: Target,
    /// The spec.replication.site of the only standby that may take over.
    #[arg(long, value_name = "SITE", required_unless_present = "cancel")]
    pub successor: Option<String>,
    /// Accept writes again. This works while the successor is still a standby.
    #[arg(long, conflicts_with = "successor")]
    pub cancel: bool,
    #[command(flatten)]
    pub wait: WaitFlags,
}

#[derive(Args)]
pub struct PromoteArgs {
    #[command(flatten)]
    pub target: Target,
    /// The token that 'demote --wait' has printed. No write is lost.
    #[arg(long, value_name = "TOKEN", required_unless_present = "abandon")]
    pub promotion_token: Option<String>,
    /// Give up the primary with this cluster ID and its last writes. It must be stopped, or cut off from its clients.
    #[arg(long, value_name = "CLUSTER-ID", conflicts_with = "promotion_token")]
    pub abandon: Option<String>,
    /// Do not claim the succession in the primary's archive. Give it if that is out of reach.
    #[arg(long)]
    pub without_claim: bool,
    #[command(flatten)]
    pub wait: WaitFlags,
}

#[derive(Args)]
pub struct RecoverArgs {
    #[command(flatten)]
    pub target: Target,
    /// The member that continues, or a retired PVC if no member has data. Default: the responding member with the most recent log entry.
    #[arg(long, value_name = "MEMBER", add = NameKind::Member.completer())]
    pub from: Option<String>,
    /// Also discard these members, which the status does not list. An adopted cluster can have such members.
    #[arg(long, value_name = "MEMBER", value_delimiter = ',')]
    pub discard: Vec<String>,
    /// Continue although pods on unreachable nodes may still run. This can create two clusters.
    #[arg(long)]
    pub accept_split_risk: bool,
    /// Withdraw the request. This works until the remaining member restarts alone.
    #[arg(long, conflicts_with_all = ["from", "discard", "accept_split_risk", "wait"])]
    pub cancel: bool,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub wait: WaitFlags,
}

#[derive(Args)]
pub struct RotateArgs {
    #[command(flatten)]
    pub target: Target,
    /// Start no rotation, but confirm that all clients have the new ca.crt of the current one.
    #[arg(long, conflicts_with = "leaked")]
    pub skip_wait: bool,
    /// Replace a CA whose private key has leaked, without waiting for clients.
    #[arg(long, value_enum, value_name = "CA", value_delimiter = ',')]
    pub leaked: Vec<Ca>,
    /// Do not ask for confirmation of --leaked.
    #[arg(short, long)]
    pub yes: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Ca {
    /// The CA between clients and members.
    Client,
    /// The CA among members.
    Peer,
}

impl Ca {
    pub const ALL: [Self; 2] = [Self::Client, Self::Peer];

    /// Its key in `spec.tls`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Peer => "peer",
        }
    }
}

#[derive(Args)]
pub struct ReportArgs {
    /// Name of the EtcdCluster.
    #[arg(add = NameKind::Cluster.completer())]
    pub cluster: String,
    /// The file to create. Default: cairn-report-CLUSTER-TIME.tar.gz.
    #[arg(short, long)]
    pub file: Option<PathBuf>,
    /// Omit the logs. They can contain the names of keys and users.
    #[arg(long)]
    pub no_logs: bool,
    /// Number of lines from the end of each log.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(i64).range(1..))]
    pub tail: i64,
    /// Namespace of the operator. Default: search all namespaces.
    #[arg(long, value_name = "NAMESPACE", add = NameKind::Namespace.completer())]
    pub operator_namespace: Option<String>,
}

#[derive(Args)]
pub struct EtcdctlArgs {
    #[command(flatten)]
    pub target: Target,
    /// The member to connect to. Default: the leader.
    #[arg(long, add = NameKind::Member.completer())]
    pub member: Option<String>,
    /// Run etcdctl in the member's pod. This is the default if etcdctl is not on the PATH.
    #[arg(long)]
    pub in_pod: bool,
    /// The arguments of etcdctl. Put -- before them if they begin with a flag.
    #[arg(required = true, trailing_var_arg = true, value_name = "ARGUMENT")]
    pub arguments: Vec<String>,
}

#[derive(Args)]
pub struct InspectArgs {
    /// Name of the EtcdCluster.
    #[arg(add = NameKind::Cluster.completer())]
    pub cluster: String,
    /// The arguments of the cairn command of this name; `-- --help` lists them. --archive takes no value here, and reads the cluster's archive.
    #[arg(
        trailing_var_arg = true,
        allow_hyphen_values = true,
        value_name = "ARGUMENT"
    )]
    pub arguments: Vec<String>,
}

/// The name in a reference to a StatefulSet, as kubectl writes them.
fn parse_stateful_set(text: &str) -> Result<String, String> {
    let is_name = |name: &str| {
        !name.is_empty()
            && name
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '.')
    };
    match text.split_once('/') {
        Some(("statefulset" | "statefulsets" | "statefulset.apps" | "sts", name))
            if is_name(name) =>
        {
            Ok(name.to_owned())
        }
        _ => Err("expected a StatefulSet, such as statefulset/etcd".to_owned()),
    }
}

fn parse_time(text: &str) -> Result<Timestamp, String> {
    units::parse_time(text, Timestamp::now()).ok_or_else(|| {
        "expected a time with its zone, such as 2026-12-24T18:00:00Z, or a time ago such as 90m"
            .to_owned()
    })
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::fixtures::parse;

    #[test]
    fn the_definition_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn dry_run_takes_the_values_of_kubectl() {
        for (line, mode) in [
            ("restart db", DryRun::None),
            // Without a value, the API server validates the request.
            ("restart --dry-run db", DryRun::Server),
            ("restart db --dry-run=client", DryRun::Client),
        ] {
            let Command::Restart { target, .. } = parse(line).unwrap().command else {
                panic!("{line}");
            };
            assert_eq!((target.cluster.as_str(), target.dry_run), ("db", mode));
        }
    }

    #[test]
    fn trailing_flags_are_passed_to_etcdctl() {
        let cli = parse("etcdctl db -n prod get --prefix a -w json").unwrap();
        assert_eq!(cli.connection.namespace.as_deref(), Some("prod"));
        let Command::Etcdctl(args) = cli.command else {
            panic!("another command");
        };
        assert_eq!(args.arguments, ["get", "--prefix", "a", "-w", "json"]);
    }

    #[test]
    fn a_restore_needs_exactly_one_moment() {
        assert!(parse("restore db --latest").is_ok());
        for line in [
            "restore db",
            "restore db --latest --revision 4",
            // The time lacks its zone.
            "restore db --time 2026-12-24T18:00:00",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
