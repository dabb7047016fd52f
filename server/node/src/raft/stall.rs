//! Detects that the apply thread is stalled on a hung disk.

use std::{fs, path::PathBuf};

/// The name of the thread.
const APPLY_THREAD_NAME: &str = "apply";
/// The threads of this process.
const THREADS_FOLDER: &str = "/proc/self/task";

/// Monitors the apply thread.
///
/// An entry can take arbitrarily long, so a timeout does not work. A thread that computes is running. A thread that
/// reads, or waits for locks, keeps sleeping and waking up. Only a thread that is blocked on a single operation does
/// neither.
#[derive(Debug, Default)]
pub(crate) struct StallDetector {
    /// Its folder in `/proc`, after the first lookup.
    thread: Option<PathBuf>,
    /// Its number of context switches at the last sample.
    switches: Option<u64>,
    /// Consecutive samples with that same number.
    stalled_samples: u32,
}

impl StallDetector {
    /// Samples the thread, and returns the number of consecutive samples without progress. It counts samples, not time:
    /// after a pause of the whole process, every thread would seem stalled.
    pub fn sample(&mut self) -> u32 {
        let thread = self.thread.get_or_insert_with(find_apply_thread);
        let status = fs::read_to_string(thread.join("status")).unwrap_or_default();
        let switches = context_switches(&status);
        self.stalled_samples = if switches.is_some() && switches == self.switches {
            self.stalled_samples.saturating_add(1)
        } else {
            0
        };
        self.switches = switches;
        self.stalled_samples
    }

    /// Restarts the detection, for example when the thread is idle.
    pub fn reset(&mut self) {
        self.switches = None;
    }
}

/// The folder of the thread; an empty path when there is none.
fn find_apply_thread() -> PathBuf {
    let is_apply_thread = |thread: &PathBuf| {
        let name = fs::read_to_string(thread.join("comm"));
        name.is_ok_and(|name| name.trim_end() == APPLY_THREAD_NAME)
    };
    fs::read_dir(THREADS_FOLDER)
        .into_iter()
        .flatten()
        .filter_map(|thread| Some(thread.ok()?.path()))
        .find(is_apply_thread)
        .unwrap_or_default()
}

/// The context switches of a thread, voluntary or not. `None` while it is running.
fn context_switches(status: &str) -> Option<u64> {
    let field = |name: &str| {
        status
            .lines()
            .find_map(|line| Some(line.strip_prefix(name)?.trim()))
    };
    if field("State:")?.starts_with('R') {
        return None;
    }
    let count = |name| field(name)?.parse::<u64>().ok();
    Some(count("voluntary_ctxt_switches:")? + count("nonvoluntary_ctxt_switches:")?)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::{hint, sync::mpsc, thread, time::Duration};

    use super::*;

    /// Samples a thread that runs `work` 50 times. Returns the longest run of samples without progress.
    fn longest_stall(work: impl Fn(&mpsc::Receiver<()>) + Send + 'static) -> u32 {
        let (end, ended) = mpsc::channel();
        let thread = thread::Builder::new()
            .name(APPLY_THREAD_NAME.to_owned())
            .spawn(move || work(&ended))
            .unwrap();
        thread::sleep(Duration::from_millis(100));
        let mut detector = StallDetector::default();
        let sample = |_| {
            thread::sleep(Duration::from_millis(10));
            detector.sample()
        };
        let longest_stall = (0..50).map(sample).max().unwrap();
        drop(end);
        thread.join().unwrap();
        longest_stall
    }

    #[test]
    fn only_a_blocked_thread_counts_as_stalled() {
        let ended =
            |end: &mpsc::Receiver<()>| end.try_recv() == Err(mpsc::TryRecvError::Disconnected);
        let blocked = longest_stall(|end| {
            let _ = end.recv();
        });
        assert_eq!(blocked, 49);
        let computing = longest_stall(move |end| {
            while !ended(end) {
                hint::spin_loop();
            }
        });
        assert!(computing < 10, "{computing}");
        let sleeping = longest_stall(move |end| {
            while !ended(end) {
                thread::sleep(Duration::from_millis(5));
            }
        });
        assert!(sleeping < 10, "{sleeping}");
    }
}
