//! The command lines of `cairn backup`.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};

use clap::{ArgMatches, Args, CommandFactory, Parser};
use config::{
    Client, Environment, Url, parse_members,
    values::{non_empty_path, parse_integer},
};
use syntax::{EarlyExit, clap_parser, client_flags, pflags::parse_duration};
use units::Schedule;

/// The name of the command.
pub const BACKUP: &str = "backup";

/// The minimum time between two full backups (bases). More frequent ones cost more than replaying a longer log.
const MIN_BASE_INTERVAL: Duration = Duration::from_secs(60);

const DEFAULT_CLUSTER: &str = "default=http://localhost:2380";

/// A parsed `cairn backup` command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backup {
    /// The archive's location: a directory, or the URL of a bucket with a prefix.
    pub archive: String,
    /// The file with the encryption key, if the archive is encrypted.
    pub key_file: Option<PathBuf>,
    /// Files with earlier keys, which only decrypt.
    pub former_key_files: Vec<PathBuf>,
    /// Whether backups without a key may be added to encrypted ones.
    pub allow_unencrypted: bool,
    /// The directory for temporary files. `None` means the system's, or beside the output of a restore.
    pub scratch_dir: Option<PathBuf>,
    /// Whether the output is JSON.
    pub json: bool,
    /// A file that also gets the result in JSON, or the error.
    pub result_file: Option<PathBuf>,
    /// Whether the backup may be read from any member of the cluster (`--cluster`), and not only from the endpoints.
    pub all_members: bool,
    /// The sub-command to run.
    pub task: BackupTask,
}

/// The sub-commands of `cairn backup`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupTask {
    /// Archive the cluster's log continuously, and write a full backup (base) periodically.
    Run(Client, Box<BackupRun>),
    /// Write one full backup.
    Now(Client),
    /// Try the location.
    Check {
        /// Whether only what a restore needs is tried.
        read_only: bool,
    },
    /// Show what can be restored.
    List,
    /// Check full backups by a test restore.
    Verify {
        /// The ID of the history to read, as `cairn backup list` shows it; the newest one when empty.
        history: String,
        /// Whether all full backups of the history are verified, and not only the newest.
        all: bool,
    },
    /// Show the changes of a key.
    Log {
        /// The key.
        key: String,
        /// The ID of the history to read; the newest one when empty.
        history: String,
        /// Whether the values of Kubernetes Secrets are shown.
        show_secrets: bool,
    },
    /// Restore to a point in time.
    Restore(Box<BackupRestore>),
}

/// The settings of the archiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupRun {
    /// Time between two full backups (bases).
    pub base_interval: Duration,
    /// When bases are taken, in place of the interval.
    pub base_schedule: Option<Schedule>,
    /// How long point-in-time restore stays possible. With `None`, nothing is deleted.
    pub keep: Option<Duration>,
    /// Numbers of additional bases to keep: newest, hourly, daily, weekly and monthly.
    pub keep_bases: [usize; 5],
    /// Whether each new base is verified.
    pub verify: bool,
    /// Each object of the archive is read once in this interval, to find damage; zero disables that.
    pub scrub_interval: Duration,
    /// Where metrics and status are served.
    pub listen: Option<Url>,
}

/// The settings of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupRestore {
    /// The restore point as given: a time, `revision=N` or `index=N`; the newest when empty.
    pub to: String,
    /// The ID of the history to restore from; when empty, the only one that contains the restore point.
    pub history: String,
    /// Which users and roles the restored cluster gets.
    pub users: Users,
    /// The SHA-256 of a snapshot on standard input, if that is restored in place of the archive.
    pub stdin_sha256: Option<String>,
    /// What the restore creates.
    pub output: RestoreOutput,
}

/// The users and roles of a restored cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Users {
    /// Those of the restore point. The restore is refused if access was withdrawn since.
    UnlessWithdrawn,
    /// Those of the restore point.
    OfMoment,
    /// Those of the newest restore point.
    Newest,
}

/// What a restore creates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestoreOutput {
    /// A snapshot, for `etcdutl snapshot restore` and the like.
    Snapshot {
        /// The file.
        path: PathBuf,
        /// The members of the new cluster, if they differ from the old one's: name to peer URLs.
        initial_cluster: Option<BTreeMap<String, BTreeSet<String>>>,
    },
    /// The data directory of a member of a new cluster.
    Member {
        /// The data directory.
        data_dir: PathBuf,
        /// The WAL directory; inside the data directory when `None`.
        wal_dir: Option<PathBuf>,
        /// The member's name.
        name: String,
        /// All members of the new cluster: name to peer URLs.
        initial_cluster: BTreeMap<String, BTreeSet<String>>,
        /// The cluster token. The cluster ID is derived from it and the members.
        token: String,
        /// Set by the operator: the UID of the `EtcdCluster` that the data directory is for.
        cluster_uid: Option<String>,
    },
}

/// Back up a cluster, and restore it to any point in time
#[derive(Parser)]
#[command(name = BACKUP)]
enum BackupArgs {
    /// Back up a cluster continuously: its log every few seconds, and a full backup (base) periodically
    #[command(args = client_flags::clap_args())]
    Run {
        #[command(flatten)]
        writer: WriterArgs,
        #[command(flatten)]
        run: RunArgs,
    },
    /// Write one full backup (base) of the current database
    #[command(args = client_flags::clap_args())]
    Now {
        #[command(flatten)]
        writer: WriterArgs,
        #[command(flatten)]
        format: FormatArgs,
        /// Also write the result as JSON, or the error, to this file, such as /dev/termination-log
        #[arg(long, value_name = "FILE")]
        result_file: Option<String>,
    },
    /// Try the location of an archive: credentials, each right, the clock and the keys; print the smallest policy
    Check {
        #[command(flatten)]
        archive: ArchiveArgs,
        #[command(flatten)]
        format: FormatArgs,
        /// Try only what a restore needs, and write nothing
        #[arg(long)]
        read_only: bool,
        /// Accept that there is no --encryption-key-file for a new archive in a bucket, or for one that has encrypted backups
        #[arg(long)]
        allow_unencrypted: bool,
    },
    /// Show the time ranges that can be restored
    List {
        #[command(flatten)]
        archive: ArchiveArgs,
        #[command(flatten)]
        format: FormatArgs,
    },
    /// Replay the log from one base to the next, and compare the result with that base
    Verify {
        #[command(flatten)]
        reader: ReaderArgs,
        /// The ID of the history to read, as 'cairn backup list' shows it; by default the newest
        #[arg(long, value_name = "ID")]
        history: Option<String>,
        /// Verify all bases of the history, not only the newest
        #[arg(long)]
        all: bool,
    },
    /// Show the changes of a key: user, time and value
    Log {
        #[command(flatten)]
        reader: ReaderArgs,
        /// The ID of the history to read, as 'cairn backup list' shows it; by default the newest
        #[arg(long, value_name = "ID")]
        history: Option<String>,
        /// The key (required)
        #[arg(long)]
        key: Option<String>,
        /// Show the values of Kubernetes Secrets
        #[arg(long)]
        show_secrets: bool,
    },
    /// Restore to a point in time: as the data directory of a new member, or as a snapshot file
    Restore {
        #[command(flatten)]
        reader: ReaderArgs,
        #[command(flatten)]
        restore: Box<RestoreArgs>,
        /// Also write the result as JSON, or the error, to this file, such as /dev/termination-log
        #[arg(long, value_name = "FILE")]
        result_file: Option<String>,
    },
}

#[derive(Args)]
struct ArchiveArgs {
    /// The location of the archive: a directory, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX (required)
    #[arg(long, value_name = "LOCATION")]
    archive: Option<String>,
    /// The file with the key that the archive is encrypted with: 32 bytes in base64
    #[arg(long, value_name = "FILE")]
    encryption_key_file: Option<String>,
    /// A file with an earlier key, which only decrypts; repeat the flag for each key
    #[arg(long, value_name = "FILE")]
    former_encryption_key_file: Vec<String>,
}

#[derive(Args)]
struct FormatArgs {
    /// The output format (simple, json)
    #[arg(long, short, value_name = "FORMAT", default_value = "simple")]
    write_out: String,
    /// The same as --write-out
    #[arg(long, short, value_name = "FORMAT")]
    output: Option<String>,
}

#[derive(Args)]
struct ScratchArgs {
    /// The directory for temporary files; it needs enough free space for the database
    #[arg(long, value_name = "DIRECTORY")]
    scratch_dir: Option<String>,
}

/// The flags of the commands that write bases.
#[derive(Args)]
struct WriterArgs {
    #[command(flatten)]
    archive: ArchiveArgs,
    #[command(flatten)]
    scratch: ScratchArgs,
    /// Write without --encryption-key-file to a new archive in a bucket, or to one that has encrypted backups
    #[arg(long)]
    allow_unencrypted: bool,
    /// Use all endpoints from the cluster member list, also of members that are added later
    #[arg(long)]
    cluster: bool,
}

/// The flags of the commands that read bases.
#[derive(Args)]
struct ReaderArgs {
    #[command(flatten)]
    archive: ArchiveArgs,
    #[command(flatten)]
    scratch: ScratchArgs,
    #[command(flatten)]
    format: FormatArgs,
}

#[derive(Args)]
struct RunArgs {
    /// The longest interval between full backups (bases); a base is taken earlier if the log would make a restore slow
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = parse_duration)]
    base_interval: Duration,
    /// When bases are taken, in place of --base-interval: a cron expression such as '0 3 * * *', or @daily
    #[arg(long, value_name = "CRON", conflicts_with = "base_interval")]
    base_schedule: Option<String>,
    /// The time zone of --base-schedule, such as Europe/Berlin; by default UTC
    #[arg(long, value_name = "ZONE", requires = "base_schedule")]
    base_time_zone: Option<String>,
    /// How long point-in-time restore stays possible, such as 336h; without this flag nothing is deleted
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    keep: Option<Duration>,
    /// Also keep this many of the newest bases
    #[arg(long, value_name = "N", default_value = "0", value_parser = parse_integer::<u32>)]
    keep_last: u32,
    /// Also keep the last base of this many hours
    #[arg(long, value_name = "N", default_value = "0", value_parser = parse_integer::<u32>)]
    keep_hourly: u32,
    /// Also keep the last base of this many days
    #[arg(long, value_name = "N", default_value = "0", value_parser = parse_integer::<u32>)]
    keep_daily: u32,
    /// Also keep the last base of this many weeks
    #[arg(long, value_name = "N", default_value = "0", value_parser = parse_integer::<u32>)]
    keep_weekly: u32,
    /// Also keep the last base of this many months
    #[arg(long, value_name = "N", default_value = "0", value_parser = parse_integer::<u32>)]
    keep_monthly: u32,
    /// The URL on which to serve /metrics, /status and /livez, such as http://127.0.0.1:2382
    #[arg(long, value_name = "URL")]
    listen_metrics_url: Option<String>,
    /// The time in which each object of the archive is read once, to find damage; 0s turns that off
    #[arg(long, value_name = "DURATION", default_value = "168h", value_parser = parse_duration)]
    scrub_interval: Duration,
    /// Verify each new base by a test restore; --scratch-dir then needs three times the size of the database
    #[arg(long, default_value = "true")]
    verify: bool,
}

#[derive(Args)]
struct RestoreArgs {
    /// The restore point: a time such as 2026-12-24T18:00:00Z, a time ago such as 90m, a revision, or index=N; by default the newest
    #[arg(long, value_name = "POINT")]
    to: Option<String>,
    /// The ID of the history to restore from, as 'cairn backup list' shows it, if several contain the restore point
    #[arg(long, value_name = "ID")]
    history: Option<String>,
    /// Take users, roles and passwords from the newest restore point of the archive
    #[arg(long)]
    keep_users: bool,
    /// Take users, roles and passwords from the restore point, although access was withdrawn since
    #[arg(long)]
    restore_users: bool,
    /// The snapshot file to create, for 'etcdutl snapshot restore'
    #[arg(long, value_name = "FILE")]
    snapshot: Option<String>,
    /// The data directory to create; not with --snapshot
    #[arg(long, value_name = "DIRECTORY")]
    data_dir: Option<String>,
    /// The WAL directory; by default inside --data-dir
    #[arg(long, value_name = "DIRECTORY")]
    wal_dir: Option<String>,
    /// The name of this member
    #[arg(long, default_value = "default")]
    name: String,
    /// The names and peer URLs of the members of the new cluster; with --data-dir only one, by default default=http://localhost:2380
    #[arg(long, value_name = "MEMBERS")]
    initial_cluster: Option<String>,
    /// The token from which the ID of the new cluster is derived
    #[arg(long, value_name = "TOKEN", default_value = "etcd-cluster")]
    initial_cluster_token: String,
    /// Set by the operator: the UID of the EtcdCluster that the data directory is for
    #[arg(long, value_name = "UID")]
    cluster_uid: Option<String>,

    /// Set by the operator: restore the snapshot on standard input, which has this SHA-256, in place of an archive
    #[arg(long, value_name = "HEX", conflicts_with_all = ["archive", "to", "history", "keep_users", "restore_users"])]
    stdin_sha256: Option<String>,
}

/// The definition of the command, for completions and the reference.
pub fn command() -> clap::Command {
    BackupArgs::command()
}

/// Parses the arguments after `backup`.
pub fn parse(args: Vec<String>, env: &Environment) -> Result<Backup, EarlyExit> {
    clap_parser::parse(args, |args: BackupArgs, matches| {
        args.into_command(matches, env)
    })
}

impl BackupArgs {
    fn into_command(self, matches: &ArgMatches, env: &Environment) -> Result<Backup, String> {
        let client = || client_flags::from_clap(matches, env);
        let (common_settings, task) = match self {
            Self::Run { writer, run } => {
                let common_settings = writer.into_command()?;
                let settings = Box::new(run.into_settings()?);
                (common_settings, BackupTask::Run(client()?, settings))
            }
            Self::Now {
                writer,
                format,
                result_file,
            } => {
                let mut common_settings = writer.into_command()?;
                common_settings.json = format.is_json()?;
                common_settings.result_file = result_file.and_then(non_empty_path);
                (common_settings, BackupTask::Now(client()?))
            }
            Self::Check {
                archive,
                format,
                read_only,
                allow_unencrypted,
            } => {
                let mut common_settings = archive.into_command()?;
                common_settings.json = format.is_json()?;
                common_settings.allow_unencrypted = allow_unencrypted;
                (common_settings, BackupTask::Check { read_only })
            }
            Self::List { archive, format } => {
                let mut common_settings = archive.into_command()?;
                common_settings.json = format.is_json()?;
                (common_settings, BackupTask::List)
            }
            Self::Verify {
                reader,
                history,
                all,
            } => {
                let common_settings = reader.into_command()?;
                let history = value_or_newest("history", history)?;
                (common_settings, BackupTask::Verify { history, all })
            }
            Self::Log {
                reader,
                history,
                key,
                show_secrets,
            } => {
                let common_settings = reader.into_command()?;
                let history = value_or_newest("history", history)?;
                let key = key
                    .filter(|key| !key.is_empty())
                    .ok_or("--key is missing")?;
                (
                    common_settings,
                    BackupTask::Log {
                        key,
                        history,
                        show_secrets,
                    },
                )
            }
            Self::Restore {
                mut reader,
                restore,
                result_file,
            } => {
                if restore.stdin_sha256.is_some() {
                    reader.archive.archive = Some("-".to_owned());
                }
                let mut common_settings = reader.into_command()?;
                common_settings.result_file = result_file.and_then(non_empty_path);
                (
                    common_settings,
                    BackupTask::Restore(Box::new(restore.into_settings()?)),
                )
            }
        };
        Ok(Backup {
            task,
            ..common_settings
        })
    }
}

impl ArchiveArgs {
    /// Converts the flags that all commands have. The other fields get placeholders, which the caller overwrites.
    fn into_command(self) -> Result<Backup, String> {
        let archive = self
            .archive
            .filter(|archive| !archive.is_empty())
            .ok_or("--archive is missing: give a folder, or a URL such as s3://BUCKET/PREFIX")?;
        Ok(Backup {
            archive,
            key_file: self.encryption_key_file.and_then(non_empty_path),
            former_key_files: self
                .former_encryption_key_file
                .into_iter()
                .map(PathBuf::from)
                .collect(),
            allow_unencrypted: false,
            scratch_dir: None,
            json: false,
            result_file: None,
            all_members: false,
            // A placeholder, which `BackupArgs::into_command` replaces.
            task: BackupTask::List,
        })
    }
}

impl WriterArgs {
    fn into_command(self) -> Result<Backup, String> {
        // A script passes an empty value when its variable is unset. That must not silently turn encryption off.
        let has_empty_key_file = self.archive.encryption_key_file.as_deref() == Some("");
        let common_settings = self.archive.into_command()?;
        if has_empty_key_file && !self.allow_unencrypted {
            return Err(
                "--encryption-key-file is empty: give the file, or --allow-unencrypted".to_owned(),
            );
        }
        Ok(Backup {
            allow_unencrypted: self.allow_unencrypted,
            all_members: self.cluster,
            scratch_dir: self.scratch.scratch_dir.and_then(non_empty_path),
            ..common_settings
        })
    }
}

impl ReaderArgs {
    fn into_command(self) -> Result<Backup, String> {
        let common_settings = self.archive.into_command()?;
        Ok(Backup {
            json: self.format.is_json()?,
            scratch_dir: self.scratch.scratch_dir.and_then(non_empty_path),
            ..common_settings
        })
    }
}

impl FormatArgs {
    fn is_json(&self) -> Result<bool, String> {
        // `--output` is an alias of `--write-out`, and wins over it.
        let (flag, format) = match &self.output {
            Some(format) => ("output", format),
            None => ("write-out", &self.write_out),
        };
        match format.as_str() {
            "" | "simple" => Ok(false),
            "json" => Ok(true),
            _ => Err(format!("--{flag} is neither simple nor json")),
        }
    }
}

impl RunArgs {
    fn into_settings(self) -> Result<BackupRun, String> {
        if self.base_interval < MIN_BASE_INTERVAL {
            return Err("--base-interval must be at least 1m".to_owned());
        }
        let listen = match self.listen_metrics_url.as_deref() {
            None | Some("") => None,
            Some(text) => Some(
                Url::parse(text)
                    .ok()
                    .filter(|url| url.scheme() == "http" && url.port().is_some())
                    .ok_or("--listen-metrics-url must have the form http://127.0.0.1:2382")?,
            ),
        };

        let read = |cron: String| Schedule::read(&cron, self.base_time_zone.as_deref());
        let base_schedule = self.base_schedule.map(read).transpose()?;

        let counts = [
            self.keep_last,
            self.keep_hourly,
            self.keep_daily,
            self.keep_weekly,
            self.keep_monthly,
        ];
        Ok(BackupRun {
            base_interval: self.base_interval,
            base_schedule,
            keep: self.keep,
            keep_bases: counts.map(|count| count.try_into().unwrap_or(usize::MAX)),
            verify: self.verify,
            scrub_interval: self.scrub_interval,
            listen,
        })
    }
}

impl RestoreArgs {
    fn into_settings(self) -> Result<BackupRestore, String> {
        let to = value_or_newest("to", self.to)?;
        let history = value_or_newest("history", self.history)?;

        let snapshot = self.snapshot.and_then(non_empty_path);
        let data_dir = self.data_dir.and_then(non_empty_path);
        let parse = |text: &str| parse_members(text).map_err(|error| error.to_string());
        let initial_cluster = self.initial_cluster.as_deref().map(parse).transpose()?;
        let output = match (snapshot, data_dir) {
            (Some(path), None) => RestoreOutput::Snapshot {
                path,
                initial_cluster,
            },
            // Each run of the command may restore another state, and members with different states would not notice.
            (None, Some(_))
                if initial_cluster
                    .as_ref()
                    .is_some_and(|members| members.len() > 1) =>
            {
                return Err("--data-dir restores one member. For several, run the command once with --snapshot moment.db \
                            instead: it prints a command for each member"
                    .to_owned());
            }
            (None, Some(data_dir)) => RestoreOutput::Member {
                data_dir,
                wal_dir: self.wal_dir.and_then(non_empty_path),
                name: self.name,
                initial_cluster: initial_cluster.map_or_else(|| parse(DEFAULT_CLUSTER), Ok)?,
                token: self.initial_cluster_token,
                cluster_uid: self.cluster_uid,
            },
            (None, None) => {
                return Err(
                    "specify what to create: --data-dir for a member, or --snapshot for a file"
                        .to_owned(),
                );
            }
            (Some(_), Some(_)) => {
                return Err("--data-dir and --snapshot are mutually exclusive".to_owned());
            }
        };

        let users = match (self.keep_users, self.restore_users) {
            (false, false) => Users::UnlessWithdrawn,
            (false, true) => Users::OfMoment,
            (true, false) => Users::Newest,
            (true, true) => {
                return Err("--keep-users and --restore-users are mutually exclusive".to_owned());
            }
        };
        Ok(BackupRestore {
            to,
            history,
            users,
            stdin_sha256: self.stdin_sha256,
            output,
        })
    }
}

/// Checks the value of `--to` or `--history`. Without the flag it returns an empty text, which means "the newest". A
/// flag with an empty value is refused, because an unset variable in a script must not select the newest.
fn value_or_newest(flag: &str, value: Option<String>) -> Result<String, String> {
    if value.as_deref() == Some("") {
        return Err(format!(
            "--{flag} is empty: give a value, or leave the flag out for the newest"
        ));
    }
    Ok(value.unwrap_or_default())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use syntax::Error;

    use super::*;

    fn parse_backup(args: &[&str], env: &[(&str, &str)]) -> Result<Backup, EarlyExit> {
        let env = env.iter().map(|&(name, value)| (name.into(), value.into()));
        parse(args.iter().map(|&arg| arg.into()).collect(), &env.collect())
    }

    /// The connection settings that `cairn backup now` gets from these flags and variables.
    fn parse_client(args: &[&str], env: &[(&str, &str)]) -> Client {
        let all = [&["now", "--archive=/a"], args].concat();
        match parse_backup(&all, env).unwrap().task {
            BackupTask::Now(client) => client,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn client_flags_override_etcdctl_variables() {
        let defaults = parse_client(&[], &[]);
        assert_eq!(defaults.endpoints, ["127.0.0.1:2379"]);
        assert_eq!(defaults.credentials, None);
        assert_eq!(defaults.ca, None);
        assert_eq!(defaults.certificate, None);

        // Variables fill in what the flags do not set.
        let env = [
            ("ETCDCTL_ENDPOINTS", "a:1, b:2"),
            ("ETCDCTL_USER", "ann"),
            ("ETCDCTL_PASSWORD", "x"),
        ];
        let given = parse_client(&["--cacert=c"], &env);
        assert_eq!(given.endpoints, ["a:1", "b:2"]);
        assert!(given.credentials.is_some());
        assert_eq!(given.ca, Some("c".into()));
        // The password is hidden from debug output.
        assert!(!format!("{given:?}").contains("\"x\""));
        // Flags take precedence over variables.
        let given = parse_client(&["--endpoints", "c:3"], &env);
        assert_eq!(given.endpoints, ["c:3"]);
    }

    #[test]
    fn missing_or_invalid_flags_are_refused() {
        // (arguments after `backup`, part of the expected error)
        for (args, expected) in [
            (&["now"][..], "--archive"),
            (&["later", "--archive=/a"], "no command"),
            (&["list", "--archive=/a", "more"], "unexpected argument"),
            (&["list", "--archive=/a", "-w", "yaml"], "--write-out"),
            (&["list", "--cluster"], "unknown flag: --cluster"),
            (&["log", "--archive=/a"], "--key"),
            (
                &["now", "--archive=/a", "--encryption-key-file="],
                "--allow-unencrypted",
            ),
            (&["verify", "--archive=/a", "-o", "yaml"], "--output"),
            (&["run", "--archive=/a", "--keep=-1h"], "--keep"),
            (&["run", "--archive=/a", "--keep-daily=-1"], "--keep-daily"),
            (
                &["run", "--archive=/a", "--listen-metrics-url=:2382"],
                "http://",
            ),
            (&["restore", "--archive=/a"], "--data-dir"),
            (
                &[
                    "restore",
                    "--archive=/a",
                    "--data-dir=d",
                    "--initial-cluster=a=http://a:1,b=http://b:1",
                ],
                "--snapshot moment.db",
            ),
            (&["restore", "--archive=/a", "--to", ""], "--to is empty"),
            (&["verify", "--archive=/a", "--history="], "--history is"),
            (
                &["run", "--archive=/a", "--scrub-interval=-1h"],
                "--scrub-interval",
            ),
            (
                &["restore", "--archive=/a", "--data-dir=d", "--snapshot=s"],
                "mutually exclusive",
            ),
            (
                &["run", "--archive=/a", "--base-interval=1s"],
                "at least 1m",
            ),
            (
                &["run", "--archive=/a", "--base-schedule=0 3 * *"],
                "five fields",
            ),
            (
                &[
                    "run",
                    "--archive=/a",
                    "--base-schedule=@daily",
                    "--base-time-zone=Mars",
                ],
                "time zone",
            ),
            (
                &[
                    "restore",
                    "--archive=/a",
                    "--data-dir=d",
                    "--keep-users",
                    "--restore-users",
                ],
                "mutually exclusive",
            ),
            (&["run", "--archive=/a", "--cert=c"], "--key"),
            (&["run", "--archive=/a", "--user=ann"], "ETCDCTL_PASSWORD"),
            (&["run", "--archive=/a", "--endpoints="], "--endpoints"),
            (
                &["run", "--archive=/a", "--dial-timeout=0s"],
                "--dial-timeout",
            ),
        ] {
            match parse_backup(args, &[]) {
                Err(EarlyExit::Error(Error::Command(text))) => {
                    assert!(text.contains(expected), "{args:?}: {text}")
                }
                other => panic!("{args:?}: {other:?}"),
            }
        }
    }

    #[test]
    fn help_is_printed_without_required_flags() {
        for args in [&[][..], &["--help"], &["help"], &["restore", "--help"]] {
            assert!(
                matches!(parse_backup(args, &[]), Err(EarlyExit::Help(_))),
                "{args:?}"
            );
        }
    }

    #[test]
    fn help_and_errors_hide_secrets() {
        let env = [("ETCDCTL_PASSWORD", "secret"), ("ETCDCTL_USER", "a:secret")];
        for flag in ["--help", "--pasword=secret", "--dial-timeout=x"] {
            let outcome = parse_backup(&["now", "--user=a:secret", flag], &env);
            assert!(!format!("{outcome:?}").contains("secret"), "{outcome:?}");
        }
    }

    #[test]
    fn flags_follow_go_syntax() {
        // As in Go: the last value wins, a value may start with a dash, `F` and `0` are false, and `0x10` is 16.
        let line = "run --archive=first --archive -a --verify=F --cluster --allow-unencrypted=false --help=false \
                    --keep 1h30m --keep-daily=0x10 --scratch-dir= --endpoints=a:1,b:2 --endpoints c:3 \
                    --former-encryption-key-file=x,y --former-encryption-key-file=z --insecure-transport=0 --";
        let args: Vec<&str> = line.split(' ').collect();
        let backup = parse_backup(&args, &[]).unwrap();
        assert_eq!(backup.archive, "-a");
        // `--cluster` sets `all_members`, and `--insecure-transport=0` sets `client.secure`.
        assert!(backup.all_members && !backup.allow_unencrypted);
        assert_eq!(backup.scratch_dir, None);
        assert_eq!(backup.former_key_files, ["x,y", "z"].map(PathBuf::from));

        let BackupTask::Run(client, settings) = backup.task else {
            panic!("{:?}", backup.task)
        };
        assert_eq!(client.endpoints, ["a:1", "b:2", "c:3"]);
        assert!(client.secure && !settings.verify);
        assert_eq!(settings.keep, Some(Duration::from_secs(90 * 60)));
        // The counts are newest, hourly, daily, weekly and monthly.
        assert_eq!(settings.keep_bases, [0, 0, 16, 0, 0]);
    }

    #[test]
    fn shorthand_takes_attached_value() {
        let backup = parse_backup(&["list", "--archive=/a", "-wjson"], &[]).unwrap();
        assert_eq!(backup.task, BackupTask::List);
        assert!(backup.json);
    }
}
