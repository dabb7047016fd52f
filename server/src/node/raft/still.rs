//! Whether the thread that applies entries stands still, since the disk under it does.

use std::{fs, path::PathBuf};

/// The name of the thread.
const APPLY: &str = "apply";
/// The threads of this process.
const THREADS: &str = "/proc/self/task";

/// Follows the apply thread.
///
/// An entry may take long, and there is no telling how long. But a thread that computes is running, and one
/// that reads or waits for a lock goes to sleep and wakes up again and again: only a thread that waits for one
/// and the same thing does neither.
#[derive(Debug, Default)]
pub(crate) struct Still {
    /// Its folder in `/proc`, once it was looked for.
    thread: Option<PathBuf>,
    /// How often it had gone to sleep at the last look.
    slept: Option<u64>,
    /// Looks in a row that found it so.
    looks: u32,
}

impl Still {
    /// Looks at the thread, and says in how many looks in a row it has not moved. They count, and not the
    /// time between them: a process that was stopped finds all of its threads as they were.
    pub fn look(&mut self) -> u32 {
        let thread = self.thread.get_or_insert_with(find);
        let status = fs::read_to_string(thread.join("status")).unwrap_or_default();
        let slept = sleeps(&status);
        self.looks = if slept.is_some() && slept == self.slept {
            self.looks.saturating_add(1)
        } else {
            0
        };
        self.slept = slept;
        self.looks
    }

    /// It has nothing to do, or is looked at anew.
    pub fn reset(&mut self) {
        self.slept = None;
    }
}

/// The folder of the thread; an empty path when there is none.
fn find() -> PathBuf {
    let is_it = |thread: &PathBuf| {
        let name = fs::read_to_string(thread.join("comm"));
        name.is_ok_and(|name| name.trim_end() == APPLY)
    };
    let threads = fs::read_dir(THREADS).into_iter().flatten();
    let mut threads = threads.filter_map(|thread| Some(thread.ok()?.path()));
    threads.find(is_it).unwrap_or_default()
}

/// How often a thread has stopped running, of itself or not; `None` when it runs.
fn sleeps(status: &str) -> Option<u64> {
    let field = |name: &str| {
        let mut lines = status.lines();
        lines.find_map(|line| Some(line.strip_prefix(name)?.trim()))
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

    /// Looks 50 times at a thread that does this until it is told to end; returns what the longest row was.
    fn longest(work: impl Fn(&mpsc::Receiver<()>) + Send + 'static) -> u32 {
        let (end, ended) = mpsc::channel();
        let thread = thread::Builder::new().name(APPLY.to_owned());
        let thread = thread.spawn(move || work(&ended)).unwrap();
        thread::sleep(Duration::from_millis(100));
        let mut still = Still::default();
        let look = |_| {
            thread::sleep(Duration::from_millis(10));
            still.look()
        };
        let longest = (0..50).map(look).max().unwrap();
        drop(end);
        thread.join().unwrap();
        longest
    }

    #[test]
    fn only_who_waits_for_one_thing_stands_still() {
        let ended =
            |end: &mpsc::Receiver<()>| end.try_recv() == Err(mpsc::TryRecvError::Disconnected);
        let waits = longest(|end| {
            let _ = end.recv();
        });
        assert_eq!(waits, 49);
        let computes = longest(move |end| {
            while !ended(end) {
                hint::spin_loop();
            }
        });
        assert!(computes < 10, "{computes}");
        let reads = longest(move |end| {
            while !ended(end) {
                thread::sleep(Duration::from_millis(5));
            }
        });
        assert!(reads < 10, "{reads}");
    }
}
