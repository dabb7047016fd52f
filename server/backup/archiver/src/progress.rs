//! Progress reports for long operations.

use std::{pin::pin, time::Duration};

use tokio::time::timeout;

/// Time between two reports. Shorter work reports nothing.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Waits for `work`, and reports the text from `describe` periodically.
pub(super) async fn with_progress<T>(
    describe: impl Fn() -> String,
    work: impl Future<Output = T>,
) -> T {
    let mut work = pin!(work);
    loop {
        match timeout(REPORT_INTERVAL, &mut work).await {
            Ok(result) => return result,
            // The archiver writes progress to its log. The other commands have no logger, and print to the terminal.
            Err(_) if tracing::dispatcher::has_been_set() => tracing::info!("{}", describe()),
            Err(_) => eprintln!("{}", describe()),
        }
    }
}

/// Formats a size in powers of 1000.
pub(super) fn format_size(bytes: u64) -> bytesize::Display {
    bytesize::ByteSize(bytes).display().si()
}
