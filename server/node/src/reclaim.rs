//! Returns memory to the system after a burst of work. The allocators keep freed pages until they are used again, and
//! the engine keeps its memtables until they are full.

use std::{sync::Arc, time::Duration};

use mvcc::Engine;
use process::allocator;
use proto::etcdserverpb::AlarmType;
use tokio::time::sleep;

use super::shared::Shared;

/// How often the CPU use of the process is sampled.
const INTERVAL: Duration = Duration::from_secs(2);
/// Seconds of CPU in an interval from which it counts as a burst.
const MIN_BURST_SECONDS: f64 = 0.2;
/// A burst is over when an interval uses less than its peak divided by this.
const CALM_DIVISOR: f64 = 4.0;
/// Smaller memtables are not worth a file.
const MIN_FLUSH_BYTES: u64 = 4 << 20;

/// Runs until the node stops.
pub(super) async fn run(shared: Arc<Shared>) {
    let mut bursts = BurstDetector::default();
    let mut cpu_seconds = 0.0;
    loop {
        sleep(INTERVAL).await;
        let before = std::mem::replace(&mut cpu_seconds, metrics::cpu_seconds());
        if !bursts.has_ended(cpu_seconds - before) {
            continue;
        }
        let task_shared = Arc::clone(&shared);
        // The engine may wait for its disk. Either call fails only at shutdown.
        let _ = tokio::task::spawn_blocking(move || flush(&task_shared)).await;
        sleep(INTERVAL).await;
        let _ = tokio::task::spawn_blocking(allocator::release_free_pages).await;
        // Otherwise the flush would be the next burst.
        cpu_seconds = metrics::cpu_seconds();
    }
}

fn flush(shared: &Shared) {
    let engine = shared.engine.load_full();
    // On a nearly full disk, the flush could be the write that fails.
    let has_space = !shared.published.load().alarms.is_raised(AlarmType::Nospace);
    if has_space
        && engine.unflushed_bytes() >= MIN_FLUSH_BYTES
        && let Err(error) = engine.flush_all(false)
    {
        shared.fail_node(error);
    }
}

/// Recognizes the end of a burst. A server with a steady load has none, and keeps what it uses.
#[derive(Debug, Default)]
struct BurstDetector {
    peak: f64,
}

impl BurstDetector {
    /// Takes the seconds of CPU in the last interval.
    fn has_ended(&mut self, seconds: f64) -> bool {
        let has_ended = self.peak >= MIN_BURST_SECONDS && seconds < self.peak / CALM_DIVISOR;
        self.peak = if has_ended {
            seconds
        } else {
            self.peak.max(seconds)
        };
        has_ended
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_burst_ends_exactly_once() {
        let mut bursts = BurstDetector::default();
        let seconds = [0.1, 0.0, 0.3, 0.2, 0.3, 2.0, 1.0, 0.3, 0.3, 0.2, 0.0, 0.0];
        let ends = seconds.map(|seconds| bursts.has_ended(seconds));
        let ends: Vec<usize> = (0..ends.len()).filter(|index| ends[*index]).collect();
        assert_eq!(ends, [7, 10]);
    }
}
