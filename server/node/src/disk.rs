//! Handles low disk space early. Below a low-water mark the member raises the NOSPACE alarm, so that the cluster
//! accepts no writes that this member could not store. It disarms the alarm when space is free again.
//!
//! Two files persist across restarts. The ballast file holds no data, but occupies space that is freed for the next
//! start if the disk fills up anyway. The low-space marker file records that low space raised the alarm, not the quota.
//! Only a user disarms a quota alarm.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, ErrorKind, Write},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use config::Config;
use datadir::{database::Engines, free_bytes};
use mvcc::Engine;
use proto::etcdserverpb::{
    AlarmRequest, AlarmType, InternalRaftRequest, alarm_request::AlarmAction,
};
use rustix::fs::{FallocateFlags, fallocate};
use tokio::time::{MissedTickBehavior, interval};
use tracing::{error, info, warn};

use super::{backend::NodeBackend, shared::Shared};

/// How often free space is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The alarm of an unreachable member is disarmed after this time, because it would block all writes indefinitely.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The names of the ballast file and the marker file, in the folder `member`.
const BALLAST: &str = "ballast";
const LOW_SPACE_MARKER: &str = "low-water";
/// Lower bounds of the low-water mark and the ballast. The engine's small files need space too.
const MIN_LOW_BYTES: u64 = 16 << 20;
const MIN_BALLAST_BYTES: u64 = 8 << 20;
/// Size of each write of zeros, on file systems without `fallocate`.
const ZEROS_BYTES: usize = 1 << 20;

/// The disks to check, and the thresholds.
#[derive(Clone, Debug)]
pub(crate) struct Policy {
    /// Folders on the disks that are written to.
    folders: Vec<PathBuf>,
    /// The member's folder.
    member_folder: PathBuf,
    engines: Engines,
    /// The low-water mark: two WAL segments and two flushes. With less free space, writes are refused.
    low_water_bytes: u64,
    /// The size of the ballast, a file that reserves space for the next start.
    ballast_bytes: u64,
}

impl Policy {
    pub fn from_config(config: &Config) -> Self {
        let paths = datadir::DataPaths::of(config);
        let segment_bytes = config.wal_segment_bytes;
        let flush_bytes = (engine::MEMTABLE_BYTES as u64).min(2 * segment_bytes);
        Self {
            low_water_bytes: (2 * segment_bytes + 2 * flush_bytes).max(MIN_LOW_BYTES),
            ballast_bytes: segment_bytes.max(MIN_BALLAST_BYTES),
            engines: paths.engines(),
            folders: vec![paths.folder.clone(), paths.log],
            member_folder: paths.folder,
        }
    }

    /// Writes are accepted again with this much free space.
    fn resume_writes_bytes(&self) -> u64 {
        self.low_water_bytes + self.low_water_bytes / 2
    }

    fn ballast_path(&self) -> PathBuf {
        self.member_folder.join(BALLAST)
    }

    fn low_space_marker_path(&self) -> PathBuf {
        self.member_folder.join(LOW_SPACE_MARKER)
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
            Ok((folder, free)) if free < self.low_water_bytes => {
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
        let mut fullest: Option<(&Path, u64)> = None;
        for folder in &self.folders {
            let free = free_bytes(folder)?;
            if fullest.is_none_or(|(_, least_free)| free < least_free) {
                fullest = Some((folder, free));
            }
        }
        fullest.ok_or_else(|| ErrorKind::NotFound.into())
    }

    /// Creates the ballast file, which reserves space for the next start, if `free` bytes are enough for it.
    fn reserve_ballast_if_free(&self, free: u64) -> io::Result<()> {
        let path = self.ballast_path();
        let current_bytes = fs::metadata(&path).map_or(0, |metadata| metadata.len());
        // Compare the length, because a power cut can leave a partial file.
        if free < self.resume_writes_bytes() + self.ballast_bytes
            || current_bytes == self.ballast_bytes
        {
            return Ok(());
        }
        let reserved = allocate_file(&path, self.ballast_bytes);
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
        Err(rustix::io::Errno::OPNOTSUPP) => {}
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

/// The inputs of one check.
#[derive(Clone, Copy, Debug)]
struct DiskState {
    free: u64,
    /// The bytes on that disk that are free again once a received snapshot is installed.
    temporary_bytes: u64,
    /// This member's alarm is raised.
    is_alarm_raised: bool,
    /// Whether the marker file exists, which records across restarts that low space raised the alarm.
    has_low_space_marker: bool,
    /// Whether the store exceeds its quota, which is a second reason for the alarm.
    beyond_quota: bool,
    /// The previous check disarmed the alarm.
    was_just_disarmed: bool,
}

/// The action after a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    LeaveAlarm,
    /// Create the marker, then raise the alarm.
    RaiseAlarm,
    /// Disarm the alarm. This is done even if none is visible, because after a restart the entry that raised it may not
    /// be applied yet.
    DisarmAlarm,
    /// Remove the marker: the alarm was disarmed, or the quota keeps it active.
    RemoveLowSpaceMarker,
}

fn next_step(policy: &Policy, disk_state: DiskState) -> Step {
    if disk_state.free < policy.low_water_bytes {
        // Space that is low only until a snapshot is installed must not block writes in the whole cluster.
        let is_temporary = disk_state.free + disk_state.temporary_bytes >= policy.low_water_bytes;
        return if disk_state.is_alarm_raised || is_temporary {
            Step::LeaveAlarm
        } else {
            Step::RaiseAlarm
        };
    }
    if disk_state.free < policy.resume_writes_bytes() || !disk_state.has_low_space_marker {
        return Step::LeaveAlarm;
    }
    if disk_state.beyond_quota || disk_state.was_just_disarmed {
        Step::RemoveLowSpaceMarker
    } else {
        Step::DisarmAlarm
    }
}

/// Checks the free space periodically.
pub(crate) async fn run(shared: Arc<Shared>, policy: Policy) {
    let mut ticks = interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let policy = Arc::new(policy);
    let own_id = shared.settings.member_id;
    let mut unreachable_since = BTreeMap::new();
    let mut was_just_disarmed = false;

    loop {
        ticks.tick().await;
        if let Some(error) = shared.engine.load().background_error() {
            return shared.fail_node(error);
        }

        let task_policy = Arc::clone(&policy);
        let task_shared = Arc::clone(&shared);
        // A hung disk must not block other tasks.
        let result = tokio::task::spawn_blocking(move || {
            check_disk(&task_policy, &task_shared, was_just_disarmed)
        })
        .await;
        was_just_disarmed = false;
        match result {
            Ok(Ok(Step::RaiseAlarm)) => {
                _ = propose_alarm(&shared, AlarmAction::Activate, own_id).await
            }
            Ok(Ok(Step::DisarmAlarm)) => {
                was_just_disarmed = propose_alarm(&shared, AlarmAction::Deactivate, own_id).await;
            }
            Ok(Ok(_)) => {}
            Ok(Err(error)) => warn!(%error, "could not read the free space of the disk"),
            Err(error) => warn!(%error, "could not read the free space of the disk"),
        }

        if let Some(member) = find_stale_alarm(&shared, &mut unreachable_since) {
            info!(member = %format_args!("{member:x}"), "disarming the NOSPACE alarm of a removed or unreachable member");
            propose_alarm(&shared, AlarmAction::Deactivate, member).await;
        }
    }
}

/// On the leader, finds a member whose NOSPACE alarm blocks the cluster although the member is removed or unreachable.
/// If that member comes back with a full disk, it raises the alarm again.
///
/// No alarm is disarmed while the store exceeds its quota, because the leader cannot know whether the quota caused it.
/// `unreachable_since` maps each unreachable member with an alarm to the time when that was first noticed.
fn find_stale_alarm(
    shared: &Shared,
    unreachable_since: &mut BTreeMap<u64, Instant>,
) -> Option<u64> {
    let published = shared.published.load();
    if !shared.is_leader() || published.view.size() >= quota(shared) {
        unreachable_since.clear();
        return None;
    }

    let alarmed_members: Vec<u64> = published
        .alarms
        .of(AlarmType::Nospace)
        .into_iter()
        .map(|alarm| alarm.member_id)
        .collect();
    // Alarms that a user raised for an unknown member ID stay, as in etcd.
    let is_other_member =
        |id| id != shared.settings.member_id && published.members.get(id).is_some();
    let is_connected = |id| {
        let transport = shared.transport();
        transport.is_some_and(|transport| transport.active_since(id).is_some())
    };
    let is_unreachable =
        |id: &u64| alarmed_members.contains(id) && is_other_member(*id) && !is_connected(*id);
    for id in alarmed_members.iter().filter(|id| is_unreachable(id)) {
        unreachable_since.entry(*id).or_insert_with(Instant::now);
    }
    unreachable_since.retain(|id, _| is_unreachable(id));

    let removed = alarmed_members
        .iter()
        .find(|id| published.members.is_removed(**id));
    let timed_out = unreachable_since
        .iter()
        .find(|(_, since)| since.elapsed() >= UNREACHABLE_TIMEOUT);
    removed.or(timed_out.map(|(id, _)| id)).copied()
}

/// The quota of the store, in bytes.
pub(super) fn quota(shared: &Shared) -> i64 {
    state::cost::quota(shared.settings.quota_bytes).unwrap_or(i64::MAX)
}

/// Measures the free space, decides the next step, and updates the marker or the ballast for it.
fn check_disk(policy: &Policy, shared: &Shared, was_just_disarmed: bool) -> io::Result<Step> {
    let published = shared.published.load();
    // Measure the temporary files before the free space. If one is deleted in between, the sum below is too high until
    // the next check, which is harmless. In the other order it would be too low, and could raise the alarm.
    let snapshot_bytes = shared.snapshots.pending_bytes(published.applied.index)?;
    let temporary_bytes = snapshot_bytes + policy.engines.spare_bytes()?;
    let engine_bytes = shared.engine.load().disk_bytes();
    // The space of a pending snapshot is free again after its installation.
    let free_after_install = free_bytes(&policy.member_folder)? + temporary_bytes;
    shared
        .snapshots
        .record_space(free_after_install, engine_bytes, &published);

    let (folder, free) = policy.fullest_disk()?;
    let device_of = |folder: &Path| fs::metadata(folder).map(|metadata| metadata.dev());
    let is_on_same_disk =
        temporary_bytes > 0 && device_of(folder)? == device_of(&policy.member_folder)?;

    let alarms = published.alarms.of(AlarmType::Nospace);
    let own_id = shared.settings.member_id;
    let disk_state = DiskState {
        free,
        temporary_bytes: if is_on_same_disk { temporary_bytes } else { 0 },
        is_alarm_raised: alarms.iter().any(|alarm| alarm.member_id == own_id),
        has_low_space_marker: policy.low_space_marker_path().exists(),
        beyond_quota: published.view.size() >= quota(shared),
        was_just_disarmed,
    };
    let step = next_step(policy, disk_state);

    match step {
        Step::RaiseAlarm => {
            error!(
                folder = %folder.display(),
                "free-bytes" = free,
                "low-water-bytes" = policy.low_water_bytes,
                "the disk is nearly full: the cluster accepts only deletes and compactions. Free space on this \
                 disk or enlarge it; writes resume automatically when {} bytes are free",
                policy.resume_writes_bytes()
            );
            // If the disk is too full for the marker, a user must disarm the alarm after a restart.
            if let Err(error) = File::create(policy.low_space_marker_path()) {
                warn!(%error, "could not create the low-water marker; after a restart, run 'cairn alarm disarm' once space is free");
            }
        }
        Step::DisarmAlarm => info!("free-bytes" = free, "the disk has enough free space again"),
        Step::RemoveLowSpaceMarker => fs::remove_file(policy.low_space_marker_path())?,
        Step::LeaveAlarm => policy.reserve_ballast_if_free(free)?,
    }
    Ok(step)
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

    fn policy(member_folder_path: &Path) -> Policy {
        Policy {
            folders: vec![member_folder_path.to_owned()],
            member_folder: member_folder_path.to_owned(),
            engines: Engines::new(member_folder_path.join("engine")),
            low_water_bytes: 100,
            ballast_bytes: 3 << 20,
        }
    }

    #[test]
    fn only_a_low_space_alarm_is_disarmed() {
        let policy = policy(Path::new("member"));
        // The low-water mark is 100 bytes, and writes resume at 1.5 times that.
        for (free, is_alarm_raised, has_low_space_marker, beyond_quota, expected) in [
            (99, false, false, false, Step::RaiseAlarm),
            (0, false, true, true, Step::RaiseAlarm),
            (99, true, false, false, Step::LeaveAlarm),
            (99, true, true, false, Step::LeaveAlarm),
            (100, false, false, false, Step::LeaveAlarm),
            (149, true, true, false, Step::LeaveAlarm),
            // (free bytes, alarm is raised, low-space marker exists, store is beyond its quota, expected step)
            (150, true, true, false, Step::DisarmAlarm),
            (150, true, true, true, Step::RemoveLowSpaceMarker),
            (150, false, true, false, Step::DisarmAlarm),
            (150, false, true, true, Step::RemoveLowSpaceMarker),
            (150, true, false, false, Step::LeaveAlarm),
            (150, false, false, true, Step::LeaveAlarm),
        ] {
            let disk_state = DiskState {
                free,
                temporary_bytes: 0,
                is_alarm_raised,
                has_low_space_marker,
                beyond_quota,
                was_just_disarmed: false,
            };
            assert_eq!(next_step(&policy, disk_state), expected, "{disk_state:?}");
            // Directly after disarming, the next check removes the marker instead of disarming again.
            let after_disarming = DiskState {
                was_just_disarmed: true,
                ..disk_state
            };
            let expected_next = match expected {
                Step::DisarmAlarm => Step::RemoveLowSpaceMarker,
                same => same,
            };
            assert_eq!(
                next_step(&policy, after_disarming),
                expected_next,
                "{after_disarming:?}"
            );
        }
    }

    #[test]
    fn pending_snapshot_raises_no_alarm_and_keeps_none() {
        let policy = policy(Path::new("member"));
        for (free, temporary_bytes, is_alarm_raised, expected) in [
            (60, 39, false, Step::RaiseAlarm),
            (60, 40, false, Step::LeaveAlarm),
            (149, 1000, true, Step::LeaveAlarm),
            (150, 1000, true, Step::DisarmAlarm),
        ] {
            let disk_state = DiskState {
                free,
                temporary_bytes,
                is_alarm_raised,
                has_low_space_marker: is_alarm_raised,
                beyond_quota: false,
                was_just_disarmed: false,
            };
            assert_eq!(next_step(&policy, disk_state), expected, "{disk_state:?}");
        }
    }

    #[test]
    fn ballast_follows_free_space() {
        let folder = tempfile::tempdir().unwrap();
        let mut policy = policy(folder.path());
        // Without a ballast file there is nothing to release, and 149 free bytes are too few to create one.
        policy.release_ballast_if_disk_is_low().unwrap();
        policy.reserve_ballast_if_free(149).unwrap();
        assert!(!policy.ballast_path().exists());
        // With enough space the ballast is reserved. A second call changes nothing.
        for _ in 0..2 {
            policy.reserve_ballast_if_free(u64::MAX).unwrap();
            let length = fs::metadata(policy.ballast_path()).unwrap().len();
            assert_eq!(length, policy.ballast_bytes);
        }
        // The ballast stays while there is enough space, and is deleted below the low-water mark.
        policy.release_ballast_if_disk_is_low().unwrap();
        assert!(policy.ballast_path().exists());
        policy.low_water_bytes = u64::MAX;
        policy.release_ballast_if_disk_is_low().unwrap();
        assert!(!policy.ballast_path().exists());
        let (fullest, free) = policy.fullest_disk().unwrap();
        assert!(fullest == folder.path() && free > 0);
    }
}
