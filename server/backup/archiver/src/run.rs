//! `cairn backup run`: the archiver.

use std::time::Duration;

use archive::Archive;
use client::Members;
use config::BackupRun;
use listen::{Options, TlsMode};
use process::command::wait_for_signal;
use tokio::{runtime::Handle, sync::watch, task::spawn_blocking, time::timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::{follow::Follower, maintenance::Maintenance, scratch::Scratch, status::Status};

/// How long the last log objects may take after a signal.
const FINAL_FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs until SIGINT or SIGTERM.
///
/// # Errors
/// Permanent errors only. All others are retried.
pub(super) async fn run(
    archive: Archive,
    members: Members,
    settings: &BackupRun,
    scratch: Scratch,
) -> anyhow::Result<()> {
    let status = Status::new();
    let (_serving, stop) = watch::channel(false);
    if let Some(url) = &settings.listen {
        let bound = listen::bind(url, Options::PAGES)?;
        tokio::spawn(listen::serve(
            bound,
            "metrics",
            TlsMode::Plain,
            status.router(),
            Options::PAGES,
            stop,
        ));
    }
    tokio::spawn(status.clone().watch_space(archive.place().clone()));

    let mut signal = std::pin::pin!(wait_for_signal());
    let (mut follower, journal) = tokio::select! {
        started = Follower::begin(archive.clone(), members.clone(), status.clone()) => started?,
        signal = &mut signal => return signal,
    };

    let maintenance = Maintenance::new(
        archive,
        members,
        scratch,
        status,
        settings,
        follower.subscribe(),
    );
    let runtime = Handle::current();
    let cancellation = CancellationToken::new();
    let cancelled = cancellation.clone();
    // On a thread of its own: it writes files, and the journal must be read meanwhile.
    let mut maintenance = spawn_blocking(move || {
        runtime.block_on(async {
            tokio::select! {
                // The runtime may be shutting down by now, and every call would fail.
                biased;
                () = cancelled.cancelled() => {}
                () = maintenance.run() => {}
            }
        });
    });

    let ended = tokio::select! {
        ended = follower.archive_journal(journal) => ended,
        signal = signal => signal,
        panicked = &mut maintenance => panicked.map_err(Into::into),
    };
    cancellation.cancel();
    info!("writing the last log object");
    if timeout(FINAL_FLUSH_TIMEOUT, follower.flush())
        .await
        .is_err()
    {
        warn!("the last entries are not archived yet; the next start continues before them");
    }
    ended
}
