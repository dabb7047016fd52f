//! Runs other programs, once or as daemons.

use std::{
    ffi::OsStr,
    fs::{self, OpenOptions},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, WaitOptions, WaitStatus};

/// The search path for programs. The user's own may lack the `sbin` folders.
pub const SEARCH_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The polling interval of all waits.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The longest pause after a slow attempt. A longer one could miss a short phase.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How much of a log's end an error shows, in bytes.
const TAIL_BYTES: usize = 3000;

/// The indexes of the parent's PID and of the start time in the result of [`stat_fields`].
const STAT_PARENT: usize = 1;
const STAT_START_TIME: usize = 19;

/// Builds a command with an empty environment, so that no variable sets a flag.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command
        .env_clear()
        .env("PATH", SEARCH_PATH)
        .env("HOME", "/root")
        .envs(
            std::env::vars_os()
                .filter(|(name, _)| name == "CAIRN_SLOWDOWN" || name == "CAIRN_NETWORK"),
        )
        .stdin(Stdio::null());
    command
}

/// Finds a program on the host.
pub fn find(program: &str) -> Option<PathBuf> {
    let mut candidates = SEARCH_PATH
        .split(':')
        .map(|folder| Path::new(folder).join(program));
    candidates.find(|path| path.exists())
}

/// Runs `program` to completion and returns its output. An error includes its standard error.
pub fn run<S: AsRef<OsStr>>(program: &str, arguments: &[S]) -> Result<String> {
    let mut command = command(program);
    command.args(arguments);
    let command_line = format!("{command:?}");
    let output = command
        .output()
        .with_context(|| format!("could not run {program}"))?;
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        bail!(
            "{command_line} ended with {}: {}",
            output.status,
            errors.trim()
        );
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The start time of a process, in clock ticks since boot. `None` if there is no such process.
pub fn start_time(pid: u32) -> Option<u64> {
    stat_fields(pid)?.get(STAT_START_TIME)?.parse().ok()
}

/// The processes that `parent` started.
pub fn children(parent: u32) -> Vec<u32> {
    let Ok(proc_entries) = fs::read_dir("/proc") else {
        return Vec::new();
    };
    // The entries of /proc with a numeric name are the processes.
    proc_entries
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .filter(|&pid| {
            let parent_of_pid =
                stat_fields(pid).and_then(|fields| fields.get(STAT_PARENT)?.parse().ok());
            parent_of_pid == Some(parent)
        })
        .collect()
}

/// The fields of `/proc/PID/stat` after the name, which may contain spaces.
fn stat_fields(pid: u32) -> Option<Vec<String>> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, after_name) = text.rsplit_once(") ")?;
    Some(after_name.split(' ').map(str::to_owned).collect())
}

/// Sends SIGKILL to a process. It is no error if the process has exited.
pub fn kill(pid: u32) {
    if let Some(pid) = Pid::from_raw(pid as i32) {
        let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
    }
}

/// Polls `attempt` until it returns a value. Fails after `limit`, which `CAIRN_SLOWDOWN` multiplies for an emulated
/// machine.
pub fn wait_for<T>(
    what: &str,
    limit: Duration,
    mut attempt: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let slowdown = crate::setting("CAIRN_SLOWDOWN", 1) as u32;
    let limit = limit * slowdown;
    let began = Instant::now();
    loop {
        let attempt_began = Instant::now();
        if let Some(found) = attempt().with_context(|| format!("waiting for {what}"))? {
            return Ok(found);
        }
        if began.elapsed() > limit {
            bail!("still waiting for {what} after {} s", limit.as_secs());
        }
        // Most attempts start kubectl, which would take the CPU from what they wait for.
        let pause = (attempt_began.elapsed() * 4).clamp(POLL_INTERVAL, MAX_POLL_INTERVAL);
        thread::sleep(pause * slowdown);
    }
}

/// The end of the file at `path`, to include in an error message.
pub fn tail(path: &Path) -> String {
    let text = fs::read(path).unwrap_or_default();
    let start = text.len().saturating_sub(TAIL_BYTES);
    String::from_utf8_lossy(&text[start..]).into_owned()
}

/// A process that should keep running.
struct Daemon {
    name: String,
    pid: u32,
}

/// A daemon that exited.
pub struct ExitedDaemon {
    /// The daemon's name.
    pub name: String,
    /// How the daemon exited, such as "with exit code 1".
    pub exit_text: String,
}

/// The daemons that an init process has started. As PID 1, that process also adopts orphans, and has to reap them.
pub struct Daemons {
    list: Vec<Daemon>,
    logs: PathBuf,
}

impl Daemons {
    /// Creates an empty set. Each daemon writes a log in `logs`.
    pub fn new(logs: PathBuf) -> Self {
        Self {
            list: Vec::new(),
            logs,
        }
    }

    /// The log of a daemon.
    pub fn log(&self, name: &str) -> PathBuf {
        self.logs.join(format!("{name}.log"))
    }

    /// Starts a daemon.
    pub fn spawn(&mut self, name: &str, mut command: Command) -> Result<u32> {
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.log(name))?;
        let child = command
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("could not start {name}"))?;
        let pid = child.id();
        self.list.push(Daemon {
            name: name.to_owned(),
            pid,
        });
        Ok(pid)
    }

    /// Returns the daemons that exited since the last call. Also reaps orphans.
    pub fn reap(&mut self) -> Result<Vec<ExitedDaemon>> {
        let mut exited = Vec::new();
        while let Some((pid, status)) = wait_any()? {
            let pid = pid.as_raw_nonzero().get() as u32;
            let found = self.list.iter().position(|daemon| daemon.pid == pid);
            if let Some(position) = found {
                let name = self.list.swap_remove(position).name;
                let exit_text = describe_status(status);
                exited.push(ExitedDaemon { name, exit_text });
            }
        }
        Ok(exited)
    }

    /// Fails for the first daemon that exited, with the end of its log.
    pub fn check_all_alive(&mut self) -> Result<()> {
        match self.reap()?.first() {
            Some(exited) => Err(self.exit_error(exited)),
            None => Ok(()),
        }
    }

    /// Builds the error for a daemon that exited.
    pub fn exit_error(&self, exited: &ExitedDaemon) -> anyhow::Error {
        let log = self.log(&exited.name);
        let name = &exited.name;
        let exit_text = &exited.exit_text;
        anyhow::anyhow!("{name} ended {exit_text}; its log ends:\n{}", tail(&log))
    }
}

/// Reaps one exited child without blocking. Returns `None` if no child has exited, or if there are no children.
fn wait_any() -> Result<Option<(Pid, WaitStatus)>> {
    match rustix::process::wait(WaitOptions::NOHANG) {
        Err(rustix::io::Errno::CHILD) => Ok(None),
        other => Ok(other?),
    }
}

fn describe_status(status: WaitStatus) -> String {
    match (status.exit_status(), status.terminating_signal()) {
        (Some(code), _) => format!("with exit code {code}"),
        (_, Some(signal)) => format!("by signal {signal}"),
        _ => "in an unknown way".to_owned(),
    }
}
