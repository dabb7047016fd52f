//! Handles low disk space early. Below a low-water mark the member raises the NOSPACE alarm, so that the cluster
//! accepts no writes that this member could not store. It disarms the alarm when space is free again.
//!
//! Two files persist across restarts. The ballast is an empty file that reserves space for the next start, in case the
//! disk fills up anyway. The marker records that low space raised the alarm, not the quota. Only a user disarms a quota
//! alarm.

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
/// The alarm of an unreachable member is disarmed after this time.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Names below `member`.
const BALLAST: &str = "ballast";
const MARKER: &str = "low-water";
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
    member: PathBuf,
    engines: Engines,
    /// The low-water mark: two WAL segments and two flushes. With less free space, writes are refused.
    low_bytes: u64,
    ballast_bytes: u64,
}

impl Policy {
    pub fn from_config(config: &Config) -> Self {
        let paths = datadir::DataPaths::of(config);
        let segment = config.wal_segment_bytes;
        let flush = (engine::MEMTABLE_BYTES as u64).min(2 * segment);
        Self {
            low_bytes: (2 * segment + 2 * flush).max(MIN_LOW_BYTES),
            ballast_bytes: segment.max(MIN_BALLAST_BYTES),
            engines: paths.engines(),
            folders: vec![paths.folder.clone(), paths.log],
            member: paths.folder,
        }
    }

    /// Writes are accepted again with this much free space.
    fn resume_bytes(&self) -> u64 {
        self.low_bytes + self.low_bytes / 2
    }

    fn ballast_path(&self) -> PathBuf {
        self.member.join(BALLAST)
    }

    fn marker_path(&self) -> PathBuf {
        self.member.join(MARKER)
    }

    /// Deletes the ballast if the disk is nearly full, so that the member has space to start and then to compact. It
    /// never deletes anything else.
    ///
    /// # Errors
    /// The disk fails.
    pub fn release_ballast(&self) -> io::Result<()> {
        if !self.ballast_path().exists() {
            return Ok(());
        }
        match self.fullest_disk() {
            Ok((folder, free)) if free < self.low_bytes => {
                warn!(
                    folder = %folder.display(),
                    "free-bytes" = free,
                    "the disk is nearly full; deleting the ballast file"
                );
                fs::remove_file(self.ballast_path())
            }
            Ok(_) => Ok(()),
            // The start reports a missing folder itself.
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// The folder on the fullest disk, and its free bytes.
    fn fullest_disk(&self) -> io::Result<(&Path, u64)> {
        let mut fullest: Option<(&Path, u64)> = None;
        for folder in &self.folders {
            let free = free_bytes(folder)?;
            if fullest.is_none_or(|(_, other)| free < other) {
                fullest = Some((folder, free));
            }
        }
        fullest.ok_or_else(|| ErrorKind::NotFound.into())
    }

    /// Reserves the ballast, if there is enough space.
    fn reserve_ballast(&self, free: u64) -> io::Result<()> {
        let path = self.ballast_path();
        let current_bytes = fs::metadata(&path).map_or(0, |metadata| metadata.len());
        // Compare the length, because a power cut can leave a partial file.
        if free < self.resume_bytes() + self.ballast_bytes || current_bytes == self.ballast_bytes {
            return Ok(());
        }
        let reserved = reserve(&path, self.ballast_bytes);
        if reserved.is_err() {
            // A partial file could be mistaken for a complete one.
            fs::remove_file(&path)?;
        }
        reserved
    }
}

fn reserve(path: &Path, bytes: u64) -> io::Result<()> {
    let mut file = File::create(path)?;
    match fallocate(&file, FallocateFlags::empty(), 0, bytes) {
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
    /// This member's alarm is raised.
    raised: bool,
    /// The marker exists: low space raised the alarm.
    marked: bool,
    /// The store also exceeds its quota.
    beyond_quota: bool,
    /// The previous check disarmed the alarm.
    cleared: bool,
}

/// The action after a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Nothing,
    /// Create the marker, then raise the alarm.
    Raise,
    /// Disarm the alarm, even if none is active. Its entry may not be applied yet, for example after a restart.
    Clear,
    /// Remove the marker: the alarm was disarmed, or the quota keeps it active.
    Unmark,
}

fn next_step(policy: &Policy, disk_state: DiskState) -> Step {
    if disk_state.free < policy.low_bytes {
        return if disk_state.raised {
            Step::Nothing
        } else {
            Step::Raise
        };
    }
    if disk_state.free < policy.resume_bytes() || !disk_state.marked {
        return Step::Nothing;
    }
    if disk_state.beyond_quota || disk_state.cleared {
        Step::Unmark
    } else {
        Step::Clear
    }
}

/// Checks the free space periodically.
pub(crate) async fn run(shared: Arc<Shared>, policy: Policy) {
    let mut ticks = interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let policy = Arc::new(policy);
    let own = shared.settings.member_id;
    let mut unreachable_since = BTreeMap::new();
    let mut cleared = false;

    loop {
        ticks.tick().await;
        if shared.engine.load().background_errors() > 0 {
            // A background flush or compaction failed. No further write would become durable.
            shared.fail_node(format!(
                "the engine in {} could not write to its disk; its LOG file there says why",
                policy.member.display()
            ));
            return;
        }

        let task_policy = Arc::clone(&policy);
        let task_shared = Arc::clone(&shared);
        // A hung disk must not block other tasks.
        let result =
            tokio::task::spawn_blocking(move || check_disk(&task_policy, &task_shared, cleared))
                .await;
        cleared = false;
        match result {
            Ok(Ok(Step::Raise)) => _ = propose_alarm(&shared, AlarmAction::Activate, own).await,
            Ok(Ok(Step::Clear)) => {
                cleared = propose_alarm(&shared, AlarmAction::Deactivate, own).await;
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
/// If it returns with a full disk, it raises the alarm again.
///
/// Only that member knows whether its disk or the quota caused the alarm. So no alarm is disarmed while the store
/// exceeds its quota. `unreachable_since` records since when members with an alarm are unreachable.
fn find_stale_alarm(
    shared: &Shared,
    unreachable_since: &mut BTreeMap<u64, Instant>,
) -> Option<u64> {
    let published = shared.published.load();
    if !shared.is_leader() || published.view.size() >= quota(shared) {
        unreachable_since.clear();
        return None;
    }

    let raised: Vec<u64> = published
        .alarms
        .of(AlarmType::Nospace)
        .into_iter()
        .map(|alarm| alarm.member_id)
        .collect();
    // Alarms that a user raised for an unknown member ID stay, as in etcd.
    let is_other = |id| id != shared.settings.member_id && published.members.get(id).is_some();
    let is_connected = |id| {
        let transport = shared.transport();
        transport.is_some_and(|transport| transport.active_since(id).is_some())
    };
    let is_unreachable = |id: &u64| raised.contains(id) && is_other(*id) && !is_connected(*id);
    for id in raised.iter().filter(|id| is_unreachable(id)) {
        unreachable_since.entry(*id).or_insert_with(Instant::now);
    }
    unreachable_since.retain(|id, _| is_unreachable(id));

    let removed = raised.iter().find(|id| published.members.is_removed(**id));
    let timed_out = unreachable_since
        .iter()
        .find(|(_, since)| since.elapsed() >= UNREACHABLE_TIMEOUT);
    removed.or(timed_out.map(|(id, _)| id)).copied()
}

/// The quota of the store, in bytes.
fn quota(shared: &Shared) -> i64 {
    state::cost::quota(shared.settings.quota_bytes).unwrap_or(i64::MAX)
}

fn check_disk(policy: &Policy, shared: &Shared, cleared: bool) -> io::Result<Step> {
    let published = shared.published.load();
    // Measure before the free space. Files deleted in between then count as free twice until the next check, but never
    // as used.
    let snapshot_bytes = shared.snapshots.pending_bytes(published.applied.index)?;
    let temporary_bytes = snapshot_bytes + policy.engines.spare_bytes()?;
    let engine = shared.engine.load().disk_bytes();
    // The space of a pending snapshot is free again after its installation.
    let free_after_install = free_bytes(&policy.member)? + temporary_bytes;
    shared
        .snapshots
        .record_space(free_after_install, engine, &published);

    let (folder, free) = policy.fullest_disk()?;
    let disk = |folder: &Path| fs::metadata(folder).map(|metadata| metadata.dev());
    let is_on_same_disk = temporary_bytes > 0 && disk(folder)? == disk(&policy.member)?;
    if is_on_same_disk && free + temporary_bytes >= policy.low_bytes {
        // The temporary space of a snapshot is no reason to refuse writes in the whole cluster.
        return Ok(Step::Nothing);
    }

    let raised = published.alarms.of(AlarmType::Nospace);
    let own = shared.settings.member_id;
    let disk_state = DiskState {
        free,
        raised: raised.iter().any(|alarm| alarm.member_id == own),
        marked: policy.marker_path().exists(),
        beyond_quota: published.view.size() >= quota(shared),
        cleared,
    };
    let step = next_step(policy, disk_state);

    match step {
        Step::Raise => {
            error!(
                folder = %folder.display(),
                "free-bytes" = free,
                "low-water-bytes" = policy.low_bytes,
                "the disk is nearly full: the cluster accepts only deletes and compactions. Free space on this \
                 disk or enlarge it; writes resume automatically when {} bytes are free",
                policy.resume_bytes()
            );
            // If the disk is too full for the marker, a user must disarm the alarm after a restart.
            if let Err(error) = File::create(policy.marker_path()) {
                warn!(%error, "could not create the low-water marker; after a restart, run 'etcdctl alarm disarm' once space is free");
            }
        }
        Step::Clear => info!("free-bytes" = free, "the disk has enough free space again"),
        Step::Unmark => fs::remove_file(policy.marker_path())?,
        Step::Nothing => policy.reserve_ballast(free)?,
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
    let changed = backend.propose(request).await;
    if let Err(error) = &changed {
        warn!(%error, "could not change the NOSPACE alarm; retrying");
    }
    changed.is_ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn policy(member: &Path) -> Policy {
        Policy {
            folders: vec![member.to_owned()],
            member: member.to_owned(),
            engines: Engines::new(member.join("engine")),
            low_bytes: 100,
            ballast_bytes: 3 << 20,
        }
    }

    #[test]
    fn only_a_low_space_alarm_is_disarmed() {
        let policy = policy(Path::new("member"));
        // The low-water mark is 100 bytes, and writes resume at 150.
        for (free, raised, marked, beyond_quota, expected) in [
            (99, false, false, false, Step::Raise),
            (0, false, true, true, Step::Raise),
            (99, true, false, false, Step::Nothing),
            (99, true, true, false, Step::Nothing),
            (100, false, false, false, Step::Nothing),
            (149, true, true, false, Step::Nothing),
            (150, true, true, false, Step::Clear),
            (150, true, true, true, Step::Unmark),
            (150, false, true, false, Step::Clear),
            (150, false, true, true, Step::Unmark),
            (150, true, false, false, Step::Nothing),
            (150, false, false, true, Step::Nothing),
        ] {
            let disk_state = DiskState {
                free,
                raised,
                marked,
                beyond_quota,
                cleared: false,
            };
            assert_eq!(next_step(&policy, disk_state), expected, "{disk_state:?}");
            let cleared = DiskState {
                cleared: true,
                ..disk_state
            };
            let expected_next = match expected {
                Step::Clear => Step::Unmark,
                same => same,
            };
            assert_eq!(next_step(&policy, cleared), expected_next, "{cleared:?}");
        }
    }

    #[test]
    fn ballast_follows_free_space() {
        let folder = tempfile::tempdir().unwrap();
        let mut policy = policy(folder.path());
        policy.release_ballast().unwrap();
        policy.reserve_ballast(149).unwrap();
        assert!(!policy.ballast_path().exists());
        for _ in 0..2 {
            policy.reserve_ballast(u64::MAX).unwrap();
            let length = fs::metadata(policy.ballast_path()).unwrap().len();
            assert_eq!(length, policy.ballast_bytes);
        }
        // There is enough space, so it stays.
        policy.release_ballast().unwrap();
        assert!(policy.ballast_path().exists());
        policy.low_bytes = u64::MAX;
        policy.release_ballast().unwrap();
        assert!(!policy.ballast_path().exists());
        let (fullest, free) = policy.fullest_disk().unwrap();
        assert!(fullest == folder.path() && free > 0);
    }
}
