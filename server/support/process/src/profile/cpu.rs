//! Where the process spends CPU time: samples of all threads' stacks.

use std::{
    sync::mpsc::{self, RecvTimeoutError},
    time::{Duration, SystemTime},
};

use pprof::{ProfilerGuardBuilder, Report};

use super::format::{Builder, KindAndUnit};

/// Samples in each second of CPU time, as in Go.
const SAMPLES_PER_SECOND: i32 = 100;
/// The default duration of a profile.
const DEFAULT_SECONDS: u64 = 30;
/// The maximum duration.
const MAX_SECONDS: u64 = 600;
/// Unwinding within these libraries could wait for a lock that the thread holds already.
const UNSAFE_TO_UNWIND: &[&str] = &["libc", "libgcc", "pthread", "vdso"];

/// Takes a CPU profile. `seconds` is the duration as the client wrote it; if it is invalid, the default applies.
///
/// # Errors
/// Another profile is in progress.
pub async fn take(seconds: Option<&str>) -> anyhow::Result<Vec<u8>> {
    let seconds = seconds
        .and_then(|seconds| seconds.parse().ok())
        .unwrap_or(DEFAULT_SECONDS)
        .clamp(1, MAX_SECONDS);
    let duration = Duration::from_secs(seconds);
    // If the client disconnects, this future is dropped. That closes the channel, which stops the profiler early.
    let (cancel_on_drop, cancelled) = mpsc::channel::<()>();
    let profile = tokio::task::spawn_blocking(move || record_profile(duration, &cancelled)).await;
    drop(cancel_on_drop);
    profile?
}

/// Samples stacks for `duration`, or until `cancelled` is closed. It fails if another profile is in progress.
fn record_profile(duration: Duration, cancelled: &mpsc::Receiver<()>) -> anyhow::Result<Vec<u8>> {
    let guard = ProfilerGuardBuilder::default()
        .frequency(SAMPLES_PER_SECOND)
        .blocklist(UNSAFE_TO_UNWIND)
        .build()?;
    let began = SystemTime::now();
    if cancelled.recv_timeout(duration) == Err(RecvTimeoutError::Disconnected) {
        anyhow::bail!("the client is gone");
    }
    encode_profile(&guard.report().build()?, began, duration)
}

fn encode_profile(
    report: &Report,
    began: SystemTime,
    duration: Duration,
) -> anyhow::Result<Vec<u8>> {
    const CPU: KindAndUnit = ("cpu", "nanoseconds");
    let nanos_per_sample = 1_000_000_000 / i64::from(SAMPLES_PER_SECOND);
    let mut builder = Builder::new(&[("samples", "count"), CPU], CPU, nanos_per_sample, began);
    builder.set_duration(duration);
    for (frames, count) in &report.data {
        let symbols = frames.frames.iter().flatten();
        let stack = symbols
            .map(|symbol| builder.add_location(&[symbol]))
            .collect();
        let count = *count as i64;
        let thread = ("thread", frames.thread_name.as_str());
        builder.sample(stack, vec![count, count * nanos_per_sample], Some(thread));
    }
    builder.finish()
}
