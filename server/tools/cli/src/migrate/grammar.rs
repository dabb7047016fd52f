//! The command lines of `cairn migrate`.

use std::{ops::RangeInclusive, path::PathBuf, time::Duration};

use clap::{ArgMatches, Args, Parser};
use config::{Client, Environment, KeyPair, split_endpoints, values};
use syntax::{EarlyExit, clap_parser, client_flags};

pub(crate) const MIGRATE: &str = "migrate";

/// The allowed values of `--max-pause`. A fenced etcd fails its health checks, and supervisors restart it in the end.
const MAX_PAUSE_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(600);

/// A parsed `cairn migrate` command. A *source* is the cluster that clients use now. *Followers* are the members that
/// copy it, reached at their peer URLs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Migrate {
    /// Report whether and how the source can be migrated.
    Check {
        /// The source.
        source: Client,
        /// Whether keys of the v2 API may be lost.
        drop_v2_keys: bool,
        /// Whether the output is JSON.
        json: bool,
    },
    /// Show the progress of the followers.
    Status {
        /// The followers.
        followers: Client,
        /// Whether the output is JSON.
        json: bool,
    },
    /// Replace the source with the followers.
    Cutover(Cutover),
    /// Give up a cut-over, and lift its fence.
    Abort {
        /// The source.
        source: Client,
        /// The followers; `None` lifts every fence without their consent.
        followers: Option<Client>,
    },
    /// Fence the source, and save its data for an etcd.
    Back {
        /// The source.
        source: Client,
        /// The etcd release that will run on the data, such as `3.5`.
        release: String,
        /// The snapshot file to create.
        file: PathBuf,
    },
}

/// The settings of a cut-over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cutover {
    /// The source.
    pub source: Client,
    /// The followers.
    pub followers: Client,
    /// The shell command that stops all members of the source.
    pub stop_command: String,
    /// How long the source may stay fenced while it runs.
    pub max_pause: Duration,
    /// Whether keys of the v2 API may be lost.
    pub drop_v2_keys: bool,
}

/// Move from a running etcd to Cairn, and back
#[derive(Parser)]
#[command(name = MIGRATE)]
pub(crate) enum MigrateArgs {
    /// Report what a migration of an etcd would keep, change or refuse. It only reads
    #[command(args = client_flags::clap_args())]
    Check {
        #[command(flatten)]
        source: SourceArgs,
        /// Accept that keys of the v2 API are not copied
        #[arg(long)]
        drop_v2_keys: bool,
        #[command(flatten)]
        format: FormatArgs,
    },
    /// Show the progress and the lag of the members that run with --cairn-follow
    #[command(args = client_flags::clap_args())]
    Status {
        #[command(flatten)]
        followers: FollowerArgs,
        #[command(flatten)]
        format: FormatArgs,
    },
    /// Pause the etcd's writes, compare the data, stop the etcd, and let the followers serve
    #[command(args = client_flags::clap_args())]
    Cutover {
        #[command(flatten)]
        source: SourceArgs,
        #[command(flatten)]
        followers: FollowerArgs,
        /// A shell command that stops all members of the etcd, and returns when they have exited
        #[arg(long, value_name = "COMMAND")]
        stop_command: Option<String>,
        /// The etcd accepts writes again if it still runs this long after they were paused
        #[arg(long, value_name = "DURATION", default_value = "30s")]
        max_pause: String,
        /// Accept that keys of the v2 API are not copied
        #[arg(long)]
        drop_v2_keys: bool,
    },
    /// Give up a cut-over that is not committed, so that the etcd accepts writes again
    #[command(args = client_flags::clap_args())]
    Abort {
        #[command(flatten)]
        source: SourceArgs,
        #[command(flatten)]
        followers: FollowerArgs,
        /// Do not ask the followers. Give it only after you have stopped them and deleted their data
        #[arg(long)]
        force: bool,
    },
    /// End a Cairn cluster's writes, and save a snapshot that an etcd of the given release can run on
    #[command(args = client_flags::clap_args())]
    Back {
        /// The client URLs of the Cairn cluster
        #[arg(long, value_name = "ENDPOINTS")]
        from: Option<String>,
        /// The release of etcd: 3.4, 3.5, 3.6 or 3.7
        #[arg(long, value_name = "RELEASE")]
        etcd_version: Option<String>,
        /// The snapshot file to create
        #[arg(value_name = "FILE")]
        file: Option<PathBuf>,
    },
}

#[derive(Args)]
pub(crate) struct SourceArgs {
    /// The client URLs of the etcd; --endpoints if not given
    #[arg(long, value_name = "ENDPOINTS")]
    from: Option<String>,
}

#[derive(Args)]
pub(crate) struct FollowerArgs {
    /// The peer URL of a follower, or of several
    #[arg(long, value_name = "PEER-URLS")]
    to: Option<String>,
    /// The CA bundle that verifies the followers' peer ports
    #[arg(long, value_name = "FILE")]
    peer_cacert: Option<PathBuf>,
    /// A certificate that the followers accept from a peer
    #[arg(long, value_name = "FILE")]
    peer_cert: Option<PathBuf>,
    /// The key of that certificate
    #[arg(long, value_name = "FILE")]
    peer_key: Option<PathBuf>,
}

#[derive(Args)]
pub(crate) struct FormatArgs {
    /// The output format (simple, json)
    #[arg(long, short, value_name = "FORMAT", default_value = "simple")]
    write_out: String,
}

/// Parses the arguments after `migrate`.
pub(crate) fn parse(args: Vec<String>, env: &Environment) -> Result<Migrate, EarlyExit> {
    clap_parser::parse(args, |args: MigrateArgs, matches| {
        convert(args, matches, env)
    })
}

fn convert(args: MigrateArgs, matches: &ArgMatches, env: &Environment) -> Result<Migrate, String> {
    let client = client_flags::from_clap(matches, env)?;
    Ok(match args {
        MigrateArgs::Check {
            source,
            drop_v2_keys,
            format,
        } => Migrate::Check {
            source: source.into_client(&client)?,
            drop_v2_keys,
            json: format.is_json()?,
        },
        MigrateArgs::Status { followers, format } => Migrate::Status {
            followers: followers.into_client(&client)?,
            json: format.is_json()?,
        },
        MigrateArgs::Cutover {
            source,
            followers,
            stop_command,
            max_pause,
            drop_v2_keys,
        } => Migrate::Cutover(Cutover {
            source: source.into_client(&client)?,
            followers: followers.into_client(&client)?,
            stop_command: stop_command.filter(|command| !command.trim().is_empty()).ok_or(
                "give --stop-command. A fenced etcd still renews leases, so it must be stopped before Cairn serves",
            )?,
            max_pause: values::parse_duration(&max_pause)
                .filter(|pause| MAX_PAUSE_RANGE.contains(pause))
                .ok_or("--max-pause must be a duration from 1s to 10m")?,
            drop_v2_keys,
        }),
        MigrateArgs::Abort {
            source,
            followers,
            force,
        } => Migrate::Abort {
            source: source.into_client(&client)?,
            followers: match (force, &followers.to) {
                (true, None) => None,
                (true, Some(_)) => return Err("--force asks no follower: remove it or --to".to_owned()),
                (false, _) => Some(followers.into_client(&client)?),
            },
        },
        MigrateArgs::Back {
            from,
            etcd_version,
            file,
        } => {
            // The default endpoint or a variable could name another cluster, whose writes would end.
            let from = Some(from.ok_or("give the client URLs of the Cairn cluster in --from")?);
            Migrate::Back {
                source: SourceArgs { from }.into_client(&client)?,
                release: etcd_version.ok_or("give the release of etcd, such as --etcd-version 3.5")?,
                file: file.ok_or("name the snapshot file to create")?,
            }
        }
    })
}

impl SourceArgs {
    fn into_client(self, client: &Client) -> Result<Client, String> {
        let mut source = client.clone();
        if let Some(from) = self.from {
            source.endpoints = split_endpoints(&from);
        }
        if source.endpoints.is_empty() {
            return Err("--from is empty: give at least one member".to_owned());
        }
        Ok(source)
    }
}

impl FollowerArgs {
    /// The followers get the timeouts of `client`, but never its credentials.
    fn into_client(self, client: &Client) -> Result<Client, String> {
        let endpoints = split_endpoints(&self.to.unwrap_or_default());
        if endpoints.is_empty() {
            return Err(
                "give the peer URL of a member that runs with --cairn-follow in --to".to_owned(),
            );
        }
        let certificate = match (self.peer_cert, self.peer_key) {
            (Some(certificate), Some(key)) => Some(KeyPair { certificate, key }),
            (None, None) => None,
            _ => return Err("--peer-cert and --peer-key belong together: give both".to_owned()),
        };
        Ok(Client {
            endpoints,
            secure: certificate.is_some() || self.peer_cacert.is_some(),
            certificate,
            ca: self.peer_cacert,
            credentials: None,
            ..client.clone()
        })
    }
}

impl FormatArgs {
    pub(crate) fn is_json(&self) -> Result<bool, String> {
        match self.write_out.as_str() {
            "json" => Ok(true),
            "simple" => Ok(false),
            other => Err(format!("--write-out is {other:?}: give simple or json")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Migrate, String> {
        let args = line.split(' ').map(str::to_owned).collect();
        let env = [
            ("ETCDCTL_ENDPOINTS", "e:1"),
            ("ETCDCTL_USER", "root:secret"),
        ];
        let env = env.map(|(name, value)| (name.to_owned(), value.to_owned()));
        super::parse(args, &env.into()).map_err(|exit| format!("{exit:?}"))
    }

    #[test]
    fn only_source_gets_the_credentials() {
        for (from, endpoints) in [("", &["e:1"][..]), (" --from a:1,b:1", &["a:1", "b:1"])] {
            let parsed = parse(&format!("cutover --to f:2 --stop-command true{from}"));
            let Ok(Migrate::Cutover(cutover)) = parsed else {
                panic!("{parsed:?}");
            };
            assert_eq!(cutover.source.endpoints, endpoints);
            assert!(cutover.source.credentials.is_some());
            assert_eq!(cutover.followers.endpoints, ["f:2"]);
            assert_eq!(cutover.followers.credentials, None);
        }
    }

    #[test]
    fn incomplete_commands_are_refused() {
        for (line, expected) in [
            ("cutover --to f:2", "give --stop-command"),
            ("cutover --stop-command true", "in --to"),
            (
                "cutover --to f:2 --stop-command true --max-pause 0",
                "from 1s",
            ),
            ("check --from ,", "--from is empty"),
            ("status --to f:2 --peer-key k", "give both"),
            ("abort", "in --to"),
            ("abort --force --to f:2", "asks no follower"),
            ("back --etcd-version 3.5 file", "in --from"),
            ("back --from a:1 file", "give the release"),
        ] {
            let error = parse(line).unwrap_err();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}
