//! `cairn ls`, `du`, `top`, `history`, `diff`, `undo` and `ui`: the terminal's front on the crate `inspect`.
//!
//! Results go to standard output. Progress, notes and questions go to standard error.

/// Like `eprintln!`, which would panic in the middle of an undo if standard error is closed.
macro_rules! note {
    ($($argument:tt)*) => { crate::inspect::print_note(&(format!($($argument)*) + "\n")) };
}

mod diff;
mod du;
pub(crate) mod grammar;
mod history;
mod lost_writes;
mod ls;
mod top;
mod ui;
mod undo;

use std::{
    env,
    io::{self, IsTerminal, Write},
    os::unix::ffi::{OsStrExt, OsStringExt},
    pin::pin,
    process::ExitCode,
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;
use archiver::SourceFlags;
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use client::{Failover, Login, Members};
use inspect::{
    Cluster, Point, Source, Span, State,
    text::{escape, shell_word},
};
use jiff::Timestamp;
use process::{
    command::{self, CommandError, PIPE_CLOSED, SIGNALED, wait_for_signal},
    files,
};
use serde::Serialize;
use tokio::time::timeout;

use self::grammar::{Inspect, InspectTask, KeyOrPrefix};

/// The time between two reports of progress. Shorter work reports nothing.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Outside of a terminal, only one of this many reports is printed.
const REPORTS_PER_LINE: u32 = 5;
/// One call waits at most this long for a rate limit.
const MAX_LIMIT_WAIT: Duration = Duration::from_secs(900);
/// Moves to the start of the line, and erases it.
const ERASE_LINE: &str = "\r\x1b[K";

/// Runs the command, and returns its exit code.
pub fn start(command: &Inspect) -> ExitCode {
    // Temporary files hold keys and values.
    files::set_private_umask();
    command::run_to_end(async {
        let result = match &command.task {
            // These three say themselves what an interruption means.
            InspectTask::Undo(flags) => return undo::run(command, flags).await,
            InspectTask::Top(flags) => top::run(command, flags).await,
            InspectTask::Ui(flags) => ui::run(command, flags).await,
            InspectTask::Ls(flags) => interruptible(ls::run(command, flags)).await,
            InspectTask::Du(flags) => interruptible(du::run(command, flags)).await,
            InspectTask::History(flags) => interruptible(history::run(command, flags)).await,
            InspectTask::Diff(flags) => interruptible(diff::run(command, flags)).await,
        };
        result.map_err(with_exit_code)
    })
}

#[derive(Debug, thiserror::Error)]
#[error("interrupted")]
struct Interrupted;

/// The reader has closed standard output, as `head` does.
#[derive(Debug, thiserror::Error)]
#[error("standard output is closed")]
struct OutputClosed;

fn with_exit_code(why: anyhow::Error) -> CommandError {
    if why.is::<Interrupted>() {
        CommandError {
            code: SIGNALED,
            why,
        }
    } else if why.is::<OutputClosed>() {
        CommandError {
            code: PIPE_CLOSED,
            why,
        }
    } else {
        why.into()
    }
}

/// Drops `work` at a signal, so that it removes its temporary files.
async fn interruptible<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::select! {
        result = work => result,
        signal = wait_for_signal() => signal.and(Err(Interrupted.into())),
    }
}

fn connect(command: &Inspect) -> anyhow::Result<Cluster> {
    connect_with(&command.client)
}

pub(crate) fn connect_with(client: &config::Client) -> anyhow::Result<Cluster> {
    Ok(Cluster {
        members: Arc::new(Failover::from_settings(client)?),
        login: Login::from_settings(client)?.map(Arc::new),
        on_behalf_of: None,
        max_limit_wait: MAX_LIMIT_WAIT,
        pages: Some(Members::new(client)?),
    })
}

/// The snapshot file or the archive of the flags, or else the cluster.
async fn open_source(command: &Inspect) -> anyhow::Result<Source> {
    match archiver::open_source(&command.source).await? {
        Some(source) => Ok(source),
        None => Ok(Source::Store(Arc::new(connect(command)?))),
    }
}

/// Parses the value of a flag, if it is given.
fn parse_point(flag: &str, text: Option<&String>) -> anyhow::Result<Option<Point>> {
    let point = text
        .map(|text| Point::parse(text, Timestamp::now()))
        .transpose();
    point.with_context(|| format!("--{flag}"))
}

/// The state at `point`, or else the newest one. Warnings are printed.
async fn state_at(source: &Source, span: &Span, point: Option<Point>) -> anyhow::Result<State> {
    let (state, warnings) = source
        .state_at(span, point.unwrap_or(Point::Newest))
        .await?;
    for warning in warnings {
        note!("Warning: {warning}");
    }
    Ok(state)
}

/// The bytes of an argument, or of a flag's value. The parser has replaced invalid UTF-8, but keys may have any bytes.
fn raw_argument(parsed: &str) -> Bytes {
    let mut candidates = env::args_os().flat_map(|argument| {
        let argument = Bytes::from(argument.into_vec());
        let value_start = argument
            .iter()
            .position(|byte| *byte == b'=')
            .map_or(0, |sign| sign + 1);
        [argument.slice(value_start..), argument]
    });
    let raw = candidates.find(|raw| String::from_utf8_lossy(raw) == parsed);
    raw.unwrap_or_else(|| parsed.to_owned().into())
}

fn to_span(keys: &KeyOrPrefix) -> Span {
    match &keys.key {
        Some(key) => Span::Key(raw_argument(key)),
        None => Span::Prefix(raw_argument(keys.prefix.as_deref().unwrap_or_default())),
    }
}

/// Prints the advice for a key that may have been meant as a prefix.
fn suggest_prefix(span: &Span) {
    if matches!(span, Span::Key(_)) {
        note!("For all keys that begin with it, use --prefix.");
    }
}

/// A span in a sentence.
fn describe(span: &Span) -> String {
    match span {
        Span::Key(key) => format!("the key {}", escape(key)),
        Span::Prefix(prefix) if prefix.is_empty() => "the store".to_owned(),
        Span::Prefix(prefix) => format!("the prefix {}", escape(prefix)),
    }
}

/// The flags that name the snapshot file or the archive, each after a space.
fn source_flags(source: &SourceFlags) -> String {
    let files = [
        ("snapshot", &source.snapshot),
        ("encryption-key-file", &source.encryption_key_file),
        ("scratch-dir", &source.scratch_dir),
    ];
    let files = files
        .into_iter()
        .filter_map(|(flag, path)| Some((flag, path.as_ref()?)));
    let former_keys = source
        .former_encryption_key_file
        .iter()
        .map(|path| ("former-encryption-key-file", path));
    let files = files
        .chain(former_keys)
        .map(|(flag, path)| (flag, path.as_os_str().as_bytes()));
    let texts = [("archive", &source.archive), ("history", &source.history)];
    let texts = texts
        .into_iter()
        .filter_map(|(flag, text)| Some((flag, text.as_ref()?.as_bytes())));
    texts
        .chain(files)
        .map(|(flag, value)| format!(" --{flag} {}", shell_word(value)))
        .collect()
}

/// The flag `--endpoints` after a space, if this command has it.
fn endpoints_flag(command: &Inspect) -> String {
    // Without them, the command could reach another cluster. Credentials are not printed.
    let has_endpoints =
        env::args_os().any(|argument| argument.as_bytes().starts_with(b"--endpoints"));
    let endpoints = shell_word(command.client.endpoints.join(",").as_bytes());
    if has_endpoints {
        format!(" --endpoints {endpoints}")
    } else {
        String::new()
    }
}

/// The command that returns a span to a revision. `flags` is empty, or begins with a space.
fn undo_command(command: &Inspect, span: &Span, revision: i64, flags: &str) -> String {
    let start = format!(
        "cairn undo --to {revision}{flags}{}",
        endpoints_flag(command)
    );
    let introduction = match span {
        Span::Prefix(prefix) if prefix.is_empty() => return format!("{start} --all-keys"),
        Span::Prefix(_) => "--prefix ",
        Span::Key(key) if key.starts_with(b"-") => "-- ",
        Span::Key(_) => "",
    };
    format!("{start} {introduction}{}", shell_word(span.name()))
}

/// A key or a prefix in JSON output.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Name {
    /// Invalid UTF-8 is replaced.
    name: String,
    /// The exact bytes, only if they are not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    name_base64: Option<String>,
}

impl Name {
    fn new(bytes: &[u8]) -> Self {
        Self {
            name: String::from_utf8_lossy(bytes).into_owned(),
            name_base64: str::from_utf8(bytes)
                .is_err()
                .then(|| BASE64_STANDARD.encode(bytes)),
        }
    }
}

fn print(text: &str) -> anyhow::Result<()> {
    let mut output = io::stdout().lock();
    match output
        .write_all(text.as_bytes())
        .and_then(|()| output.flush())
    {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(OutputClosed.into()),
        written => written.context("could not write to standard output"),
    }
}

fn print_note(text: &str) {
    let _ = io::stderr().write_all(text.as_bytes());
}

fn print_json(value: &impl Serialize) -> anyhow::Result<()> {
    print(&(serde_json::to_string(value)? + "\n"))
}

/// Prints the lines of a patch, indented. A terminal gets them in colour.
fn print_patch(lines: &[String]) -> anyhow::Result<()> {
    let has_colour = io::stdout().is_terminal() && env::var_os("NO_COLOR").is_none();
    let to_line = |line: &String| match line.as_bytes().first() {
        Some(b'+') if has_colour => format!("    \x1b[32m{line}\x1b[0m\n"),
        Some(b'-') if has_colour => format!("    \x1b[31m{line}\x1b[0m\n"),
        _ => format!("    {line}\n"),
    };
    print(&lines.iter().map(to_line).collect::<String>())
}

/// Waits for `work`, and reports the text of `describe` meanwhile.
async fn with_progress<T>(describe: impl Fn() -> String, work: impl Future<Output = T>) -> T {
    let is_terminal = io::stderr().is_terminal();
    let mut work = pin!(work);
    let mut reports = 0;
    let result = loop {
        if let Ok(result) = timeout(PROGRESS_INTERVAL, &mut work).await {
            break result;
        }
        reports += 1;
        if is_terminal {
            print_note(&format!("{ERASE_LINE}{}", describe()));
        } else if reports % REPORTS_PER_LINE == 0 {
            note!("{}", describe());
        }
    };
    if is_terminal && reports > 0 {
        print_note(ERASE_LINE);
    }
    result
}
