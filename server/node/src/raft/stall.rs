//! Detects that the apply thread is stalled on a hung disk.

use std::{fs, path::PathBuf};

/// The name of the apply thread, by which it is found in `/proc`.
const APPLY_THREAD_NAME: &str = "apply";
/// The threads of this process.
const THREADS_FOLDER: &str = "/proc/self/task";

/// Monitors the apply thread.
///
/// Applying an entry can take arbitrarily long, so a timeout does not work. The detector counts context switches
/// instead. A busy thread is either running, or keeps sleeping and waking up for reads and locks. Only a thread that is
/// blocked on a single operation does neither.
#[derive(Debug, Default)]
pub(crate) struct StallDetector {
    /// The apply thread's folder in `/proc`, after the first lookup.
    thread: Option<PathBuf>,
    /// The thread's number of context switches at the last sample.
    switch_count: Option<u64>,
    /// The number of consecutive samples in which `switch_count` did not change.
    stalled_samples: u32,
}

impl StallDetector {
    /// Samples the thread, and returns the number of consecutive samples without progress. It counts samples, not time:
    /// after a pause of the whole process, every thread would seem stalled.
    pub fn sample(&mut self) -> u32 {
        let thread = self.thread.get_or_insert_with(find_apply_thread);
        let status = fs::read_to_string(thread.join("status")).unwrap_or_default();
        let switch_count = context_switches(&status);
        self.stalled_samples = if switch_count.is_some() && switch_count == self.switch_count {
            self.stalled_samples.saturating_add(1)
        } else {
            0
        };
        self.switch_count = switch_count;
        self.stalled_samples
    }

    /// Restarts the detection, for example when the thread is idle.
    pub fn reset(&mut self) {
        self.switch_count = None;
    }
}

/// The apply thread's folder in `/proc`; an empty path when there is none.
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

/// The context switches of a thread, voluntary or not. `None` while it is running, which is progress too.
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

    /// Runs `work` in a thread until its channel is closed, and samples that thread 50 times. Returns the longest run
    /// of samples without progress.
    fn longest_stall(work: impl Fn(&mpsc::Receiver<()>) + Send + 'static) -> u32 {
        let (stop_sender, stop_receiver) = mpsc::channel();
        let thread = thread::Builder::new()
            .name(APPLY_THREAD_NAME.to_owned())
            .spawn(move || work(&stop_receiver))
            .unwrap();
        // Let the thread set its name, by which the detector finds it, and begin its work.
        thread::sleep(Duration::from_millis(100));
        let mut detector = StallDetector::default();
        let sample = |_| {
            thread::sleep(Duration::from_millis(10));
            detector.sample()
        };
        let longest_stall = (0..50).map(sample).max().unwrap();
        drop(stop_sender);
        thread.join().unwrap();
        longest_stall
    }

    #[test]
    fn only_a_blocked_thread_counts_as_stalled() {
        let is_stopped =
            |stop: &mpsc::Receiver<()>| stop.try_recv() == Err(mpsc::TryRecvError::Disconnected);
        let blocked = longest_stall(|stop| {
            let _ = stop.recv();
        });
        // `longest_stall` takes 50 samples. All but the first, which has no predecessor, show no progress.
        assert_eq!(blocked, 49);
        let computing = longest_stall(move |stop| {
            while !is_stopped(stop) {
                hint::spin_loop();
            }
        });
        assert!(computing < 10, "{computing}");
        let sleeping = longest_stall(move |stop| {
            while !is_stopped(stop) {
                thread::sleep(Duration::from_millis(5));
            }
        });
        assert!(sleeping < 10, "{sleeping}");
    }
}
