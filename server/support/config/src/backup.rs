//! The command lines of `cairn backup`.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};

use address::Url;

use crate::{
    Client, Command, Error,
    client::CLIENT_FLAGS,
    pflags::{PCommand, PFlag, PGroup, ValueType},
};

/// The sub-command's name.
pub(crate) const BACKUP: &str = "backup";

/// A parsed `cairn backup` command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backup {
    /// The archive's location: a directory, or `s3://BUCKET/PREFIX`.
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
    /// Whether all members of the cluster are used, and not only the endpoints.
    pub all_members: bool,
    /// The sub-command to run.
    pub task: BackupTask,
}

/// The sub-commands of `cairn backup`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupTask {
    /// Archive the cluster's log continuously, and write a base periodically.
    Run(Client, Box<BackupRun>),
    /// Write one base.
    Now(Client),
    /// Show what can be restored.
    List,
    /// Test-restore bases.
    Verify {
        /// The history; the newest one when empty.
        history: String,
        /// Whether all its bases are verified, and not only the newest.
        all: bool,
    },
    /// Show the changes of a key.
    Log {
        /// The key.
        key: String,
        /// The history; the newest one when empty.
        history: String,
    },
    /// Restore to a point in time.
    Restore(Box<BackupRestore>),
}

/// The settings of the archiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupRun {
    /// Time between two bases.
    pub base_interval: Duration,
    /// How long point-in-time restore stays possible.
    pub keep: Duration,
    /// Numbers of additional bases to keep: newest, hourly, daily, weekly and monthly.
    pub keep_bases: [usize; 5],
    /// Whether each new base is verified.
    pub verify: bool,
    /// The time in which each object is read once, to find damage; never if zero.
    pub scrub_interval: Duration,
    /// Where metrics and status are served.
    pub listen: Option<Url>,
}

/// The settings of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupRestore {
    /// The restore point as given: a time, `revision=N` or `index=N`; the newest when empty.
    pub to: String,
    /// The history; when empty, the only one that contains the restore point.
    pub history: String,
    /// Whether users and roles are taken from the newest restore point.
    pub keep_users: bool,
    /// What the restore creates.
    pub output: RestoreOutput,
}

/// What a restore creates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestoreOutput {
    /// A snapshot, for `etcdutl snapshot restore` and the like.
    Snapshot(PathBuf),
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
        /// Under an operator: the UID of the object that the cluster belongs to.
        cluster_uid: Option<String>,
    },
}

const ARCHIVE: PFlag = PFlag::new(
    "archive",
    ValueType::Text,
    "",
    "location of the archive: a directory, or s3://BUCKET/PREFIX",
);
const ENCRYPTION_KEY_FILE: PFlag = PFlag::new(
    "encryption-key-file",
    ValueType::Text,
    "",
    "file with the key that the archive is encrypted with: 32 bytes in base64",
);
const FORMER_ENCRYPTION_KEY_FILE: PFlag = PFlag::new(
    "former-encryption-key-file",
    ValueType::Repeated,
    "",
    "file with an earlier key, which only decrypts; repeat the flag for each key",
);
const ALLOW_UNENCRYPTED: PFlag = PFlag::new(
    "allow-unencrypted",
    ValueType::Bool,
    "false",
    "write without --encryption-key-file although the archive has encrypted backups",
);
const SCRATCH_DIR: PFlag = PFlag::new(
    "scratch-dir",
    ValueType::Text,
    "",
    "directory for temporary files; it needs enough free space for the database",
);

const WRITE_OUT: PFlag = PFlag::new(
    "write-out",
    ValueType::Text,
    "simple",
    "set the output format (simple, json)",
)
.with_shorthand('w');

const OUTPUT: PFlag =
    PFlag::new("output", ValueType::Text, "", "the same as --write-out").with_shorthand('o');
const RESULT_FILE: PFlag = PFlag::new(
    "result-file",
    ValueType::Text,
    "",
    "also write the result as JSON, or the error, to this file, such as /dev/termination-log",
);
const CLUSTER: PFlag = PFlag::new(
    "cluster",
    ValueType::Bool,
    "false",
    "use all endpoints from the cluster member list, also of members that are added later",
);
const HISTORY: PFlag = PFlag::new(
    "history",
    ValueType::Text,
    "",
    "ID of the history to read, as 'cairn backup list' shows it (default the newest)",
);

const fn count(name: &'static str, usage: &'static str) -> PFlag {
    PFlag::new(name, ValueType::Uint32, "0", usage)
}

pub(crate) const COMMANDS: PGroup = PGroup {
    name: BACKUP,
    short: "Back up a cluster, and restore it to any point in time",
    commands: &[
        PCommand {
            group: BACKUP,
            name: "run",
            words: "",
            shared: CLIENT_FLAGS,
            short: "Back up a cluster continuously: its log every 10 seconds, and a full backup (base) periodically",
            flags: &[
                ALLOW_UNENCRYPTED,
                ARCHIVE,
                PFlag::new(
                    "base-interval",
                    ValueType::Duration,
                    "24h0m0s",
                    "interval between full backups (bases); a restore starts from a base and replays the log after it",
                ),
                CLUSTER,
                ENCRYPTION_KEY_FILE,
                FORMER_ENCRYPTION_KEY_FILE,
                PFlag::new(
                    "keep",
                    ValueType::Duration,
                    "0s",
                    "how long point-in-time restore stays possible, such as 336h; without any --keep flag nothing is deleted",
                ),
                count("keep-daily", "also keep the last base of this many days"),
                count("keep-hourly", "also keep the last base of this many hours"),
                count("keep-last", "also keep this many of the newest bases"),
                count(
                    "keep-monthly",
                    "also keep the last base of this many months",
                ),
                count("keep-weekly", "also keep the last base of this many weeks"),
                PFlag::new(
                    "listen-metrics-url",
                    ValueType::Text,
                    "",
                    "URL on which to serve /metrics, /status and /livez, such as http://127.0.0.1:2382",
                ),
                SCRATCH_DIR,
                PFlag::new(
                    "scrub-interval",
                    ValueType::Duration,
                    "168h0m0s",
                    "time in which each object of the archive is read once, to find damage; 0s turns that off",
                ),
                PFlag::new(
                    "verify",
                    ValueType::Bool,
                    "true",
                    "verify each new base by a test restore; --scratch-dir then needs three times the size of the database",
                ),
            ],
        },
        PCommand {
            group: BACKUP,
            name: "now",
            words: "",
            shared: CLIENT_FLAGS,
            short: "Write one full backup (base) of the current database",
            flags: &[
                ALLOW_UNENCRYPTED,
                ARCHIVE,
                CLUSTER,
                ENCRYPTION_KEY_FILE,
                FORMER_ENCRYPTION_KEY_FILE,
                OUTPUT,
                RESULT_FILE,
                SCRATCH_DIR,
                WRITE_OUT,
            ],
        },
        PCommand {
            group: BACKUP,
            name: "list",
            words: "",
            shared: &[],
            short: "Show the time ranges that can be restored",
            flags: &[
                ARCHIVE,
                ENCRYPTION_KEY_FILE,
                FORMER_ENCRYPTION_KEY_FILE,
                OUTPUT,
                WRITE_OUT,
            ],
        },
        PCommand {
            group: BACKUP,
            name: "verify",
            words: "",
            shared: &[],
            short: "Replay the log from one base to the next, and compare the result with that base",
            flags: &[
                PFlag::new(
                    "all",
                    ValueType::Bool,
                    "false",
                    "verify all bases of the history, not only the newest",
                ),
                ARCHIVE,
                ENCRYPTION_KEY_FILE,
                FORMER_ENCRYPTION_KEY_FILE,
                HISTORY,
                OUTPUT,
                SCRATCH_DIR,
                WRITE_OUT,
            ],
        },
        PCommand {
            group: BACKUP,
            name: "log",
            words: "",
            shared: &[],
            short: "Show the changes of a key: user, time and value",
            flags: &[
                ARCHIVE,
                ENCRYPTION_KEY_FILE,
                FORMER_ENCRYPTION_KEY_FILE,
                HISTORY,
                PFlag::new("key", ValueType::Text, "", "the key"),
                OUTPUT,
                SCRATCH_DIR,
                WRITE_OUT,
            ],
        },
        PCommand {
            group: BACKUP,
            name: "restore",
            words: "",
            shared: &[],
            short: "Restore to a point in time: as the data directory of a new member, or as a snapshot file",
            flags: &[
                ARCHIVE,
                PFlag::new(
                    "cluster-uid",
                    ValueType::Text,
                    "",
                    "set by the operator: UID of the EtcdCluster that the data directory is for",
                ),
                PFlag::new(
                    "data-dir",
                    ValueType::Text,
                    "",
                    "path to the data directory to create; not with --snapshot",
                ),
                ENCRYPTION_KEY_FILE,
                FORMER_ENCRYPTION_KEY_FILE,
                PFlag::new(
                    "history",
                    ValueType::Text,
                    "",
                    "ID of the history to restore from, as 'cairn backup list' shows it, if several contain the restore point",
                ),
                PFlag::new(
                    "initial-cluster",
                    ValueType::Text,
                    "default=http://localhost:2380",
                    "initial cluster configuration for restore bootstrap",
                ),
                PFlag::new(
                    "initial-cluster-token",
                    ValueType::Text,
                    "etcd-cluster",
                    "initial cluster token for the etcd cluster during restore bootstrap",
                ),
                PFlag::new(
                    "keep-users",
                    ValueType::Bool,
                    "false",
                    "take users, roles and passwords from the newest restore point of the archive",
                ),
                PFlag::new(
                    "name",
                    ValueType::Text,
                    "default",
                    "human-readable name for this member",
                ),
                OUTPUT,
                RESULT_FILE,
                SCRATCH_DIR,
                PFlag::new(
                    "snapshot",
                    ValueType::Text,
                    "",
                    "path to the snapshot file to create, for 'etcdutl snapshot restore'",
                ),
                PFlag::new(
                    "to",
                    ValueType::Text,
                    "",
                    "restore point: a time such as 2026-12-24T18:00:00Z, revision=N or index=N (default the newest)",
                ),
                PFlag::new(
                    "wal-dir",
                    ValueType::Text,
                    "",
                    "path to the WAL directory (use --data-dir if none given)",
                ),
                WRITE_OUT,
            ],
        },
    ],
};

/// More frequent bases cost more than a longer replay.
const MIN_BASE_INTERVAL: Duration = Duration::from_secs(60);

/// Parses the arguments after `backup`.
pub(crate) fn parse(args: &[String], env: &BTreeMap<String, String>) -> Result<Command, Error> {
    let (command, values) = match COMMANDS.parse(args)? {
        Ok(parsed) => parsed,
        Err(said) => return Ok(said),
    };
    let refused = |text: &str| {
        Error::Command(format!(
            "Error: {text}\nSee 'cairn backup {} --help'.",
            command.name
        ))
    };
    let invalid = |text: &str| Err(refused(text));
    let text = |name| command.text(&values, name);
    let path = |name| {
        let text = text(name);
        (!text.is_empty()).then(|| PathBuf::from(text))
    };
    let archive = text("archive");
    if archive.is_empty() {
        return invalid("--archive is missing: give a folder, or s3://BUCKET/PREFIX");
    }
    let allow_unencrypted = command.get_bool(&values, "allow-unencrypted");
    // A script passes an empty value when its variable is missing.
    let lacks_key = values.is_set("encryption-key-file") && text("encryption-key-file").is_empty();
    if lacks_key && !allow_unencrypted && matches!(command.name, "run" | "now") {
        return invalid("--encryption-key-file is empty: give the file, or --allow-unencrypted");
    }
    let former_key_files = command.get_list(&values, "former-encryption-key-file");
    let format = if values.is_set("output") {
        "output"
    } else {
        "write-out"
    };
    let json = match text(format).as_str() {
        "" | "simple" => false,
        "json" => true,
        _ => return invalid(&format!("--{format} is neither simple nor json")),
    };
    // An unset variable in a script must not select the newest moment.
    let is_empty = |name: &&'static str| values.is_set(name) && text(name).is_empty();
    if let Some(name) = ["to", "history"].into_iter().find(is_empty) {
        return invalid(&format!(
            "--{name} is empty: give a value, or leave the flag out for the newest"
        ));
    }
    let task = match command.name {
        "run" => {
            let base_interval = command.duration(&values, "base-interval");
            if base_interval < MIN_BASE_INTERVAL {
                return invalid("--base-interval must be at least 1m");
            }
            if text("keep").starts_with('-') {
                return invalid("--keep is negative: give a time such as 336h");
            }
            let listen = match text("listen-metrics-url").as_str() {
                "" => None,
                url => match Url::parse(url) {
                    Ok(url) if url.scheme() == "http" && url.port().is_some() => Some(url),
                    _ => {
                        return invalid(
                            "--listen-metrics-url must have the form http://127.0.0.1:2382",
                        );
                    }
                },
            };
            let counts = ["last", "hourly", "daily", "weekly", "monthly"];
            let count = |name| command.get_integer(&values, &format!("keep-{name}"));
            let run = BackupRun {
                base_interval,
                keep: command.duration(&values, "keep"),
                keep_bases: counts.map(|name| count(name).try_into().unwrap_or(usize::MAX)),
                verify: command.get_bool(&values, "verify"),
                scrub_interval: command.duration(&values, "scrub-interval"),
                listen,
            };
            BackupTask::Run(Client::of(command, &values, env)?, Box::new(run))
        }
        "now" => BackupTask::Now(Client::of(command, &values, env)?),
        "list" => BackupTask::List,
        "verify" => BackupTask::Verify {
            history: text("history"),
            all: command.get_bool(&values, "all"),
        },
        "log" if text("key").is_empty() => return invalid("--key is missing"),
        "log" => BackupTask::Log {
            key: text("key"),
            history: text("history"),
        },
        _ => {
            let output = match (path("snapshot"), path("data-dir")) {
                (Some(snapshot), None) => RestoreOutput::Snapshot(snapshot),
                (None, Some(data_dir)) => RestoreOutput::Member {
                    data_dir,
                    wal_dir: path("wal-dir"),
                    name: text("name"),
                    initial_cluster: crate::initial_cluster(&text("initial-cluster"))
                        .map_err(|error| refused(&error.to_string()))?,
                    token: text("initial-cluster-token"),
                    cluster_uid: values.is_set("cluster-uid").then(|| text("cluster-uid")),
                },
                (None, None) => {
                    return invalid(
                        "specify what to create: --data-dir for a member, or --snapshot for a file",
                    );
                }
                (Some(_), Some(_)) => {
                    return invalid("--data-dir and --snapshot are mutually exclusive");
                }
            };
            BackupTask::Restore(Box::new(BackupRestore {
                to: text("to"),
                history: text("history"),
                keep_users: command.get_bool(&values, "keep-users"),
                output,
            }))
        }
    };
    Ok(Command::Backup(Box::new(Backup {
        archive,
        key_file: path("encryption-key-file"),
        former_key_files: former_key_files.into_iter().map(PathBuf::from).collect(),
        allow_unencrypted,
        scratch_dir: path("scratch-dir"),
        json,
        result_file: path("result-file"),
        all_members: command.get_bool(&values, "cluster"),
        task,
    })))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(args: &[&str], env: &[(&str, &str)]) -> Result<Command, Error> {
        let args: Vec<String> = args.iter().map(|&arg| arg.to_owned()).collect();
        let env = env.iter();
        let env = env.map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        parse(&args, &env.collect())
    }

    fn client(args: &[&str], env: &[(&str, &str)]) -> Client {
        let all = [&["now", "--archive=/a"], args].concat();
        match run(&all, env) {
            Ok(Command::Backup(backup)) => match backup.task {
                BackupTask::Now(client) => client,
                task => panic!("{task:?}"),
            },
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn members_are_reached_as_by_etcdctl() {
        let plain = client(&[], &[]);
        assert_eq!(plain.endpoints, ["127.0.0.1:2379"]);
        assert_eq!(
            (plain.credentials, plain.ca, plain.certificate),
            (None, None, None)
        );
        let env = [
            ("ETCDCTL_ENDPOINTS", "a:1, b:2"),
            ("ETCDCTL_USER", "ann"),
            ("ETCDCTL_PASSWORD", "x"),
        ];
        let given = client(&["--cacert=c"], &env);
        assert_eq!(given.endpoints, ["a:1", "b:2"]);
        assert!(given.credentials.is_some());
        assert_eq!(given.ca, Some("c".into()));
        assert!(!format!("{given:?}").contains("\"x\""));
        // Flags take precedence over variables.
        let given = client(&["--endpoints", "c:3"], &env);
        assert_eq!(given.endpoints, ["c:3"]);
    }

    #[test]
    fn what_is_missing_or_too_much_is_said() {
        for (args, part) in [
            (&["now"][..], "--archive"),
            (&["later", "--archive=/a"], "no command"),
            (&["list", "--archive=/a", "more"], "unexpected argument"),
            (&["list", "--archive=/a", "-w", "yaml"], "--write-out"),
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
            (&["run", "--archive=/a", "--cert=c"], "--key"),
            (&["run", "--archive=/a", "--user=ann"], "ETCDCTL_PASSWORD"),
            (&["run", "--archive=/a", "--endpoints="], "--endpoints"),
            (
                &["run", "--archive=/a", "--dial-timeout=0s"],
                "--dial-timeout",
            ),
        ] {
            match run(args, &[]) {
                Err(Error::Command(text)) => assert!(text.contains(part), "{args:?}: {text}"),
                other => panic!("{args:?}: {other:?}"),
            }
        }
        for args in [&[][..], &["--help"], &["help"], &["restore", "--help"]] {
            assert!(matches!(run(args, &[]), Ok(Command::Say(_))), "{args:?}");
        }
        let json = run(&["list", "--archive=/a", "-wjson"], &[]).unwrap();
        let Command::Backup(backup) = json else {
            panic!("{json:?}")
        };
        assert_eq!((backup.task, backup.json), (BackupTask::List, true));
    }
}
