//! Lets long work give way to requests on the same core.
//!
//! A request passes several threads, and waits at each for the thread that has the core. The kernel takes the core from
//! a background thread at once, but still leaves that thread a share: a compaction must end on a busy member too.

use std::{panic::resume_unwind, thread, time::Duration};

use tokio::runtime::Handle;

/// How much nicer than the process a background thread is. It then weighs a third of another thread.
const NICENESS: i32 = 5;
/// The time slice of a background thread. From Linux 6.12 on, a thread that wakes up preempts one with a longer slice.
const TIME_SLICE: Duration = Duration::from_millis(10);

/// Runs `work` on a new thread of low priority, and waits for it. Threads that `work` starts inherit that priority.
///
/// No pooled thread can do the work, because only a privileged process may raise a priority again.
pub fn in_background<T: Send>(name: &str, work: impl FnOnce() -> T + Send) -> T {
    let runtime = Handle::try_current();
    let mut work = Some(work);
    let finished = thread::scope(|scope| {
        let run = || {
            let _runtime = runtime.as_ref().map(Handle::enter);
            lower_this_thread();
            work.take().map(|work| work())
        };
        let thread = thread::Builder::new().name(name.to_owned());
        let result = thread.spawn_scoped(scope, run).ok()?.join();
        result.unwrap_or_else(|panic| resume_unwind(panic))
    });
    match (finished, work) {
        (Some(result), _) => result,
        // The system has no thread left.
        (None, Some(work)) => work(),
        (None, None) => unreachable!("work that was begun returns or panics"),
    }
}

/// Lowers the priority of the calling thread for good. In a sandbox that forbids this, the priority stays as it is.
#[allow(unsafe_code)]
pub fn lower_this_thread() {
    let Ok(niceness) = rustix::process::getpriority_process(None) else {
        return;
    };
    let attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        // Such a thread preempts no other when it wakes up.
        sched_policy: libc::SCHED_BATCH as u32,
        sched_flags: 0,
        sched_nice: niceness + NICENESS,
        sched_priority: 0,
        sched_runtime: TIME_SLICE.as_nanos() as u64,
        sched_deadline: 0,
        sched_period: 0,
    };
    let (this_thread, no_flags) = (0, 0);
    // SAFETY: the kernel reads `size` bytes of `attributes` during the call.
    unsafe {
        libc::syscall(
            libc::SYS_sched_setattr,
            this_thread,
            &raw const attributes,
            no_flags,
        );
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn niceness() -> i32 {
        rustix::process::getpriority_process(None).unwrap()
    }

    #[test]
    fn only_background_work_and_its_threads_are_nicer() {
        let before = niceness();
        let lowered = in_background("test", || {
            [niceness(), thread::spawn(niceness).join().unwrap()]
        });
        assert_eq!(lowered, [(before + NICENESS).min(19); 2]);
        assert_eq!(niceness(), before);
    }
}
