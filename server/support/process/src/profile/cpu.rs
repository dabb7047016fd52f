//! Where the process spends CPU time: samples of all threads' stacks.

use std::{
    sync::mpsc::{self, RecvTimeoutError},
    time::{Duration, SystemTime},
};

use pprof::{ProfilerGuardBuilder, Report};

use super::format::{Builder, Unit};

/// Samples in each second of CPU time, as in Go.
const FREQUENCY: i32 = 100;
/// The default duration of a profile.
const DEFAULT_SECONDS: u64 = 30;
/// The maximum duration.
const MAX_SECONDS: u64 = 600;
/// Unwinding within these libraries could wait for a lock that the thread holds already.
const UNSAFE_TO_UNWIND: &[&str] = &["libc", "libgcc", "pthread", "vdso"];

/// Takes a CPU profile for `seconds`.
///
/// # Errors
/// Another profile is in progress.
pub async fn take(seconds: Option<&str>) -> anyhow::Result<Vec<u8>> {
    let seconds = seconds
        .and_then(|seconds| seconds.parse().ok())
        .unwrap_or(DEFAULT_SECONDS)
        .clamp(1, MAX_SECONDS);
    let duration = Duration::from_secs(seconds);
    // Dropped with this future when the client goes away.
    let (client, client_closed) = mpsc::channel::<()>();
    let profile = tokio::task::spawn_blocking(move || sample(duration, &client_closed)).await;
    drop(client);
    profile?
}

/// Takes one profile; the profiler allows no second one at a time.
fn sample(duration: Duration, client_closed: &mpsc::Receiver<()>) -> anyhow::Result<Vec<u8>> {
    let guard = ProfilerGuardBuilder::default()
        .frequency(FREQUENCY)
        .blocklist(UNSAFE_TO_UNWIND)
        .build()?;
    let began = SystemTime::now();
    if client_closed.recv_timeout(duration) == Err(RecvTimeoutError::Disconnected) {
        anyhow::bail!("the client is gone");
    }
    encode_profile(&guard.report().build()?, began, duration)
}

fn encode_profile(
    report: &Report,
    began: SystemTime,
    duration: Duration,
) -> anyhow::Result<Vec<u8>> {
    const CPU: Unit = ("cpu", "nanoseconds");
    let period = 1_000_000_000 / i64::from(FREQUENCY);
    let mut builder = Builder::new(&[("samples", "count"), CPU], CPU, period, began);
    builder.set_duration(duration);
    for (frames, count) in &report.data {
        let symbols = frames.frames.iter().flatten();
        let stack = symbols
            .map(|symbol| builder.add_location(&[symbol]))
            .collect();
        let count = *count as i64;
        let thread = ("thread", frames.thread_name.as_str());
        builder.sample(stack, vec![count, count * period], Some(thread));
    }
    builder.finish()
}
