//! Reports of work that takes long.

use std::{pin::pin, time::Duration};

use tokio::time::timeout;

/// Time between two reports. Shorter work reports nothing.
const EVERY: Duration = Duration::from_secs(5);

/// Waits for `work`, and reports what `describe` says meanwhile.
pub(super) async fn during<T>(describe: impl Fn() -> String, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        match timeout(EVERY, &mut work).await {
            Ok(result) => return result,
            // The archiver has a log; commands have a terminal.
            Err(_) if tracing::dispatcher::has_been_set() => tracing::info!("{}", describe()),
            Err(_) => eprintln!("{}", describe()),
        }
    }
}

/// A size for people.
pub(super) fn size(bytes: u64) -> String {
    match bytes {
        ..1_000_000 => format!("{} kB", bytes.div_ceil(1000)),
        _ => format!("{:.1} MB", bytes as f64 / 1e6),
    }
}
