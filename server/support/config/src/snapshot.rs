//! The command lines of `cairn snapshot`: the flags are those of etcdctl and etcdutl.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    Client, Command, Config, Error,
    client::{CLIENT_FLAGS, ClientSettings, NO_EFFECT},
    pflags::{PCommand, PFlag, PGroup, ValueType},
};

/// The sub-command's name.
pub(crate) const SNAPSHOT: &str = "snapshot";

/// A parsed `cairn snapshot` command.
#[derive(Clone, Debug, PartialEq)]
pub struct Snapshot {
    /// The positional arguments. There should be one: the file.
    pub files: Vec<String>,
    /// The sub-command to run.
    pub task: SnapshotTask,
}

/// The sub-commands of `cairn snapshot`.
#[derive(Clone, Debug, PartialEq)]
pub enum SnapshotTask {
    /// Save a snapshot of a running member.
    Save {
        /// How to connect to the member.
        client: Box<Client>,
        /// The timeout; `None` for no limit.
        limit: Option<Duration>,
    },
    /// Print a summary of the file.
    Status {
        /// The format, as it was given.
        write_out: String,
    },
    /// Verify the whole file.
    Verify,
    /// Create a data directory from the file.
    Restore(Box<SnapshotRestore>),
}

/// How a snapshot is restored.
#[derive(Clone, Debug, PartialEq)]
pub struct SnapshotRestore {
    /// The member that will start on the data, as its own flags describe it.
    pub member: Config,
    /// Whether to accept a file whose checksum is missing or wrong.
    pub skip_hash_check: bool,
    /// The amount added to the latest revision.
    pub bump_revision: u64,
    /// Whether history up to the new revision is marked as compacted.
    pub mark_compacted: bool,
}

/// The placeholder for the file in usage texts.
const FILE: &str = "<filename>";

/// Flags of `restore` that describe the member. The server has the same ones.
const OF_MEMBER: [&str; 6] = [
    "data-dir",
    "initial-advertise-peer-urls",
    "initial-cluster",
    "initial-cluster-token",
    "name",
    "wal-dir",
];

/// etcdutl waits this long for a lock on the file. Cairn takes none.
const TIMEOUT: PFlag = PFlag::new("timeout", ValueType::Duration, "0s", NO_EFFECT);
/// As in etcd's tools, only `status` has formats.
const WRITE_OUT: PFlag =
    PFlag::new("write-out", ValueType::Text, "simple", NO_EFFECT).with_shorthand('w');

/// All commands take the client flags, though only `save` connects: scripts that were written for etcdctl 3.5 give them
/// to each one.
pub(crate) const COMMANDS: PGroup = PGroup {
    name: SNAPSHOT,
    short: "Save, inspect, check and restore snapshots of a cluster, also those of etcdctl",
    commands: &[
        PCommand {
            group: SNAPSHOT,
            name: "save",
            words: FILE,
            shared: CLIENT_FLAGS,
            short: "Save a snapshot of a running member to a file",
            flags: &[WRITE_OUT],
        },
        PCommand {
            group: SNAPSHOT,
            name: "status",
            words: FILE,
            shared: CLIENT_FLAGS,
            short: "Print hash, revision, total keys, total size and version of a snapshot",
            flags: &[
                TIMEOUT,
                PFlag {
                    usage: "set the output format (fields, json, simple, table)",
                    ..WRITE_OUT
                },
            ],
        },
        PCommand {
            group: SNAPSHOT,
            name: "verify",
            words: FILE,
            shared: CLIENT_FLAGS,
            short: "Check the SHA-256, every page and every row of a snapshot",
            flags: &[TIMEOUT, WRITE_OUT],
        },
        PCommand {
            group: SNAPSHOT,
            name: "restore",
            words: FILE,
            shared: CLIENT_FLAGS,
            short: "Create the data directory of a member of a new cluster from a snapshot",
            flags: &[
                PFlag::new(
                    "bump-revision",
                    ValueType::Uint,
                    "0",
                    "How much to increase the latest revision after restore",
                ),
                PFlag::new(
                    "data-dir",
                    ValueType::Text,
                    "",
                    "Path to the output data directory",
                ),
                PFlag::new(
                    "initial-advertise-peer-urls",
                    ValueType::Text,
                    "http://localhost:2380",
                    "List of this member's peer URLs to advertise to the rest of the cluster",
                ),
                PFlag::new(
                    "initial-cluster",
                    ValueType::Text,
                    "default=http://localhost:2380",
                    "Initial cluster configuration for restore bootstrap",
                ),
                PFlag::new(
                    "initial-cluster-token",
                    ValueType::Text,
                    "etcd-cluster",
                    "Initial cluster token for the etcd cluster during restore bootstrap",
                ),
                PFlag::new(
                    "initial-memory-map-size",
                    ValueType::Uint,
                    "0",
                    "No effect: files are not mapped into memory",
                ),
                PFlag::new(
                    "mark-compacted",
                    ValueType::Bool,
                    "false",
                    "Mark the latest revision after restore as the point of scheduled compaction \
                     (required if --bump-revision > 0, disallowed otherwise)",
                ),
                PFlag::new(
                    "name",
                    ValueType::Text,
                    "default",
                    "Human-readable name for this member",
                ),
                PFlag::new(
                    "skip-hash-check",
                    ValueType::Bool,
                    "false",
                    "Ignore snapshot integrity hash value (required if copied from data directory)",
                ),
                TIMEOUT,
                PFlag::new(
                    "wal-dir",
                    ValueType::Text,
                    "",
                    "Path to the WAL directory (use --data-dir if none given)",
                ),
                WRITE_OUT,
            ],
        },
    ],
};

/// Parses the arguments after `snapshot`.
pub(crate) fn parse(args: &[String], env: &BTreeMap<String, String>) -> Result<Command, Error> {
    let (command, values) = match COMMANDS.parse(args)? {
        Ok(parsed) => parsed,
        Err(said) => return Ok(said),
    };
    let task = match command.name {
        "save" => {
            let client = Box::new(Client::of(command, &values, env)?);
            // Saving has no timeout unless one was set explicitly.
            let settings = ClientSettings {
                command,
                values: &values,
                env,
            };
            let limit = settings
                .is_set("command-timeout")
                .then_some(client.command_timeout);
            SnapshotTask::Save { client, limit }
        }
        "status" => SnapshotTask::Status {
            write_out: command.text(&values, "write-out"),
        },
        "verify" => SnapshotTask::Verify,
        _ => {
            let given = OF_MEMBER.map(|name| (name, command.text(&values, name)));
            let given = given.iter().filter(|(_, value)| !value.is_empty());
            SnapshotTask::Restore(Box::new(SnapshotRestore {
                member: member(given.map(|(name, value)| format!("--{name}={value}")))?,
                skip_hash_check: command.get_bool(&values, "skip-hash-check"),
                bump_revision: command
                    .get_integer(&values, "bump-revision")
                    .try_into()
                    .unwrap_or_default(),
                mark_compacted: command.get_bool(&values, "mark-compacted"),
            }))
        }
    };
    Ok(Command::Snapshot(Box::new(Snapshot {
        files: values.words,
        task,
    })))
}

/// The configuration of a server with these flags.
fn member(flags: impl Iterator<Item = String>) -> Result<Config, Error> {
    let no_file = |_: &str| Err(std::io::ErrorKind::NotFound.into());
    match crate::parse(flags, std::iter::empty(), no_file) {
        Ok(Command::Run(config)) => Ok(*config),
        Ok(_) => Err(Error::Command(
            "Error: these flags do not describe a member".to_owned(),
        )),
        Err(error) => Err(Error::Command(format!("Error: {error}"))),
    }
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

    fn snapshot(args: &[&str], env: &[(&str, &str)]) -> Snapshot {
        match run(args, env) {
            Ok(Command::Snapshot(snapshot)) => *snapshot,
            other => panic!("{args:?}: {other:?}"),
        }
    }

    #[test]
    fn a_restore_has_the_defaults_of_etcdutl() {
        let restore = |args: &[&str]| match snapshot(&[&["restore", "f"], args].concat(), &[]) {
            Snapshot {
                files,
                task: SnapshotTask::Restore(restore),
            } if files == ["f"] => *restore,
            other => panic!("{other:?}"),
        };
        let plain = restore(&[]);
        assert_eq!(plain.member.data_dir.to_str(), Some("default.etcd"));
        assert_eq!(plain.member.cluster_token, "etcd-cluster");
        assert_eq!(plain.member.check_founding(), Ok(()));
        assert!(!plain.skip_hash_check && !plain.mark_compacted);
        let given = restore(&[
            "--name=a",
            "--initial-cluster=a=http://a:1,b=http://b:1",
            "--initial-advertise-peer-urls=http://a:1",
            "--wal-dir=w",
            "--bump-revision",
            "7",
            "--mark-compacted",
            "--initial-memory-map-size=9",
        ]);
        assert_eq!(given.member.data_dir.to_str(), Some("a.etcd"));
        assert_eq!(given.member.initial_cluster.len(), 2);
        assert_eq!(given.member.check_founding(), Ok(()));
        assert_eq!((given.bump_revision, given.mark_compacted), (7, true));
    }

    #[test]
    fn a_snapshot_takes_as_long_as_it_takes_unless_a_limit_is_set() {
        let limit = |args: &[&str], env| match snapshot(args, env).task {
            SnapshotTask::Save { limit, .. } => limit,
            other => panic!("{other:?}"),
        };
        assert_eq!(limit(&["save", "f"], &[]), None);
        let given = limit(&["save", "f", "--command-timeout=9s"], &[]);
        assert_eq!(given, Some(Duration::from_secs(9)));
        let given = limit(&["save", "f"], &[("ETCDCTL_COMMAND_TIMEOUT", "9m")]);
        assert_eq!(given, Some(Duration::from_secs(9 * 60)));
    }

    #[test]
    fn what_is_wrong_is_said() {
        for (args, part) in [
            (&["keep"][..], "no command \"keep\""),
            (&["status", "f", "--nonsense"], "unknown flag: --nonsense"),
            (
                &["restore", "f", "--initial-advertise-peer-urls=a:1"],
                "initial-advertise-peer-urls",
            ),
        ] {
            match run(args, &[]) {
                Err(Error::Command(text)) => {
                    assert!(text.starts_with("Error: ") && text.contains(part), "{text}");
                }
                other => panic!("{args:?}: {other:?}"),
            }
        }
        assert!(matches!(run(&["restore", "-h"], &[]), Ok(Command::Say(_))));
    }
}
