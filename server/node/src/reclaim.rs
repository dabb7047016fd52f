//! Looks after the engine and the allocator every few seconds. It returns memory to the system after a burst of work,
//! because the engine keeps its memtables until they are full. And it has old rows merged away that slow scans down.

use std::{sync::Arc, time::Duration};

use engine::RocksEngine;
use mvcc::{Engine, EngineError};
use process::allocator;
use proto::etcdserverpb::AlarmType;
use tokio::time::sleep;

use super::shared::Shared;

/// How often the CPU use of the process is sampled.
const INTERVAL: Duration = Duration::from_secs(2);
/// An interval that uses at least this many seconds of CPU counts as a burst.
const MIN_BURST_SECONDS: f64 = 0.2;
/// A burst is over when an interval uses less than its peak divided by this.
const CALM_DIVISOR: f64 = 4.0;
/// Smaller memtables are not flushed, because the freed memory is not worth another file.
const MIN_FLUSH_BYTES: u64 = 4 << 20;

/// Runs until the node stops.
pub(super) async fn run(shared: Arc<Shared>) {
    let mut bursts = BurstDetector::default();
    let mut cpu_seconds = 0.0;
    loop {
        sleep(INTERVAL).await;
        use_engine(&shared, RocksEngine::merge_if_scans_are_slow).await;

        let previous_cpu_seconds = std::mem::replace(&mut cpu_seconds, metrics::cpu_seconds());
        if !bursts.record_and_detect_end(cpu_seconds - previous_cpu_seconds) {
            continue;
        }
        use_engine(&shared, flush_memtables).await;
        // The flush runs in the background. Give it time to free the memtables.
        sleep(INTERVAL).await;
        let _ = tokio::task::spawn_blocking(allocator::release_free_pages).await;
        // Skip the CPU time of the flush, which would otherwise count as the next burst.
        cpu_seconds = metrics::cpu_seconds();
    }
}

/// Runs a job that may make the engine write files.
async fn use_engine(shared: &Shared, job: fn(&RocksEngine) -> Result<(), EngineError>) {
    // On a nearly full disk, that could be the write that fails.
    if shared.published.load().alarms.is_raised(AlarmType::Nospace) {
        return;
    }
    let engine = shared.engine.load_full();
    // The engine may wait for its disk, so use a blocking thread. Such a task fails only at shutdown.
    if let Ok(Err(error)) = tokio::task::spawn_blocking(move || job(&engine)).await {
        shared.fail_node(error);
    }
}

fn flush_memtables(engine: &RocksEngine) -> Result<(), EngineError> {
    if engine.unflushed_bytes() < MIN_FLUSH_BYTES {
        return Ok(());
    }
    let wait = false;
    engine.flush_all(wait)
}

/// Recognizes the end of a burst of CPU use. A server with a steady load has none, and keeps its memory.
#[derive(Debug, Default)]
struct BurstDetector {
    /// The most seconds of CPU in one interval since the last burst ended.
    peak: f64,
}

impl BurstDetector {
    /// Records the seconds of CPU in the last interval, and returns whether a burst has ended with it.
    fn record_and_detect_end(&mut self, cpu_seconds: f64) -> bool {
        let has_ended = self.peak >= MIN_BURST_SECONDS && cpu_seconds < self.peak / CALM_DIVISOR;
        self.peak = if has_ended {
            cpu_seconds
        } else {
            self.peak.max(cpu_seconds)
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
        let cpu_seconds = [0.1, 0.0, 0.3, 0.2, 0.3, 2.0, 1.0, 0.3, 0.3, 0.2, 0.0, 0.0];
        let has_ended = cpu_seconds.map(|cpu_seconds| bursts.record_and_detect_end(cpu_seconds));
        let end_indexes: Vec<usize> = (0..has_ended.len())
            .filter(|index| has_ended[*index])
            .collect();
        // At index 7 the CPU time falls below a quarter of the peak 2.0, and at index 10 below a quarter of the new
        // peak 0.3.
        assert_eq!(end_indexes, [7, 10]);
    }
}
