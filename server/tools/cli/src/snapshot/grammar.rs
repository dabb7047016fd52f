//! The command lines of `cairn snapshot`: the flags are those of etcdctl and etcdutl.

use std::time::Duration;

use config::{Client, Config, Environment};
use syntax::{
    EarlyExit, Error,
    client_flags::{self, CLIENT_FLAGS, ClientFlagReader, NO_EFFECT},
    pflags::{
        CommandSpec, FlagSpec, GroupSpec, Matches, ValueType, bool_flag, duration_flag, flag,
        text_flag,
    },
};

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
    /// Whether the directory gets etcd's database instead of an engine.
    pub is_for_etcd: bool,
}

/// The placeholder for the file in usage texts.
const FILE: &str = "<filename>";

/// Flags of `restore` that describe the member. The server has the same ones.
const MEMBER_FLAGS: [&str; 6] = [
    "data-dir",
    "initial-advertise-peer-urls",
    "initial-cluster",
    "initial-cluster-token",
    "name",
    "wal-dir",
];

/// etcdutl waits this long for a lock on the file. Cairn does not lock the file, so the flag has no effect.
const TIMEOUT: FlagSpec = duration_flag("timeout", NO_EFFECT);
/// The output format. As in etcd's tools, all commands accept it, but only `status` uses it.
const WRITE_OUT: FlagSpec = text_flag("write-out", NO_EFFECT)
    .with_default("simple")
    .with_shorthand('w');

/// All commands take the client flags, though only `save` connects: scripts that were written for etcdctl 3.5 give them
/// to each one.
pub(crate) const COMMANDS: GroupSpec = GroupSpec {
    name: SNAPSHOT,
    summary: "Save, inspect, check and restore snapshots of a cluster, also those of etcdctl",
    commands: &[
        CommandSpec {
            group: SNAPSHOT,
            name: "save",
            positionals: FILE,
            global_flags: CLIENT_FLAGS,
            summary: "Save a snapshot of a running member to a file",
            flags: &[WRITE_OUT],
        },
        CommandSpec {
            group: SNAPSHOT,
            name: "status",
            positionals: FILE,
            global_flags: CLIENT_FLAGS,
            summary: "Print hash, revision, total keys, total size and version of a snapshot",
            flags: &[
                TIMEOUT,
                FlagSpec {
                    help: "set the output format (fields, json, simple, table)",
                    ..WRITE_OUT
                },
            ],
        },
        CommandSpec {
            group: SNAPSHOT,
            name: "verify",
            positionals: FILE,
            global_flags: CLIENT_FLAGS,
            summary: "Check the SHA-256, every page and every row of a snapshot",
            flags: &[TIMEOUT, WRITE_OUT],
        },
        CommandSpec {
            group: SNAPSHOT,
            name: "restore",
            positionals: FILE,
            global_flags: CLIENT_FLAGS,
            summary: "Create the data directory of a member of a new cluster from a snapshot",
            flags: &[
                flag(
                    "bump-revision",
                    ValueType::Uint,
                    "How much to increase the latest revision after restore",
                ),
                text_flag("data-dir", "Path to the output data directory"),
                bool_flag(
                    "for-etcd",
                    "Create the directory as etcdutl does, so that etcd starts on it too. Give it for all members or for none",
                ),
                text_flag(
                    "initial-advertise-peer-urls",
                    "List of this member's peer URLs to advertise to the rest of the cluster",
                )
                .with_default("http://localhost:2380"),
                text_flag(
                    "initial-cluster",
                    "Initial cluster configuration for restore bootstrap",
                )
                .with_default("default=http://localhost:2380"),
                text_flag(
                    "initial-cluster-token",
                    "Initial cluster token for the etcd cluster during restore bootstrap",
                )
                .with_default("etcd-cluster"),
                flag(
                    "initial-memory-map-size",
                    ValueType::Uint,
                    "No effect: files are not mapped into memory",
                ),
                bool_flag(
                    "mark-compacted",
                    "Mark the latest revision after restore as the point of scheduled compaction \
                     (required if --bump-revision > 0, disallowed otherwise)",
                ),
                text_flag("name", "Human-readable name for this member").with_default("default"),
                bool_flag(
                    "skip-hash-check",
                    "Ignore snapshot integrity hash value (required if copied from data directory)",
                ),
                TIMEOUT,
                text_flag(
                    "wal-dir",
                    "Path to the WAL directory (use --data-dir if none given)",
                ),
                WRITE_OUT,
            ],
        },
    ],
};

/// Parses the arguments after `snapshot`.
pub(crate) fn parse(args: Vec<String>, env: &Environment) -> Result<Snapshot, EarlyExit> {
    let (command, matches) = COMMANDS.parse(args)?;
    let task = match command {
        "save" => {
            let client = Box::new(client_flags::from_pflags(&matches, env)?);
            // Saving has no timeout unless one was set explicitly.
            let settings = ClientFlagReader {
                matches: &matches,
                env,
            };
            let limit = settings
                .is_set("command-timeout")
                .then_some(client.command_timeout);
            SnapshotTask::Save { client, limit }
        }
        "status" => SnapshotTask::Status {
            write_out: matches.text("write-out"),
        },
        "verify" => SnapshotTask::Verify,
        // The only other sub-command is `restore`.
        _ => SnapshotTask::Restore(Box::new(SnapshotRestore {
            member: read_member(&matches)?,
            skip_hash_check: matches.bool("skip-hash-check"),
            bump_revision: matches.integer("bump-revision").unsigned_abs(),
            mark_compacted: matches.bool("mark-compacted"),
            is_for_etcd: matches.bool("for-etcd"),
        })),
    };

    Ok(Snapshot {
        files: matches.positionals,
        task,
    })
}

/// The configuration that a server would have with the [`MEMBER_FLAGS`] of this command line.
fn read_member(matches: &Matches) -> Result<Config, Error> {
    let args = MEMBER_FLAGS
        .iter()
        .filter(|name| !matches.text(name).is_empty())
        .map(|name| format!("--{name}={}", matches.text(name)));
    let no_file = |_: &str| Err(std::io::ErrorKind::NotFound.into());
    match config::parse(args, std::iter::empty(), no_file) {
        Ok(config::Command::Run(config)) => Ok(*config),
        Ok(_) => Err(Error::Command(
            "Error: these flags do not describe a member".to_owned(),
        )),
        Err(error) => Err(Error::Command(format!("Error: {error}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_snapshot(args: &[&str], env: &[(&str, &str)]) -> Result<Snapshot, EarlyExit> {
        let env = env.iter().map(|&(name, value)| (name.into(), value.into()));
        parse(args.iter().map(|&arg| arg.into()).collect(), &env.collect())
    }

    fn parse_valid(args: &[&str], env: &[(&str, &str)]) -> Snapshot {
        parse_snapshot(args, env).unwrap()
    }

    #[test]
    fn restore_defaults_match_etcdutl() {
        let restore = |args: &[&str]| match parse_valid(&[&["restore", "f"], args].concat(), &[]) {
            Snapshot {
                files,
                task: SnapshotTask::Restore(restore),
            } if files == ["f"] => *restore,
            other => panic!("{other:?}"),
        };
        let defaults = restore(&[]);
        assert_eq!(defaults.member.data_dir.to_str(), Some("default.etcd"));
        assert_eq!(defaults.member.cluster_token, "etcd-cluster");
        assert_eq!(defaults.member.check_bootstrap(), Ok(()));
        assert!(!defaults.skip_hash_check && !defaults.mark_compacted);

        // Without --data-dir, the directory is named after the member.
        let with_flags = restore(&[
            "--name=a",
            "--initial-cluster=a=http://a:1,b=http://b:1",
            "--initial-advertise-peer-urls=http://a:1",
            "--wal-dir=w",
            "--bump-revision",
            "7",
            "--mark-compacted",
            "--initial-memory-map-size=9",
        ]);
        assert_eq!(with_flags.member.data_dir.to_str(), Some("a.etcd"));
        assert_eq!(with_flags.member.initial_cluster.len(), 2);
        assert_eq!(with_flags.member.check_bootstrap(), Ok(()));
        assert_eq!(with_flags.bump_revision, 7);
        assert!(with_flags.mark_compacted);
    }

    #[test]
    fn save_has_no_timeout_by_default() {
        let limit = |args: &[&str], env| match parse_valid(args, env).task {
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
    fn invalid_command_or_flag_is_refused() {
        // (arguments after `snapshot`, part of the expected error)
        for (args, expected) in [
            (&["keep"][..], "no command \"keep\""),
            (&["status", "f", "--nonsense"], "unknown flag: --nonsense"),
            (
                &["restore", "f", "--initial-advertise-peer-urls=a:1"],
                "initial-advertise-peer-urls",
            ),
        ] {
            match parse_snapshot(args, &[]) {
                Err(EarlyExit::Error(Error::Command(text))) => {
                    assert!(
                        text.starts_with("Error: ") && text.contains(expected),
                        "{text}"
                    );
                }
                other => panic!("{args:?}: {other:?}"),
            }
        }
        assert!(matches!(
            parse_snapshot(&["restore", "-h"], &[]),
            Err(EarlyExit::Help(_))
        ));
    }
}
