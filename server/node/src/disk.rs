//! Watches the data directory. A member whose directory is deleted exits. A member that lacks space reports that to its
//! verdict (`consensus::health`), which also says when the NOSPACE alarm is due: while the members with space are no
//! quorum.
//!
//! That alarm has a member ID of its own, so any member can tell it from a quota alarm, which only a user disarms. The
//! ballast file holds no data. It keeps space from other programs, for the deletions and merges that end a shortage,
//! and its last part for the next start.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, ErrorKind, Write},
    os::unix::fs::{DirEntryExt, MetadataExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use config::Config;
use contract::health::LOW_SPACE_ALARM_ID;
use datadir::{database::Engines, free_bytes};
use mvcc::{Engine, Fault};
use proto::etcdserverpb::{
    AlarmRequest, AlarmType, InternalRaftRequest, alarm_request::AlarmAction,
};
use rustix::{
    fs::{Access, FallocateFlags, access, fallocate},
    io::Errno,
};
use tokio::time::{MissedTickBehavior, interval};
use tracing::{error, info, warn};

use super::{backend::NodeBackend, raft::RaftInput, shared::Shared};

/// How often the directory and its free space are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// After this many ticks, a verdict rests on new reports of the peers.
const FRESH_VERDICT_TICKS: u32 = 5;
/// The name of the ballast file, in the folder `member`.
const BALLAST: &str = "ballast";
/// In stored data, this file beside the ballast says that the alarm for low space is raised under the member's own ID.
const OLD_ALARM_MARKER: &str = "low-water";
/// Lower bounds of the low-water mark and the ballast. The engine's small files need space too.
const MIN_LOW_BYTES: u64 = 16 << 20;
const MIN_BALLAST_BYTES: u64 = 8 << 20;
/// The part of the ballast that only a start frees.
const START_BYTES: u64 = 4 << 20;
/// Size of each write of zeros, on file systems without `fallocate`.
const ZEROS_BYTES: usize = 1 << 20;

/// The disks to check, and the thresholds.
#[derive(Clone, Debug)]
pub(crate) struct Policy {
    log_folder: PathBuf,
    /// The member's folder.
    member_folder: PathBuf,
    engines: Engines,
    /// A WAL segment and a flush.
    step_bytes: u64,
    /// The space that the largest merge needs.
    merge_bytes: u64,
    /// The size of the engine's files at the last check.
    engine_bytes: u64,
}

impl Policy {
    pub fn from_config(config: &Config) -> Self {
        let paths = datadir::DataPaths::of(config);
        let (segment_bytes, engines) = (datadir::segment_bytes(config), paths.engines());
        let flush_bytes = engines.options().memtable_bytes.min(2 * segment_bytes);
        Self {
            step_bytes: segment_bytes + flush_bytes,
            merge_bytes: engines.options().merge_bytes,
            engine_bytes: 0,
            engines,
            log_folder: paths.log,
            member_folder: paths.folder,
        }
    }

    /// With less free space, the member lacks space.
    fn low_water_bytes(&self) -> u64 {
        (2 * self.step_bytes + self.merge_bytes.min(self.engine_bytes)).max(MIN_LOW_BYTES)
    }

    /// The size of the whole ballast. Deleting the keys of a small store needs little.
    fn ballast_bytes(&self) -> u64 {
        let by_store = self.engine_bytes.next_power_of_two();
        by_store.min(self.step_bytes).max(MIN_BALLAST_BYTES)
    }

    /// A member that has lacked space has enough again with this much. The ballast is less than the difference,
    /// so freeing it does not end a shortage.
    fn high_water_bytes(&self) -> u64 {
        self.low_water_bytes() + self.low_water_bytes() / 2
    }

    fn ballast_path(&self) -> PathBuf {
        self.member_folder.join(BALLAST)
    }

    fn is_low(&self, free: u64, temporary_bytes: u64, was_low: bool) -> bool {
        if was_low {
            free < self.high_water_bytes()
        } else {
            // Space that is low only until a snapshot is installed is no fault.
            free + temporary_bytes < self.low_water_bytes()
        }
    }

    /// Deletes the ballast if the disk is nearly full, so that the member has space to start and then to compact. It
    /// never deletes anything else.
    ///
    /// # Errors
    /// The disk fails.
    pub fn release_ballast_if_disk_is_low(&self) -> io::Result<()> {
        if !self.ballast_path().exists() {
            return Ok(());
        }
        match self.fullest_disk() {
            Ok((folder, free)) if free < self.low_water_bytes() => {
                warn!(
                    folder = %folder.display(),
                    "free-bytes" = free,
                    "the disk is nearly full; deleting the ballast file"
                );
                fs::remove_file(self.ballast_path())
            }
            Ok(_) => Ok(()),
            // A missing folder is reported by a later step of the startup.
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// The folder on the fullest disk, and its free bytes.
    fn fullest_disk(&self) -> io::Result<(&Path, u64)> {
        let [member, log] = [&self.member_folder, &self.log_folder];
        let (member_free, log_free) = (free_bytes(member)?, free_bytes(log)?);
        Ok(if log_free < member_free {
            (log, log_free)
        } else {
            (member, member_free)
        })
    }

    /// Frees the ballast, except for the part that the next start needs.
    fn shrink_ballast(&self) -> io::Result<()> {
        match File::options().write(true).open(self.ballast_path()) {
            Ok(file) if file.metadata()?.len() > START_BYTES => file.set_len(START_BYTES),
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Gives the ballast file its whole size, if `free` bytes are enough for it.
    fn reserve_ballast_if_free(&self, free: u64) -> io::Result<()> {
        let path = self.ballast_path();
        let current_bytes = fs::metadata(&path).map_or(0, |metadata| metadata.len());
        // Compare the length, because a power cut can leave a partial file.
        let bytes = self.ballast_bytes();
        if free < self.high_water_bytes() + bytes || current_bytes == bytes {
            return Ok(());
        }
        let reserved = allocate_file(&path, bytes);
        if reserved.is_err() {
            // A failed allocation can leave the full length without the blocks, which would pass the check above.
            fs::remove_file(&path)?;
        }
        reserved
    }
}

/// Creates a file that occupies `bytes` on the disk.
fn allocate_file(path: &Path, bytes: u64) -> io::Result<()> {
    let mut file = File::create(path)?;
    match fallocate(&file, FallocateFlags::empty(), 0, bytes) {
        // The file system has no `fallocate`, so zeros are written below.
        Err(Errno::OPNOTSUPP) => {}
        reserved => return Ok(reserved?),
    }
    let zeros = vec![0; ZEROS_BYTES];
    let mut remaining = bytes;
    while remaining > 0 {
        let length = remaining.min(ZEROS_BYTES as u64);
        file.write_all(&zeros[..length as usize])?;
        remaining -= length;
    }
    Ok(())
}

/// The state between two checks.
struct Watcher {
    policy: Policy,
    /// The name and the inode of the log's newest segment. The log keeps it open, so no other file can get that inode.
    newest_segment: Option<(OsString, u64)>,
    is_low: bool,
}

impl Watcher {
    /// Fails if the next start would not find what this member writes now.
    fn check_folders(&mut self) -> io::Result<()> {
        let Policy {
            log_folder,
            member_folder,
            engines,
            ..
        } = &self.policy;
        let found = match find_newest_segment(log_folder) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            // Such as a lack of file descriptors. A failed disk shows in the next write.
            found => found.unwrap_or_else(|_| self.newest_segment.clone()),
        };
        let has_log = match (&self.newest_segment, &found) {
            (Some(old), Some(new)) => old == new || old.0 < new.0,
            (_, found) => found.is_some(),
        };
        self.newest_segment = found;

        let missing = [(has_log, log_folder), (engines.exists(), member_folder)];
        let missing = missing.into_iter().find(|(exists, _)| !exists);
        if let Some((_, folder)) = missing {
            return Err(io::Error::other(format!(
                "the data in {} was deleted, moved or replaced, so further writes would be lost. Remove this \
                 member from its cluster and add it again, or restore a backup",
                folder.display()
            )));
        }
        match [member_folder, log_folder].map(|folder| access(folder, Access::WRITE_OK)) {
            [Err(Errno::ROFS), _] | [_, Err(Errno::ROFS)] => Err(Errno::ROFS.into()),
            _ => Ok(()),
        }
    }

    /// Measures the free space, and keeps the ballast.
    fn check_space(&mut self, shared: &Shared) -> io::Result<()> {
        let engine_bytes = shared.engine.load().disk_bytes();
        self.policy.engine_bytes = engine_bytes;
        let (policy, published) = (&self.policy, shared.published.load());
        // Measure the temporary files before the free space. If one is deleted in between, the sum below is too high until
        // the next check, which is harmless. In the other order it would be too low.
        let snapshot_bytes = shared.snapshots.pending_bytes(published.applied.index)?;
        let temporary_bytes = snapshot_bytes + policy.engines.spare_bytes(&shared.engine.load())?;
        // The space of a pending snapshot is free again after its installation.
        let free_after_install = free_bytes(&policy.member_folder)? + temporary_bytes;
        shared
            .snapshots
            .record_space(free_after_install, engine_bytes, &published);

        let (folder, free) = policy.fullest_disk()?;
        let device_of = |folder: &Path| fs::metadata(folder).map(|metadata| metadata.dev());
        let is_on_same_disk =
            temporary_bytes > 0 && device_of(folder)? == device_of(&policy.member_folder)?;
        let temporary_bytes = if is_on_same_disk { temporary_bytes } else { 0 };
        let is_low = policy.is_low(free, temporary_bytes, self.is_low);
        match (std::mem::replace(&mut self.is_low, is_low), is_low) {
            (false, true) => error!(
                folder = %folder.display(),
                "free-bytes" = free,
                "low-water-bytes" = policy.low_water_bytes(),
                "the disk is nearly full. Free space on this disk or enlarge it, until {} bytes are free",
                policy.high_water_bytes()
            ),
            (true, false) => info!("free-bytes" = free, "the disk has enough free space again"),
            _ => {}
        }
        let kept = if is_low {
            policy.shrink_ballast()
        } else {
            policy.reserve_ballast_if_free(free)
        };
        shared.space.record(policy.fullest_disk()?.1);
        kept
    }
}

fn find_newest_segment(log_folder: &Path) -> io::Result<Option<(OsString, u64)>> {
    let files: Vec<fs::DirEntry> = fs::read_dir(log_folder)?.collect::<io::Result<_>>()?;
    let is_segment = |file: &&fs::DirEntry| file.path().extension().is_some_and(|end| end == "wal");
    let segments = files.iter().filter(is_segment);
    Ok(segments.map(|file| (file.file_name(), file.ino())).max())
}

/// Checks the data directory periodically.
pub(crate) async fn watch(shared: Arc<Shared>, policy: Policy) {
    let mut ticks = interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut watcher = Watcher {
        policy,
        newest_segment: None,
        is_low: false,
    };
    let mut was_engine_stopped = false;

    loop {
        ticks.tick().await;
        let error = shared.engine.load().background_error();
        match (&error, was_engine_stopped) {
            (Some(error), _) if error.fault != Fault::FullDisk => {
                return shared.fail_node(error.clone());
            }
            (Some(error), false) => error!(%error, "the disk is full; the engine waits for space"),
            _ => {}
        }
        was_engine_stopped = error.is_some();

        let task_shared = Arc::clone(&shared);
        // A hung disk must not block other tasks.
        let check = tokio::task::spawn_blocking(move || {
            if let Err(error) = watcher.check_folders() {
                task_shared.fail_node(error);
            } else if let Err(error) = watcher.check_space(&task_shared) {
                warn!(%error, "could not read the free space of the disk");
                // Writes must not wait for a measurement that does not come.
                task_shared.space.record(u64::MAX);
            }
            watcher
        });
        watcher = match check.await {
            Ok(watcher) => watcher,
            Err(error) => return shared.fail_node(error),
        };
        let (is_low, has_alarm) = (watcher.is_low, has_alarm(&shared));
        // Fails only during shutdown.
        let _ = shared.to_raft.send(RaftInput::Space { is_low, has_alarm });
    }
}

fn has_alarm(shared: &Shared) -> bool {
    let alarms = &shared.published.load().alarms;
    alarms.is_raised_by(LOW_SPACE_ALARM_ID, AlarmType::Nospace)
}

/// Raises and disarms the alarm for low space, as the verdict says.
pub(crate) async fn keep_alarm(shared: Arc<Shared>, policy: Policy) {
    let marker = policy.member_folder.join(OLD_ALARM_MARKER);
    if marker.exists() {
        // If the store is also beyond its quota, the next write raises that alarm again.
        while !propose_alarm(&shared, AlarmAction::Deactivate, shared.settings.member_id).await {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        if let Err(error) = fs::remove_file(&marker) {
            warn!(%error, path = %marker.display(), "could not delete the file");
        }
    }

    let mut verdicts = shared.health.quorum_lacks_space.subscribe();
    loop {
        let quorum_lacks_space = *verdicts.borrow_and_update();
        match (quorum_lacks_space, has_alarm(&shared)) {
            (Some(true), false) => {
                error!(
                    "the disks of too many members are nearly full: the cluster accepts only deletes and \
                     compactions. Writes resume automatically when a majority has space"
                );
                propose_alarm(&shared, AlarmAction::Activate, LOW_SPACE_ALARM_ID).await;
            }
            (Some(false), true) => {
                // The verdict may rest on reports from before another member raised the alarm.
                let fresh_after = FRESH_VERDICT_TICKS * shared.settings.tick;
                let is_outdated = verdicts.wait_for(|verdict| *verdict != Some(false));
                if tokio::time::timeout(fresh_after, is_outdated).await.is_ok() {
                    continue;
                }
                propose_alarm(&shared, AlarmAction::Deactivate, LOW_SPACE_ALARM_ID).await;
            }
            _ => {}
        }
        // A user may disarm the alarm at any time.
        let _ = tokio::time::timeout(CHECK_INTERVAL, verdicts.changed()).await;
    }
}

/// The quota of the store, in bytes.
pub(super) fn quota(shared: &Shared) -> i64 {
    state::cost::quota(shared.settings.quota_bytes).unwrap_or(i64::MAX)
}

/// Proposes a change of a member's alarm, and returns whether it succeeded. Without a quorum, the next check retries.
async fn propose_alarm(shared: &Arc<Shared>, action: AlarmAction, member_id: u64) -> bool {
    let request = InternalRaftRequest {
        alarm: Some(AlarmRequest {
            action: action as i32,
            member_id,
            alarm: AlarmType::Nospace as i32,
        }),
        ..InternalRaftRequest::default()
    };
    let backend = NodeBackend::new(Arc::clone(shared));
    let result = backend.propose(request).await;
    if let Err(error) = &result {
        warn!(%error, "could not change the NOSPACE alarm; retrying");
    }
    result.is_ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    const MIB: u64 = 1 << 20;

    fn policy(member_folder_path: &Path) -> Policy {
        Policy {
            log_folder: member_folder_path.to_owned(),
            member_folder: member_folder_path.to_owned(),
            engines: Engines::new(member_folder_path.join("engine")),
            step_bytes: 30 * MIB,
            merge_bytes: 40 * MIB,
            engine_bytes: 1000 * MIB,
        }
    }

    #[test]
    fn reserves_follow_the_store() {
        let mib = |engine_mib| {
            let mut policy = policy(Path::new("member"));
            policy.engine_bytes = engine_mib * MIB;
            [policy.low_water_bytes(), policy.ballast_bytes()].map(|bytes| bytes / MIB)
        };
        assert_eq!([0, 10, 1000].map(mib), [[60, 8], [70, 16], [100, 30]]);
    }

    #[test]
    fn space_is_low_from_the_low_to_the_high_water_mark() {
        let policy = policy(Path::new("member"));
        // The marks are 100 and 150 MiB. The space of a pending snapshot only prevents the first step.
        for (free, temporary_bytes, was_low, expected) in [
            (99, 0, false, true),
            (100, 0, false, false),
            (60, 39, false, true),
            (60, 40, false, false),
            (149, 1000, true, true),
            (150, 0, true, false),
        ] {
            assert_eq!(
                policy.is_low(free * MIB, temporary_bytes * MIB, was_low),
                expected,
                "{free}"
            );
        }
    }

    #[test]
    fn ballast_follows_free_space() {
        let folder = tempfile::tempdir().unwrap();
        let mut policy = policy(folder.path());
        // Without a ballast file there is nothing to release, and 179 MiB are too few to create one.
        policy.release_ballast_if_disk_is_low().unwrap();
        policy.reserve_ballast_if_free(179 * MIB).unwrap();
        assert!(!policy.ballast_path().exists());
        // With enough space the ballast is reserved. A second call changes nothing.
        for _ in 0..2 {
            policy.reserve_ballast_if_free(u64::MAX).unwrap();
            let length = fs::metadata(policy.ballast_path()).unwrap().len();
            assert_eq!(length, policy.ballast_bytes());
        }
        // The ballast stays while there is enough space, and is deleted below the low-water mark.
        policy.release_ballast_if_disk_is_low().unwrap();
        policy.shrink_ballast().unwrap();
        assert_eq!(
            fs::metadata(policy.ballast_path()).unwrap().len(),
            START_BYTES
        );
        policy.step_bytes = u64::MAX / 4;
        policy.release_ballast_if_disk_is_low().unwrap();
        assert!(!policy.ballast_path().exists());
        let (fullest, free) = policy.fullest_disk().unwrap();
        assert!(fullest == folder.path() && free > 0);
    }
}
