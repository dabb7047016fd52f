//! The command lines of `cairn ls`, `du`, `top`, `history`, `diff`, `undo` and `ui`.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use archiver::SourceFlags;
use clap::{ArgMatches, Args, CommandFactory, Parser, ValueEnum};
use config::{Client, Environment};
use syntax::{
    EarlyExit, clap_parser, client_flags,
    pflags::parse_duration,
    words::{find_positional, takes_value},
};

pub(crate) const LS: &str = "ls";
pub(crate) const DU: &str = "du";
pub(crate) const TOP: &str = "top";
pub(crate) const HISTORY: &str = "history";
pub(crate) const DIFF: &str = "diff";
pub(crate) const UNDO: &str = "undo";
pub(crate) const UI: &str = "ui";

/// The intervals that `cairn top` accepts. A member takes no longer sample.
const INTERVALS: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(60);
const POINTS: &str = "A POINT is a revision such as 4711, a time such as 2026-12-24T18:00:00Z, or a time ago such as \
                      90m. Times need --archive.";

/// A command that looks into a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inspect {
    /// How to connect to the cluster.
    pub client: Client,
    /// What is read instead of the cluster's own history.
    pub source: SourceFlags,
    /// Whether the output is JSON.
    pub json: bool,
    /// The command, with its own flags.
    pub task: InspectTask,
}

/// The commands that look into a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InspectTask {
    Ls(LsFlags),
    Du(DuFlags),
    Top(TopFlags),
    History(HistoryFlags),
    Diff(DiffFlags),
    Undo(UndoFlags),
    Ui(UiFlags),
}

/// One key, or all keys with a prefix. After parsing, exactly one of the two is set.
#[derive(Args, Clone, Debug, PartialEq, Eq)]
pub struct KeyOrPrefix {
    /// The key
    #[arg(id = "single-key", value_name = "KEY")]
    pub key: Option<String>,
    /// All keys with this prefix, instead of one key
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<String>,
}

/// The flags of `cairn ls`.
#[derive(Args, Clone, Debug, PartialEq, Eq)]
pub struct LsFlags {
    /// The prefix; by default the top level
    #[arg(default_value = "", hide_default_value = true)]
    pub prefix: String,
    /// List the keys as they were at this point
    #[arg(long, value_name = "POINT")]
    pub at: Option<String>,
    /// The maximum number of rows
    #[arg(long, value_name = "N", default_value = "1000", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub limit: u32,
    /// Continue after the row with this name
    #[arg(long, value_name = "NAME")]
    pub after: Option<String>,
}

/// The flags of `cairn du`.
#[derive(Args, Clone, Debug, PartialEq, Eq)]
pub struct DuFlags {
    /// The prefix; by default all keys
    #[arg(default_value = "", hide_default_value = true)]
    pub prefix: String,
    /// Measure the keys as they were at this point
    #[arg(long, value_name = "POINT")]
    pub at: Option<String>,
    /// How many levels below the prefix are shown
    #[arg(long, value_name = "N", default_value = "4", value_parser = clap::value_parser!(u8).range(0..=32))]
    pub depth: u8,
    /// How many of the largest prefixes are shown
    #[arg(long, value_name = "N", default_value = "20")]
    pub limit: usize,
}

/// The flags of `cairn top`.
#[derive(Args, Clone, Debug, PartialEq, Eq)]
pub struct TopFlags {
    /// Count only the keys with this prefix
    #[arg(default_value = "", hide_default_value = true)]
    pub prefix: String,
    /// How many levels below the prefix get rows of their own
    #[arg(long, value_name = "N", default_value = "2", value_parser = clap::value_parser!(u8).range(0..=32))]
    pub depth: u8,
    /// The length of each sample
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse_duration)]
    pub interval: Duration,
    /// Stop after this many samples; by default a terminal is updated until ctrl-C, and a pipe gets one
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub count: Option<u64>,
    /// The maximum number of rows
    #[arg(long, value_name = "N", default_value = "20")]
    pub limit: usize,
    /// Count at all members of the cluster's member list, not only at the endpoints
    #[arg(long)]
    pub cluster: bool,
}

/// The flags of `cairn history`.
#[derive(Args, Clone, Debug, PartialEq, Eq)]
pub struct HistoryFlags {
    /// The keys.
    #[command(flatten)]
    pub keys: KeyOrPrefix,
    /// Show the changes after this point; by default all that are kept
    #[arg(long, value_name = "POINT")]
    pub from: Option<String>,
    /// Show the changes up to this point
    #[arg(long, value_name = "POINT")]
    pub to: Option<String>,
    /// Show only deletions
    #[arg(long)]
    pub deleted: bool,
    /// Show what each change did to the value
    #[arg(long, short)]
    pub patch: bool,
    /// Show only this many of the newest changes
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub limit: Option<u32>,
    /// Show the values of Kubernetes Secrets
    #[arg(long)]
    pub show_secrets: bool,
}

/// The flags of `cairn diff`.
#[derive(Args, Clone, Debug, PartialEq, Eq)]
pub struct DiffFlags {
    /// The keys.
    #[command(flatten)]
    pub keys: KeyOrPrefix,
    /// The earlier point; with --snapshot by default the end of the file
    #[arg(long, value_name = "POINT")]
    pub from: Option<String>,
    /// The later point; by default the running cluster
    #[arg(long, value_name = "POINT")]
    pub to: Option<String>,
    /// Show the keys without their values
    #[arg(long)]
    pub keys_only: bool,
    /// Show the values of Kubernetes Secrets
    #[arg(long)]
    pub show_secrets: bool,
}

/// What an undo does with keys that had a lease, or have one now.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeasedKeys {
    Skip,
    Attach,
    Detach,
}

/// The flags of `cairn undo`.
#[derive(Args, Clone, Debug, PartialEq, Eq)]
pub struct UndoFlags {
    /// The keys.
    #[command(flatten)]
    pub keys: KeyOrPrefix,
    /// All keys of the store, instead of a key or a prefix
    #[arg(long)]
    pub all_keys: bool,
    /// Save the plan as this file. If it exists, resume that plan, so that a repeated command makes no second one
    #[arg(long, value_name = "FILE")]
    pub plan_file: Option<PathBuf>,
    /// Carry out what is left of this saved plan, instead of making one
    #[arg(long, value_name = "FILE")]
    pub resume: Option<PathBuf>,
    /// Revert the writes of this saved plan
    #[arg(long, value_name = "FILE")]
    pub revert: Option<PathBuf>,
    /// With --resume or --revert, also write the keys that were written since, if they have the expected value
    #[arg(long)]
    pub by_value: bool,
    /// The point to return to; with --snapshot by default the end of the file
    #[arg(long, value_name = "POINT")]
    pub to: Option<String>,
    /// Only recreate deleted keys, and change no key that exists
    #[arg(long)]
    pub only_missing: bool,
    /// Keys with a lease: skip them, attach them to their old lease if it still exists, or detach them from it
    #[arg(
        long,
        value_name = "skip|attach|detach",
        default_value = "skip",
        hide_possible_values = true
    )]
    pub leases: LeasedKeys,
    /// Change no key that was written after this revision
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    pub planned_at: Option<i64>,
    /// Accept an archive, a snapshot or a saved plan of another cluster
    #[arg(long)]
    pub other_history: bool,
    /// Show and save the plan, and change no key
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask before writing
    #[arg(long, short)]
    pub yes: bool,
    /// Also write the result as JSON, or the error, to this file, such as /dev/termination-log
    #[arg(long, value_name = "FILE")]
    pub result_file: Option<PathBuf>,
}

/// The flags of `cairn ui`.
#[derive(Args, Clone, Debug, PartialEq, Eq)]
pub struct UiFlags {
    /// The address to listen on, which must be loopback; by default 127.0.0.1:2391, or a free port
    #[arg(long, value_name = "ADDRESS")]
    pub listen: Option<SocketAddr>,
    /// Allow edits and undo
    #[arg(long)]
    pub write: bool,
    /// Only print the link, and open no browser
    #[arg(long)]
    pub no_browser: bool,
    /// Show all members of the cluster's member list, not only the endpoints
    #[arg(long)]
    pub cluster: bool,
    /// Stop when standard input ends, as it does when 'kubectl exec' is interrupted
    #[arg(long)]
    pub exit_with_stdin: bool,
}

#[derive(Args)]
struct FormatArgs {
    /// The output format (json, table)
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    write_out: String,
}

/// The flags of a command that can read a snapshot file or an archive.
#[derive(Parser)]
struct Reader<F: Args> {
    #[command(flatten)]
    flags: F,
    #[command(flatten)]
    format: FormatArgs,
    #[command(flatten)]
    source: SourceFlags,
}

/// List one level of the key tree
#[derive(Parser)]
#[command(name = LS, args = client_flags::clap_args(), after_help = POINTS)]
struct LsArgs {
    #[command(flatten)]
    reader: Reader<LsFlags>,
}

/// Show which prefixes and keys fill the database
#[derive(Parser)]
#[command(name = DU, args = client_flags::clap_args(), after_help = POINTS)]
struct DuArgs {
    #[command(flatten)]
    reader: Reader<DuFlags>,
}

/// Show which clients read and write which prefixes now
#[derive(Parser)]
#[command(name = TOP, args = client_flags::clap_args())]
struct TopArgs {
    #[command(flatten)]
    flags: TopFlags,
    #[command(flatten)]
    format: FormatArgs,
}

/// Show the changes of a key or a prefix; with --archive also their times and users
#[derive(Parser)]
#[command(name = HISTORY, args = client_flags::clap_args(), after_help = POINTS)]
struct HistoryArgs {
    #[command(flatten)]
    reader: Reader<HistoryFlags>,
}

/// Show how the keys differ between two points
#[derive(Parser)]
#[command(name = DIFF, args = client_flags::clap_args(), after_help = POINTS)]
struct DiffArgs {
    #[command(flatten)]
    reader: Reader<DiffFlags>,
}

/// Write the earlier state of a key or a prefix into the running cluster
#[derive(Parser)]
#[command(name = UNDO, args = client_flags::clap_args(), after_help = POINTS)]
struct UndoArgs {
    #[command(flatten)]
    reader: Reader<UndoFlags>,
}

/// Open the console in a browser
#[derive(Parser)]
#[command(name = UI, args = client_flags::clap_args())]
#[command(mut_arg("snapshot", |arg| arg.hide(true)))]
struct UiArgs {
    #[command(flatten)]
    flags: UiFlags,
    #[command(flatten)]
    source: SourceFlags,
}

/// The definitions of the commands, for completions and the reference.
pub(crate) fn commands() -> [clap::Command; 7] {
    [
        LsArgs::command(),
        DuArgs::command(),
        TopArgs::command(),
        HistoryArgs::command(),
        DiffArgs::command(),
        UndoArgs::command(),
        UiArgs::command(),
    ]
}

/// Parses the arguments after the command `name`.
pub(crate) fn parse(
    name: &str,
    args: Vec<String>,
    env: &Environment,
) -> Result<Inspect, EarlyExit> {
    let args = move_trailing_prefix_flag(name, args);
    match name {
        LS => clap_parser::parse(args, |args: LsArgs, matches| {
            args.reader.into_command(InspectTask::Ls, matches, env)
        }),
        DU => clap_parser::parse(args, |args: DuArgs, matches| {
            args.reader.into_command(InspectTask::Du, matches, env)
        }),
        HISTORY => clap_parser::parse(args, |args: HistoryArgs, matches| {
            args.reader.into_command(InspectTask::History, matches, env)
        }),
        DIFF => clap_parser::parse(args, |args: DiffArgs, matches| {
            args.reader.into_command(InspectTask::Diff, matches, env)
        }),
        UNDO => clap_parser::parse(args, |args: UndoArgs, matches| {
            args.reader.into_command(InspectTask::Undo, matches, env)
        }),
        TOP => clap_parser::parse(args, |args: TopArgs, matches| {
            let json = parse_format(&args.format.write_out)?;
            let task = InspectTask::Top(args.flags);
            to_command(task, SourceFlags::default(), json, matches, env)
        }),
        _ => clap_parser::parse(args, |args: UiArgs, matches| {
            let json = false;
            to_command(InspectTask::Ui(args.flags), args.source, json, matches, env)
        }),
    }
}

/// Turns etcdctl's `KEY --prefix` into `--prefix=KEY`. Otherwise the flag takes the next argument, unless that is a flag.
fn move_trailing_prefix_flag(name: &str, mut args: Vec<String>) -> Vec<String> {
    let command = commands()
        .into_iter()
        .find(|command| command.get_name() == name)
        .unwrap_or_default();
    let takes_value = |arg: &str| takes_value(&command, arg.split('=').next().unwrap_or(arg));
    let is_switch = |index: &usize| match &args[*index][..] {
        "--prefix" => args
            .get(index + 1)
            .is_none_or(|next| takes_value(next).is_some()),
        "--prefix=true" => find_positional(&args, &[], takes_value).is_some(),
        _ => false,
    };
    if let Some(flag) = (0..args.len())
        .take_while(|index| args[*index] != "--")
        .find(is_switch)
    {
        args.remove(flag);
        match find_positional(&args, &[], takes_value) {
            Some(key) if [HISTORY, DIFF, UNDO].contains(&name) => {
                args[key].insert_str(0, "--prefix=")
            }
            // The argument of the other commands is a prefix anyway.
            Some(_) => {}
            // At the end, the parser reports that its value is missing.
            None => args.push("--prefix".to_owned()),
        }
    }
    args
}

/// Whether the value of `--write-out` means JSON.
pub(crate) fn parse_format(format: &str) -> Result<bool, String> {
    match format {
        "json" => Ok(true),
        "table" => Ok(false),
        other => Err(format!("--write-out is {other:?}: give table or json")),
    }
}

impl<F: Args> Reader<F> {
    fn into_command(
        self,
        to_task: fn(F) -> InspectTask,
        matches: &ArgMatches,
        env: &Environment,
    ) -> Result<Inspect, String> {
        let json = parse_format(&self.format.write_out)?;
        to_command(to_task(self.flags), self.source, json, matches, env)
    }
}

fn to_command(
    mut task: InspectTask,
    source: SourceFlags,
    json: bool,
    matches: &ArgMatches,
    env: &Environment,
) -> Result<Inspect, String> {
    source.check()?;
    task.check(&source)?;
    Ok(Inspect {
        client: client_flags::from_clap(matches, env)?,
        source,
        json,
        task,
    })
}

impl KeyOrPrefix {
    fn check(&self) -> Result<(), String> {
        match (self.key.as_deref(), &self.prefix) {
            (Some(""), None) => Err("the key is empty".to_owned()),
            (Some(_), None) | (None, Some(_)) => Ok(()),
            _ => Err("give either a key or --prefix PREFIX".to_owned()),
        }
    }
}

impl InspectTask {
    fn check(&mut self, source: &SourceFlags) -> Result<(), String> {
        let require_point = |flag: &str, point: &Option<String>| match (point, &source.snapshot) {
            (None, None) => Err(format!("--{flag} is missing. {POINTS}")),
            _ => Ok(()),
        };
        match self {
            Self::Top(flags) if !INTERVALS.contains(&flags.interval) => {
                Err("--interval must be between 100ms and 1m".to_owned())
            }
            Self::History(flags) => flags.keys.check(),
            Self::Diff(flags) => {
                if flags.keys.key.is_none() {
                    flags.keys.prefix.get_or_insert_default();
                }
                flags.keys.check()?;
                require_point("from", &flags.from)
            }
            // A script passes an empty value when its variable is unset. That must not rewrite the whole store.
            Self::Undo(flags) if flags.keys.prefix.as_deref() == Some("") => Err(
                "--prefix is empty. To return the whole store to an earlier point, give --all-keys instead"
                    .to_owned(),
            ),
            Self::Undo(flags) => {
                let has_keys = flags.keys.key.is_some() || flags.keys.prefix.is_some();
                match (flags.all_keys, has_keys) {
                    (true, true) => return Err("--all-keys takes no key and no --prefix".to_owned()),
                    (true, false) => flags.keys.prefix = Some(String::new()),
                    (false, _) => {}
                }
                if flags.resume.is_some() || flags.revert.is_some() {
                    flags.plan_file = None;
                    return Ok(());
                }
                if flags.by_value {
                    return Err("--by-value needs --resume or --revert".to_owned());
                }
                flags.keys.check()?;
                require_point("to", &flags.to)
            }
            Self::Ui(_) if source.snapshot.is_some() => {
                Err("the console shows a running cluster, and takes no --snapshot".to_owned())
            }
            Self::Ui(UiFlags {
                listen: Some(address),
                ..
            }) if !address.ip().is_loopback() => Err(
                "--listen must be a loopback address, because the console has no TLS. From another machine, forward \
                 the port with ssh -L"
                    .to_owned(),
            ),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;

    fn parse(line: &str) -> Result<Command, syntax::Error> {
        let args = line.split_whitespace().map(str::to_owned);
        crate::parse(args, std::iter::empty(), |_| unreachable!("no file"))
    }

    #[test]
    fn key_argument_is_not_the_tls_key() {
        let Ok(Command::Inspect(command)) = parse("history /a --cert c --key k") else {
            panic!("the command is refused");
        };
        assert_eq!(
            command.client.certificate.clone().unwrap().key,
            PathBuf::from("k")
        );
        assert!(
            matches!(command.task, InspectTask::History(flags) if flags.keys.key == Some("/a".into()))
        );
    }

    #[test]
    fn prefix_flag_may_follow_its_key() {
        for (line, same) in [
            ("undo /a --prefix --to 5", "undo --prefix /a --to 5"),
            (
                "history --from 5 /a --prefix",
                "history --prefix /a --from 5",
            ),
            ("undo --prefix --to=5 /a", "undo /a --prefix=true --to 5"),
            ("du /a --prefix", "du /a"),
        ] {
            assert_eq!(parse(line).unwrap(), parse(same).unwrap(), "{line}");
        }
    }

    #[test]
    fn invalid_flags_are_refused() {
        for (line, expected) in [
            ("undo --prefix= --to 5", "--prefix is empty"),
            ("undo --prefix /a", "--to is missing"),
            ("undo /a --all-keys --to 5", "takes no key"),
            ("undo --to 5 --prefix --dry-run", "a value is required"),
            ("undo --to 5", "either a key or --prefix"),
            ("undo /a --prefix /b --to 5", "either a key or --prefix"),
            ("undo /a --to 5 --leases keep", "--leases"),
            ("diff", "--from is missing"),
            ("du --snapshot f --archive a", "cannot be used with"),
            ("du --history 1", "need --archive"),
            ("ls --archive=", "--archive is empty"),
            ("ls -w yaml", "table or json"),
            ("top --interval 1h", "between"),
            ("ui --listen 0.0.0.0:80", "loopback"),
        ] {
            let error = parse(line).unwrap_err().to_string();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}
