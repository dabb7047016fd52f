//! Reads the objects of the current history again and again. A listing shows that an object exists, but not that it is
//! intact.

use std::time::Duration;

use archive::{Listing, Mark};
use tokio::time::sleep;
use tracing::warn;

use super::survey::Surveyor;

/// The delay after the archive could not be listed, or had no objects.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Reads each object once in `interval`, at an even pace. Never returns.
pub(super) async fn run(surveyor: &Surveyor, interval: Duration) {
    if interval.is_zero() {
        return std::future::pending().await;
    }
    let mut archived = surveyor.archived.clone();
    // An archiver that is restarted often must not read only the oldest objects.
    let mut start = rand::random::<u32>() as usize;
    loop {
        let history = archived.borrow().history.clone();
        let listed = surveyor.archive.list(history.clone()).await;
        let pass = async {
            match listed {
                Ok(listing) if !listing.bases.is_empty() => {
                    read_all(surveyor, &listing, std::mem::take(&mut start), interval).await;
                }
                // The survey reports both.
                _ => sleep(RETRY_DELAY.min(interval)).await,
            }
        };
        tokio::select! {
            () = pass => {}
            Ok(()) = async { archived.wait_for(|position| position.history.id != history.id).await.map(drop) } => {}
        }
    }
}

async fn read_all(surveyor: &Surveyor, listing: &Listing, start: usize, interval: Duration) {
    let count = listing.bases.len() + listing.logs.len();
    let bases = listing.bases.iter().map(|base| Mark::Base(base.name));
    let objects = bases.chain(listing.logs.iter().copied().map(Mark::Log));
    for object in objects.cycle().skip(start % count).take(count) {
        sleep(interval.div_f64(count as f64)).await;
        if let Err(error) = read_one(surveyor, listing, object).await {
            warn!(%error, "could not check an object of the archive");
        }
    }
}

async fn read_one(
    surveyor: &Surveyor,
    listing: &Listing,
    object: Mark,
) -> Result<(), archive::Error> {
    let archive = &surveyor.archive;
    let id = listing.history.id;
    let is_marked = listing.marks.contains(&object);
    match archive.find_damage(listing, object).await? {
        // A missing object may have expired since the listing. The survey knows.
        Some(damage) if !is_marked && !damage.is_missing() => {
            warn!(%damage, "found a damaged object");
            archive.put_mark(id, object).await?;
        }
        None if is_marked => archive.remove_marks(id, &[object]).await?,
        _ => return Ok(()),
    }
    surveyor.refresh().await;
    Ok(())
}
