//! `cairn backup run`: the archiver.

use std::time::Duration;

use archive::Archive;
use client::Members;
use futures::future::OptionFuture;
use listen::{Options, TlsMode};
use process::command::wait_for_signal;
use tokio::{runtime::Handle, sync::watch, task::spawn_blocking, time::timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::{
    follow::JournalArchiver, grammar::BackupRun, maintenance::Maintenance, owner::Ownership,
    scratch::ScratchDir, site, status::Status,
};

/// How long the upload of the last log objects may take at shutdown.
const FINAL_FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs until SIGINT or SIGTERM.
///
/// # Errors
/// Returns only permanent errors. All other errors are retried.
pub(super) async fn run(
    archive: Archive,
    members: Members,
    settings: &BackupRun,
    scratch: ScratchDir,
) -> anyhow::Result<()> {
    let status = Status::new();
    // The metrics listener is never asked to stop. The sender only has to live as long as this function.
    let (_stop_sender, stop) = watch::channel(false);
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
    tokio::spawn(status.clone().watch_space(archive.location().clone()));
    // It does not wait for the journal: a replaced cluster must be fenced even if it has no quorum.
    tokio::spawn(site::run(archive.clone(), members.clone()));

    let mut signal = std::pin::pin!(wait_for_signal());
    let mut ownership = Ownership::from_environment(&archive)?;
    let (mut archiver, journal) = tokio::select! {
        started = JournalArchiver::begin(archive.clone(), members.clone(), status.clone()) => started?,
        signal = &mut signal => return signal,
        Some(never) = OptionFuture::from(ownership.as_mut().map(Ownership::object)) => match never {},
    };

    let ownership = ownership.map(Ownership::keep);
    let maintenance = Maintenance::new(
        archive,
        members,
        scratch,
        status,
        settings,
        archiver.subscribe(),
    );
    let runtime = Handle::current();
    let cancellation = CancellationToken::new();
    let cancelled = cancellation.clone();
    // Maintenance gets its own thread: it blocks while it writes files, and the journal must be read meanwhile.
    let mut maintenance = spawn_blocking(move || {
        runtime.block_on(async {
            tokio::select! {
                // Check the cancellation first: the runtime may be shutting down, and every call would then fail.
                biased;
                () = cancelled.cancelled() => {}
                () = maintenance.run() => {}
            }
        });
    });

    let result = tokio::select! {
        result = archiver.archive_journal(journal) => result,
        signal_result = signal => signal_result,
        // Nothing more may be written. The next start reports the refusal.
        Some(lost) = OptionFuture::from(ownership) => {
            cancellation.cancel();
            return Err(lost.into());
        }
        panicked = &mut maintenance => panicked.map_err(Into::into),
    };
    cancellation.cancel();
    info!("writing the last log object");
    if timeout(FINAL_FLUSH_TIMEOUT, archiver.flush())
        .await
        .is_err()
    {
        warn!("the last entries are not archived yet; the next start continues before them");
    }
    result
}
