//! Sends and receives snapshots. Clients get a database file in etcd's format. Lagging members get the engine's own
//! files if they support those, and otherwise a database file too. A received snapshot is stored until it is installed.
//!
//! This file tracks the transfers. `send.rs` and `receive.rs` move the data.

mod chunks;
mod receive;
mod send;

use std::{
    collections::{HashMap, HashSet},
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use api::backend::SnapshotRoom;
use contract::room::{self, Transfer};
use datadir::received::{delete_received_in, list_partial, list_received, received_path};
use parking_lot::Mutex;
use peer::SnapshotForm;
use proto::raftpb;
use state::Published;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::warn;

pub(crate) use self::{
    receive::receive,
    send::{open, stream_database},
};
use super::shared::Snapshot;

/// Maximum number of concurrent snapshots to members. Each reads the whole state.
const MAX_MEMBER_SNAPSHOTS: usize = 2;
/// Maximum number of concurrent snapshots to clients. Further requests wait.
const MAX_CLIENT_SNAPSHOTS: usize = 2;
/// The entries after a snapshot are kept this long after the transfer, because the receiver installs it before it
/// requests them. An offer that raft does not use is held equally long.
const RETENTION_AFTER_TRANSFER: Duration = Duration::from_secs(30);
/// Backoff after a member refuses a snapshot, for example for lack of disk space. It doubles with each refusal, up to
/// [`MAX_BACKOFF`].
const MIN_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(16);

/// A snapshot that was offered to raft for one lagging member, and the progress of its transfer.
struct Offer {
    /// The index of the last entry in the snapshot.
    index: u64,
    /// The state to send. `None` after the transfer, or when the engine's files are sent instead.
    state: Option<Arc<Published<Snapshot>>>,
    is_finished: bool,
    /// The time of the latest event: the offer, the start of the transfer, or its end.
    changed_at: Instant,
    /// Whether the transport has begun to send it.
    has_begun: bool,
    /// The backoff before the next offer. It grows with each consecutive refusal.
    backoff: Duration,
}

impl Offer {
    /// Whether the entries after this snapshot may be truncated from the WAL. A running transfer never expires.
    fn is_expired(&self) -> bool {
        (self.is_finished || !self.has_begun)
            && self.changed_at.elapsed() > RETENTION_AFTER_TRANSFER
    }

    fn is_backing_off(&self) -> bool {
        self.is_finished && self.changed_at.elapsed() < self.backoff
    }
}

/// Snapshots in transfer to and from peers.
pub(crate) struct Snapshots {
    folder: PathBuf,
    /// The snapshots to send, by the receiver's ID.
    offers: Mutex<HashMap<u64, Offer>>,
    /// Allows one incoming snapshot at a time.
    receiving: Semaphore,
    client_permits: Arc<Semaphore>,
    /// Members that neither send nor take engine files: an etcd, or a Cairn with another engine format.
    members_without_engine_files: Mutex<HashSet<u64>>,
    room: Mutex<Option<SnapshotRoom>>,
}

impl Snapshots {
    /// Stores received snapshots in `folder`.
    pub fn new(folder: PathBuf) -> Self {
        Self {
            folder,
            offers: Mutex::default(),
            receiving: Semaphore::new(1),
            client_permits: Arc::new(Semaphore::new(MAX_CLIENT_SNAPSHOTS)),
            members_without_engine_files: Mutex::default(),
            room: Mutex::default(),
        }
    }

    /// Records whether a member supports engine files.
    pub fn record_engine_file_support(&self, member: u64, is_supported: bool) {
        let mut members_without_engine_files = self.members_without_engine_files.lock();
        if is_supported {
            members_without_engine_files.remove(&member);
        } else {
            members_without_engine_files.insert(member);
        }
    }

    /// Records the free space and the space that a snapshot needs. `engine_bytes` is the size of the engine that holds
    /// `published`.
    pub fn record_space(&self, free: u64, engine_bytes: u64, published: &Published<Snapshot>) {
        let members = &published.members;
        // A member is assumed to support engine files until its response to a probe shows otherwise.
        let members_without_engine_files = self.members_without_engine_files.lock();
        let transfer = if members
            .iter()
            .any(|member| members_without_engine_files.contains(&member.id))
        {
            Transfer::Database
        } else {
            Transfer::EngineFiles
        };
        let database_bytes = u64::try_from(published.view.size()).unwrap_or_default();
        let needed = match members.len() {
            // A single member receives no snapshots.
            0 | 1 => 0,
            _ => room::free_bytes_to_receive(database_bytes, engine_bytes, transfer),
        };
        *self.room.lock() = Some(SnapshotRoom { free, needed });
    }

    /// The free and the needed space, as last recorded.
    pub fn recorded_space(&self) -> Option<SnapshotRoom> {
        *self.room.lock()
    }

    /// Waits for a permit to send a snapshot to a client. Hold it for the whole transfer.
    pub async fn acquire_client_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.client_permits).acquire_owned().await.ok()
    }

    /// Prepares a snapshot for a lagging member. `None` during its backoff, or while too many transfers run.
    pub fn offer_snapshot(
        &self,
        to: u64,
        published: Arc<Published<Snapshot>>,
    ) -> Option<raftpb::Snapshot> {
        // The snapshot must list the receiver as a member, or the receiver would drop it.
        published.members.get(to)?;
        let mut offers = self.offers.lock();
        offers.retain(|_, offer| !offer.is_expired());
        let previous = offers.get(&to);
        if previous.is_some_and(Offer::is_backing_off) {
            return None;
        }
        let backoff = previous.map_or(Duration::ZERO, |offer| offer.backoff);
        let other_running_offers = offers
            .iter()
            .filter(|(id, offer)| **id != to && !offer.is_finished);
        if other_running_offers.count() >= MAX_MEMBER_SNAPSHOTS {
            return None;
        }

        let snapshot = state::raft_snapshot(&published);
        let offer = Offer {
            index: published.applied.index,
            state: Some(published),
            is_finished: false,
            changed_at: Instant::now(),
            has_begun: false,
            backoff,
        };
        offers.insert(to, offer);
        Some(snapshot)
    }

    /// Records that the transfer to the member `to` begins, and returns the state to send. `None` if another index was
    /// offered.
    fn begin_transfer(&self, to: u64, index: u64) -> Option<Arc<Published<Snapshot>>> {
        let mut offers = self.offers.lock();
        let offer = offers.get_mut(&to).filter(|offer| offer.index == index)?;
        offer.changed_at = Instant::now();
        offer.has_begun = true;
        offer.state.clone()
    }

    /// Releases the state held for the member `to`. It gets the engine's files instead, which end with entry `index`.
    fn switch_to_engine_files(&self, to: u64, index: u64) {
        if let Some(offer) = self.offers.lock().get_mut(&to) {
            offer.index = index;
            offer.state = None;
        }
    }

    /// Ends the transfer to `to`, successful or not.
    pub fn end_transfer(&self, to: u64) {
        if let Some(offer) = self.offers.lock().get_mut(&to) {
            offer.changed_at = Instant::now();
            offer.state = None;
            offer.is_finished = true;
        }
    }

    /// Records whether `to` accepted the snapshot. Snapshots are expensive, so a refusal increases the backoff.
    pub fn record_result(&self, to: u64, is_accepted: bool) {
        if let Some(offer) = self.offers.lock().get_mut(&to) {
            offer.backoff = if is_accepted {
                Duration::ZERO
            } else {
                (2 * offer.backoff).clamp(MIN_BACKOFF, MAX_BACKOFF)
            };
        }
        self.end_transfer(to);
    }

    /// Forgets the removed member `member_id`.
    pub fn forget_member(&self, member_id: u64) {
        self.members_without_engine_files.lock().remove(&member_id);
        self.offers.lock().remove(&member_id);
    }

    /// Drops the transfers whose next entry is before `first_index`, where the WAL begins after a truncation. Their
    /// receivers need another snapshot anyway.
    pub fn drop_stale_transfers(&self, first_index: u64) {
        self.offers.lock().retain(|to, offer| {
            let is_next_entry_in_wal = offer.index + 1 >= first_index;
            if !is_next_entry_in_wal {
                warn!(peer = %format_args!("{to:x}"), index = offer.index,
                    "a snapshot takes so long that the log no longer continues it");
            }
            is_next_entry_in_wal
        });
    }

    /// The first entry that receivers of snapshots will ask for.
    pub fn first_needed_index(&self) -> Option<u64> {
        let mut offers = self.offers.lock();
        offers.retain(|_, offer| !offer.is_expired());
        offers.values().map(|offer| offer.index + 1).min()
    }

    /// The path of the received snapshot at `index`.
    pub fn received_path(&self, index: u64) -> PathBuf {
        let files = received_path(&self.folder, index, SnapshotForm::EngineFiles);
        if files.exists() {
            files
        } else {
            received_path(&self.folder, index, SnapshotForm::Database)
        }
    }

    /// Deletes received snapshots up to the index `applied`.
    pub fn delete_received(&self, applied: u64) -> io::Result<()> {
        delete_received_in(&self.folder, applied)
    }

    /// Disk usage of snapshots that are being received or are newer than `applied`. Installing them frees that space.
    pub fn pending_bytes(&self, applied: u64) -> io::Result<u64> {
        let received = list_received(&self.folder)?
            .into_iter()
            .filter(|(index, _)| *index > applied);
        let pending_paths = list_partial(&self.folder)?
            .into_iter()
            .chain(received.map(|(_, path)| path));
        Ok(pending_paths.map(|path| unshared_bytes(&path)).sum())
    }
}

/// The size of a file, or of the files in a folder that no engine shares by a hard link. A missing path has size 0.
fn unshared_bytes(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(files) => files
            .filter_map(|file| file.ok()?.metadata().ok())
            .filter(|file| file.nlink() == 1)
            .map(|file| file.len())
            .sum(),
        Err(_) => fs::metadata(path).map_or(0, |file| file.len()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::{receive::partial_path, *};

    #[test]
    fn cleanup_removes_only_partial_snapshots() {
        let folder = tempfile::tempdir().unwrap();
        let path = |index, form| received_path(folder.path(), index, form);
        let complete_database = path(0x1f, SnapshotForm::Database);
        let partial_database = partial_path(&path(0x20, SnapshotForm::Database));
        let complete_files = path(0x21, SnapshotForm::EngineFiles);
        let partial_files = partial_path(&path(0x22, SnapshotForm::EngineFiles));

        // A complete and a partial snapshot in each form, and the temporary files that etcd leaves.
        fs::write(&complete_database, "all").unwrap();
        fs::write(&partial_database, "some").unwrap();
        for folder in [&complete_files, &partial_files] {
            fs::create_dir(folder).unwrap();
            fs::write(folder.join("1.sst"), "rows").unwrap();
        }
        let etcd_temp_files = ["tmp3141", "db.tmp.592"].map(|name| folder.path().join(name));
        for file in &etcd_temp_files {
            fs::write(file, "some").unwrap();
        }

        // The cleanup removes everything partial, and accepts a missing folder.
        datadir::received::remove_partial(folder.path()).unwrap();
        datadir::received::remove_partial(&folder.path().join("none")).unwrap();
        assert!(!partial_database.exists() && !partial_files.exists());
        assert!(!etcd_temp_files.iter().any(|file| file.exists()));

        let mut found = list_received(folder.path()).unwrap();
        found.sort();
        assert_eq!(found, [(0x1f, complete_database), (0x21, complete_files)]);
        // With entry 0x1f applied, only the snapshot at 0x21 is pending. Its one file has 4 bytes.
        assert_eq!(
            Snapshots::new(folder.path().into())
                .pending_bytes(0x1f)
                .unwrap(),
            4
        );

        delete_received_in(folder.path(), 0x21).unwrap();
        assert_eq!(list_received(folder.path()).unwrap(), []);
    }
}
