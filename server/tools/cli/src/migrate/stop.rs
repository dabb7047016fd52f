//! Ends what is left of a stop command, which would otherwise stop the source after the fence is lifted.
//!
//! A process group would be simpler, but ssh and sudo could not ask for a password from there.

use std::{fs, io, time::Duration};

use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, getpid, kill_process, set_child_subreaper, waitid,
};
use tokio::time::{Instant, sleep};

/// How long each signal is tried.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The processes that this one starts from now on, and theirs.
pub(super) struct Descendants {
    /// A shell may leave children to this process, such as the reader of its output.
    earlier: Vec<Pid>,
}

impl Descendants {
    /// Makes each a child of this process when its parent ends.
    pub fn adopt() -> io::Result<Self> {
        set_child_subreaper(Some(getpid()))?;
        Ok(Self {
            earlier: running_children(),
        })
    }

    /// Ends them, parents first. Returns those that remain, such as processes of another user.
    pub async fn end(self) -> Vec<Pid> {
        let mut remaining = Vec::new();
        // sudo passes only the first one on.
        for signal in [Signal::TERM, Signal::KILL] {
            let deadline = Instant::now() + SIGNAL_TIMEOUT;
            while Instant::now() < deadline {
                sleep(POLL_INTERVAL).await;
                remaining = running_children();
                remaining.retain(|child| !self.earlier.contains(child));
                if remaining.is_empty() {
                    break;
                }
                for child in &remaining {
                    let _ = kill_process(*child, signal);
                }
            }
        }
        remaining
    }
}

fn running_children() -> Vec<Pid> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let processes =
        entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    // This fails for any other process. It collects no exit, so the ID stays that of the child.
    let only_look = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    processes
        .filter(|process| matches!(waitid(WaitId::Pid(*process), only_look), Ok(None)))
        .collect()
}
