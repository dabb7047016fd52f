//! Reads the objects of the current history again and again. A listing shows that an object exists, but not that it is
//! intact.

use std::time::Duration;

use archive::{DamageMark, Listing};
use tokio::time::sleep;
use tracing::warn;

use super::survey::ArchiveMonitor;

/// The delay after the archive could not be listed, or had no objects.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Reads each object once in `interval`, at an even pace. An interval of zero disables that. Never returns.
pub(super) async fn run(monitor: &ArchiveMonitor, interval: Duration) {
    if interval.is_zero() {
        return std::future::pending().await;
    }
    let mut archive_end = monitor.archive_end.clone();
    // The first pass starts at a random object, or an archiver that restarts often would read only the oldest ones.
    let mut start_offset = rand::random::<u32>() as usize;
    loop {
        let history = archive_end.borrow().history.clone();
        let listed = monitor.archive.list(history.clone()).await;
        let pass = async {
            match listed {
                Ok(listing) if !listing.bases.is_empty() => {
                    check_all_objects(
                        monitor,
                        &listing,
                        std::mem::take(&mut start_offset),
                        interval,
                    )
                    .await;
                }
                // The listing failed or has no base. The survey reports either problem.
                _ => sleep(RETRY_DELAY.min(interval)).await,
            }
        };
        // A pass is abandoned when the journal archiver switches to another history.
        tokio::select! {
            () = pass => {}
            Ok(()) = async { archive_end.wait_for(|position| position.history.id != history.id).await.map(drop) } => {}
        }
    }
}

/// Checks every base and log object once, spread evenly over `interval`. Begins at `start_offset` and wraps around.
async fn check_all_objects(
    monitor: &ArchiveMonitor,
    listing: &Listing,
    start_offset: usize,
    interval: Duration,
) {
    let count = listing.bases.len() + listing.logs.len();
    let bases = listing.bases.iter().map(|base| DamageMark::Base(base.name));
    let objects = bases.chain(listing.logs.iter().copied().map(DamageMark::Log));
    for object in objects.cycle().skip(start_offset % count).take(count) {
        sleep(interval.div_f64(count as f64)).await;
        if let Err(error) = check_object(monitor, listing, object).await {
            warn!(%error, "could not check an object of the archive");
        }
    }
}

/// Reads one object, and adds or removes its damage mark if the mark is out of date.
async fn check_object(
    monitor: &ArchiveMonitor,
    listing: &Listing,
    object: DamageMark,
) -> Result<(), archive::Error> {
    let archive = &monitor.archive;
    let id = listing.history.id;
    let is_marked = listing.marks.contains(&object);
    match archive.find_damage(listing, object).await? {
        // A missing object is not marked: it may have expired since the listing. The survey detects real losses.
        Some(damage) if !is_marked && !damage.is_missing() => {
            warn!(%damage, "found a damaged object");
            archive.put_mark(id, object).await?;
        }
        None if is_marked => archive.remove_marks(id, &[object]).await?,
        _ => return Ok(()),
    }
    monitor.refresh().await;
    Ok(())
}
